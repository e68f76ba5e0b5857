//! Resource alarms. Low memory or disk space blocks publishers (RabbitMQ's `connection.blocked`
//! extension) and never consumers.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use leveret_config::{Limit, ResourcesConfig};
use parking_lot::{Mutex, MutexGuard};

/// Alarm thresholds. They start as configured, and an operator can change them at run time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Limits {
    /// Process memory above which publishers are blocked.
    pub memory: Limit,
    /// Free disk space below which publishers are blocked.
    pub disk: Limit,
    machine_bytes: u64,
}

impl Limits {
    /// The memory limit in bytes.
    pub fn memory_bytes(&self) -> u64 {
        self.memory.bytes(self.machine_bytes)
    }

    /// The disk limit in bytes.
    pub fn disk_bytes(&self) -> u64 {
        self.disk.bytes(self.machine_bytes)
    }
}

/// The state of all alarms that affect this node.
#[derive(Debug)]
pub struct Alarms {
    memory: AtomicBool,
    disk: AtomicBool,
    minority: AtomicBool,
    /// (memory, disk) alarms of other nodes by node id. They block publishers here too.
    others: Mutex<BTreeMap<u64, (bool, bool)>>,
    /// `others` is not empty.
    any_peer: AtomicBool,
    limits: Mutex<Limits>,
    disk_check: Mutex<()>,
}

impl Alarms {
    /// Creates the state with no alarm raised. Relative limits are fractions of `machine_bytes`.
    pub fn new(resources: &ResourcesConfig, machine_bytes: u64) -> Alarms {
        Alarms {
            memory: AtomicBool::new(false),
            disk: AtomicBool::new(false),
            minority: AtomicBool::new(false),
            others: Mutex::default(),
            any_peer: AtomicBool::new(false),
            limits: Mutex::new(Limits {
                memory: resources.memory_high_watermark,
                disk: resources.disk_free_limit,
                machine_bytes,
            }),
            disk_check: Mutex::default(),
        }
    }

    /// Serializes disk checks, from the free-space query to the alarm update. The query blocks on a
    /// stalled disk, so runtime threads must not take this lock.
    pub(super) fn lock_disk_check(&self) -> MutexGuard<'_, ()> {
        self.disk_check.lock()
    }

    /// Locks the limits. The lock is also held while alarm changes are broadcast, so that
    /// connections receive them in order.
    pub(super) fn limits(&self) -> MutexGuard<'_, Limits> {
        self.limits.lock()
    }

    /// Whether publishers are blocked.
    #[inline]
    pub fn any(&self) -> bool {
        self.memory.load(Ordering::Acquire)
            || self.disk.load(Ordering::Acquire)
            || self.minority.load(Ordering::Acquire)
            || self.any_peer.load(Ordering::Acquire)
    }

    /// Sets another node's alarms. Returns whether they changed.
    pub fn set_peer(&self, node: u64, memory: bool, disk: bool) -> bool {
        let mut others = self.others.lock();
        let before = match memory || disk {
            true => others.insert(node, (memory, disk)),
            false => others.remove(&node),
        };
        self.any_peer.store(!others.is_empty(), Ordering::Release);
        before.unwrap_or_default() != (memory, disk)
    }

    /// The other nodes that have an alarm, as (node, memory, disk).
    pub fn others(&self) -> Vec<(u64, bool, bool)> {
        let others = self.others.lock();
        others
            .iter()
            .map(|(node, (m, d))| (*node, *m, *d))
            .collect()
    }

    /// Sets whether this node is cut off from the cluster's majority. Returns whether that changed.
    pub fn set_minority(&self, minority: bool) -> bool {
        self.minority.swap(minority, Ordering::AcqRel) != minority
    }

    /// Whether this node is cut off from the cluster's majority.
    pub fn minority(&self) -> bool {
        self.minority.load(Ordering::Acquire)
    }

    /// Whether this node's memory use is above the high watermark.
    pub fn memory(&self) -> bool {
        self.memory.load(Ordering::Acquire)
    }

    /// Whether this node's free disk space is below the limit.
    pub fn disk(&self) -> bool {
        self.disk.load(Ordering::Acquire)
    }

    /// Sets this node's memory and disk alarms. Returns whether either changed.
    pub fn set(&self, memory: bool, disk: bool) -> bool {
        let before = (
            self.memory.swap(memory, Ordering::AcqRel),
            self.disk.swap(disk, Ordering::AcqRel),
        );
        before != (memory, disk)
    }

    /// The reason for `connection.blocked` in RabbitMQ's words, or `None` without an alarm.
    pub fn reason(&self) -> Option<String> {
        let others = self.others();
        let disk = self.disk() || others.iter().any(|(_, _, disk)| *disk);
        let memory = self.memory() || others.iter().any(|(_, memory, _)| *memory);
        let resources = match (disk, memory) {
            (true, true) => "disk & memory",
            (true, false) => "disk",
            (false, true) => "memory",
            (false, false) if self.minority.load(Ordering::Acquire) => {
                return Some("no majority of the cluster".to_owned());
            }
            (false, false) => return None,
        };
        Some(format!("low on {resources}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_of_other_nodes_block_and_clear_independently() {
        let alarms = Alarms::new(&ResourcesConfig::default(), 1 << 30);
        assert!(alarms.set_peer(2, true, false));
        assert!(!alarms.set_peer(2, true, false));
        assert!(alarms.set_peer(3, false, true));
        assert!(alarms.any() && !alarms.memory() && !alarms.disk());
        assert_eq!(alarms.reason().as_deref(), Some("low on disk & memory"));
        assert!(alarms.set_peer(2, false, false));
        assert_eq!(alarms.reason().as_deref(), Some("low on disk"));
        assert!(alarms.set_peer(3, false, false));
        assert!(!alarms.set_peer(3, false, false));
        assert!(!alarms.any() && alarms.reason().is_none());
    }
}
