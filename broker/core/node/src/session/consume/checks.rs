//! Schedules the check of a session's consumers: for late deliveries, and for automatic acks on a
//! queue that has got `key-concurrency`. The [driver](crate::session::driver) runs the check.
//!
//! A delivery schedules nothing. A consumer or getter is checked at least once in each period of
//! its timeout, so a check sees each delivery before its deadline.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;

use crate::clients::outbox::ConsumerCheck;
use crate::session::{ClientSession, Ending, Fault, Refused};

/// Checks are scheduled for multiples of this uptime, which bounds their rate.
const INTERVAL_MS: u64 = 250;
/// A later check needs no timer yet, because the connection ticks at least every 30 seconds.
const TIMER_MS_MAX: u64 = 60_000;
/// The shortest time between a connection's warnings about requeued deliveries.
const WARNING_INTERVAL_MS: u64 = 60_000;

/// The time of the next check, and the timer for it. Times are on the node's clock.
#[derive(Debug, Default)]
pub(in crate::session) struct ConsumerChecks {
    due_ms: Option<u64>,
    timer: Option<Timer>,
    next_warning_ms: u64,
    /// When a check first found the output full. A write clears it.
    pub stalled_since_ms: Option<u64>,
    /// The cancellation of a consumer awaits its queue's answer.
    pub is_cancelling: bool,
}

/// A task that wakes the connection. Dropping it stops the task.
#[derive(Debug)]
struct Timer(JoinHandle<()>);

impl Drop for Timer {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The queue and the consumer of a delivery, for log lines.
#[derive(Debug, Default)]
pub(in crate::session) struct HolderNames {
    /// `None` if the queue is deleted.
    pub queue: Option<leveret_topology::Name>,
    /// `None` for a get, or if the consumer has ended.
    pub consumer_tag: Option<String>,
}

impl ClientSession {
    /// The node's uptime at the current poll.
    pub(in crate::session) fn uptime_ms(&self) -> u64 {
        self.base.clock.uptime_ms_at(self.now_ms)
    }

    /// Schedules a check for this uptime of the node, unless there is an earlier one.
    pub(in crate::session) fn schedule_check(&mut self, uptime_ms: u64) {
        let aligned_ms = uptime_ms.div_ceil(INTERVAL_MS).saturating_mul(INTERVAL_MS);
        let due_ms = (self.now_ms).saturating_add(aligned_ms.saturating_sub(self.uptime_ms()));
        if self.checks.due_ms.is_none_or(|known| due_ms < known) {
            (self.checks.due_ms, self.checks.timer) = (Some(due_ms), None);
            self.start_check_timer();
        }
    }

    /// Starts the timer if the next check is near.
    pub(in crate::session) fn start_check_timer(&mut self) {
        let Some(due_ms) = self.checks.due_ms.filter(|_| self.checks.timer.is_none()) else {
            return;
        };
        if due_ms.saturating_sub(self.base.now_ms()) <= TIMER_MS_MAX {
            let (base, outbox) = (Arc::clone(&self.base), Arc::clone(&self.outbox));
            self.checks.timer = Some(Timer(leveret_host::spawn(async move {
                while let left_ms @ 1.. = due_ms.saturating_sub(base.now_ms()) {
                    tokio::time::sleep(Duration::from_millis(left_ms)).await;
                }
                outbox.request_consumer_check(ConsumerCheck::All);
            })));
        }
    }

    /// The check that the timer or a policy asks for. A full one must schedule the next one.
    pub(in crate::session) fn begin_check(&mut self) -> Option<ConsumerCheck> {
        let check = self.outbox.take_consumer_check();
        if check == Some(ConsumerCheck::All) {
            (self.checks.due_ms, self.checks.timer) = (None, None);
        }
        check
    }

    /// Records whether the output is full because the client does not read.
    pub(in crate::session) fn note_stall(&mut self, is_output_full: bool) {
        let since_ms = self.checks.stalled_since_ms.unwrap_or(self.now_ms);
        self.checks.stalled_since_ms = is_output_full.then_some(since_ms);
    }

    /// Logs that `count` late deliveries were requeued, unless the connection has done so recently.
    pub(in crate::session) fn warn_of_requeue(
        &mut self,
        holder: &HolderNames,
        count: usize,
        timeout_ms: u64,
    ) {
        if self.now_ms >= self.checks.next_warning_ms {
            self.checks.next_warning_ms = self.now_ms + WARNING_INTERVAL_MS;
            tracing::warn!(
                connection = self.log_name(),
                vhost = self.principal().vhost.as_str(),
                user = self.principal().user.as_str(),
                client = self.client_name(),
                queue = holder.queue.as_deref(),
                consumer_tag = holder.consumer_tag.as_deref(),
                count,
                timeout_ms,
                "requeued deliveries that were not acknowledged in time; they may be processed \
                 twice. Raise the consumer timeout or lower the prefetch count. A subscribed \
                 consumer gets no further messages until it acks or rejects these"
            );
        }
    }

    /// Logs a consumer timeout that ends a channel or a consumer, and returns RabbitMQ's error.
    pub(in crate::session) fn timeout_fault(
        &self,
        ending: Ending,
        holder: &HolderNames,
        channel: u16,
        timeout_ms: u64,
    ) -> Fault {
        let text = format!(
            "delivery acknowledgement on channel {channel} timed out. Timeout value used: \
             {timeout_ms} ms. This timeout value can be configured, see consumers doc guide \
             to learn more"
        );
        self.log(Refused {
            channel: Some(channel),
            queue: holder.queue.as_ref().map(ToString::to_string),
            consumer_tag: holder.consumer_tag.clone(),
            ..self.refused(ending, &text)
        });
        Fault::precondition(text)
    }
}
