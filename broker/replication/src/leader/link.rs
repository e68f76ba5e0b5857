//! A consumer of a session, as the machine delivers to it, and the way out of the group's lock.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use leveret_queue::{ConsumerSlot, DeadLetter, Delivery, Limiter, Link, QueueId, Standing, Waiter};
use parking_lot::Mutex;

use super::Reign;
use crate::message::{ConsumerKey, Down, Item, SessionId};

/// What left the lock and is to be done.
pub(super) enum Done {
    Tell(Reign, SessionId, Down),
    Deliver(Staged),
    Propose(u64, Bytes),
    Dead(DeadLetter),
    Unused(QueueId),
}

impl Done {
    /// Whether it is something that a session is told.
    pub(super) fn is_for(&self, session: SessionId) -> bool {
        match self {
            Done::Tell(_, to, _) => *to == session,
            Done::Deliver(staged) => staged.session == session,
            Done::Propose(..) | Done::Dead(_) | Done::Unused(_) => false,
        }
    }
}

pub(super) type Outgoing = Arc<Mutex<Out>>;

/// What left the lock, in order.
#[derive(Default)]
pub(super) struct Out {
    done: VecDeque<Done>,
    /// Parts of deliveries that are open.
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
    /// The group's lock is about to be released: deliveries may go.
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

    /// The part that a queue's deliveries to a session belong to. What a queue gives in one go lies together, a part for each session.
    fn part(&mut self, of: &PeerLink) -> Option<&mut Staged> {
        let parts = self.done.iter_mut().rev().map_while(|done| match done {
            Done::Deliver(part) if part.is_open && part.queue == of.queue => Some(Some(part)),
            // Asked in the middle, and no harm if its answer comes later.
            Done::Tell(_, _, Down::Wanted { .. }) => Some(None),
            _ => None,
        });
        let of_session = |part: &&mut Staged| (part.reign, part.session) == (of.reign, of.session);
        parts.flatten().find(of_session)
    }
}

/// Deliveries of one queue to one session, by their turns: a connection with several consumers gets them in the queue's order.
pub(super) struct Staged {
    /// More of the same turns may come: whoever added it has the group's lock still.
    pub(super) is_open: bool,
    pub(super) reign: Reign,
    pub(super) session: SessionId,
    pub(super) queue: QueueId,
    pub(super) items: Vec<(u64, ConsumerKey, Item)>,
}

impl Staged {
    /// What goes to the session, in messages of about a mebibyte.
    pub(super) fn messages(self) -> impl Iterator<Item = Down> {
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
            Some(Down::Deliver { items: part })
        })
    }
}

/// A session's consumer, as the machine sees it.
pub(super) struct PeerLink {
    pub(super) reign: Reign,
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
        // Credit comes under the group's lock, as this call does.
        if self.room() > 0 {
            return false;
        }
        *self.waiter.lock() = Some(waiter);
        true
    }

    fn cancelled(&self, _: u64) {
        self.tell(Down::Cancelled { key: self.key });
    }

    fn stands(&self, _: u64, standing: Option<Standing>) {
        let key = self.key;
        self.tell(Down::Stands { key, standing });
    }
}

impl PeerLink {
    /// It takes nothing more.
    pub(super) fn close(&self) {
        self.credit.store(i64::MIN / 2, Ordering::Release);
    }

    pub(super) fn tell(&self, down: Down) {
        let done = Done::Tell(self.reign, self.session, down);
        self.out.lock().push_back(done);
    }
}

pub(super) struct Attached {
    pub(super) queue: QueueId,
    pub(super) slot: ConsumerSlot,
    pub(super) link: Arc<PeerLink>,
}

/// A window that asks the consumer's session for places.
pub(super) fn granted(link: &Arc<PeerLink>) -> Arc<Limiter> {
    let asker = Arc::downgrade(link);
    Arc::new(Limiter::granted(Box::new(move || {
        if let Some(link) = asker.upgrade() {
            link.tell(Down::Wanted { key: link.key });
        }
    })))
}
