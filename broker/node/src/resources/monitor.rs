//! Raises and clears the node's alarms, and announces each change to connections and peers.

use leveret_config::Limit;

use super::alarms::Quorum;
use super::allocator;
use crate::outbox::Event;
use crate::{Limits, Node};
use leveret_host::machine::anonymous_bytes;

impl Node {
    /// The current alarm thresholds.
    pub fn limits(&self) -> Limits {
        *self.alarms.limits()
    }

    /// Changes the memory alarm threshold until the node stops. As in RabbitMQ, 0 blocks all
    /// publishers.
    pub fn set_memory_high_watermark(&self, limit: Limit) {
        self.alarms.limits().memory = limit;
        let resources = &self.config.resources;
        if resources.memory_budget_bytes.is_none() {
            let bytes =
                Limit::Relative(resources.memory_paging_ratio).bytes(self.limits().memory_bytes());
            self.bodies.set_budget(bytes);
        }
        self.check_memory();
    }

    /// Changes the disk alarm threshold until the node stops.
    pub fn set_disk_free_limit(&self, limit: Limit) {
        self.alarms.limits().disk = limit;
        self.check_disk();
    }

    /// Raises or clears the memory alarm according to current use.
    pub(super) fn check_memory(&self) {
        let mut used = anonymous_bytes();
        if used > self.limits().memory_bytes() {
            // Memory that is free already must not raise the alarm, or keep it raised.
            allocator::release_all();
            used = anonymous_bytes();
        }
        self.set_alarms(|limits| (used > limits.memory_bytes(), self.alarms.disk()));
    }

    /// Raises or clears the disk alarm according to current free space. Blocks on a stalled disk.
    pub(crate) fn check_disk(&self) {
        let _guard = self.alarms.lock_disk_check();
        self.store.journal().reserve_if_space_is_low();
        let limit_bytes = self.limits().disk_bytes();
        let disk = self.is_disk_low(limit_bytes) && {
            // Spare segments that are kept for reuse can be freed first.
            self.remove_spares();
            self.is_disk_low(limit_bytes)
        };
        let disk = disk && {
            self.bodies.remove_locators();
            self.is_disk_low(limit_bytes)
        };
        self.set_alarms(|_| (self.alarms.memory(), disk));
    }

    fn is_disk_low(&self, limit_bytes: u64) -> bool {
        let journal = self.store.journal();
        match journal.space() {
            // A limit of 0 disables the alarm. With any other limit, space for less than one
            // segment raises it too.
            Ok(space) => {
                let starved = limit_bytes > 0 && journal.is_starved();
                starved || space.available_bytes < limit_bytes
            }
            Err(_) => self.alarms.disk(),
        }
    }

    /// Blocks publishers while this node is cut off from the majority, which carries on without it.
    pub fn set_minority(&self, minority: bool) {
        let limits = self.alarms.limits();
        if self.alarms.set_minority(minority) {
            self.broadcast_alarms();
        }
        drop(limits);
    }

    /// Sets this node's (memory, disk) alarms, and notifies connections and peers of a change.
    fn set_alarms(&self, now: impl FnOnce(&Limits) -> (bool, bool)) {
        let limits = self.alarms.limits();
        let (memory, disk) = now(&limits);
        let was_blocked = self.alarms.any();
        self.events.alarm("memory", self.alarms.memory(), memory);
        self.events.alarm("disk", self.alarms.disk(), disk);
        if self.alarms.set(memory, disk) {
            self.log_own_alarms();
            self.announce_change(was_blocked);
            if let Some(cluster) = self.cluster() {
                cluster.broadcast_alarms(memory, disk);
            }
        }
        drop(limits);
    }

    /// Records a peer's alarms, or clears them when the peer is gone. They block this node's
    /// publishers unless they are contained.
    pub fn set_peer_alarms(&self, node: u64, memory: bool, disk: bool) {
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
        let mut names = Vec::from_iter(is_alarmed.then(|| self.name().to_owned()));
        if let Some(cluster) = self.cluster() {
            let peers = self.alarms.others().into_iter();
            names.extend(peers.map(|(id, ..)| cluster.peer_name(id)));
        }
        names.join(",")
    }

    pub(super) fn broadcast_alarms(&self) {
        let reason = self.alarms.reason();
        // A starting node that has not reached a majority yet has no publishers, and reports
        // separately what it waits for.
        let is_starting =
            self.not_ready_reason().is_some() && !self.alarms.memory() && !self.alarms.disk();
        let advice = match self.alarms.minority() {
            true => "Start the missing nodes, or repair the network",
            false => "Consume or purge queues, or free memory or disk space on these nodes",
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
