//! The 0.1.0 names of renamed methods of the cluster runtime, the lease and group generations.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use leveret_cluster::GroupId;
use leveret_cluster::raft::figures::Figures;
use leveret_cluster::silence::Silence;
use leveret_storage::Histogram;
use leveret_topology::{FormGroup, Topology};

use super::requests::RequestKind;
use crate::replicas::groups::generations::Generations;
use crate::replicas::groups::log_reports::LogReport;
use crate::replicas::groups::log_reports::LossReports;
use crate::replicas::lease::{AppliedHistory, ClusterView, MetadataLease, PollResponse, PollRound};
use crate::replicas::rpc::OnResponse;
use crate::wiring::cluster_node::ClusterNode;

#[doc(hidden)]
impl ClusterNode {
    #[deprecated(note = "renamed to `has_metadata_lease`")]
    pub fn knows_metadata(&self, now_ms: u64) -> bool {
        self.has_metadata_lease(now_ms)
    }

    #[deprecated(note = "renamed to `handle_marked_down`")]
    pub fn told_down(&self) {
        self.handle_marked_down()
    }

    #[deprecated(note = "renamed to `missing_majority`")]
    pub fn minority(&self) -> Option<String> {
        self.missing_majority()
    }

    #[deprecated(note = "renamed to `quorum_risk`")]
    pub fn critical(&self) -> Option<String> {
        self.quorum_risk()
    }

    #[deprecated(note = "renamed to `settled_quorum_risk`")]
    pub fn critical_for_sure(&self) -> Option<String> {
        self.settled_quorum_risk()
    }

    #[deprecated(note = "renamed to `drain_keeping_votes`")]
    pub fn stand_down(&self, timeout: Duration) -> Result<(), String> {
        self.drain_keeping_votes(timeout)
    }

    #[deprecated(note = "renamed to `rebalance_leaders`")]
    pub fn spread_all(&self, timeout: Duration) -> Result<usize, String> {
        self.rebalance_leaders(timeout)
    }

    #[deprecated(note = "renamed to `choose_group`")]
    pub fn place(&self, hash: u64, durable: bool, client_local: bool) -> GroupId {
        self.choose_group(hash, durable, client_local)
    }

    #[deprecated(note = "renamed to `spawn_tasks`")]
    pub fn follow(self: &Arc<Self>) {
        self.spawn_tasks()
    }

    #[deprecated(note = "renamed to `raft_stats`")]
    pub fn figures(&self) -> Vec<(GroupId, Figures)> {
        self.raft_stats()
    }

    #[deprecated(note = "renamed to `leader_changes`")]
    pub fn changes(&self) -> (u64, Histogram) {
        self.leader_changes()
    }

    #[deprecated(note = "renamed to `knows_all_leaders`")]
    pub fn is_led(&self) -> bool {
        self.knows_all_leaders()
    }

    #[deprecated(note = "renamed to `drive_membership`")]
    pub async fn keep_members(self: Arc<Self>) {
        self.drive_membership().await
    }

    #[deprecated(note = "renamed to `stop_as_forgotten`")]
    pub fn end_forgotten(&self) {
        self.stop_as_forgotten()
    }

    #[deprecated(note = "renamed to `request`")]
    pub fn ask(&self, node: u64, matter: RequestKind, body: &[u8], on_done: OnResponse) {
        self.request(node, matter, body, on_done)
    }

    #[deprecated(note = "renamed to `request_all`")]
    pub fn ask_others(&self, matter: RequestKind, body: &[u8]) -> Vec<(u64, Bytes)> {
        self.request_all(matter, body)
    }

    #[deprecated(note = "renamed to `request_blocking`")]
    pub fn ask_and_wait(
        &self,
        node: u64,
        matter: RequestKind,
        body: &[u8],
        timeout: Duration,
    ) -> Option<Bytes> {
        self.request_blocking(node, matter, body, timeout)
    }

    #[deprecated(note = "renamed to `broadcast_alarms`")]
    pub fn tell_alarms(&self, memory: bool, disk: bool) {
        self.broadcast_alarms(memory, disk)
    }

    #[deprecated(note = "renamed to `has_exited`")]
    pub fn has_ended(&self, node: u64) -> bool {
        self.has_exited(node)
    }

    #[deprecated(note = "renamed to `may_be_running`")]
    pub fn may_run(&self, node: u64) -> bool {
        self.may_be_running(node)
    }
}

#[doc(hidden)]
impl MetadataLease {
    #[deprecated(note = "renamed to `is_valid`")]
    pub fn is_open(&self, now_ms: u64) -> bool {
        self.is_valid(now_ms)
    }

    #[deprecated(note = "renamed to `start_poll`")]
    pub fn ask(&self, view: &impl ClusterView) -> (PollRound, Vec<u64>) {
        self.start_poll(view)
    }

    #[deprecated(note = "renamed to `record_response`")]
    pub fn heard(
        &self,
        view: &impl ClusterView,
        round: PollRound,
        node: u64,
        on_done: PollResponse,
    ) {
        self.record_response(view, round, node, on_done)
    }
}

#[doc(hidden)]
impl AppliedHistory {
    #[deprecated(note = "renamed to `advance`")]
    pub fn count_unheard(&mut self, view: &impl ClusterView) {
        self.advance(view)
    }
}

#[doc(hidden)]
impl LossReports {
    #[deprecated(note = "renamed to `record`")]
    pub fn heard(&mut self, group: GroupId, node: u64, of: (u32, LogReport), now: Instant) {
        self.record(group, node, of, now)
    }

    #[deprecated(note = "renamed to `any_lost`")]
    pub fn any(&self, group: GroupId, now: Instant) -> bool {
        self.any_lost(group, now)
    }

    #[deprecated(note = "renamed to `recreation_due`")]
    pub fn form(
        &mut self,
        topology: &Topology,
        group: GroupId,
        leads: bool,
        silence: Silence,
        now: Instant,
    ) -> Option<FormGroup> {
        self.recreation_due(topology, group, leads, silence, now)
    }
}

#[doc(hidden)]
impl Generations {
    #[deprecated(note = "renamed to `record_report`")]
    pub fn heard(&self, group: GroupId, node: u64, generation: u32, word: LogReport) {
        self.record_report(group, node, generation, word)
    }

    #[deprecated(note = "renamed to `mark_clean_shutdown`")]
    pub fn end_clean(&self) {
        self.mark_clean_shutdown()
    }

    #[deprecated(note = "renamed to `is_switching`")]
    pub fn any_between(&self) -> bool {
        self.is_switching()
    }
}
