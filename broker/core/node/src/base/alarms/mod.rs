//! Resource alarms. Low memory or disk space blocks publishers (RabbitMQ's `connection.blocked`
//! extension) and never consumers.
//!
//! In a cluster, alarms are *contained* while the reachable nodes without one are a majority. Then
//! only a node's own memory alarm blocks its publishers. Otherwise any alarm blocks all publishers.

mod blocker;
mod groups;
pub(crate) mod vhosts;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use leveret_bytes::NodeId;
use leveret_config::{Limit, ResourcesConfig};
use litemap::LiteMap;
use parking_lot::{Mutex, MutexGuard};

pub(crate) use self::blocker::{AlarmPeers, Blocker};
use self::groups::GroupAlarms;

/// Alarm thresholds. They start as configured, and an operator can change them at run time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Limits {
    /// Process memory above which publishers are blocked.
    pub memory: Limit,
    /// Free disk space below which publishers are blocked.
    pub disk: Limit,
    pub(crate) machine_bytes: u64,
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

/// The nodes that a commit needs, and those that are reachable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Quorum {
    /// This node's id.
    pub(crate) own: NodeId,
    /// A commit needs a majority of each of these sets.
    pub(crate) voter_sets: Vec<BTreeSet<NodeId>>,
    /// This node and its reachable peers.
    pub(crate) up: BTreeSet<NodeId>,
}

/// The state of all alarms that affect this node.
#[derive(Debug)]
pub struct Alarms {
    memory: AtomicBool,
    disk: AtomicBool,
    minority: AtomicBool,
    /// (memory, disk) alarms of other nodes by node id.
    others: Mutex<LiteMap<NodeId, (bool, bool)>>,
    /// `others` is not empty.
    any_peer: AtomicBool,
    /// `None` where alarms are never contained: on a standalone node, before a member has the
    /// metadata, and with `cluster.alarm_scope = cluster`. Locked before `others`.
    quorum: Mutex<Option<Quorum>>,
    contained: AtomicBool,
    pub(crate) groups: GroupAlarms,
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
            quorum: Mutex::default(),
            contained: AtomicBool::new(false),
            groups: GroupAlarms::default(),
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
    pub(crate) fn lock_disk_check(&self) -> MutexGuard<'_, ()> {
        self.disk_check.lock()
    }

    /// Locks the limits. The lock is also held while alarm changes are broadcast, so that
    /// connections receive them in order.
    pub(crate) fn limits(&self) -> MutexGuard<'_, Limits> {
        self.limits.lock()
    }

    /// Whether publishers are blocked.
    #[inline]
    pub fn any(&self) -> bool {
        self.memory() || self.minority() || (self.is_raised() && !self.is_contained())
    }

    /// Whether this node or a peer has a memory or disk alarm.
    pub(crate) fn is_raised(&self) -> bool {
        self.memory() || self.disk() || self.any_peer.load(Ordering::Acquire)
    }

    /// Whether a majority of the cluster can write without the nodes that have an alarm.
    pub(crate) fn is_contained(&self) -> bool {
        self.contained.load(Ordering::Acquire)
    }

    /// The peers that have an alarm, unless alarms are cluster-wide.
    pub(crate) fn pausable_peers(&self) -> BTreeSet<NodeId> {
        match *self.quorum.lock() {
            Some(_) => self.others.lock().keys().copied().collect(),
            None => BTreeSet::new(),
        }
    }

    /// Whether this node has an alarm for which the leaders may pause its replicas.
    pub(crate) fn pauses_own_replicas(&self) -> bool {
        (self.memory() || self.disk()) && self.quorum.lock().is_some()
    }

    /// Sets the cluster's quorum. Returns whether that changed whether alarms are contained.
    fn set_quorum(&self, quorum: Quorum) -> bool {
        *self.quorum.lock() = Some(quorum);
        self.review_containment()
    }

    /// Recomputes whether alarms are contained. Returns whether that changed.
    fn review_containment(&self) -> bool {
        let quorum = self.quorum.lock();
        let contained = quorum.as_ref().is_some_and(|quorum| {
            let others = self.others.lock();
            let can_write = |id: &NodeId| {
                if *id == quorum.own {
                    !self.memory() && !self.disk()
                } else {
                    !others.contains_key(id)
                }
            };
            let writers = quorum.up.iter().copied().filter(can_write).collect();
            is_majority(&quorum.voter_sets, &writers) && !self.groups.is_overrun()
        });
        self.contained.swap(contained, Ordering::AcqRel) != contained
    }

    /// Sets another node's alarms. Returns whether they changed.
    pub(crate) fn set_peer(&self, node: NodeId, memory: bool, disk: bool) -> bool {
        let mut others = self.others.lock();
        let before = if memory || disk {
            others.insert(node, (memory, disk))
        } else {
            others.remove(&node)
        };
        self.any_peer.store(!others.is_empty(), Ordering::Release);
        drop(others);
        let is_changed = before.unwrap_or_default() != (memory, disk);
        if is_changed {
            self.review_containment();
        }
        is_changed
    }

    /// The other nodes that have an alarm, as (node, memory, disk).
    pub fn others(&self) -> Vec<(NodeId, bool, bool)> {
        let others = self.others.lock();
        others
            .iter()
            .map(|(node, (m, d))| (*node, *m, *d))
            .collect()
    }

    /// Sets whether this node is cut off from the cluster's majority. Returns whether that changed.
    pub(crate) fn set_minority(&self, minority: bool) -> bool {
        self.minority.swap(minority, Ordering::AcqRel) != minority
    }

    /// Whether this node is cut off from the cluster's majority.
    pub fn minority(&self) -> bool {
        self.minority.load(Ordering::Acquire)
    }

    /// Whether this node's memory use is above the high watermark.
    #[inline]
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
        let is_changed = before != (memory, disk);
        if is_changed {
            self.review_containment();
        }
        is_changed
    }

    /// The reason for `connection.blocked` in RabbitMQ's words, or `None` if publishers may go on.
    pub(crate) fn reason(&self) -> Option<String> {
        self.describe(!self.is_contained())
    }

    /// Like [`Self::reason`], as if no alarm were contained.
    fn cluster_reason(&self) -> Option<String> {
        self.describe(true)
    }

    fn describe(&self, blocks_all: bool) -> Option<String> {
        let others = self.others();
        let disk = blocks_all && (self.disk() || others.iter().any(|(_, _, disk)| *disk));
        let memory = self.memory() || (blocks_all && others.iter().any(|(_, memory, _)| *memory));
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

/// Whether `writers` include a majority of each set of voters. There are two sets during a
/// membership change.
pub(crate) fn is_majority<Id: Ord>(voter_sets: &[BTreeSet<Id>], writers: &BTreeSet<Id>) -> bool {
    let has = |voters: &BTreeSet<Id>| voters.intersection(writers).count() * 2 > voters.len();
    !voter_sets.is_empty() && voter_sets.iter().all(has)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_block_everyone_only_without_a_healthy_majority() {
        let alarms = Alarms::new(&ResourcesConfig::default(), 1 << 30);
        let set_up = |up: &[NodeId]| {
            alarms.set_quorum(Quorum {
                own: NodeId(1),
                voter_sets: vec![BTreeSet::from([1, 2, 3].map(NodeId))],
                up: up.iter().copied().collect(),
            })
        };
        let blocked = || {
            assert_eq!(alarms.any(), alarms.reason().is_some());
            alarms.reason()
        };
        set_up(&[1, 2, 3].map(NodeId));
        alarms.set_peer(NodeId(2), true, true);
        assert_eq!(blocked(), None);
        alarms.set(false, true);
        assert_eq!(blocked().as_deref(), Some("low on disk & memory"));
        alarms.set_peer(NodeId(2), false, false);
        assert_eq!(blocked(), None, "the others store this node's publishes");
        assert!(set_up(&[1, 2].map(NodeId)));
        assert_eq!(blocked().as_deref(), Some("low on disk"));
        assert!(set_up(&[1, 2, 3].map(NodeId)));
        alarms.set(true, true);
        assert_eq!(blocked().as_deref(), Some("low on memory"));
    }

    #[test]
    fn alarms_of_other_nodes_block_and_clear_independently() {
        let alarms = Alarms::new(&ResourcesConfig::default(), 1 << 30);
        assert!(alarms.set_peer(NodeId(2), true, false));
        assert!(!alarms.set_peer(NodeId(2), true, false));
        assert!(alarms.set_peer(NodeId(3), false, true));
        assert!(alarms.any() && !alarms.memory() && !alarms.disk());
        assert_eq!(alarms.reason().as_deref(), Some("low on disk & memory"));
        assert!(alarms.set_peer(NodeId(2), false, false));
        assert_eq!(alarms.reason().as_deref(), Some("low on disk"));
        assert!(alarms.set_peer(NodeId(3), false, false));
        assert!(!alarms.set_peer(NodeId(3), false, false));
        assert!(!alarms.any() && alarms.reason().is_none());
    }
}
