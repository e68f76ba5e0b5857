//! The messages that the destination has routed to no queue, and the schedule of their retries.
//!
//! Such a message stays unacknowledged at the source, and other messages pass it. A round of
//! retries publishes only a few *probes*, so its cost does not grow with the number of messages:
//!
//! 1. the oldest message;
//! 2. the oldest message of each exchange and routing key;
//! 3. the oldest message of each set of properties, for exchanges that route by them.
//!
//! Once a probe reaches a queue, all messages are published again, in their order. If the transfer
//! gives messages back, their queue delivers them again instead, so that it can skip expired ones.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use fnv::FnvHasher;
use leveret_amqp_codec::ShortStr;
use leveret_amqp_codec::method::BasicPublish;
use leveret_amqp_codec::properties::{PropertiesEdit, Property};
use tokio::time::Instant;

use super::REFUSED_PAUSE;

/// The most probes of one stage. The next round continues with the following groups.
const PROBES_MAX: usize = 50;
/// A stage ends at this many bytes, and each such amount adds [`REFUSED_PAUSE`] to the pause.
const PROBE_BYTES: usize = 1 << 20;
/// The longest pause between two rounds.
const PAUSE_MAX: Duration = Duration::from_secs(32);
/// The interval at which all messages are retried, for routes that no probe stands for.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
/// The bytes of the copies that are kept for retries. The first message of a route may use as much
/// again.
const COPY_BYTES_MAX: usize = 32 << 20;
/// The bytes that a copy takes besides its body and properties.
const COPY_OVERHEAD: usize = 1024;

/// The hashes of a message's exchange and routing key, and of those with its properties.
#[derive(Clone, Copy)]
pub(super) struct Route([u64; 2]);

impl Route {
    pub fn of(publish: &BasicPublish, properties: &[u8]) -> Route {
        let exchange = publish.exchange.as_bytes();
        let key = publish.routing_key.as_bytes();
        // These differ from message to message, and hardly any binding reads them.
        let shared = PropertiesEdit::new(properties)
            .remove(Property::MessageId)
            .remove(Property::CorrelationId)
            .remove(Property::Timestamp)
            .to_bytes();
        Route([
            hash_of(&[exchange, &[0], key]),
            hash_of(&[exchange, &[0], key, &shared]),
        ])
    }
}

/// The part of a round that is in flight.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    Oldest,
    ByKey,
    ByProperties,
    All,
}

#[derive(Default)]
pub(super) struct Unrouted {
    /// The route and the size of each message that has a copy, by its tag.
    copies: BTreeMap<u64, (Route, usize)>,
    /// The same messages by each of their two hashes.
    groups: [BTreeSet<(u64, u64)>; 2],
    /// The hash of the group that was probed last.
    cursors: [u64; 2],
    /// The tags of this stage that have no answer yet.
    retried: BTreeSet<u64>,
    stage: Stage,
    has_arrival: bool,
    round_bytes: usize,
    sweep_at: Option<Instant>,
    /// The bytes of the copies.
    pub bytes: usize,
    /// When the next round starts.
    pub due_at: Option<Instant>,
    /// The tags of the messages without a copy.
    pub uncopied: BTreeSet<u64>,
    /// The transfer gives the messages back to their queue from time to time.
    pub is_given_back: bool,
    /// The groups that were just given back. Until a round at or after `returned_at`, their messages
    /// wait without a further attempt.
    returning: [BTreeSet<u64>; 2],
    returned_at: Option<Instant>,
    /// Messages are due that the source has to deliver again.
    pub needs_redelivery: bool,
    /// The number of messages that were ever added.
    pub added: usize,
    /// Why the last message found no queue.
    pub cause: String,
    /// The exchange of the last message, if it has no bindings at all.
    pub unbound: Option<ShortStr>,
}

impl Unrouted {
    pub fn contains(&self, tag: u64) -> bool {
        self.copies.contains_key(&tag)
    }

    /// The tags of the messages that have a copy.
    pub fn tags(&self) -> impl Iterator<Item = u64> {
        self.copies.keys().copied()
    }

    /// The number of all messages.
    pub fn len(&self) -> usize {
        self.copies.len() + self.uncopied_count()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn uncopied_count(&self) -> usize {
        self.uncopied.len()
    }

    /// Whether a route is known to reach no queue.
    pub fn has_routes(&self) -> bool {
        !self.is_empty() || !self.returning[0].is_empty()
    }

    /// Whether no round is in flight.
    pub fn is_idle(&self) -> bool {
        self.stage == Stage::Idle
    }

    /// Forgets all messages, and returns their tags. No round may be in flight.
    pub fn take_all(&mut self) -> Vec<u64> {
        let mut tags = Vec::from_iter(std::mem::take(&mut self.copies).into_keys());
        tags.extend(std::mem::take(&mut self.uncopied));
        let groups = std::mem::take(&mut self.groups);
        if std::mem::take(&mut self.needs_redelivery) {
            (self.returning, self.unbound) = Default::default();
        } else {
            self.returning = groups.map(|group| group.into_iter().map(|(hash, _)| hash).collect());
        }
        self.returned_at = Some(Instant::now() + REFUSED_PAUSE);
        self.bytes = 0;
        tags
    }

    fn has_group(&self, level: usize, route: Route) -> bool {
        let hash = route.0[level];
        let mut members = self.groups[level].range((hash, 0)..=(hash, u64::MAX));
        members.next().is_some()
    }

    /// Whether a new message would get the same answer as one that waits, and so takes its place
    /// behind that one. `is_for_queue` says that the routing key alone names the target.
    pub fn is_ahead_of(&self, publish: &BasicPublish, route: Route, is_for_queue: bool) -> bool {
        let level = usize::from(!is_for_queue);
        self.stage != Stage::All
            && (self.unbound.as_ref() == Some(&publish.exchange)
                || self.has_group(level, route)
                || self.returning[level].contains(&route.0[level]))
    }

    /// Whether the copy of a further message stays in memory.
    pub fn has_room(&self, route: Route, bytes: usize) -> bool {
        let used = self.bytes + self.copies.len() * COPY_OVERHEAD;
        used + bytes <= COPY_BYTES_MAX || used < 2 * COPY_BYTES_MAX && !self.has_group(0, route)
    }

    /// Adds a message whose copy has `bytes`.
    pub fn insert(&mut self, tag: u64, route: Route, bytes: usize) {
        self.copies.insert(tag, (route, bytes));
        for (group, hash) in self.groups.iter_mut().zip(route.0) {
            group.insert((hash, tag));
        }
        self.bytes += bytes;
        self.count_new();
    }

    /// Adds a message whose copy is discarded.
    pub fn insert_uncopied(&mut self, tag: u64) {
        self.uncopied.insert(tag);
        self.count_new();
    }

    fn count_new(&mut self) {
        self.added += 1;
        if self.stage == Stage::Idle && self.due_at.is_none() {
            let now = Instant::now();
            self.due_at = Some(now + REFUSED_PAUSE);
            self.sweep_at = Some(now + SWEEP_INTERVAL);
        }
    }

    /// Records that a retry has found no queue either.
    pub fn returned_again(&mut self, tag: u64) {
        self.retried.remove(&tag);
    }

    /// Removes a message that has found a queue, or is no longer this transfer's.
    pub fn remove(&mut self, tag: u64) {
        let Some((route, bytes)) = self.copies.remove(&tag) else {
            return;
        };
        for (group, hash) in self.groups.iter_mut().zip(route.0) {
            group.remove(&(hash, tag));
        }
        self.bytes -= bytes;
        self.has_arrival |= self.retried.remove(&tag);
        if self.copies.is_empty() {
            self.unbound = None;
        }
    }

    /// Whether the next stage of a round can start.
    pub fn is_stage_answered(&self) -> bool {
        self.stage != Stage::Idle && self.retried.is_empty()
    }

    /// Starts a round or its next stage, and returns the tags to publish.
    pub fn next_stage(&mut self, now: Instant) -> &BTreeSet<u64> {
        if self.returned_at.take_if(|at| *at <= now).is_some() {
            self.returning = Default::default();
        }
        loop {
            let has_arrival = std::mem::take(&mut self.has_arrival);
            self.stage = match self.stage {
                Stage::Idle if self.sweep_at.is_some_and(|at| at <= now) => Stage::All,
                Stage::Idle => Stage::Oldest,
                Stage::All => {
                    self.needs_redelivery =
                        self.is_given_back && !self.is_empty() || !self.uncopied.is_empty();
                    Stage::Idle
                }
                _ if has_arrival => Stage::All,
                Stage::Oldest => Stage::ByKey,
                Stage::ByKey => Stage::ByProperties,
                Stage::ByProperties => Stage::Idle,
            };
            self.due_at = None;
            match self.stage {
                Stage::Idle => {
                    let steps = std::mem::take(&mut self.round_bytes) / PROBE_BYTES;
                    let steps = u32::try_from(steps + 1).unwrap_or(u32::MAX);
                    let pause = REFUSED_PAUSE.saturating_mul(steps).min(PAUSE_MAX);
                    self.due_at = self.has_routes().then(|| now + pause);
                    if self.due_at.is_none() {
                        self.unbound = None;
                    }
                    return &self.retried;
                }
                Stage::Oldest => {
                    let oldest = self.copies.first_key_value();
                    self.round_bytes = oldest.map_or(0, |(_, (_, bytes))| *bytes);
                    self.retried.extend(oldest.map(|(tag, _)| *tag));
                }
                Stage::ByKey => self.probe(0),
                Stage::ByProperties => self.probe(1),
                Stage::All => {
                    self.sweep_at = Some(now + SWEEP_INTERVAL);
                    // Later messages wait for an exchange's first binding, and would pass these.
                    if !self.is_given_back || self.unbound.is_some() {
                        self.retried.extend(self.copies.keys());
                    }
                }
            }
            if !self.retried.is_empty() {
                return &self.retried;
            }
        }
    }

    /// Chooses the oldest message of the next groups, unless an earlier stage stands for it.
    fn probe(&mut self, level: usize) {
        let bytes_max = self.round_bytes + PROBE_BYTES;
        let mut first_hash = None;
        for _ in 0..PROBES_MAX {
            let after = (Excluded((self.cursors[level], u64::MAX)), Unbounded);
            let group = &self.groups[level];
            let Some(&(hash, tag)) = group.range(after).next().or(group.first()) else {
                return;
            };
            if first_hash == Some(hash) || self.round_bytes >= bytes_max {
                return;
            }
            first_hash.get_or_insert(hash);
            self.cursors[level] = hash;
            let Some(&(route, bytes)) = self.copies.get(&tag) else {
                continue;
            };
            let is_covered = if level == 0 {
                self.tags().next() == Some(tag)
            } else {
                let of_key = self.groups[0].range((route.0[0], 0)..).next();
                of_key.is_some_and(|(_, oldest)| *oldest == tag)
            };
            if !is_covered {
                self.retried.insert(tag);
                self.round_bytes += bytes;
            }
        }
    }
}

/// The 64-bit FNV-1a hash of the concatenated parts. It is stored, so it must not change.
pub fn hash_of(parts: &[&[u8]]) -> u64 {
    let mut hasher = FnvHasher::default();
    for part in parts {
        hasher.write(part);
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a round in which only the tags with `is_routed` arrive. Returns the published tags.
    fn round(unrouted: &mut Unrouted, is_routed: fn(u64) -> bool) -> Vec<u64> {
        let mut published = Vec::new();
        loop {
            let tags = unrouted.next_stage(Instant::now()).clone();
            if tags.is_empty() {
                return published;
            }
            for tag in tags {
                published.push(tag);
                if is_routed(tag) {
                    unrouted.remove(tag);
                } else {
                    unrouted.returned_again(tag);
                }
            }
        }
    }

    #[test]
    fn round_probes_each_route_once_until_one_has_a_queue() {
        let mut unrouted = Unrouted::default();
        for tag in 0..10_000 {
            unrouted.insert(tag, Route([tag % 2, tag % 4]), 10);
        }
        assert_eq!(round(&mut unrouted, |_| false), [0, 1, 2, 3]);
        round(&mut unrouted, |tag| tag % 4 == 3);
        assert_eq!(unrouted.len(), 7500);
        assert_eq!(round(&mut unrouted, |_| true), {
            Vec::from_iter((0..10_000).filter(|tag| tag % 4 != 3))
        });
        assert!(unrouted.is_empty() && unrouted.due_at.is_none());
    }
}
