//! The virtual hosts whose publishers the limit `max-bytes` blocks.
//!
//! `queues::vhost_bytes` sets the blocks, and each connection's driver follows that of its virtual
//! host.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use leveret_topology::Name;
use parking_lot::Mutex;

use super::Blocker;
use crate::clients::outbox::Outbox;

/// The body bytes that a consumer's connection may publish in one round of a block. Its acks may be
/// behind these publishes, and only acks end the block.
pub(crate) const ALLOWANCE_BYTES: usize = 256 << 10;

/// One period in which a virtual host's publishers are blocked.
#[derive(Debug)]
pub(crate) struct VhostBlock {
    pub(crate) reason: String,
    /// The number of the open round of allowances, or 0 if none is open.
    round: AtomicU64,
    /// The connections that have run out of allowance during this block.
    waiting: Mutex<Vec<Weak<Outbox>>>,
}

impl VhostBlock {
    /// A block whose round 1 is open.
    pub(crate) fn new(reason: String) -> Arc<VhostBlock> {
        Arc::new(VhostBlock {
            reason,
            round: AtomicU64::new(1),
            waiting: Mutex::default(),
        })
    }

    pub(crate) fn round(&self) -> u64 {
        self.round.load(Ordering::Acquire)
    }

    /// Gives each consumer's connection a new allowance. The numbers must rise.
    pub(crate) fn open_round(&self, number: u64) {
        self.round.store(number, Ordering::Release);
        self.visit_waiting(Outbox::wake);
    }

    /// Gives out no allowance until the next round.
    pub(crate) fn close_round(&self) {
        self.round.store(0, Ordering::Release);
        self.visit_waiting(|_| {});
    }

    /// Also forgets the connections that have closed.
    fn visit_waiting(&self, visit: fn(&Outbox)) {
        let mut waiting = self.waiting.lock();
        waiting.retain(|outbox| outbox.upgrade().map(|it| visit(&it)).is_some());
    }

    /// Wakes `outbox` at the start of every further round.
    pub(crate) fn wake_for_rounds(&self, outbox: &Arc<Outbox>) {
        self.waiting.lock().push(Arc::downgrade(outbox));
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
