//! Collects the deliveries to a session while the group's lock is held, and sends them in few
//! messages.

use leveret_bytes::QueueId;
use leveret_queue::Delivery;
use smallvec::SmallVec;

use super::link::ConsumerLink;
use super::{LeaderEpoch, ReplicatedGroup};
use crate::protocol::packed::is_never_packed;
use crate::protocol::{ConsumerKey, FromLeader, Item, SessionId};

/// Limit on the dispatches of a run. The leader checks its lease once for each run.
const DISPATCHES_MAX: usize = 64;
/// The size at which a message with one queue's deliveries takes no more.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Limit on the size of a message with the deliveries of several queues.
const SHARED_BYTES_MAX: usize = 64 << 10;

/// A delivery, after its position in its queue's order of dispatch.
type Dispatched = (u64, (ConsumerKey, Item));

/// The deliveries to one session from one stream, or from any number of other queues.
pub(super) struct DeliveryRun {
    /// The thread that created the run still holds the group lock and may append to it.
    pub(super) is_open: bool,
    epoch: LeaderEpoch,
    pub(super) session: SessionId,
    is_stream: bool,
    /// The queue and the number of each stretch of `items` that comes from one queue.
    dispatches: SmallVec<(QueueId, usize), 1>,
    items: Vec<Dispatched>,
}

impl DeliveryRun {
    pub(super) fn new(link: &ConsumerLink) -> DeliveryRun {
        DeliveryRun {
            is_open: true,
            epoch: link.epoch,
            session: link.session,
            is_stream: link.is_stream,
            dispatches: SmallVec::new(),
            items: Vec::new(),
        }
    }

    fn ends_with(&self, queue: QueueId) -> bool {
        self.dispatches.last().is_some_and(|last| last.0 == queue)
    }

    /// Whether a link's deliveries may join this run or an earlier one.
    pub(super) fn may_precede(&self, link: &ConsumerLink) -> bool {
        self.ends_with(link.queue) || !self.is_stream && !link.is_stream
    }

    pub(super) fn is_for(&self, link: &ConsumerLink) -> bool {
        (self.epoch, self.session) == (link.epoch, link.session)
    }

    pub(super) fn has_room(&self, link: &ConsumerLink) -> bool {
        self.ends_with(link.queue) || self.dispatches.len() < DISPATCHES_MAX
    }

    /// Takes a link's deliveries.
    pub(super) fn add(&mut self, link: &ConsumerLink, deliveries: &mut Vec<Delivery>) {
        if self.dispatches.len() == 1 && !self.ends_with(link.queue) {
            // An entry with messages for two queues usually has some for more.
            self.items.reserve(DISPATCHES_MAX / 2);
            self.dispatches.reserve(DISPATCHES_MAX / 2);
        }
        match self.dispatches.last_mut() {
            Some((queue, count)) if *queue == link.queue => *count += deliveries.len(),
            _ => self.dispatches.push((link.queue, deliveries.len())),
        }
        self.items.extend(deliveries.drain(..).map(|delivery| {
            let item = Item {
                number: delivery.number,
                seq: delivery.seq,
                redelivered: delivery.redelivered,
                delivery_count: delivery.delivery_count,
                message: delivery.message,
            };
            (delivery.turn, (link.key, item))
        }));
    }
}

/// The size of a queue's deliveries, if they may share a message with those of other queues.
fn shareable_bytes(items: &[Dispatched]) -> Option<usize> {
    items.iter().try_fold(0, |sum, (_, (_, item))| {
        let sum = sum + item.message.encoded_len();
        (is_never_packed(&item.message) && sum <= SHARED_BYTES_MAX).then_some(sum)
    })
}

impl ReplicatedGroup {
    /// Sends a run. The small deliveries of different queues share a message, and each queue's
    /// keep their order, so that a connection with several consumers sees that order.
    pub(super) fn send_deliveries(&self, run: DeliveryRun) {
        let to = run.session;
        let from = self.leader_of(run.epoch);
        let send_shared = |items: Vec<(ConsumerKey, Item)>| {
            if !items.is_empty() {
                let deliveries = FromLeader::Deliver { items };
                self.host.send_reply(to, self.id, from, deliveries);
            }
        };
        let mut rest = run.items.into_iter();
        let mut shared = Vec::new();
        let mut shared_bytes = 0;
        let mut is_clear = run.dispatches.len() > 1 && self.host.is_link_clear(to.node);
        for (queue, count) in run.dispatches {
            let items = &mut rest.as_mut_slice()[..count];
            items.sort_by_key(|(turn, _)| *turn);
            let bytes = is_clear.then(|| shareable_bytes(items)).flatten();
            if bytes.is_none_or(|bytes| shared_bytes + bytes > SHARED_BYTES_MAX) {
                send_shared(std::mem::take(&mut shared));
                shared_bytes = 0;
            }
            if let Some(bytes) = bytes {
                leveret_host::reached("the deliveries of several queues share a message");
                shared_bytes += bytes;
                shared.reserve(rest.len().min(DISPATCHES_MAX));
                shared.extend(rest.by_ref().take(count).map(|(_, item)| item));
                continue;
            }
            // The deliveries after these may have to pass them.
            is_clear = false;
            let mut items = rest.by_ref().take(count);
            while items.len() > 0 {
                let mut bytes = 0;
                let mut chunk = Vec::with_capacity(items.len());
                while bytes < MESSAGE_BYTES_MAX
                    && let Some((_, (key, item))) = items.next()
                {
                    bytes += item.message.encoded_len();
                    chunk.push((key, item));
                }
                let deliveries = FromLeader::Deliver { items: chunk };
                (self.host).deliver(to, self.id, from, queue, run.is_stream, deliveries);
            }
        }
        send_shared(shared);
    }
}
