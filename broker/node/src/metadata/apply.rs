//! Applies metadata changes to the node: the topology's version, the queue machines and the
//! connections. Queue machines are updated under the metadata lock, so they change in command
//! order.

use std::sync::atomic::Ordering;

use leveret_cluster::GroupId;
use leveret_cluster::version::V3;
use leveret_queue::{Overflow, SessionId, Settings};
use leveret_replication::proposals::NumberedCommand;
use leveret_topology::{
    Command, HOLD_POLICY, NodeInfo, Outcome, PAUSE_POLICY, QueueInfo, QueueType, Topology,
};

use crate::{Counts, FollowUp, Node};

/// Converts a queue's metadata into the settings of its state machine.
pub(crate) fn settings(queue: &QueueInfo) -> Settings {
    let s = &queue.settings;
    let is_stream = queue.kind == QueueType::Stream;
    let settings = Settings {
        durable: queue.durable && !queue.is_exclusive(),
        auto_delete: queue.auto_delete,
        message_ttl_ms: match is_stream {
            true => s.max_age_ms,
            false => s.message_ttl_ms,
        },
        // `u64::MAX` is reserved for held settings.
        expires_ms: s.expires_ms.map(|ms| ms.min(u64::MAX - 1)),
        max_length: s.max_length,
        // `u64::MAX` is reserved for delay queues.
        max_length_bytes: s.max_length_bytes.map(|bytes| bytes.min(u64::MAX - 1)),
        overflow: match s.overflow {
            leveret_topology::Overflow::DropHead => Overflow::DropHead,
            leveret_topology::Overflow::RejectPublish => Overflow::RejectPublish,
            leveret_topology::Overflow::RejectPublishDlx => Overflow::RejectPublishDlx,
        },
        dead_letter: s.dead_letter_exchange.is_some(),
        sure_dead_letters: s.keeps_dead_letters(),
        max_priority: s.max_priority.unwrap_or(0),
        delivery_limit: s
            .delivery_limit
            .map(|n| u32::try_from(n).unwrap_or(u32::MAX)),
        count_deliveries: queue.kind == QueueType::Quorum,
        single_active_consumer: s.single_active_consumer,
        stream: is_stream,
    };
    let settings = queue
        .delayed_exchange()
        .map_or(settings, |_| Settings::delay_queue());
    match queue.operator_policy.as_deref() {
        Some(HOLD_POLICY) => settings.held(),
        Some(PAUSE_POLICY) => settings.paused(),
        _ => settings,
    }
}

/// The metadata that a replicated group's new leader starts from.
#[derive(Debug)]
pub struct GroupMetadata {
    /// Index of the last metadata command applied on this node.
    pub index: u64,
    /// The group's queues and their settings.
    pub queues: Vec<(u64, Settings)>,
    /// Metadata index at which the group was last recreated, or 0 if it never was.
    pub formed: u64,
    /// The current session id (node and boot number) of every node in the metadata.
    pub lives: Vec<SessionId>,
    /// The subset of `lives` whose nodes are not marked down.
    pub up: Vec<SessionId>,
}

/// The current session ids of the nodes that are not marked down.
pub(crate) fn lives_up(topology: &Topology) -> Vec<SessionId> {
    let up = topology.nodes().filter(|node| node.up);
    up.map(session_id).collect()
}

fn session_id(node: &NodeInfo) -> SessionId {
    SessionId {
        node: node.id,
        incarnation: node.incarnation,
    }
}

impl Node {
    /// Applies a committed command of the replicated metadata log.
    pub fn apply_command(&self, index: u64, numbered: &NumberedCommand) {
        self.try_apply_command(index, numbered);
    }

    /// Like [`Node::apply_command`], and returns `false` if the command was refused.
    pub(super) fn try_apply_command(&self, index: u64, numbered: &NumberedCommand) -> bool {
        let mut follow_up = FollowUp::default();
        let now_ms = self.now_ms();
        let mut metadata = self.metadata.lock();
        let mut topology = self.topology.write();
        let is_own = self
            .cluster()
            .is_some_and(|it| it.session_id() == numbered.session);
        let before = is_own.then(|| self.events.before(&numbered.command, &topology));
        let result = topology.apply(index, &numbered.command);
        metadata.next_index = index + 1;
        self.latest_command.store(index, Ordering::Release);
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
        let mut metadata = self.metadata.lock();
        metadata.next_index = index + 1;
        let mut current = self.topology.write();
        *current = topology;
        self.latest_command.store(index, Ordering::Release);
        // Invalidate every cached route and permission.
        self.version_epoch.fetch_add(1 << 40, Ordering::AcqRel);
        self.load_retries(&current);
        self.set_version(&current);
    }

    /// The index that the next metadata command will have at least. It increases with every command
    /// applied here.
    pub fn metadata_index(&self) -> u64 {
        self.metadata.lock().next_index
    }

    /// Index of the last replicated metadata command that is visible in the topology.
    pub fn latest_command(&self) -> u64 {
        self.latest_command.load(Ordering::Acquire)
    }

    /// Tells the cluster runtime that the metadata log is applied up to `index`.
    pub fn metadata_applied(&self, index: u64) {
        if let Some(cluster) = self.cluster() {
            cluster.metadata_applied(index);
        }
    }

    /// Calls `lead` with a group's metadata, under the metadata lock so that it cannot change
    /// meanwhile.
    pub fn with_group_metadata<R>(
        &self,
        group: GroupId,
        lead: impl FnOnce(GroupMetadata) -> R,
    ) -> R {
        let metadata = self.metadata.lock();
        let topology = self.topology();
        let queues = topology.queues().filter(|q| q.group == group);
        let group_metadata = GroupMetadata {
            index: metadata.next_index.saturating_sub(1),
            queues: queues.map(|q| (q.id.0, settings(q))).collect(),
            formed: topology.formed(group).map_or(0, |formed| formed.index),
            lives: topology.nodes().map(session_id).collect(),
            up: lives_up(&topology),
        };
        drop(topology);
        lead(group_metadata)
    }

    pub(crate) fn set_version(&self, topology: &Topology) {
        self.store_version(topology);
        self.tracing().sync_firehose(topology);
        self.events.follow(topology);
    }

    /// Like [`Node::set_version`], but visits the virtual hosts only if `command` changed one.
    pub(super) fn set_version_after(&self, command: &Command, topology: &Topology) {
        self.update_retries(command, topology);
        match command {
            Command::PutVhost(_) | Command::DeleteVhost(_) => self.set_version(topology),
            Command::DeclareExchange(_) | Command::DeleteExchange(_) => {
                self.store_version(topology);
                self.events.follow(topology);
            }
            _ => self.store_version(topology),
        }
    }

    fn store_version(&self, topology: &Topology) {
        // Each term only increases, so the sum changes whenever one of them does.
        let epoch = self.version_epoch.load(Ordering::Acquire);
        let version = epoch + topology.version() + topology.access_version();
        self.version.store(version, Ordering::Release);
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
