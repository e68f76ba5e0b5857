//! Message tracing: RabbitMQ's firehose, and watches that follow single messages through the
//! cluster.
//!
//! The node owns one [`Tracing`]. It knows which virtual hosts have the firehose on (from the
//! metadata), which messages are watched ([`Watch`]), and their recent events ([`ring`]). A
//! connection reads [`Tracing::epoch`] once per poll and rebuilds its [`Tap`] when the epoch has
//! changed. Code that applies an entry reads one flag, [`Tracing::has_watches`].
//!
//! # Invariants
//! - While nothing is traced, tracing costs only those two atomic loads.
//! - All stored state is bounded.
//! - Neither tracing nor the loss of a trace changes what happens to a message.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

pub mod event;
pub mod firehose;
pub mod pattern;
pub mod ring;
pub mod steps;
pub mod timeline;
pub mod watch;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use leveret_bytes::{GroupId, QueueId};
use leveret_queue::entry::{EntryReader, Op, batch};
use leveret_queue::{EntryBuf, Seq};
use leveret_topology::{Name, Topology};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use self::event::{EventKind, Ids};
use self::ring::{Page, Ring};
use self::watch::{Watch, WatchRequest};

/// Limit on concurrent watches. A further watch evicts the one that expires first.
const WATCHES_MAX: usize = 32;
/// Limit on the unacked deliveries of watched messages that one connection tracks.
const HELD_MAX: usize = 16 * 1024;

#[derive(Debug, Default)]
struct Inner {
    /// The virtual hosts that have the firehose on, in the topology's order.
    firehose: Vec<Name>,
    watches: Vec<Arc<Watch>>,
}

/// A node's tracing configuration and its recorded events.
#[derive(Debug, Default)]
pub struct Tracing {
    epoch: AtomicU64,
    watching: AtomicBool,
    inner: Mutex<Inner>,
    ring: Ring,
}

/// One connection's copy of the tracing configuration for its virtual host.
#[derive(Debug)]
pub struct Tap {
    /// The connection's name, `peer -> local`.
    pub connection: Box<str>,
    /// The firehose is on for the connection's virtual host.
    pub firehose: bool,
    /// The watches on the connection's virtual host.
    pub watches: Vec<Arc<Watch>>,
    /// Unacked watched messages, by (queue, consumer, the consumer's delivery number).
    held: FxHashMap<(QueueId, u64, u64), (Seq, Ids)>,
}

impl Tap {
    /// Whether a watch matches a message. `queue` returns whether the message is in, or routed to,
    /// the named queue.
    pub fn wants(&self, now_ms: u64, properties: &[u8], queue: impl Fn(&str) -> bool) -> bool {
        let mut watches = self.watches.iter();
        watches.any(|w| {
            w.is_active(now_ms) && w.matches_ids(properties) && w.queue().is_none_or(&queue)
        })
    }

    /// Remembers an unacked delivery of a watched message, unless the limit is reached.
    pub fn hold(&mut self, key: (QueueId, u64, u64), seq: Seq, ids: Ids) {
        if self.held.len() < HELD_MAX {
            self.held.insert(key, (seq, ids));
        }
    }

    /// Forgets a delivery that was settled, and returns its sequence number and ids.
    pub fn take(&mut self, key: (QueueId, u64, u64)) -> Option<(Seq, Ids)> {
        self.held.remove(&key)
    }
}

impl Tracing {
    /// A counter that changes whenever a [`Tap`] must be rebuilt. It is 0 until something is
    /// traced.
    #[inline]
    pub fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    /// Whether any watch exists.
    #[inline]
    pub fn has_watches(&self) -> bool {
        self.watching.load(Ordering::Relaxed)
    }

    fn changed(&self, inner: &Inner) {
        let on = !inner.watches.is_empty();
        self.watching.store(on, Ordering::Relaxed);
        self.epoch.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether a virtual host has the firehose on.
    pub fn has_firehose(&self, vhost: &Name) -> bool {
        self.inner.lock().firehose.contains(vhost)
    }

    /// Updates from the topology which virtual hosts have the firehose on.
    pub fn sync_firehose(&self, topology: &Topology) {
        let mut inner = self.inner.lock();
        let on = || topology.vhosts().filter(|vhost| vhost.tracing());
        if !on().map(|vhost| vhost.name()).eq(inner.firehose.iter()) {
            inner.firehose = on().map(|vhost| vhost.name().clone()).collect();
            self.changed(&inner);
        }
    }

    /// Starts a watch, or renews the one with the same number. `queue` is the id of the queue that
    /// `request` names.
    pub fn watch(&self, request: &WatchRequest, queue: Option<QueueId>, now_ms: u64) {
        let watch = Arc::new(Watch::new(request, queue, now_ms));
        let mut inner = self.inner.lock();
        inner
            .watches
            .retain(|w| w.number() != watch.number() && w.is_active(now_ms));
        if inner.watches.len() >= WATCHES_MAX
            && let Some((at, _)) =
                (inner.watches.iter().enumerate()).min_by_key(|(_, w)| w.until_ms())
        {
            inner.watches.remove(at);
        }
        inner.watches.push(watch);
        self.changed(&inner);
    }

    /// Removes expired watches. Called periodically.
    pub fn tick(&self, now_ms: u64) {
        if !self.has_watches() {
            return;
        }
        let mut inner = self.inner.lock();
        let before = inner.watches.len();
        inner.watches.retain(|watch| watch.is_active(now_ms));
        if inner.watches.len() != before {
            self.changed(&inner);
        }
    }

    /// Builds a connection's tap, keeping the unacked deliveries of `before`. Returns `None` if
    /// nothing is traced in its virtual host.
    pub fn tap(&self, vhost: &str, connection: &str, before: Option<Box<Tap>>) -> Option<Box<Tap>> {
        let inner = self.inner.lock();
        let firehose = inner.firehose.iter().any(|name| name.as_str() == vhost);
        let watches = inner.watches.iter().filter(|w| w.vhost() == vhost);
        let watches: Vec<Arc<Watch>> = watches.cloned().collect();
        if !firehose && watches.is_empty() {
            return None;
        }
        Some(Box::new(Tap {
            connection: connection.into(),
            firehose,
            watches,
            held: before.map(|tap| tap.held).unwrap_or_default(),
        }))
    }

    /// Whether a watch on `vhost` matches a message. `queue` returns whether the message concerns
    /// the named queue.
    pub fn wants(
        &self,
        vhost: &str,
        now_ms: u64,
        properties: &[u8],
        queue: impl Fn(&str) -> bool,
    ) -> bool {
        let inner = self.inner.lock();
        let mut watches = inner.watches.iter().filter(|w| w.vhost() == vhost);
        watches.any(|w| {
            w.is_active(now_ms) && w.matches_ids(properties) && w.queue().is_none_or(&queue)
        })
    }

    /// The ids that the events of a message with these encoded properties get.
    pub fn ids_of(&self, properties: &[u8]) -> Ids {
        Ids::of(properties, &self.inner.lock().watches)
    }

    /// Records an event.
    pub fn record(&self, now_ms: u64, ids: Ids, what: EventKind) {
        self.ring.push(now_ms, ids, what);
    }

    /// Returns the events after event number `after`.
    pub fn page(&self, after: u64) -> Page {
        self.ring.page(after)
    }

    fn active_watches(&self, now_ms: u64) -> Vec<Arc<Watch>> {
        let inner = self.inner.lock();
        let on = inner.watches.iter().filter(|watch| watch.is_active(now_ms));
        on.cloned().collect()
    }

    /// Records the events in a committed entry of a replicated group.
    #[cold]
    pub fn applied(&self, group: GroupId, index: u64, payload: &Bytes, now_ms: u64) {
        // The code that applies the entry reports it if it is malformed.
        for entry in batch::entries(payload).unwrap_or_default() {
            if !leveret_queue::CopyEntry::is(&entry) {
                self.entry(group, Some(index), &entry, now_ms);
            }
        }
    }

    /// Records the events in an applied queue entry. `index` is its Raft log index, if the group is
    /// replicated.
    #[cold]
    pub fn entry(&self, group: GroupId, index: Option<u64>, entry: &Arc<EntryBuf>, now_ms: u64) {
        let watches = self.active_watches(now_ms);
        let Ok(reader) = EntryReader::new(entry) else {
            return;
        };
        let mut table: Vec<(QueueId, Seq)> = reader.queues().collect();
        let of = |queue: QueueId| watches.iter().any(|w| w.may_concern(queue));
        if !table.iter().any(|(queue, _)| of(*queue)) {
            return;
        }
        let mut last_chunk = leveret_queue::LastChunk::default();
        for op in reader.ops().map_while(Result::ok) {
            match op.op {
                Op::Enqueue => {
                    let message = reader.next_message(&op, &mut last_chunk);
                    // The caller may hold a group's lock, so a large chunk shows no ids.
                    let properties = if message.is_slow_to_unpack() {
                        &[0, 0]
                    } else {
                        message.properties()
                    };
                    let matches = |w: &Arc<Watch>| {
                        w.matches_ids(properties)
                            && table.iter().any(|(queue, _)| w.may_concern(*queue))
                    };
                    if op.refused() > 0 && watches.iter().any(matches) {
                        let ids = Ids::of(properties, &watches);
                        self.record(now_ms, ids, EventKind::Refused { group, index });
                    }
                    for slot in op.slots() {
                        let Some((queue, next)) = table.get_mut(usize::from(slot)) else {
                            continue;
                        };
                        let (queue, seq) = (*queue, *next);
                        *next = next.saturating_add(1);
                        if watches
                            .iter()
                            .any(|w| w.may_concern(queue) && w.matches_ids(properties))
                        {
                            let ids = Ids::of(properties, &watches);
                            let what = EventKind::Logged {
                                group,
                                index,
                                queue,
                                seq,
                            };
                            self.record(now_ms, ids, what);
                        }
                    }
                }
                Op::Settle(slot, reason) => {
                    let Some((queue, _)) = table.get(usize::from(slot)).filter(|(q, _)| of(*q))
                    else {
                        continue;
                    };
                    for range in op.ranges() {
                        self.removed(*queue, (range.first, range.count), reason, index, now_ms);
                    }
                }
                // A Return op also counts a delivery in advance, or marks a dead letter. The
                // consumer's session records the real returns.
                Op::Return(_) | Op::Deliver(_) | Op::Ttl(_) | Op::Relocated => {}
            }
        }
    }

    /// Records a queue's deletion, if it had a watched message.
    pub fn queue_deleted(&self, queue: QueueId, now_ms: u64) {
        if self.has_watches() {
            self.ring
                .push_if_watched(now_ms, EventKind::QueueDeleted { queue });
        }
    }

    /// Records that a range of messages left a queue, if one of them was watched.
    #[cold]
    pub fn removed(
        &self,
        queue: QueueId,
        (first, count): (Seq, u32),
        reason: u8,
        index: Option<u64>,
        now_ms: u64,
    ) {
        let what = EventKind::Gone {
            queue,
            first,
            count,
            why: event::reason(reason).to_owned(),
            index,
        };
        self.ring.push_if_watched(now_ms, what);
    }

    /// Returns the first page of recorded events.
    #[cfg(test)]
    pub fn all(&self) -> Vec<event::Event> {
        self.page(0).events
    }
}

#[cfg(test)]
mod tests;
