//! Transient messages in the pager: a message that several queues hold is written once, and stays
//! shared when compaction moves it.

use leveret_bytes::{Location, QueueId};
use rustc_hash::{FxHashMap, FxHashSet};

use super::Machine;
use crate::queue::Queue;
use crate::ready::Hot;
use crate::{Message, QueueState, RunSet, Seq, Store};

/// Limits on the shared messages that are evicted in one slice: their references and their bytes.
const SLICE_REFERENCES: usize = 16 * 1024;
const SLICE_BYTES: usize = 2 << 20;

/// The body of a message that has no copy on disk.
fn only_copy(hot: &Hot) -> Option<&Message> {
    hot.message.as_ref().filter(|_| !hot.location.is_some())
}

/// Identifies a message in memory. It is the same for all queues that share the message.
fn address(message: &Message) -> usize {
    message.op_bytes().as_ptr().addr()
}

fn is_paged(location: Location) -> bool {
    location.is_some() && !location.is_journaled()
}

/// The messages that a queue tracks one by one, except dead letters in flight.
fn ready_and_held(queue: &Queue) -> impl Iterator<Item = &Hot> {
    let held = queue.consumers.iter().flat_map(|(_, c)| c.held());
    held.chain(queue.ready.parts().flat_map(|(_, hot, _)| hot))
}

impl Machine {
    /// Enqueues a transient message in queues that each would page it out, with one write.
    #[cold]
    pub(super) fn enqueue_paged(
        &mut self,
        references: &[(QueueId, Seq)],
        message: &Message,
        store: &dyn Store,
    ) {
        let paged = store.page_out_shared(references, message);
        for (id, seq) in references {
            let Some(queue) = self.queues.get_mut(id) else {
                continue;
            };
            let hot = Hot {
                seq: *seq,
                message: paged.is_none().then(|| message.clone()),
                location: paged.unwrap_or(Location::NONE),
                size: message.body_len(),
                overhead: message.overhead(),
                returns: 0,
                redelivered: message.may_be_again(),
                claimable: false,
                level: queue.ready.level_of(message),
            };
            queue.counters.published += 1;
            self.totals.published += 1;
            queue.ready.append(*id, hot, store);
        }
    }

    /// Pages out the next slice of the transient messages that a queue shares with others, each
    /// once, and drops their bodies in all these queues. Returns the number of references evicted.
    pub(super) fn evict_shared(&mut self, id: QueueId, store: &dyn Store) -> usize {
        let Some(queue) = self.queues.get(&id) else {
            return 0;
        };
        let mut slice: Vec<(Message, Vec<(QueueId, &mut Hot)>)> = Vec::new();
        let (mut indexes, mut sharers) = (FxHashMap::default(), FxHashSet::default());
        let (mut references, mut bytes) = (0, 0);
        let messages = ready_and_held(queue).filter_map(only_copy);
        for message in messages.filter(|m| m.slots() > 1) {
            if references >= SLICE_REFERENCES || bytes >= SLICE_BYTES {
                break;
            }
            references += message.slots();
            bytes += message.encoded_len();
            sharers.extend(message.queues());
            indexes.insert(address(message), slice.len());
            slice.push((message.clone(), Vec::new()));
        }
        if slice.is_empty() {
            return 0;
        }
        for sharer in self.queues.values_mut() {
            let id = sharer.id;
            if !sharers.contains(&id) {
                continue;
            }
            let held = sharer.consumers.iter_mut().flat_map(|c| c.held_mut());
            let found = held.chain(sharer.ready.hot_mut()).filter_map(|hot| {
                let index = *indexes.get(&address(only_copy(hot)?))?;
                Some((index, hot))
            });
            for (index, hot) in found.take(indexes.len()) {
                if let Some((_, holders)) = slice.get_mut(index) {
                    holders.push((id, hot));
                }
            }
        }
        let mut evicted = 0;
        for (message, holders) in slice.into_iter().filter(|(_, holders)| !holders.is_empty()) {
            let references: Vec<_> = holders.iter().map(|(id, hot)| (*id, hot.seq)).collect();
            let Some(location) = store.page_out_shared(&references, &message) else {
                break;
            };
            for (_, hot) in holders {
                (hot.message, hot.location) = (None, location);
                evicted += 1;
            }
        }
        evicted
    }

    /// The queues that may have messages in the pager, sorted by id. Their states have only
    /// `levels`, which say where these messages are.
    pub fn paged(&self) -> Vec<(QueueId, QueueState)> {
        let mut all = Vec::new();
        for queue in self.queues.values() {
            if queue.account().waiting <= queue.journaled_messages {
                continue;
            }
            let runs = queue.runs().filter(|runs| !runs.is_empty());
            let mut levels: Vec<RunSet> = runs.cloned().collect();
            let mut single = RunSet::default();
            for hot in ready_and_held(queue).filter(|hot| is_paged(hot.location)) {
                single.insert_behind(hot.seq, hot.location, hot.location);
            }
            levels.push(single);
            let state = QueueState {
                levels,
                ..QueueState::default()
            };
            all.push((queue.id, state));
        }
        all.sort_unstable_by_key(|(id, _)| *id);
        all
    }

    /// Points paged messages to their copies at `to`, and releases their old locations. The copy of
    /// a message that has left the pager meanwhile is released instead. `moved` must be sorted.
    pub fn repaged(&mut self, moved: &[(QueueId, Seq)], to: Location, store: &dyn Store) {
        for moved in moved.chunk_by(|a, b| a.0 == b.0) {
            let mut unused = moved.len() as u32;
            if let Some(queue) = moved.first().and_then(|(id, _)| self.queues.get_mut(id)) {
                for (_, seq) in moved {
                    let run = queue.runs().find_map(|runs| runs.get(*seq));
                    if let Some(run) = run.filter(|run| is_paged(run.location)) {
                        queue.relocate(*seq, to);
                        store.release(run.location, 1);
                        unused -= 1;
                    }
                }
                let held = queue.consumers.iter_mut().flat_map(|c| c.held_mut());
                for hot in queue.ready.hot_mut().chain(held) {
                    if unused == 0 {
                        break;
                    }
                    let is_moved = || moved.binary_search_by_key(&hot.seq, |m| m.1).is_ok();
                    if is_paged(hot.location) && is_moved() {
                        store.release(std::mem::replace(&mut hot.location, to), 1);
                        unused -= 1;
                    }
                }
            }
            store.release(to, unused);
        }
    }
}
