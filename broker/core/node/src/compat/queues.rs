//! The methods of [`Node`] that moved to its queues, its metadata log and the parts above them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_auth::Auth;
use leveret_cluster::GroupId;
use leveret_cluster::reclaim::{Reclaim, ReclaimError, Snapshot};
use leveret_config::Restrictions;
use leveret_queue::{
    ConsumerSlot, DeadLetter, EntryBuilder, GetResult, NewMessage, QueueId, QueueView, SessionId,
    StoreError, Waiter,
};
use leveret_replication::digests::{CheckId, ReplicaDigest};
use leveret_replication::proposals::{Applied, NumberedCommand};
use leveret_replication::session::Session;
use leveret_stats::{DedupReport, DedupTotals, RetryReport};
use leveret_storage::{AppendError, Location};
use leveret_topology::{
    Command, DeclareQueue, HashingAlgorithm, Outcome, OwnerId, QueueInfo, Refusal, Topology,
};
use rustc_hash::FxHashMap;

use crate::clients::pending_reply::{Answer, PendingReply, Proposed};
use crate::queues::UnusedQueues;
use crate::replicas::state_machines::MetadataHost;
use crate::tools::backup::{Capture, ReplicaCapture};
use crate::wiring::cluster_node::ClusterNode;
use crate::{Committed, FollowUp, Imported, Node, QueueGroup, Transaction};

forward! {
    Node => .queues;
    pub fn prefer_local_group(declare: &mut DeclareQueue, is_for_replies: bool);
    pub fn choose_group(vhost: &str, name: &str, durable: bool, by_client: bool) -> GroupId;
    pub fn reply_queue_group(name: &str) -> Option<GroupId>;
    pub fn run_follow_up(follow_up: FollowUp, now_ms: u64);
    pub fn counts_for(queue: &QueueInfo, touch: bool, now_ms: u64, reply: &Arc<PendingReply>) -> Option<Answer>;
    pub fn purge_for(queue: &QueueInfo, now_ms: u64, reply: &Arc<PendingReply>) -> Option<Answer>;
    pub fn delete_for(queue: &QueueInfo, if_empty: bool, if_unused: bool, reply: &Arc<PendingReply>) -> Option<Answer>;
    pub fn counts_and_wait(queue: &QueueInfo) -> Option<(u64, u32)>;
    pub fn purge_and_wait(queue: &QueueInfo) -> Option<u64>;
    pub fn delete_and_wait(queue: &QueueInfo, if_empty: bool, if_unused: bool) -> Option<Answer>;
    pub fn transaction_bytes_max() -> usize;
    pub fn check_open_transactions(bytes: usize) -> Result<(), u64>;
    pub fn commit(transaction: Transaction, now_ms: u64) -> Result<Committed, AppendError>;
    pub fn release(group: u32, queue: u64, slot: ConsumerSlot, now_ms: u64);
    pub fn resume(waiters: impl IntoIterator<Item = Waiter>, now_ms: u64);
    pub fn groups() -> &[Arc<QueueGroup>];
    pub fn message_bytes_max() -> u64;
    pub fn session(group: GroupId) -> Option<&Arc<Session>>;
    pub fn touch(queue: &QueueInfo, now_ms: u64);
    pub fn counts(queue: &QueueInfo) -> (u64, u32);
}

forward! {
    Node => .metadata;
    pub fn propose(command: &Command) -> Result<(Outcome, Option<Location>), Refusal>;
    pub fn propose_for(command: &Command, reply: &Arc<PendingReply>) -> Option<Answer>;
    pub fn propose_quietly(command: &Command);
    pub fn propose_and_wait(command: &Command) -> Proposed;
    pub fn metadata_is_current(now_ms: u64) -> bool;
    pub fn await_metadata(reply: &Arc<PendingReply>) -> Option<Answer>;
    pub fn unpropagated_command(index: Option<u64>) -> Option<u64>;
    pub fn await_propagation(index: Option<u64>, reply: &Arc<PendingReply>) -> Option<Answer>;
    pub fn close_owner(owner: OwnerId, proposed: bool);
    pub fn close_owner_for(owner: OwnerId, reply: &Arc<PendingReply>) -> Option<Answer>;
    pub fn keep_cluster_name();
    pub fn delete_unused(id: u64);
    pub fn replace_topology(index: u64, topology: Topology);
}

forward! {
    Node => .queue_reports;
    pub fn dedup_totals() -> DedupTotals;
    pub fn dedup_reports(vhost: &str) -> Vec<DedupReport>;
    pub fn answer_dedup_request(request: &[u8]) -> Option<Vec<u8>>;
    pub fn views() -> Vec<QueueView>;
    pub fn views_everywhere() -> Vec<QueueView>;
    pub fn view_everywhere(queue: &QueueInfo) -> Option<QueueView>;
    pub fn encode_view(request: &[u8]) -> Option<Vec<u8>>;
    pub fn encode_views() -> Vec<u8>;
    pub fn peek(group: u32, queue: u64, skip: u64, count: usize) -> Option<Result<Vec<GetResult>, StoreError>>;
    pub fn leader_id(group: GroupId) -> Option<u64>;
    pub fn leader_of(queue: &QueueInfo) -> Option<String>;
    pub fn members_of(queue: &QueueInfo) -> (Vec<String>, Vec<String>);
    pub fn has_demand(queue: &QueueInfo) -> bool;
    pub fn dead_letter_cycles() -> u64;
    pub fn retry_reports() -> FxHashMap<QueueId, RetryReport>;
    pub fn retry_reports_everywhere() -> FxHashMap<QueueId, RetryReport>;
}

forward! {
    Node => .rules;
    pub fn password_hashing() -> HashingAlgorithm;
    pub fn restrictions() -> &Restrictions;
    pub fn auth() -> Option<&Arc<Auth>>;
}

forward! {
    Node => .definitions;
    pub fn needs_default_content() -> bool;
}

forward! {
    Node => .backup;
    pub fn add_restored_keys(entry: &mut EntryBuilder, queue: &QueueInfo, message: &NewMessage<'_>);
}

#[doc(hidden)]
impl Node {
    pub fn fill(&self, entries: Vec<(GroupId, EntryBuilder)>) -> Result<bool, String> {
        Ok(self.backup.fill(entries)?)
    }

    pub fn count_ready(&self, queues: &[Arc<QueueInfo>]) -> Result<Vec<u64>, String> {
        Ok(self.backup.count_ready(queues)?)
    }

    pub fn plan_capture(
        &self,
        wanted: impl Fn(&QueueInfo) -> bool,
        captured: &BTreeSet<GroupId>,
    ) -> Result<BTreeMap<u64, Vec<GroupId>>, String> {
        Ok(self.backup.plan_capture(wanted, captured)?)
    }

    pub fn start_capture(&self, groups: &[GroupId]) -> Result<ReplicaCapture, String> {
        Ok(self.backup.start_capture(groups)?)
    }

    pub fn finish_capture(
        &self,
        capture: ReplicaCapture,
        wanted: impl Fn(&QueueInfo) -> bool,
    ) -> Result<Capture, String> {
        Ok(self.backup.finish_capture(capture, wanted)?)
    }

    pub fn capture(&self, wanted: impl Fn(&QueueInfo) -> bool) -> Result<Capture, String> {
        Ok(self.backup.capture(wanted)?)
    }

    pub fn import(
        &self,
        file: &[u8],
        vhost: Option<&str>,
        user: Option<&str>,
    ) -> Result<Imported, String> {
        Ok(self.definitions.import(file, vhost, user)?)
    }

    pub fn import_with_warnings(
        &self,
        file: &[u8],
        vhost: Option<&str>,
        user: Option<&str>,
    ) -> Result<(Imported, Vec<String>), String> {
        Ok(self.definitions.import_with_warnings(file, vhost, user)?)
    }

    pub fn await_current_metadata(&self) -> Result<(), String> {
        Ok(self.metadata.await_current_metadata()?)
    }

    pub fn check_password(&self, password: &str) -> Result<(), String> {
        self.rules
            .check_password(password)
            .map_err(|e| e.to_string())
    }

    pub fn check_node_channel_limit(&self) -> Result<(), Refusal> {
        self.rules.check_node_channel_limit(&self.base)
    }

    pub fn apply_command(&self, index: u64, numbered: &NumberedCommand) {
        self.metadata.take_command(index, numbered);
    }

    pub fn metadata_applied(&self, index: u64) {
        self.metadata.come_to(index);
    }

    pub fn commit_for(
        self: &Arc<Self>,
        transaction: Transaction,
        now_ms: u64,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        self.queues.commit_for(transaction, now_ms, reply)
    }

    pub fn dead_letter_replicated(self: &Arc<Self>, _group: u32, dead: DeadLetter) {
        self.queues.dead_letter_replicated(dead);
    }

    pub fn delete_unused_replicated(self: &Arc<Self>, _: &ClusterNode, group: GroupId, id: u64) {
        self.queues.delete_unused_replicated(group, id);
    }

    pub async fn run_timers(self: Arc<Self>) {
        Arc::clone(&self.queues).run_timers().await;
    }
}

/// Implements a trait for [`Node`] by calling its metadata log.
macro_rules! by_metadata_log {
    ($trait:ty; $(fn $name:ident($($arg:ident: $type:ty),*) $(-> $result:ty)?;)*) => {
        impl $trait for Node {
            $(fn $name(&self, $($arg: $type),*) $(-> $result)? { self.metadata.$name($($arg),*) })*
        }
    };
}

by_metadata_log! {
    Reclaim;
    fn group() -> GroupId;
    fn snapshot() -> Snapshot;
    fn relocate(segments: &[u32], bytes_max: u64) -> Result<u64, ReclaimError>;
}

by_metadata_log! {
    MetadataHost;
    fn life() -> Option<SessionId>;
    fn encoded() -> Vec<u8>;
    fn take_command(index: u64, numbered: &NumberedCommand);
    fn try_command(index: u64, numbered: &NumberedCommand) -> bool;
    fn refuse_command(index: u64, session: SessionId, number: u64, error: String);
    fn has_removed(node: u64) -> bool;
    fn come_to(index: u64);
    fn take_over(index: u64, topology: Topology, sessions: &Applied);
    fn told_down();
    fn node_begun(life: SessionId);
    fn nodes_changed();
    fn checked(id: CheckId, look: &dyn Fn() -> ReplicaDigest);
}

#[doc(hidden)]
impl ClusterNode {
    pub fn metadata_applied(&self, index: u64) {
        match self.attached() {
            Some(parts) => parts.leases.metadata_applied(index),
            None => {
                _ = self
                    .raft_groups()
                    .applied_cell()
                    .fetch_max(index, Ordering::AcqRel)
            }
        }
    }
}
