//! Applies the committed commands and the snapshots of a cluster's metadata group.

use leveret_body_store::Tenants;
use leveret_bytes::NodeId;
use leveret_queue::SessionId;
use leveret_replication::digests::{CheckId, ReplicaDigest};
use leveret_replication::proposals::Applied;
use leveret_topology::{Refusal, Topology, Unfinished};

use super::lost_groups::LostGroup;
use super::slices::slice_objects;
use crate::clients::outbox::ConsumerCheck;
use crate::replicas::state_machines::{MetadataHost, NumberedCommand};
use crate::{FollowUp, MetadataLog};

impl MetadataHost for MetadataLog {
    fn life(&self) -> Option<SessionId> {
        self.cluster().map(|cluster| cluster.groups.session_id())
    }

    fn encoded(&self) -> Vec<u8> {
        self.base.topology().snapshot()
    }

    fn frozen(&self) -> leveret_topology::FrozenTopology {
        self.base.topology().freeze()
    }

    fn apply_command(&self, index: u64, numbered: &NumberedCommand) -> bool {
        self.off_worker_if_long(&numbered.command, || self.apply_committed(index, numbered))
    }

    fn refuse_command(&self, index: u64, session: SessionId, number: u64, error: String) {
        if let Some(cluster) = self.cluster() {
            let refused = Err(Refusal::precondition(error));
            cluster
                .groups
                .proposals()
                .applied(index, session, number, refused);
        }
    }

    fn has_removed(&self, node: NodeId) -> bool {
        self.base.topology().forgotten_node(node).is_some()
    }

    fn come_to(&self, index: u64) {
        if let Some(cluster) = self.cluster() {
            cluster.leases.metadata_applied(index);
        }
    }

    fn take_over(&self, index: u64, topology: Topology, sessions: &Applied) {
        self.replace_topology(index, topology);
        if let Some(cluster) = self.cluster() {
            // This must precede waking the requests that wait for a queue: a snapshot creates no
            // queues in the groups, so the current leader would not find them.
            cluster.failover.metadata_replaced();
            cluster.leases.metadata_applied(index);
            cluster.holders.nodes_changed();
            let last = sessions.last(cluster.groups.session_id());
            cluster.groups.proposals().snapshot_installed(index, last);
        }
    }

    fn told_down(&self) {
        if let Some(cluster) = self.cluster() {
            cluster.failover.handle_marked_down();
        }
    }

    fn node_begun(&self, life: SessionId) {
        if let Some(cluster) = self.cluster() {
            cluster.holders.node_up(life);
        }
    }

    fn nodes_changed(&self) {
        if let Some(cluster) = self.cluster() {
            cluster.holders.nodes_changed();
        }
    }

    fn checked(&self, id: CheckId, look: &dyn Fn() -> ReplicaDigest) {
        if let Some(cluster) = self.cluster() {
            cluster.mirror_check.record_metadata_digest(id, look);
        }
    }
}

impl MetadataLog {
    fn apply_committed(&self, index: u64, numbered: &NumberedCommand) -> bool {
        let mut follow_up = FollowUp::default();
        let now_ms = self.base.now_ms();
        let mut metadata = self.base.topology.lock_metadata();
        let mut topology = self.base.topology.write();
        let is_own = self
            .cluster()
            .is_some_and(|cluster| cluster.groups.session_id() == numbered.session);
        let before = is_own.then(|| self.base.events.before(&numbered.command, &topology));
        let lost = LostGroup::of(&numbered.command, &topology);
        let revision = topology.moves().revision;
        let (mut result, rest) =
            match Unfinished::begin(&numbered.command, &mut topology, index, slice_objects()) {
                Ok((outcome, rest)) => (Ok(outcome), rest),
                Err(refusal) => (Err(refusal), None),
            };
        let moving = self
            .cluster()
            .filter(|_| topology.moves().revision != revision);
        let switches = moving.map(|cluster| {
            let changed = result.iter().flat_map(|outcome| &outcome.queues_changed);
            cluster
                .groups
                .follow_moves(&topology, changed.map(|change| &*change.before))
        });
        if let Some(lost) = lost.filter(|_| result.is_ok()) {
            lost.log(&topology);
        }
        metadata.next_index = index + 1;
        self.base.topology.set_latest_command(index);
        if let Ok(outcome) = &result
            && outcome.changed
        {
            self.set_version_after(&numbered.command, outcome, &topology);
        }
        drop(topology);
        if let Some(switches) = switches {
            switches.finish();
        }
        if let Ok(outcome) = &mut result {
            self.follow(outcome, &mut follow_up, now_ms);
            if let Some(rest) = rest {
                self.apply_slices(&numbered.command, rest, outcome, &mut follow_up);
            }
            if is_own {
                self.count_churn(outcome);
            }
            self.base
                .events
                .applied(before.flatten(), &numbered.command, outcome);
        }
        drop(metadata);
        self.queues.run_follow_up(follow_up, now_ms);
        if let Ok(outcome) = &result {
            self.close_affected_connections(&numbered.command, outcome);
        }
        let is_accepted = result.is_ok();
        if let Some(cluster) = self.cluster() {
            cluster
                .groups
                .proposals()
                .applied(index, numbered.session, numbered.number, result);
        }
        is_accepted
    }

    /// Replaces the topology with that of a checkpoint or a peer's snapshot. `index` is the last
    /// command that it includes.
    pub(crate) fn replace_topology(&self, index: u64, topology: Topology) {
        let mut metadata = self.base.topology.lock_metadata();
        metadata.next_index = index + 1;
        let mut current = self.base.topology.write();
        let switches = self.cluster().map(|cluster| {
            cluster
                .groups
                .follow_moves(&topology, current.queues().map(|queue| &**queue))
        });
        *current = topology;
        self.base.topology.set_latest_command(index);
        self.base.topology.begin_epoch(&current);
        self.load_retries(&current);
        Tenants::of(&self.base.bodies).load(&current);
        super::dispatch::load(self.base.bodies.dispatch(), &current);
        self.sessions_changed.notify_one();
        self.set_version(&current);
        drop(current);
        if let Some(switches) = switches {
            switches.finish();
        }
        for connection in self.base.connections.list() {
            connection.outbox.request_consumer_check(ConsumerCheck::All);
            connection.outbox.request_recheck();
        }
    }
}
