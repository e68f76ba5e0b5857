//! Estimates the disk space of a copy of queues, and finds the queues that share messages.
//!
//! A replica knows only the sum of each queue's bodies. The headers and the sharing come from a
//! sample of each queue's messages, so the cost does not depend on the backlog.

use std::borrow::Cow;
use std::collections::BTreeMap;

use leveret_body_store::live::{LiveMessages, Reference, Source};
use leveret_bytes::{Location, QueueId};
use leveret_queue::{Message, QueueState, Run, RunSet, Seq, Store};
use serde::{Deserialize, Serialize};

use crate::leader::ReplicatedGroup;

/// The messages that are read of all queues together, and the bounds for one queue.
const SAMPLES: usize = 512;
const QUEUE_SAMPLES_MIN: usize = 2;
const QUEUE_SAMPLES_MAX: usize = 32;
/// The bytes for each queue that holds a copied message.
const PLACE_BYTES: u64 = 16;
/// Estimated bytes of a message besides its body, if none of its queue could be read.
pub(super) const OVERHEAD_BYTES: u64 = 128;

/// Queues that share messages, or a single queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bundle {
    /// Each queue, and the space that its copy needs without the others.
    pub queues: Vec<(QueueId, u64)>,
    /// The space that one copy of all these queues needs.
    pub bytes: u64,
}

impl Bundle {
    /// A queue of which only the number of messages and the size of their bodies are known.
    pub fn unread(queue: QueueId, messages: u64, body_bytes: u64) -> Bundle {
        let bytes = body_bytes + messages * OVERHEAD_BYTES;
        Bundle {
            queues: vec![(queue, bytes)],
            bytes,
        }
    }
}

/// The sums over the sampled messages of one queue.
#[derive(Clone, Copy, Default)]
struct Sample {
    messages: u64,
    body_bytes: u64,
    /// The bytes of a copy for this queue alone, and this queue's part of a shared copy.
    own_bytes: u64,
    shared_bytes: u64,
}

fn scaled(value: u64, numerator: u64, denominator: u64) -> u64 {
    let product = u128::from(value) * u128::from(numerator);
    u64::try_from(product.div_ceil(denominator.max(1).into())).unwrap_or(u64::MAX)
}

impl Sample {
    fn add(&mut self, message: &Message, holders: usize) {
        // The messages of a chunk share one place.
        let place_bytes = message.chunk_of_view().map_or(PLACE_BYTES, |_| 1);
        let bytes = message.stored_size();
        self.messages += 1;
        self.body_bytes += u64::from(message.body_len());
        self.own_bytes += place_bytes + bytes;
        self.shared_bytes += place_bytes + bytes.div_ceil(holders as u64);
    }

    /// The space of a queue's copy: alone, and as its part of a shared copy.
    fn extrapolate(&self, queue: &QueueState) -> (u64, u64) {
        if self.messages == 0 {
            let bytes = queue.bytes + queue.messages() * OVERHEAD_BYTES;
            return (bytes, bytes);
        }
        let besides_bodies = self.own_bytes - self.body_bytes;
        let own = queue.bytes + scaled(besides_bodies, queue.messages(), self.messages);
        (own, scaled(own, self.shared_bytes, self.own_bytes))
    }
}

/// Up to `count` live messages at even distances, each as the start of a run.
fn spread(queue: &QueueState, count: u64) -> Vec<Run> {
    let first = queue.levels.iter().filter_map(RunSet::first_seq).min();
    let last = queue.levels.iter().filter_map(RunSet::last);
    let (Some(first), Some(end)) = (first, last.map(|run| run.end()).max()) else {
        return Vec::new();
    };
    let next_from = |seq| {
        let runs = queue
            .levels
            .iter()
            .filter_map(|level| level.first_in(seq, Seq::MAX));
        runs.min_by_key(|run| run.first)
    };
    let middles = (0..count).map(|at| first + scaled(end - first, 2 * at + 1, 2 * count) - 1);
    let mut runs = Vec::from_iter(middles.filter_map(next_from));
    runs.dedup_by_key(|run| run.first);
    runs
}

/// The representative of a set in a union-find forest.
fn root(parents: &mut [usize], mut at: usize) -> usize {
    while parents[at] != at {
        parents[at] = parents[parents[at]];
        at = parents[at];
    }
    at
}

impl ReplicatedGroup {
    /// Measures `queues` in this node's replica. Each is in exactly one bundle. Blocks.
    pub fn measure(&self, queues: &[QueueId]) -> Vec<Bundle> {
        let _pin = self.store.pins().pin_all();
        let state = self.state.lock_for("move");
        let messages = |queue: &QueueState| QueueState {
            bytes: queue.bytes,
            levels: queue.levels.clone(),
            ..QueueState::default()
        };
        let copy = |id: &QueueId| {
            (
                *id,
                state.replica.queue(*id).map(messages).unwrap_or_default(),
            )
        };
        let mut queues = Vec::from_iter(queues.iter().map(copy));
        drop(state);
        queues.sort_unstable_by_key(|(id, _)| *id);

        let index_of = |id: QueueId| queues.partition_point(|(other, _)| *other < id);
        let mut samples = vec![Sample::default(); queues.len()];
        let mut parents = Vec::from_iter(0..queues.len());
        let mut live = LiveMessages::new(Source::Journal(self.id), Cow::Borrowed(&queues));
        for (location, sampled) in self.sampled_records(&queues) {
            let location = Location(location);
            // The copy reports a message that cannot be read.
            let Ok(record) = self.store.journal().read(location) else {
                continue;
            };
            live.each(&record, |holders, message| {
                let mut first = None;
                for holder in holders
                    .iter()
                    .filter(|holder| sampled.binary_search(holder).is_ok())
                {
                    let at = *first.insert(index_of(holder.0));
                    samples[at].add(&message, holders.len());
                }
                let Some(first) = first else { return };
                for (id, _) in holders {
                    let joined = root(&mut parents, index_of(*id));
                    parents[joined] = root(&mut parents, first);
                }
            });
        }
        let mut bundles = vec![Bundle::default(); queues.len()];
        for (at, (id, queue)) in queues.iter().enumerate() {
            let (own, shared) = samples[at].extrapolate(queue);
            let bundle = &mut bundles[root(&mut parents, at)];
            bundle.queues.push((*id, own));
            bundle.bytes += shared;
        }
        bundles.retain(|bundle| !bundle.queues.is_empty());
        bundles
    }

    /// The sampled messages in ascending order, by the location of their record.
    fn sampled_records(&self, queues: &[(QueueId, QueueState)]) -> BTreeMap<u64, Vec<Reference>> {
        let count = (SAMPLES / queues.len().max(1)).clamp(QUEUE_SAMPLES_MIN, QUEUE_SAMPLES_MAX);
        let mut records = BTreeMap::<u64, Vec<Reference>>::new();
        for (id, queue) in queues {
            for run in spread(queue, count as u64) {
                let mut found = Vec::new();
                if run.span > 0 {
                    let _ = self
                        .store
                        .read(*id, run.first, 1, run.location, 1, &mut found);
                }
                let location = found.first().map_or(run.location, |stored| stored.location);
                records
                    .entry(location.0)
                    .or_default()
                    .push((*id, run.first));
            }
        }
        records
    }
}
