//! What a session keeps until a leader has committed or answered it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::Reply;
use bytes::Bytes;
use leveret_cluster::{GroupId, Notify};
use leveret_queue::{
    ConsumerSlot, EntryBuilder, Limiter, PLACES_MAX, QueueId, Seq, Settle, SettleRange,
    UnackedRange, Waiter,
};
use rustc_hash::FxHashSet;

use super::consumer::{Consumer, Held, State};
use super::{Leader, Refused};
use crate::message::{ConsumerKey, SettleSeqs, Up};

/// A batch that is not known to be committed.
pub(super) struct Batch {
    pub(super) number: u64,
    pub(super) settles: Vec<SettleSeqs>,
    pub(super) entry: Bytes,
    /// Its messages are marked as such that may have come before.
    pub(super) again: bool,
    /// Its client waits for the confirms of all its messages.
    pub(super) is_awaited: bool,
    pub(super) who: Option<Arc<dyn Notify>>,
    pub(super) refused: Option<Refused>,
}

impl Batch {
    /// Whether the connection is over that was to confirm its messages: nobody can be told any more that they are safe.
    pub(super) fn is_unheard(&self) -> bool {
        let refused = self.refused.as_ref();
        self.is_awaited && refused.is_some_and(|refused| Arc::strong_count(refused) == 1)
    }

    /// Marks its messages: who published them does so again elsewhere.
    pub(super) fn may_be_again(&mut self) {
        if std::mem::replace(&mut self.again, true) || self.entry.is_empty() {
            return;
        }
        if let Ok(mut entry) = EntryBuilder::reopen(self.entry.to_vec()) {
            entry.may_be_again();
            self.entry = entry.finish(None).to_bytes();
        }
    }

    /// Whoever gave a message back and got it again holds it: the next leader is not to take it from him.
    pub(super) fn keep_what_came_again(&mut self, held: &FxHashSet<(ConsumerKey, Seq)>) {
        for settle in &mut self.settles {
            let Some(key) = settle.consumer.filter(|_| settle.how == Settle::Requeue) else {
                continue;
            };
            let again = |seq: Seq| held.contains(&(key, seq));
            let any = |&(_, first, count): &(u64, Seq, u32)| {
                (first..first.saturating_add(u64::from(count))).any(again)
            };
            if !settle.items.iter().any(any) {
                continue;
            }
            settle.items = settle
                .items
                .iter()
                .flat_map(|&(number, first, count)| {
                    (0..u64::from(count)).map(move |at| (number + at, first + at, 1))
                })
                .filter(|(_, seq, _)| !again(*seq))
                .collect();
        }
    }

    pub(super) fn up(&self) -> Up {
        Up::Batch {
            number: self.number,
            settles: self.settles.clone(),
            entry: self.entry.clone(),
        }
    }
}

/// A request without an answer.
#[derive(Debug)]
pub(super) struct Open {
    pub(super) up: Up,
    pub(super) ticket: Arc<dyn Reply>,
}

#[derive(Default)]
pub(super) struct Inner {
    pub(super) leader: Option<Leader>,
    /// The last leader that there was.
    pub(super) followed: Option<Leader>,
    /// Number of the last batch.
    pub(super) last: u64,
    pub(super) uncommitted: VecDeque<Batch>,
    pub(super) consumers: Vec<Option<Consumer>>,
    pub(super) generation: u32,
    pub(super) requests: BTreeMap<u64, Open>,
    /// So many of them make it look for those that nobody waits for.
    pub(super) requests_max: usize,
    pub(super) last_request: u64,
    /// What is to be sent, and whether it may leave a little later.
    pub(super) up: VecDeque<(Leader, Up, bool)>,
    pub(super) pumping: bool,
    /// Who waits for places that came free.
    pub(super) wakes: Vec<Waiter>,
}

/// Open requests from which on a session looks for those that nobody waits for: without a leader none is answered.
const REQUESTS_SWEEP_MIN: usize = 1024;

/// Adds a message to ranges of a consumer's: its number there, its number in the queue, how many.
fn add(items: &mut Vec<(u64, Seq, u32)>, Held { number, seq }: Held) {
    match items.last_mut() {
        Some((first, first_seq, n))
            if *first + u64::from(*n) == number && *first_seq + u64::from(*n) == seq =>
        {
            *n += 1;
        }
        _ => items.push((number, seq, 1)),
    }
}

/// Notes that a message has arrived at a consumer whose client does not acknowledge it.
pub(super) fn note_arrival(
    settles: &mut Vec<SettleSeqs>,
    queue: QueueId,
    key: ConsumerKey,
    held: Held,
) {
    match settles.iter_mut().find(|s| s.consumer == Some(key)) {
        Some(settle) => add(&mut settle.items, held),
        None => settles.push(SettleSeqs {
            queue,
            consumer: Some(key),
            how: Settle::Ack,
            items: vec![(held.number, held.seq, 1)],
        }),
    }
}

pub(super) fn same(a: &Arc<dyn Notify>, b: &Arc<dyn Notify>) -> bool {
    std::ptr::addr_eq(Arc::as_ptr(a), Arc::as_ptr(b))
}

pub(super) fn split(key: ConsumerKey) -> (usize, u32) {
    ((key >> 32) as usize, key as u32)
}

impl Inner {
    pub(super) fn consumer(&mut self, key: ConsumerKey) -> Option<&mut Consumer> {
        let (index, generation) = split(key);
        let consumer = self.consumers.get_mut(index)?.as_mut()?;
        (consumer.generation == generation).then_some(consumer)
    }

    pub(super) fn remove(&mut self, key: ConsumerKey) -> Option<Consumer> {
        self.consumer(key)?;
        let gone = self.consumers.get_mut(split(key).0)?.take()?;
        self.free(&gone.spec.limiter.clone(), gone.places());
        Some(gone)
    }

    /// Places of a channel's window are free.
    pub(super) fn free(&mut self, limiter: &Option<Arc<Limiter>>, places: u32) {
        if let Some(limiter) = limiter.as_ref().filter(|_| places > 0) {
            limiter.release(places);
            self.wakes.extend(limiter.take_waiters());
        }
    }

    /// The leader that had places is gone.
    pub(super) fn take_grants_back(&mut self) {
        for consumer in self.consumers.iter_mut().flatten() {
            consumer.wanted = false;
            let unused = std::mem::take(&mut consumer.granted);
            if let Some(limiter) = consumer.spec.limiter.as_ref().filter(|_| unused > 0) {
                limiter.release(unused);
                self.wakes.extend(limiter.take_waiters());
            }
        }
    }

    /// Gives the leader places for a consumer, if it waits for some and there are any.
    pub(super) fn grant(&mut self, group: GroupId, key: ConsumerKey) {
        let Some(consumer) = self.consumer(key).filter(|c| c.wanted) else {
            return;
        };
        let waiter = Waiter {
            group,
            queue: consumer.queue,
            consumer: ConsumerSlot::from_key(key),
        };
        let Some(limiter) = &consumer.spec.limiter else {
            return;
        };
        let places = limiter.take_some(PLACES_MAX, waiter);
        if places > 0 {
            consumer.wanted = false;
            consumer.granted += places;
            self.send(Up::Grant { key, places });
        }
    }

    /// A consumer that was cancelled is kept only for what it holds.
    pub(super) fn release_if_empty(&mut self, key: ConsumerKey) {
        let empty = self
            .consumer(key)
            .is_some_and(|c| c.state == State::Cancelled && c.held.is_empty());
        if empty {
            self.remove(key);
            self.send(Up::Release { key });
        }
    }

    pub(super) fn send(&mut self, up: Up) {
        self.put(up, false);
    }

    fn put(&mut self, up: Up, may_wait: bool) {
        if let Some(leader) = self.leader {
            self.up.push_back((leader, up, may_wait));
        }
    }

    /// Whether the leader can do without these for a moment: it has much more to give to their consumers before it needs them.
    pub(super) fn may_wait(&mut self, settles: &[SettleSeqs]) -> bool {
        /// Part of a consumer's window that is held, or settled and perhaps not known to the leader.
        const SHARE: usize = 8;
        let next = self.last + 1;
        let unsure = self.uncommitted.front().map_or(next, |batch| batch.number);
        settles.iter().all(|settle| {
            let consumer = settle.consumer.and_then(|key| self.consumer(key));
            consumer.is_some_and(|consumer| {
                if consumer.later_in < unsure {
                    consumer.later = 0;
                }
                let settled = settle.items.iter().map(|(.., count)| *count as usize);
                let later = consumer.later + settled.sum::<usize>();
                let taken = consumer.held.len() + later;
                let spec = &consumer.spec;
                let is_wide = spec.prefetch == 0 || taken * SHARE <= spec.prefetch as usize;
                let may_wait = settle.how == Settle::Ack && spec.limiter.is_none() && is_wide;
                if may_wait {
                    (consumer.later, consumer.later_in) = (later, next);
                }
                may_wait
            })
        })
    }

    /// Sends a batch under the next number, which is answered, and keeps it until it is committed.
    pub(super) fn submit(&mut self, mut batch: Batch, may_wait: bool) -> u64 {
        self.last += 1;
        batch.number = self.last;
        self.put(batch.up(), may_wait);
        self.uncommitted.push_back(batch);
        self.last
    }

    /// Settles what has arrived at consumers whose clients acknowledge nothing.
    pub(super) fn settle_arrived(&mut self, settles: Vec<SettleSeqs>) {
        if !settles.is_empty() {
            let batch = Batch {
                number: 0,
                settles,
                entry: Bytes::new(),
                again: false,
                is_awaited: false,
                who: None,
                refused: None,
            };
            // Their consumers have no windows.
            self.submit(batch, true);
        }
    }

    /// Forgets what connections have asked that are gone. Not while somebody leads: a consumer that he has still to attach could not be released yet, and
    /// would hold messages for nobody. He answers, and what nobody waits for goes then.
    pub(super) fn forget_unheard(&mut self) {
        let mut unheard = Vec::new();
        self.requests.retain(|_, open| {
            let is_heard = Arc::strong_count(&open.ticket) > 1;
            if !is_heard && let Up::Attach { attach, .. } = &open.up {
                unheard.push(attach.key);
            }
            is_heard
        });
        for key in unheard {
            self.remove(key);
        }
    }

    pub(super) fn request(&mut self, ticket: Arc<dyn Reply>, up: impl FnOnce(u64) -> Up) {
        if self.leader.is_none() && self.requests.len() >= self.requests_max {
            self.forget_unheard();
            self.requests_max = REQUESTS_SWEEP_MIN.max(2 * self.requests.len());
        }
        self.last_request += 1;
        let up = up(self.last_request);
        self.send(up.clone());
        self.requests.insert(self.last_request, Open { up, ticket });
    }

    /// Settles by sequence number what a connection settles by its own numbers.
    /// Adds consumers to `emptied` that were kept for these alone.
    pub(super) fn resolve(
        &mut self,
        ranges: &[SettleRange],
        emptied: &mut Vec<ConsumerKey>,
    ) -> Vec<SettleSeqs> {
        let mut settles: Vec<SettleSeqs> = Vec::new();
        for SettleRange { queue, how, range } in ranges {
            let UnackedRange { slot, first, count } = *range;
            let key = slot.key();
            let Some(consumer) = self.consumer(key) else {
                continue;
            };
            let mut items: Vec<(u64, Seq, u32)> = Vec::new();
            let mut taken = 0;
            for number in first..first.saturating_add(u64::from(count)) {
                let Some(held) = consumer.held.take(number) else {
                    continue;
                };
                taken += 1;
                if held.number == 0 {
                    continue;
                }
                add(&mut items, held);
            }
            let over = consumer.state == State::Cancelled && consumer.held.is_empty();
            let is_stream = consumer.spec.start.is_some();
            let limiter = consumer.spec.limiter.clone();
            if over {
                emptied.push(key);
            }
            self.free(&limiter, taken);
            if items.is_empty() {
                continue;
            }
            let settle = SettleSeqs {
                queue: *queue,
                consumer: Some(key),
                how: *how,
                items,
            };
            match is_stream {
                true => self.send(Up::Read { settle }),
                false => settles.push(settle),
            }
        }
        settles
    }
}
