//! The queue machine's link to a session's consumer, and the queue of actions that run outside the
//! group lock.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use leveret_queue::{ConsumerSlot, DeadLetter, Delivery, Limiter, Link, QueueId, Standing, Waiter};
use parking_lot::Mutex;

use super::LeaderEpoch;
use crate::message::{ConsumerKey, FromLeader, Item, SessionId};

/// A side effect that is decided under the group lock and performed outside it.
pub(super) enum Done {
    Tell(LeaderEpoch, SessionId, FromLeader),
    Deliver(Staged),
    Propose(u64, Bytes),
    Dead(DeadLetter),
    Unused(QueueId),
}

impl Done {
    /// Whether the action sends something to `session`.
    pub(super) fn is_for(&self, session: SessionId) -> bool {
        match self {
            Done::Tell(_, to, _) => *to == session,
            Done::Deliver(staged) => staged.session == session,
            Done::Propose(..) | Done::Dead(_) | Done::Unused(_) => false,
        }
    }
}

pub(super) type Outgoing = Arc<Mutex<Out>>;

/// The pending actions, in order.
#[derive(Default)]
pub(super) struct Out {
    done: VecDeque<Done>,
    /// The number of delivery runs that can still be appended to.
    open: usize,
}

impl std::ops::Deref for Out {
    type Target = VecDeque<Done>;

    fn deref(&self) -> &Self::Target {
        &self.done
    }
}

impl std::ops::DerefMut for Out {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.done
    }
}

impl Out {
    /// Closes all open delivery runs, so that they can be sent. Called before the group lock is
    /// released.
    pub(super) fn close_deliveries(&mut self) {
        for done in self.done.iter_mut().rev() {
            if self.open == 0 {
                return;
            }
            if let Done::Deliver(part) = done
                && std::mem::replace(&mut part.is_open, false)
            {
                self.open -= 1;
            }
        }
        self.open = 0;
    }

    /// Finds the open delivery run for a link's queue and session. The runs of one dispatch of a
    /// queue are adjacent, one per session.
    fn part(&mut self, of: &PeerLink) -> Option<&mut Staged> {
        let parts = self.done.iter_mut().rev().map_while(|done| match done {
            Done::Deliver(part) if part.is_open && part.queue == of.queue => Some(Some(part)),
            // A request for prefetch slots may lie between the runs. Deliveries can safely overtake
            // it.
            Done::Tell(_, _, FromLeader::Wanted { .. }) => Some(None),
            _ => None,
        });
        let of_session = |part: &&mut Staged| (part.reign, part.session) == (of.reign, of.session);
        parts.flatten().find(of_session)
    }
}

/// A run of deliveries from one queue to one session. It is sorted by dispatch order before it is
/// sent, so that a connection with several consumers sees the queue's order.
pub(super) struct Staged {
    /// The thread that created the run still holds the group lock and may append to it.
    pub(super) is_open: bool,
    pub(super) reign: LeaderEpoch,
    pub(super) session: SessionId,
    pub(super) queue: QueueId,
    pub(super) items: Vec<(u64, ConsumerKey, Item)>,
}

impl Staged {
    /// Converts the run into messages of about 1 MiB each.
    pub(super) fn messages(self) -> impl Iterator<Item = FromLeader> {
        const BYTES_MAX: usize = 1 << 20;
        let mut items = self.items;
        items.sort_by_key(|(turn, ..)| *turn);
        let mut items = items.into_iter().peekable();
        std::iter::from_fn(move || {
            items.peek()?;
            let (mut bytes, mut part) = (0, Vec::with_capacity(items.len()));
            while bytes < BYTES_MAX
                && let Some((_, key, item)) = items.next()
            {
                bytes += item.message.encoded_len();
                part.push((key, item));
            }
            Some(FromLeader::Deliver { items: part })
        })
    }
}

/// The [`Link`] through which the queue machine delivers to a session's consumer.
pub(super) struct PeerLink {
    pub(super) reign: LeaderEpoch,
    pub(super) session: SessionId,
    pub(super) queue: QueueId,
    pub(super) key: ConsumerKey,
    pub(super) credit: AtomicI64,
    pub(super) waiter: Mutex<Option<Waiter>>,
    pub(super) out: Outgoing,
}

impl Link for PeerLink {
    fn room(&self) -> usize {
        usize::try_from(self.credit.load(Ordering::Acquire)).unwrap_or(0)
    }

    fn deliver(&self, deliveries: &mut Vec<Delivery>) {
        let mut bytes = 0;
        let items = deliveries.drain(..).map(|delivery| {
            bytes += delivery.message.encoded_len() as i64;
            let item = Item {
                number: delivery.number,
                seq: delivery.seq,
                redelivered: delivery.redelivered,
                delivery_count: delivery.delivery_count,
                message: delivery.message,
            };
            (delivery.turn, self.key, item)
        });
        let mut items: Vec<_> = items.collect();
        self.credit.fetch_sub(bytes, Ordering::AcqRel);
        let mut out = self.out.lock();
        if let Some(part) = out.part(self) {
            part.items.append(&mut items);
            return;
        }
        out.open += 1;
        out.push_back(Done::Deliver(Staged {
            is_open: true,
            reign: self.reign,
            session: self.session,
            queue: self.queue,
            items,
        }));
    }

    fn wait_room(&self, waiter: Waiter) -> bool {
        // Credit is added under the group lock, which the caller holds, so no wakeup is lost.
        if self.room() > 0 {
            return false;
        }
        *self.waiter.lock() = Some(waiter);
        true
    }

    fn cancelled(&self, _: u64) {
        self.tell(FromLeader::Cancelled { key: self.key });
    }

    fn stands(&self, _: u64, standing: Option<Standing>) {
        let key = self.key;
        self.tell(FromLeader::Stands { key, standing });
    }
}

impl PeerLink {
    /// Withdraws all credit, so that the consumer gets no more deliveries.
    pub(super) fn close(&self) {
        self.credit.store(i64::MIN / 2, Ordering::Release);
    }

    pub(super) fn tell(&self, down: FromLeader) {
        let done = Done::Tell(self.reign, self.session, down);
        self.out.lock().push_back(done);
    }
}

pub(super) struct Attached {
    pub(super) queue: QueueId,
    pub(super) slot: ConsumerSlot,
    pub(super) link: Arc<PeerLink>,
}

/// Creates a prefetch limiter that asks the consumer's session for slots.
pub(super) fn granted(link: &Arc<PeerLink>) -> Arc<Limiter> {
    let asker = Arc::downgrade(link);
    Arc::new(Limiter::granted(Box::new(move || {
        if let Some(link) = asker.upgrade() {
            link.tell(FromLeader::Wanted { key: link.key });
        }
    })))
}
