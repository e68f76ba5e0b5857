//! Moves messages from one client to another, in order, for shovels, federation links and
//! migrations.
//!
//! With [`AckMode::OnConfirm`], a message is acked at the source once the destination confirms it,
//! so at least one side always has it. After an interruption, the source redelivers the messages in
//! flight. With [`AckMode::OnPublish`], a message is acked once written to the destination's
//! connection, and may be lost with that connection.
//!
//! Messages in flight are bounded by the prefetch count, `UNCONFIRMED_MAX`, and the destination's
//! write backlog. After a refusal, `pace` bounds them further.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

mod confirms;
mod give_back;
mod in_flight;
mod pace;
mod plan;
mod publish;
mod retry;
mod unrouted;
mod wind_down;

use std::collections::VecDeque;
use std::time::Duration;

use leveret_amqp_codec::method::{BasicConsume, BasicQos, ConfirmSelect};
use leveret_client::amqp::{BACKLOG_BYTES, Client, short};
use tokio::time::{Instant, sleep_until};

use self::in_flight::{InFlight, Kept, Stall};
pub use self::plan::{AckMode, Failure, Forward, Plan, Unroutable, Watch};
pub use self::retry::without_bcc;
pub use self::unrouted::hash_of;

/// The limit on unconfirmed messages.
pub const UNCONFIRMED_MAX: usize = 65_536;
/// The pause between attempts at a message that the destination keeps refusing or returning.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);
/// Bytes of unacknowledged messages from which no more are taken.
const KEPT_BYTES_MAX: usize = 64 << 20;
/// The limit on messages that stay unacknowledged while others pass them. Each takes memory in the
/// source's broker.
pub const HELD_BACK_MAX: usize = 1_000_000;
/// The time without progress after which a destination is reported as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The consumer's tag.
pub const CONSUMER_TAG: &str = "shovel";

/// A transfer that its owner drives step by step, and whose consumer the owner starts and cancels.
pub struct Transfer<'a, W> {
    source: &'a mut Client,
    destination: &'a mut Client,
    plan: &'a Plan<'a>,
    watch: &'a mut W,
    in_flight: InFlight,
    /// With [`AckMode::OnPublish`]: the last message that is not acknowledged yet, and how many there are.
    published: Option<(u64, u64)>,
    /// Messages that may still be taken.
    to_take: Option<u64>,
    /// Refused messages are not published again before this time.
    pause: Option<Instant>,
    last_activity: Instant,
    was_blocked: bool,
}

/// Moves messages until [`Plan::limit`] is reached. On return all are confirmed, and their acks are
/// in flight to the source. Both channels must be fresh. The future is safe to drop: unacked
/// messages stay at the source.
///
/// # Errors
/// See [`Failure`].
pub async fn transfer(
    source: &mut Client,
    destination: &mut Client,
    plan: &Plan<'_>,
    watch: &mut impl Watch,
) -> Result<(), Failure> {
    let mut transfer = Transfer::open(source, destination, plan, watch).await?;
    if plan.limit == Some(0) {
        return Ok(());
    }
    let consume = transfer.consume(CONSUMER_TAG)?;
    transfer
        .source
        .call(consume)
        .await
        .map_err(Failure::Source)?;
    transfer.last_activity = Instant::now();
    transfer.finish().await
}

impl<'a, W: Watch> Transfer<'a, W> {
    /// Turns on confirms and sets the prefetch count. The destination's channel must be fresh.
    ///
    /// # Errors
    /// A connection or a channel is closed.
    pub async fn open(
        source: &'a mut Client,
        destination: &'a mut Client,
        plan: &'a Plan<'a>,
        watch: &'a mut W,
    ) -> Result<Self, Failure> {
        if plan.ack_mode == AckMode::OnConfirm {
            let select = destination.call(ConfirmSelect { no_wait: false }).await;
            select.map_err(Failure::Destination)?;
        }
        if plan.ack_mode != AckMode::NoAck {
            let qos = BasicQos {
                prefetch_count: plan.prefetch,
                ..Default::default()
            };
            source.call(qos).await.map_err(Failure::Source)?;
        }
        Ok(Transfer {
            source,
            destination,
            plan,
            watch,
            in_flight: InFlight {
                messages: VecDeque::new(),
                first: 1,
                kept: Kept::default(),
                stall: Stall::default(),
            },
            published: None,
            to_take: plan.limit,
            pause: None,
            last_activity: Instant::now(),
            was_blocked: false,
        })
    }

    /// The method that starts the plan's consumer. The caller sends it to the source.
    ///
    /// # Errors
    /// The queue's name or the tag is too long.
    pub fn consume(&self, tag: &str) -> Result<BasicConsume, Failure> {
        Ok(BasicConsume {
            queue: short(self.plan.queue).map_err(Failure::Source)?,
            consumer_tag: short(tag).map_err(Failure::Source)?,
            no_ack: self.plan.ack_mode == AckMode::NoAck,
            arguments: self.plan.arguments.clone(),
            ..Default::default()
        })
    }

    /// The source's connection, for further methods. [`Transfer::step`] ignores their replies.
    pub fn source(&mut self) -> &mut Client {
        self.source
    }

    /// The destination's connection, for further methods that publish nothing.
    pub fn destination(&mut self) -> &mut Client {
        self.destination
    }

    /// The transfer's observer.
    pub fn watch(&mut self) -> &mut W {
        self.watch
    }

    /// Whether the destination is blocked, or keeps messages waiting for another reason.
    pub fn is_stalled(&self) -> bool {
        let is_full = self.in_flight.kept.is_refused && !self.takes();
        self.was_blocked || is_full || self.in_flight.stall.reported.is_some()
    }

    /// Whether the transfer can accept another delivery.
    pub fn takes(&self) -> bool {
        let kept = &self.in_flight.kept;
        // Paced retries can last long, and the source may have a cancel or messages for other routes.
        let is_paced = kept.is_refused && kept.pace.drains() && !self.plan.refusal_fails;
        self.to_take != Some(0)
            && (is_paced || self.pause.is_none() && kept.unsent.is_empty())
            && kept.bytes - kept.unrouted.bytes < KEPT_BYTES_MAX
            && kept.unrouted.len() < HELD_BACK_MAX
            && self.set_aside_count() < UNCONFIRMED_MAX
            && !self.destination.is_blocked()
            && self.destination.backlog() < BACKLOG_BYTES
            && self.source.backlog() < BACKLOG_BYTES
            && self.in_flight.messages.len() + kept.unsent.len() < UNCONFIRMED_MAX
    }

    /// The deadline for the next delivery. There is none while messages are in flight, since they
    /// may fill the prefetch window while the destination is slow.
    fn patient_until(&self, takes: bool) -> Option<Instant> {
        let idle_timeout = self.plan.patience?;
        let can_come = takes && self.in_flight.messages.is_empty();
        can_come.then(|| self.last_activity + idle_timeout)
    }

    /// Handles one event of either connection. Cancel-safe.
    ///
    /// # Errors
    /// See [`Failure`].
    pub async fn step(&mut self) -> Result<(), Failure> {
        let takes = self.takes();
        let wake = self.pause.or_else(|| self.patient_until(takes));
        let InFlight { kept, stall, .. } = &self.in_flight;
        let (reroute_at, stall_at) = (
            kept.unrouted.due_at,
            stall.deadline.filter(|_| !stall.is_overdue),
        );
        let timer = |at| async move {
            match at {
                Some(at) => sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            event = self.destination.step(true) => {
                let event = event.or_else(|closed| self.recover(closed).map(|()| None))?;
                self.destination_says(event)?;
            }
            () = timer(reroute_at) => self.reroute(),
            event = self.source.step(takes) => {
                let event = event.map_err(Failure::Source)?;
                self.source_says(event)?;
            }
            () = timer(stall_at) => self.in_flight.stall.is_overdue = true,
            () = timer(wake) => match self.pause.take() {
                Some(_) => self.last_activity = Instant::now(),
                None => return Err(self.set_aside_failure().unwrap_or(Failure::Silent)),
            },
        }
        if self.in_flight.kept.unrouted.is_stage_answered() {
            self.reroute();
        }
        self.send_kept();
        self.ack_written();
        let blocked = self.destination.is_blocked();
        if blocked != self.was_blocked {
            self.was_blocked = blocked;
            self.watch.blocked(blocked);
            if let Some(reason) = self
                .in_flight
                .stall
                .reported
                .as_deref()
                .filter(|_| !blocked)
            {
                self.watch.stalled(Some(reason));
            }
        }
        self.report_stall();
        Ok(())
    }

    /// Reports why messages do not arrive, if that has changed.
    fn report_stall(&mut self) {
        let InFlight {
            messages,
            kept,
            stall,
            ..
        } = &mut self.in_flight;
        if self.was_blocked || messages.is_empty() && self.destination.is_written() {
            (stall.deadline, stall.is_overdue) = (None, false);
        } else if stall.deadline.is_none() {
            (stall.deadline, stall.is_overdue) = (Some(Instant::now() + STALL_TIMEOUT), false);
        }
        let reason = if stall.is_overdue {
            Some("the destination does not answer: messages have waited for 10 s")
        } else if kept.is_refused && !kept.pace.drains() {
            Some("the destination refuses messages: a queue is full or has a duplicate")
        } else if kept.unrouted.has_routes() {
            Some(kept.unrouted.cause.as_str())
        } else if kept.set_aside.is_empty() && !kept.schedule.is_recent() {
            None
        } else {
            kept.set_aside_reason.as_deref()
        };
        if !self.was_blocked && reason != stall.reported.as_deref() {
            stall.reported = reason.map(str::to_owned);
            self.watch.stalled(reason);
        }
    }

    /// The routing key at the destination of each unacknowledged message.
    pub fn held(&self) -> impl Iterator<Item = &[u8]> {
        let messages = self.in_flight.kept.messages.values();
        messages.map(|(publish, _)| publish.routing_key.as_bytes())
    }

    /// RabbitMQ's figures of a shovel: the messages that wait to be published again, and what is
    /// left of the plan's limit to take and to acknowledge. `None` means that there is no limit.
    pub fn figures(&self) -> [(&'static str, Option<u64>); 3] {
        let kept = &self.in_flight.kept;
        let held = (kept.messages.len() + kept.unrouted.uncopied_count()) as u64;
        let published = self.in_flight.messages.len() as u64;
        [
            ("pending", Some(held.saturating_sub(published))),
            ("remaining_unacked", self.to_take),
            ("remaining", self.to_take.map(|it| it.saturating_add(held))),
        ]
    }

    /// Whether a published message awaits its confirm.
    pub fn awaits_confirms(&self) -> bool {
        !self.in_flight.messages.is_empty()
    }

    /// Whether the plan's limit is reached, and all messages are acknowledged.
    pub fn is_done(&self) -> bool {
        self.to_take == Some(0) && self.in_flight.kept.oldest().is_none()
    }

    /// The number of deliveries so far that had to wait while others passed them.
    pub fn held_back_count(&self) -> usize {
        self.in_flight.kept.set_aside_count + self.in_flight.kept.unrouted.added
    }

    /// Whether the last unroutable message met an exchange without any binding.
    pub fn is_unbound(&self) -> bool {
        self.in_flight.kept.unrouted.unbound.is_some()
    }

    /// Whether unroutable messages are due whose copies did not fit in memory. The owner gets them
    /// again by ending the transfer and starting another.
    pub fn needs_redelivery(&self) -> bool {
        self.in_flight.kept.unrouted.needs_redelivery
    }

    /// Moves messages until [`Plan::limit`] is reached, and flushes both connections.
    ///
    /// # Errors
    /// See [`Failure`].
    pub async fn finish(mut self) -> Result<(), Failure> {
        while !self.is_done() {
            let is_idle =
                self.in_flight.messages.is_empty() && self.in_flight.kept.unsent.is_empty();
            let ends = self.plan.refusal_fails && self.to_take == Some(0) && is_idle;
            let stepped = match self.set_aside_failure().filter(|_| ends) {
                Some(failure) => Err(failure),
                None => self.step().await,
            };
            if stepped.is_err() {
                // Closing the channel makes the acknowledgements count, so no message comes twice.
                let _ = tokio::time::timeout(REFUSED_PAUSE, self.source.reopen()).await;
                return stepped;
            }
        }
        // Flush the publishes, then their acks. The caller waits for the rest when it closes the
        // connections.
        while !self.destination.is_written() {
            let event = self.destination.step(true).await;
            event.map_err(Failure::Destination)?;
        }
        self.ack_written();
        while self.source.backlog() > 0 {
            self.source.step(false).await.map_err(Failure::Source)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
