//! The consumer timeout: finds a channel's late deliveries, and takes them from their consumers.
//!
//! The client's node keeps the deadlines, so a change of leader does not move them. A redelivery
//! has a new tag, which a late settlement therefore cannot name.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use leveret_amqp_codec::FieldTable;
use leveret_bytes::QueueId;
use leveret_host::blocking::run_blocking;
use leveret_queue::Settle;
use leveret_topology::TimeoutAction;
use rustc_hash::FxHashMap;

use super::settle::{Settlement, add_to_batch, unknown_tag};
use super::{DELIVERY_BYTES, SessionChannel};
use crate::session::consume::checks::HolderNames;
use crate::session::{ClientSession, Ending, Fault};

/// Added to each deadline. A delivery has only the whole second in which its poll began.
const MARGIN_MS: u64 = 1100;
/// The number of timeouts of ended consumers at which a check is scheduled to drop them.
const ENDED_MAX: usize = 1024;

/// A queue, and the key of the consumer slot that holds deliveries there.
pub(super) type Holder = (QueueId, u64);

/// A channel's state for the consumer timeout.
#[derive(Debug, Default)]
pub(super) struct Deadlines {
    /// Each `x-consumer-timeout`. It outlives its consumer while that has unacked deliveries.
    own_ms: FxHashMap<Holder, u64>,
    /// The highest tag that has timed out, or 0. The settlement of an unknown tag up to this one is
    /// ignored, so a late delivery takes no memory.
    last_late_tag: u64,
    /// The lowest and the highest tag that has timed out, until the client settles the highest.
    unsettled_late: Option<(u64, u64)>,
    /// The timeout of the latest delivery that was requeued.
    exceeded_ms: Option<u64>,
    /// The holder of that delivery.
    last_late: Option<Holder>,
}

/// The late deliveries of one consumer or getter.
#[derive(Debug)]
pub(in crate::session) struct Late {
    /// The consumer's index; `None` for a get, or if the consumer has ended.
    pub consumer: Option<u32>,
    pub action: TimeoutAction,
    pub timeout_ms: u64,
    /// The delivery tags, in ascending order.
    pub tags: Vec<u64>,
}

/// Reads a consumer's checked `x-consumer-timeout`. With 0, the queue's timeout applies.
pub(super) fn own_timeout_ms(arguments: &FieldTable) -> Option<u64> {
    let value = arguments.get("x-consumer-timeout")?;
    let timeout_ms = match value.as_text() {
        Some(digits) => digits.parse().ok()?,
        None => u64::try_from(value.as_integer()?).ok()?,
    };
    (timeout_ms > 0).then_some(timeout_ms)
}

impl Deadlines {
    /// The consumer's timeout overrides the queue's, and that the configured one, even if it is
    /// longer (RabbitMQ 4.3). Only the configured one applies after the queue is deleted.
    fn timeout_ms(&self, client: &ClientSession, holder: Holder) -> Option<u64> {
        let own_ms = self.own_ms.get(&holder).copied();
        let topology = client.base.topology();
        let queue = topology.queue_by_id(holder.0);
        let mode = client.base.compatibility();
        if mode.classic_timeout.is_none() {
            // No timeout applies to a spared queue, nor to a deleted one, which may have been one.
            mode.timeout_action(&topology, queue?)?;
        }
        let timeout_ms = queue.and_then(|queue| own_ms.or(queue.settings.consumer_timeout_ms));
        timeout_ms.or_else(|| client.base.current_config().queues.consumer_timeout_ms)
    }
}

/// The uptime from which the timeout of a delivery with these properties counts. A Celery worker
/// holds a task until it is due, and exits if its channel is closed meanwhile.
#[inline]
pub(super) fn start_s(client: &ClientSession, properties: &[u8]) -> u32 {
    if !client.deliveries.may_be_celery {
        return client.uptime_s;
    }
    client
        .uptime_s
        .saturating_add(wait_s(properties).unwrap_or(0))
}

/// The seconds until a Celery task is due; `None` for any other message.
fn wait_s(properties: &[u8]) -> Option<u32> {
    let due_s = leveret_calls::celery_eta_s(properties)?;
    let now = leveret_host::wall_time().duration_since(UNIX_EPOCH).ok()?;
    let wait_s = due_s.checked_sub(now.as_secs())?;
    Some(wait_s.try_into().unwrap_or(u32::MAX))
}

/// The uptime from which a delivery is late. `None` means no timeout.
fn deadline_ms(delivered_s: u32, timeout_ms: Option<u64>) -> u64 {
    (u64::from(delivered_s) * 1000 + MARGIN_MS).saturating_add(timeout_ms.unwrap_or(u64::MAX))
}

impl SessionChannel {
    /// Starts the checks for a new consumer or getter with manual acks.
    pub(super) fn watch(
        &mut self,
        client: &mut ClientSession,
        holder: Holder,
        own_ms: Option<u64>,
    ) {
        self.deadlines.own_ms.extend(own_ms.map(|ms| (holder, ms)));
        let timeout_ms = if self.deadlines.own_ms.len() > self.consumers.count() + ENDED_MAX {
            Some(0)
        } else {
            self.deadlines.timeout_ms(client, holder)
        };
        let next_ms = deadline_ms(client.uptime_s, timeout_ms);
        client.schedule_check(next_ms);
    }

    /// Returns the late deliveries, and schedules the next check.
    pub(in crate::session) fn find_late(&mut self, client: &mut ClientSession) -> Vec<Late> {
        let manual = self.consumers.indexed().filter(|(_, it)| !it.no_ack);
        let consumers: FxHashMap<_, _> = manual.map(|(index, it)| (it.holder(), index)).collect();
        let getters = self.getters.iter().filter(|((_, no_ack), _)| !no_ack);
        let getters = getters.map(|((queue, _), it)| (*queue, it.slot.key()));
        // A rollback makes these deliveries unacked again.
        let uncommitted = self.tx.iter().flat_map(|tx| tx.holders());

        let mut timeouts = FxHashMap::default();
        let mut timeout_of = |holder| {
            let known = timeouts.entry(holder);
            *known.or_insert_with(|| self.deadlines.timeout_ms(client, holder))
        };
        let holders = consumers.keys().copied().chain(getters).chain(uncommitted);
        let mut next_ms = deadline_ms(client.uptime_s, holders.filter_map(&mut timeout_of).min());
        let (now_ms, mut late) = (client.uptime_ms(), BTreeMap::<Holder, Vec<u64>>::new());
        run_blocking(self.tags.len() * DELIVERY_BYTES, || {
            for (tag, unacked) in self.tags.iter() {
                match deadline_ms(unacked.at_s, timeout_of(unacked.holder())) {
                    ms if ms > now_ms => next_ms = next_ms.min(ms),
                    _ => late.entry(unacked.holder()).or_default().push(tag),
                }
            }
        });
        (self.deadlines.own_ms).retain(|holder, _| timeouts.contains_key(holder));
        self.late.retain(|holder| timeouts.contains_key(holder));
        client.schedule_check(next_ms);

        let describe = |(holder, tags): (Holder, _)| {
            let topology = client.base.topology();
            let queue = topology.queue_by_id(holder.0);
            Late {
                consumer: consumers.get(&holder).copied(),
                // A blocked shovel or link would keep a further copy of a message at each requeue.
                action: match queue {
                    Some(queue) if !client.principal.is_mover => {
                        let mode = client.base.compatibility();
                        mode.timeout_action(&topology, queue).unwrap_or_default()
                    }
                    _ => TimeoutAction::Close,
                },
                timeout_ms: timeouts.get(&holder).copied().flatten().unwrap_or_default(),
                tags,
            }
        };
        late.into_iter().map(describe).collect()
    }

    /// Adds the requeue of late deliveries to the batch, even in a transaction.
    pub(in crate::session) fn requeue_late(&mut self, client: &mut ClientSession, late: &Late) {
        self.deadlines.exceeded_ms = Some(late.timeout_ms);
        // As in RabbitMQ 4.3, `cancel` counts no failed delivery.
        let requeue = Settlement::new(Settle::Requeue, late.action == TimeoutAction::Requeue);
        run_blocking(late.tags.len() * DELIVERY_BYTES, || {
            for &tag in &late.tags {
                if let Some(unacked) = self.tags.take(tag) {
                    add_to_batch(client, &mut self.flow, self.number, requeue, &unacked);
                    self.deadlines.last_late = Some(unacked.holder());
                    self.deadlines.last_late_tag = self.deadlines.last_late_tag.max(tag);
                    let (low, high) = self.deadlines.unsettled_late.unwrap_or((tag, tag));
                    self.deadlines.unsettled_late = Some((low.min(tag), high.max(tag)));
                }
            }
        });
    }

    /// Names the queue of an unacknowledged delivery, and the consumer with this index.
    pub(in crate::session) fn holder_names(
        &self,
        client: &ClientSession,
        tag: u64,
        consumer: Option<u32>,
    ) -> HolderNames {
        self.names_of(
            client,
            self.tags.get(tag).map(|unacked| unacked.holder()),
            consumer,
        )
    }

    fn names_of(
        &self,
        client: &ClientSession,
        holder: Option<Holder>,
        consumer: Option<u32>,
    ) -> HolderNames {
        let topology = client.base.topology();
        let queue = holder.and_then(|(id, _)| topology.queue_by_id(id));
        let consumer = consumer.and_then(|index| self.consumers.get(index));
        HolderNames {
            queue: queue.map(|queue| queue.name.clone()),
            consumer_tag: consumer
                .map(|consumer| String::from_utf8_lossy(&consumer.tag).into_owned()),
        }
    }

    /// Fails if a client with late deliveries has read nothing for another timeout. Deliveries
    /// could otherwise stay in its outbox, where they have no deadline.
    pub(in crate::session) fn check_stall(&self, client: &ClientSession) -> Result<(), Fault> {
        match (client.checks.stalled_since_ms, self.deadlines.exceeded_ms) {
            (Some(since_ms), Some(ms))
                if client.now_ms.saturating_sub(since_ms) > ms.max(MARGIN_MS) =>
            {
                let holder = self.names_of(client, self.deadlines.last_late, None);
                Err(client.timeout_fault(Ending::Channel, &holder, self.number, ms))
            }
            _ => Ok(()),
        }
    }

    /// Fails the open transaction, if there is one, when a settlement covers a delivery that has
    /// timed out. Another consumer may have that message by now.
    #[inline]
    pub fn note_late_settlement(&mut self, tag: u64, multiple: bool) {
        if self.deadlines.last_late_tag == 0 {
            return;
        }
        let end = if multiple && tag == 0 { u64::MAX } else { tag };
        let unsettled = &mut self.deadlines.unsettled_late;
        let covers_late = multiple && unsettled.is_some_and(|(low, _)| low <= end);
        unsettled.take_if(|(_, high)| *high == end || multiple && *high < end);
        let is_late =
            (1..=self.deadlines.last_late_tag).contains(&tag) && self.tags.get(tag).is_none();
        if let Some(tx) = &mut self.tx {
            tx.has_lost_delivery |= is_late || covers_late;
        }
    }

    /// Accepts the settlement of an unknown tag only if its delivery may have timed out.
    #[cold]
    pub(super) fn check_late(&self, tag: u64) -> Result<(), Fault> {
        if (1..=self.deadlines.last_late_tag).contains(&tag) {
            Ok(())
        } else {
            Err(unknown_tag(tag))
        }
    }

    /// Settles an unknown tag. With `multiple`, a late one still covers the earlier deliveries.
    #[cold]
    pub(super) fn settle_late(
        &mut self,
        client: &mut ClientSession,
        tag: u64,
        multiple: bool,
        how: Settle,
    ) -> Result<(), Fault> {
        self.check_late(tag)?;
        let earlier = self.tags.iter().take_while(|it| multiple && it.0 < tag);
        match earlier.last().map(|it| it.0) {
            Some(last) => self.settle(client, last, true, how),
            None => Ok(()),
        }
    }
}
