//! Applies metadata changes to the node: the topology's version, the queue machines and the
//! connections. Queue machines are updated under the metadata lock, so they change in command
//! order.

use leveret_cluster::version::V3;
use leveret_replication::proposals::NumberedCommand;
use leveret_topology::{Command, HOLD_POLICY, Outcome, Topology};

use crate::topology::settings;
use crate::{Counts, FollowUp, Node};

impl Node {
    /// Applies a committed command of the replicated metadata log.
    pub fn apply_command(&self, index: u64, numbered: &NumberedCommand) {
        self.try_apply_command(index, numbered);
    }

    /// Like [`Node::apply_command`], and returns `false` if the command was refused.
    pub(super) fn try_apply_command(&self, index: u64, numbered: &NumberedCommand) -> bool {
        let mut follow_up = FollowUp::default();
        let now_ms = self.now_ms();
        let mut metadata = self.topology.lock_metadata();
        let mut topology = self.topology.write();
        let is_own = self
            .cluster()
            .is_some_and(|it| it.session_id() == numbered.session);
        let before = is_own.then(|| self.events.before(&numbered.command, &topology));
        let result = topology.apply(index, &numbered.command);
        metadata.next_index = index + 1;
        self.topology.set_latest_command(index);
        if result.as_ref().is_ok_and(|outcome| outcome.changed) {
            self.set_version_after(&numbered.command, &topology);
        }
        drop(topology);
        if let Ok(outcome) = &result {
            self.follow(outcome, &mut follow_up, now_ms);
            self.events
                .applied(before.flatten(), &numbered.command, outcome);
        }
        drop(metadata);
        self.run_follow_up(follow_up, now_ms);
        if let Ok(outcome) = &result {
            self.close_affected_connections(&numbered.command, outcome);
        }
        if numbered.command.cluster_version().is_some() {
            self.allow_batches_if_finalized();
        }
        let is_accepted = result.is_ok();
        if let Some(cluster) = self.cluster() {
            cluster
                .proposals()
                .applied(index, numbered.session, numbered.number, result);
        }
        is_accepted
    }

    /// Lets this node's commands share entries if every member can read such entries.
    pub(super) fn allow_batches_if_finalized(&self) {
        let version = self.topology().cluster_version();
        if let Some(cluster) = self.cluster().filter(|_| version >= V3) {
            cluster.proposals().allow_batches();
        }
    }

    /// Replaces the topology with that of a checkpoint or a peer's snapshot. `index` is the last
    /// command that it includes.
    pub fn replace_topology(&self, index: u64, topology: Topology) {
        let mut metadata = self.topology.lock_metadata();
        metadata.next_index = index + 1;
        let mut current = self.topology.write();
        *current = topology;
        self.topology.set_latest_command(index);
        self.topology.begin_epoch();
        self.load_retries(&current);
        self.set_version(&current);
    }

    /// Tells the cluster runtime that the metadata log is applied up to `index`.
    pub fn metadata_applied(&self, index: u64) {
        if let Some(cluster) = self.cluster() {
            cluster.metadata_applied(index);
        }
    }

    pub(crate) fn set_version(&self, topology: &Topology) {
        self.topology.store_version(topology);
        self.tracing().sync_firehose(topology);
        self.events.follow(topology);
    }

    /// Like [`Node::set_version`], but visits the virtual hosts only if `command` changed one.
    pub(super) fn set_version_after(&self, command: &Command, topology: &Topology) {
        self.update_retries(command, topology);
        match command {
            Command::PutVhost(_) | Command::DeleteVhost(_) => self.set_version(topology),
            Command::DeclareExchange(_) | Command::DeleteExchange(_) => {
                self.topology.store_version(topology);
                self.events.follow(topology);
            }
            _ => self.topology.store_version(topology),
        }
    }

    /// Creates, updates and removes queue machines to match a metadata change.
    pub(super) fn follow(&self, outcome: &Outcome, follow_up: &mut FollowUp, now_ms: u64) {
        for queue in &outcome.queues_created {
            self.counters.add(&mut Counts {
                queues_created: 1,
                ..Default::default()
            });
            if let Some(group) = self.group_handle(queue.group) {
                group.create(queue.id.0, settings(queue), now_ms, follow_up);
            }
        }
        for change in &outcome.queues_changed {
            let (old, new) = (settings(&change.before), settings(&change.after));
            if old == new {
                continue;
            }
            if let Some(group) = self.group_handle(change.after.group) {
                group.update(change.after.id.0, new, now_ms, follow_up);
            }
        }
        for queue in &outcome.queues_deleted {
            self.tracing().queue_deleted(queue.id.0, now_ms);
            self.bodies.retries().set(queue.id.0, None);
            self.counters.add(&mut Counts {
                queues_deleted: 1,
                ..Default::default()
            });
            if let Some(group) = self.group_handle(queue.group) {
                group.remove(queue.id.0, follow_up);
            }
        }
    }

    /// Closes the connections of a deleted virtual host or user, and of a virtual host that a
    /// restore holds. Held queues would drop their publishes.
    pub(super) fn close_affected_connections(&self, command: &Command, outcome: &Outcome) {
        if let Command::SetPolicy(set) = command
            && set.operator
            && set.name == HOLD_POLICY
        {
            self.connections.close_where(
                |c| c.vhost == set.vhost,
                &format!("vhost '{}' is being restored from a backup", set.vhost),
            );
        }
        if let Some(vhost) = &outcome.vhost_deleted {
            self.connections.close_where(
                |c| c.vhost == *vhost,
                &format!("vhost '{vhost}' is deleted"),
            );
        }
        if let Some(user) = &outcome.user_deleted {
            self.connections
                .close_where(|c| c.user == *user, &format!("user '{user}' is deleted"));
        }
    }
}
