//! What is traced: the firehose of a virtual host, and the way of single messages (docs/tracing.md).
//!
//! [`Tracing`] belongs to the node: which virtual hosts have the firehose (the metadata say so), which messages are watched
//! ([`Watch`]), and what was seen of those ([`ring`]). A connection looks at one number a turn ([`Tracing::epoch`]) and makes itself a
//! [`Tap`] when it has changed; whoever applies an entry looks at one flag ([`Tracing::watches`]).
//!
//! Invariants: with nothing traced nothing is done but these two looks; what is kept is bounded; nothing that is traced changes what
//! happens to a message, nor does a trace that is lost.

#![forbid(unsafe_code)]

pub mod event;
pub mod firehose;
pub mod ring;
pub mod watch;
pub mod way;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use leveret_cluster::GroupId;
use leveret_protocol::PropertiesRef;
use leveret_queue::entry::{EntryReader, Op, batch};
use leveret_queue::{EntryBuf, QueueId, Seq};
use leveret_topology::{Name, Topology};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use self::event::{Ids, What};
use self::ring::{Page, Ring};
use self::watch::{Asked, Watch};

/// Watches at once; of more the one that ends first goes.
const WATCHES_MAX: usize = 32;
/// Deliveries of a connection whose messages are known until they are settled.
const HELD_MAX: usize = 16 * 1024;

#[derive(Debug, Default)]
struct Inner {
    /// Virtual hosts with the firehose, in order.
    firehose: Vec<Name>,
    watches: Vec<Arc<Watch>>,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Tracing {
    epoch: AtomicU64,
    watching: AtomicBool,
    inner: Mutex<Inner>,
    ring: Ring,
}

/// What is traced of one connection.
#[derive(Debug)]
pub struct Tap {
    /// Its name, `peer -> local`.
    pub connection: Box<str>,
    /// Its virtual host has the firehose.
    pub firehose: bool,
    /// Watches of its virtual host.
    pub watches: Vec<Arc<Watch>>,
    /// What it holds of watched messages: by queue, holder and the holder's number.
    held: FxHashMap<(QueueId, u64, u64), (Seq, Ids)>,
}

impl Tap {
    /// Whether somebody watches this message. `queue`: whether it is (to be) in a queue of this name.
    pub fn wants(&self, now_ms: u64, properties: &[u8], queue: impl Fn(&str) -> bool) -> bool {
        let mut watches = self.watches.iter();
        watches.any(|w| w.is_on(now_ms) && w.names(properties) && w.queue().is_none_or(&queue))
    }

    /// A watched message is held by a consumer.
    pub fn hold(&mut self, key: (QueueId, u64, u64), seq: Seq, ids: Ids) {
        if self.held.len() < HELD_MAX {
            self.held.insert(key, (seq, ids));
        }
    }

    /// It is not held any more.
    pub fn take(&mut self, key: (QueueId, u64, u64)) -> Option<(Seq, Ids)> {
        self.held.remove(&key)
    }
}

impl Tracing {
    /// Changes with whatever a [`Tap`] is made of; 0 as long as nothing was ever traced.
    #[inline]
    pub fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    /// Whether any message is watched.
    #[inline]
    pub fn watches(&self) -> bool {
        self.watching.load(Ordering::Relaxed)
    }

    fn changed(&self, inner: &Inner) {
        let on = !inner.watches.is_empty();
        self.watching.store(on, Ordering::Relaxed);
        self.epoch.fetch_add(1, Ordering::Relaxed);
    }

    /// Takes over which virtual hosts have the firehose.
    pub fn follow(&self, topology: &Topology) {
        let mut inner = self.inner.lock();
        let on = || topology.vhosts().filter(|vhost| vhost.tracing());
        if !on().map(|vhost| vhost.name()).eq(inner.firehose.iter()) {
            inner.firehose = on().map(|vhost| vhost.name().clone()).collect();
            self.changed(&inner);
        }
    }

    /// Watches from now on; one of the same number goes on for longer. `queue`: the id of the queue that is named.
    pub fn watch(&self, asked: &Asked, queue: Option<QueueId>, now_ms: u64) {
        let watch = Arc::new(Watch::new(asked, queue, now_ms));
        let mut inner = self.inner.lock();
        inner
            .watches
            .retain(|w| w.number() != watch.number() && w.is_on(now_ms));
        if inner.watches.len() >= WATCHES_MAX
            && let Some((at, _)) =
                (inner.watches.iter().enumerate()).min_by_key(|(_, w)| w.until_ms())
        {
            inner.watches.remove(at);
        }
        inner.watches.push(watch);
        self.changed(&inner);
    }

    /// Ends watches whose time is over. Called every now and then.
    pub fn tick(&self, now_ms: u64) {
        if !self.watches() {
            return;
        }
        let mut inner = self.inner.lock();
        let before = inner.watches.len();
        inner.watches.retain(|watch| watch.is_on(now_ms));
        if inner.watches.len() != before {
            self.changed(&inner);
        }
    }

    /// The tap of a connection: `None` if nothing of its virtual host is traced. What an earlier one holds is passed on.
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

    /// Whether somebody watches a message of a virtual host. `queue`: whether it concerns the queue of this name.
    pub fn wants(
        &self,
        vhost: &str,
        now_ms: u64,
        properties: &[u8],
        queue: impl Fn(&str) -> bool,
    ) -> bool {
        let inner = self.inner.lock();
        let mut watches = inner.watches.iter().filter(|w| w.vhost() == vhost);
        watches.any(|w| w.is_on(now_ms) && w.names(properties) && w.queue().is_none_or(&queue))
    }

    /// Notes what was seen.
    pub fn record(&self, now_ms: u64, ids: Ids, what: What) {
        self.ring.push(now_ms, ids, what);
    }

    /// What was seen since `after`.
    pub fn page(&self, after: u64) -> Page {
        self.ring.page(after)
    }

    fn wanted(&self, now_ms: u64) -> Vec<Arc<Watch>> {
        let inner = self.inner.lock();
        let on = inner.watches.iter().filter(|watch| watch.is_on(now_ms));
        on.cloned().collect()
    }

    /// A committed entry of a mirrored group was applied on this node.
    #[cold]
    pub fn applied(&self, group: GroupId, index: u64, payload: &Bytes, now_ms: u64) {
        // What is malformed is told by who applies it.
        for entry in batch::entries(payload).unwrap_or_default() {
            self.entry(group, Some(index), &entry, now_ms);
        }
    }

    /// An entry of a group was applied on this node. `index`: its place in the group's log, if it is mirrored.
    #[cold]
    pub fn entry(&self, group: GroupId, index: Option<u64>, entry: &Arc<EntryBuf>, now_ms: u64) {
        let watches = self.wanted(now_ms);
        let Ok(reader) = EntryReader::new(entry) else {
            return;
        };
        let mut table: Vec<(QueueId, Seq)> = reader.queues().collect();
        let of = |queue: QueueId| watches.iter().any(|w| w.may_concern(queue));
        for op in reader.ops().map_while(Result::ok) {
            match op.op {
                Op::Enqueue => {
                    let message = reader.message(&op);
                    let properties = message.properties();
                    let is_meant = |w: &Arc<Watch>| {
                        w.names(properties) && table.iter().any(|(queue, _)| w.may_concern(*queue))
                    };
                    if op.refused() > 0 && watches.iter().any(is_meant) {
                        let ids = Ids::of(&PropertiesRef::new(properties));
                        self.record(now_ms, ids, What::Refused { group, index });
                    }
                    for slot in op.slots() {
                        let Some((queue, next)) = table.get_mut(usize::from(slot)) else {
                            continue;
                        };
                        let (queue, seq) = (*queue, *next);
                        *next = next.saturating_add(1);
                        let mut watches = watches.iter();
                        if watches.any(|w| w.may_concern(queue) && w.names(properties)) {
                            let ids = Ids::of(&PropertiesRef::new(properties));
                            let what = What::Logged {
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
                        self.gone(*queue, (range.first, range.count), reason, index, now_ms);
                    }
                }
                Op::Return(slot) => {
                    let Some((queue, _)) = table.get(usize::from(slot)).filter(|(q, _)| of(*q))
                    else {
                        continue;
                    };
                    for back in op.seqs() {
                        let what = What::CameBack {
                            queue: *queue,
                            seq: back.seq,
                            times: back.delivery_count,
                            index,
                        };
                        self.ring.push_known(now_ms, what);
                    }
                }
                Op::Deliver(_) | Op::Ttl(_) | Op::Relocated => {}
            }
        }
    }

    /// A queue is deleted, with what was in it.
    pub fn queue_deleted(&self, queue: QueueId, now_ms: u64) {
        if self.watches() {
            self.ring.push_known(now_ms, What::QueueDeleted { queue });
        }
    }

    /// Messages with these numbers have left a queue.
    #[cold]
    pub fn gone(
        &self,
        queue: QueueId,
        (first, count): (Seq, u32),
        reason: u8,
        index: Option<u64>,
        now_ms: u64,
    ) {
        let what = What::Gone {
            queue,
            first,
            count,
            why: event::reason(reason).to_owned(),
            index,
        };
        self.ring.push_known(now_ms, what);
    }

    /// Everything that was seen, for tests.
    #[cfg(test)]
    pub fn all(&self) -> Vec<event::Event> {
        self.page(0).events
    }
}

#[cfg(test)]
mod tests;
