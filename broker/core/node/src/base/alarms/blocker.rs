//! Changes the alarms, and announces each change to connections and peers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use leveret_bytes::NodeId;

use super::vhosts::VhostBlocks;
use super::{Alarms, Limits, Quorum};
use crate::base::event_backlog::Events;
use crate::clients::outbox::Event;
use crate::{Connections, Readiness};

/// The node's peers, if it has any. Both methods are called under the lock of the limits.
pub(crate) trait AlarmPeers: Send + Sync {
    /// Sends this node's alarms to all peers.
    fn broadcast_alarms(&self, memory: bool, disk: bool);
    /// A peer's name, for the log; `None` unless this node is a member.
    fn peer_name(&self, id: NodeId) -> Option<String>;
}

/// Blocks and unblocks the publishers of a node.
pub(crate) struct Blocker {
    name: String,
    pub(super) alarms: Arc<Alarms>,
    pub(super) connections: Arc<Connections>,
    events: Arc<Events>,
    readiness: Arc<Readiness>,
    peers: Weak<dyn AlarmPeers>,
    /// Notified when an alarm of this node or of a peer changes.
    pub(crate) changed: tokio::sync::Notify,
    pub(crate) vhosts: VhostBlocks,
    /// The input that was admitted during the current alarm, because acks were behind it or its
    /// client had hung up.
    pub(crate) admitted_bytes: AtomicU64,
}

impl Blocker {
    pub(crate) fn new(
        name: &str,
        alarms: &Arc<Alarms>,
        connections: &Arc<Connections>,
        events: &Arc<Events>,
        readiness: &Arc<Readiness>,
        peers: Weak<dyn AlarmPeers>,
    ) -> Blocker {
        Blocker {
            name: name.to_owned(),
            alarms: Arc::clone(alarms),
            connections: Arc::clone(connections),
            events: Arc::clone(events),
            readiness: Arc::clone(readiness),
            peers,
            changed: Default::default(),
            vhosts: Default::default(),
            admitted_bytes: AtomicU64::new(0),
        }
    }

    /// Blocks publishers while this node is cut off from the majority, which carries on without it.
    pub(crate) fn set_minority(&self, minority: bool) {
        let limits = self.alarms.limits();
        if self.alarms.set_minority(minority) {
            self.broadcast_alarms();
        }
        drop(limits);
    }

    /// Sets this node's (memory, disk) alarms, and notifies connections and peers of a change.
    pub(crate) fn set_alarms(&self, now: impl FnOnce(&Limits) -> (bool, bool)) {
        let limits = self.alarms.limits();
        let (memory, disk) = now(&limits);
        let was_blocked = self.alarms.any();
        self.events.alarm("memory", self.alarms.memory(), memory);
        self.events.alarm("disk", self.alarms.disk(), disk);
        if self.alarms.set(memory, disk) {
            self.log_own_alarms();
            self.announce_change(was_blocked);
            if let Some(cluster) = self.peers.upgrade() {
                cluster.broadcast_alarms(memory, disk);
            }
        }
        drop(limits);
    }

    /// Records a peer's alarms, or clears them when the peer is gone. They block this node's
    /// publishers unless they are contained.
    pub(crate) fn set_peer_alarms(&self, node: NodeId, memory: bool, disk: bool) {
        let limits = self.alarms.limits();
        let was_blocked = self.alarms.any();
        if self.alarms.set_peer(node, memory, disk) {
            self.announce_change(was_blocked);
        }
        drop(limits);
    }

    /// Records which nodes a commit needs and which are reachable, so that alarms can be contained.
    pub(crate) fn set_quorum(&self, quorum: Quorum) {
        let limits = self.alarms.limits();
        let before = self.alarms.reason();
        if self.alarms.set_quorum(quorum) {
            if self.alarms.memory() || self.alarms.disk() {
                self.log_own_alarms();
            }
            if self.alarms.reason() != before {
                self.broadcast_alarms();
            }
        }
        drop(limits);
    }

    /// Notifies the connections after an alarm changed, unless it concerns no publisher here.
    fn announce_change(&self, was_blocked: bool) {
        self.changed.notify_one();
        if was_blocked || self.alarms.any() {
            self.broadcast_alarms();
        }
    }

    /// Logs this node's alarms if they are contained.
    fn log_own_alarms(&self) {
        match (self.alarms.memory(), self.alarms.disk()) {
            _ if !self.alarms.is_contained() => {}
            (false, false) => tracing::info!("the resource alarm has ended; this node catches up"),
            (memory, disk) => tracing::warn!(
                memory,
                disk,
                "this node has a resource alarm and pauses its replicas; the other nodes lead and \
                 store new messages without it. Free memory or disk space, and stop no other node \
                 until it has caught up"
            ),
        }
    }

    /// The names of the nodes that have an alarm, separated by commas.
    fn alarmed_nodes(&self) -> String {
        let is_alarmed = self.alarms.memory() || self.alarms.disk() || self.alarms.minority();
        let mut names = Vec::from_iter(is_alarmed.then(|| self.name.clone()));
        if let Some(cluster) = self.peers.upgrade() {
            let peers = self.alarms.others().into_iter();
            names.extend(peers.filter_map(|(id, ..)| cluster.peer_name(id)));
        }
        names.join(",")
    }

    /// Resets `admitted_bytes` once no alarm blocks the node or one of its groups.
    pub(super) fn renew_admissions(&self) {
        if self.alarms.reason().is_none() && self.alarms.groups.is_empty() {
            self.admitted_bytes.store(0, Ordering::Relaxed);
        }
    }

    pub(super) fn broadcast_alarms(&self) {
        self.renew_admissions();
        let reason = self.alarms.reason();
        // A starting node that has not reached a majority yet has no publishers, and reports
        // separately what it waits for.
        let is_starting = self.readiness.not_ready_reason().is_some()
            && !self.alarms.memory()
            && !self.alarms.disk();
        let advice = if self.alarms.minority() {
            "Start the missing nodes, or repair the network"
        } else {
            "Consume or purge queues, or free memory or disk space on these nodes"
        };
        match &reason {
            Some(reason) if is_starting => tracing::debug!(%reason, "no publishers yet"),
            Some(reason) => tracing::warn!(
                %reason,
                nodes = %self.alarmed_nodes(),
                "publishers are blocked; queued messages are kept. {advice}"
            ),
            None if is_starting => {}
            None => tracing::info!("publishers are unblocked"),
        }
        self.connections
            .broadcast(|| Event::Blocked(reason.clone()));
    }
}
