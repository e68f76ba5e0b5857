//! The virtual hosts whose publishers the limit `max-bytes` blocks.
//!
//! `queues::vhost_bytes` sets the blocks, and each connection's driver follows that of its virtual
//! host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use leveret_bytes::QueueId;
use leveret_topology::{Name, OwnerId};
use parking_lot::Mutex;

use super::Blocker;
use crate::clients::outbox::Outbox;

/// The body bytes that a consumer's connection may publish in one round of a block. Its acks may be
/// behind these publishes, and only acks end the block.
pub(crate) const ALLOWANCE_BYTES: usize = 256 << 10;

/// Every waiting connection is woken once in this many rounds, because its route may have changed.
const REROUTE_ROUNDS: u64 = 10;

/// How far the usage has grown above its peak in the first second of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Growth {
    /// The peak is not known yet.
    Unknown,
    /// By less than one allowance. Allowances are renewed.
    Small,
    /// By more. Connections can still spend what their deliveries have earned.
    Large,
    /// So far that only a publish that reaches no queue passes.
    Overrun,
}

/// A connection that waits for the next round, or for one in which `queue` is drained.
#[derive(Debug)]
struct Waiter {
    outbox: Weak<Outbox>,
    queue: Option<QueueId>,
}

/// One period in which a virtual host's publishers are blocked. Each measurement starts a round.
#[derive(Debug)]
pub(crate) struct VhostBlock {
    pub(crate) reason: String,
    /// The input that was admitted during this block, because acks were behind it.
    pub(crate) admitted_bytes: AtomicU64,
    /// The number of the current round. It changes under the lock of `waiting`.
    round: AtomicU64,
    /// The round whose allowance connections may take, or 0 if there is none.
    allowance_round: AtomicU64,
    honours_earnings: AtomicBool,
    is_overrun: AtomicBool,
    /// The queues that are *drained*: they have a consumer and no message.
    drained: Mutex<BTreeSet<QueueId>>,
    /// Locked before `drained`.
    waiting: Mutex<BTreeMap<OwnerId, Waiter>>,
    /// The earnings of the shovels and links that read from the virtual host, by connection name.
    movers: Mutex<BTreeMap<Box<str>, Weak<AtomicI64>>>,
}

impl VhostBlock {
    /// A block in round 1, which has an allowance.
    pub(crate) fn new(reason: String) -> Arc<VhostBlock> {
        Arc::new(VhostBlock {
            reason,
            admitted_bytes: AtomicU64::new(0),
            round: AtomicU64::new(1),
            allowance_round: AtomicU64::new(1),
            honours_earnings: AtomicBool::new(false),
            is_overrun: AtomicBool::new(false),
            drained: Mutex::default(),
            waiting: Mutex::default(),
            movers: Mutex::default(),
        })
    }

    pub(crate) fn round(&self) -> u64 {
        self.round.load(Ordering::Acquire)
    }

    pub(crate) fn allowance_round(&self) -> u64 {
        self.allowance_round.load(Ordering::Acquire)
    }

    pub(crate) fn honours_earnings(&self) -> bool {
        self.honours_earnings.load(Ordering::Acquire)
    }

    pub(crate) fn is_overrun(&self) -> bool {
        self.is_overrun.load(Ordering::Acquire)
    }

    /// The first of `queues` that is not drained.
    pub(crate) fn find_undrained(
        &self,
        mut queues: impl Iterator<Item = QueueId>,
    ) -> Option<QueueId> {
        let drained = self.drained.lock();
        queues.find(|queue| !drained.contains(queue))
    }

    /// Starts a round, and wakes the connections that may publish in it.
    pub(crate) fn next_round(&self, growth: Growth, drained: BTreeSet<QueueId>) {
        self.movers
            .lock()
            .retain(|_, earned| earned.strong_count() > 0);
        let (mut waiting, mut current) = (self.waiting.lock(), self.drained.lock());
        *current = drained;
        let round = self.round() + 1;
        let (allowance_round, honours_earnings) = match growth {
            Growth::Unknown => (1, false),
            Growth::Small => (round, true),
            Growth::Large => (0, true),
            Growth::Overrun => (0, false),
        };
        self.allowance_round
            .store(allowance_round, Ordering::Release);
        self.honours_earnings
            .store(honours_earnings, Ordering::Release);
        self.is_overrun
            .store(growth == Growth::Overrun, Ordering::Release);
        self.round.store(round, Ordering::Release);
        waiting.retain(|_, Waiter { outbox, queue }| {
            let is_due = round.is_multiple_of(REROUTE_ROUNDS)
                || queue.is_none_or(|queue| current.contains(&queue));
            if is_due && let Some(outbox) = outbox.upgrade() {
                outbox.wake();
            }
            !is_due
        });
    }

    /// Wakes a connection once: in the next round, or when `queue` is drained.
    pub(crate) fn wake_later(&self, id: OwnerId, outbox: &Arc<Outbox>, queue: Option<QueueId>) {
        let (mut waiting, outbox) = (self.waiting.lock(), Arc::downgrade(outbox));
        let waiter = waiting.entry(id).or_insert(Waiter { outbox, queue });
        waiter.queue.take_if(|known| Some(*known) != queue);
    }

    /// The earnings that the connections of a mover share, once one of them `consumes`.
    pub(crate) fn mover_earnings(&self, name: &str, consumes: bool) -> Option<Arc<AtomicI64>> {
        let mut movers = self.movers.lock();
        let known = movers.get(name).and_then(Weak::upgrade);
        if known.is_some() || !consumes {
            return known;
        }
        let earned = Arc::default();
        movers.insert(name.into(), Arc::downgrade(&earned));
        Some(earned)
    }
}

/// The current blocks, by virtual host.
#[derive(Debug, Default)]
pub(crate) struct VhostBlocks {
    blocks: Mutex<BTreeMap<Name, Arc<VhostBlock>>>,
    version: AtomicU64,
}

impl VhostBlocks {
    /// A counter that rises after each start or end of a block.
    #[inline]
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.blocks.lock().is_empty()
    }

    pub(crate) fn get(&self, vhost: &str) -> Option<Arc<VhostBlock>> {
        self.blocks.lock().get(vhost).cloned()
    }
}

impl Blocker {
    /// Starts, replaces or ends the block of a virtual host, and wakes its connections.
    pub(crate) fn set_vhost_block(&self, vhost: &Name, block: Option<Arc<VhostBlock>>) {
        match block {
            Some(block) => self.vhosts.blocks.lock().insert(vhost.clone(), block),
            None => self.vhosts.blocks.lock().remove(vhost),
        };
        self.vhosts.version.fetch_add(1, Ordering::AcqRel);
        for connection in self.connections.list() {
            if connection.vhost == *vhost {
                connection.outbox.wake();
            }
        }
    }
}
