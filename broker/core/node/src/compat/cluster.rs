//! The released methods of `ClusterNode` that have moved to its parts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use leveret_cluster::GroupId;
use leveret_cluster::peers::PeerState;
use leveret_cluster::raft::figures::Figures;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::MemberId;
use leveret_queue::{Message, SessionId};
use leveret_replication::proposals::Proposals;
use leveret_replication::session::Session;
use leveret_storage::Histogram;
use leveret_topology::{Command, NodeInfo, Outcome, OwnerId, Refusal};

use super::requests::RequestKind;
use crate::clients::pending_reply::{Answer, Orphans, PendingReply};
use crate::replicas::groups::{Groups, Mirrored};
use crate::replicas::lease::ClusterView;
use crate::replicas::mirror_check::GroupCheck;
use crate::replicas::rpc::OnResponse;
use crate::wiring::cluster_node::ClusterNode;
use crate::{InUse, Node};

/// Like `forward!`, for the parts that exist once a node has adopted the runtime. Until then a
/// method returns the expression after `=`, or else the default of its type.
macro_rules! forward_attached {
    ($($part:ident.$name:ident($($arg:ident: $type:ty),*) $(-> $result:ty)? $(= $otherwise:expr)?;)*) => {
        #[doc(hidden)]
        impl ClusterNode {
            $(pub fn $name(&self, $($arg: $type),*) $(-> $result)? {
                match self.attached() {
                    Some(parts) => parts.$part.$name($($arg),*),
                    None => forward_attached!(@or $($otherwise)?),
                }
            })*
        }
    };
    (@or) => { Default::default() };
    (@or $otherwise:expr) => { $otherwise };
}

const NO_NODE: &str = "this node hears no majority of the cluster";

forward! { ClusterNode => .raft_groups();
    pub fn session_id() -> SessionId;
    pub fn mirrored(group: GroupId) -> Option<&Mirrored>;
    pub fn all_groups() -> impl Iterator<Item = &Mirrored>;
    pub fn session(group: GroupId) -> Option<&Arc<Session>>;
    pub fn rafts() -> impl Iterator<Item = Arc<NodeGroup>>;
    pub fn set_metadata(raft: Arc<NodeGroup>);
    pub fn proposals() -> &Proposals;
    pub fn orphans() -> &Arc<Orphans>;
    pub fn voters() -> BTreeSet<u64>;
    pub fn own_member(group: GroupId, generation: u32) -> MemberId;
    pub fn choose_group(hash: u64, durable: bool, client_local: bool) -> GroupId;
    pub fn applied() -> u64;
    pub fn leaderships() -> usize;
    pub fn knows_all_leaders() -> bool;
    pub fn clients_left();
    pub fn raft_stats() -> Vec<(GroupId, Figures)>;
    pub fn leader_changes() -> (u64, Histogram);
}

forward_attached! {
    holders.voters_of(group: GroupId) -> BTreeSet<u64>;
    holders.nodes_changed();
    holders.node_up(process: SessionId);
    holders.is_drained_node(id: u64) -> bool;
    rpc.request(node: u64, kind: RequestKind, body: &[u8], on_done: OnResponse) = on_done(None);
    rpc.request_all(kind: RequestKind, body: &[u8]) -> Vec<(u64, Bytes)>;
    rpc.request_blocking(node: u64, kind: RequestKind, body: &[u8], timeout: Duration) -> Option<Bytes>;
    rpc.send_reply(node: u64, token: &str, message: &Message);
    rpc.deliver_reply(node: u64, token: &str, message: &Message, on_done: OnResponse) = on_done(None);
    rpc.in_use_elsewhere(user: &str, vhost: &str, on_done: impl FnOnce(InUse) + Send + 'static) = on_done(InUse::default());
    rpc.find_owner(owner: OwnerId, on_done: impl FnOnce(bool) + Send + 'static) = on_done(true);
    rpc.broadcast_alarms(memory: bool, disk: bool);
    rpc.name_of(id: u64) -> String = format!("node {id}");
    rpc.peer_name(id: u64) -> String = format!("node {id}");
    rpc.node_named(name: &str) -> Option<NodeInfo>;
    detector.has_exited(node: u64) -> bool;
    detector.may_be_running(node: u64) -> bool;
    detector.missing_majority() -> Option<String> = Some(NO_NODE.to_owned());
    detector.without_majority() -> Duration;
    detector.is_cut_off() -> bool;
    majorities.is_waiting(group: GroupId) -> bool;
    majorities.knows_base_leaders() -> bool;
    majorities.missing_voters(group: GroupId) -> Option<BTreeSet<u64>> = Some(BTreeSet::new());
    majorities.quorum_risk() -> Option<String> = Some(NO_NODE.to_owned());
    majorities.settled_quorum_risk() -> Option<String> = Some(NO_NODE.to_owned());
    majorities.critical_groups() -> Option<BTreeSet<GroupId>>;
    leases.has_metadata_lease(now_ms: u64) -> bool;
    leases.await_metadata(reply: &Arc<PendingReply>) -> Option<Answer>;
    leadership.is_drained() -> bool;
    failover.handle_marked_down();
    mirror_check.compare(timeout: Duration) -> Vec<GroupCheck>;
}

#[doc(hidden)]
impl ClusterNode {
    pub fn members(nodes: &[u64]) -> BTreeSet<u64> {
        Groups::members(nodes)
    }

    pub fn groups(&self) -> &[Mirrored] {
        self.raft_groups().base_groups()
    }

    pub async fn propose(&self, command: &Command, timeout: Duration) -> Result<Outcome, Refusal> {
        self.raft_groups().propose(command, timeout).await
    }

    pub fn up_nodes(&self) -> BTreeSet<u64> {
        let up = self.attached().map(|parts| parts.detector.up_nodes());
        up.unwrap_or_else(|| [self.id()].into())
    }

    pub fn names_of(&self, nodes: impl IntoIterator<Item = u64>) -> String {
        Vec::from_iter(nodes.into_iter().map(|id| self.name_of(id))).join(", ")
    }

    pub fn reclaim(&self, relocate_bytes_max: u64) -> Result<usize, String> {
        let part = self.attached().map(|parts| &parts.checkpoints);
        let removed = part.map_or(Ok(0), |part| part.reclaim(relocate_bytes_max));
        removed.map_err(|e| e.to_string())
    }

    pub fn rebalance_leaders(&self, timeout: Duration) -> Result<usize, String> {
        let part = &self.attached().ok_or(NO_NODE)?.leadership;
        part.rebalance_leaders(timeout).map_err(|e| e.to_string())
    }

    pub fn drain(&self, timeout: Duration) -> Result<(), String> {
        let part = &self.attached().ok_or(NO_NODE)?.drainer;
        part.drain(timeout).map_err(|e| e.to_string())
    }

    pub fn drain_keeping_votes(&self, timeout: Duration) -> Result<(), String> {
        let part = &self.attached().ok_or(NO_NODE)?.drainer;
        part.drain_keeping_votes(timeout).map_err(|e| e.to_string())
    }

    pub fn revive(&self) -> Result<(), String> {
        let part = &self.attached().ok_or(NO_NODE)?.drainer;
        part.revive().map_err(|e| e.to_string())
    }
}

#[doc(hidden)]
impl ClusterView for ClusterNode {
    fn id(&self) -> u64 {
        self.id()
    }

    fn now_ms(&self) -> u64 {
        self.attached().map_or(0, |p| p.base.now_ms())
    }

    fn others(&self) -> Vec<u64> {
        self.attached().map_or(Vec::new(), |p| p.rpc.others())
    }

    fn state(&self, node: u64) -> PeerState {
        self.attached()
            .map_or(PeerState::Unknown, |p| p.rpc.state(node))
    }

    fn boot(&self, node: u64) -> Option<u64> {
        self.attached()?.leases.boot(node)
    }

    fn reach(&self, node: u64) -> BTreeSet<u64> {
        self.attached()
            .map_or(BTreeSet::new(), |p| p.detector.reach(node))
    }

    fn voters(&self) -> BTreeSet<u64> {
        self.voters()
    }

    fn led_since(&self) -> Option<u64> {
        self.attached()?.leases.led_since()
    }

    fn index(&self) -> &AtomicU64 {
        self.raft_groups().applied_cell()
    }

    fn proposals(&self) -> &Proposals {
        self.proposals()
    }
}

#[doc(hidden)]
impl Node {
    #[inline]
    pub fn has_lost_deliveries(&self) -> bool {
        self.cluster()
            .is_some_and(|cluster| cluster.leases().has_lost_deliveries())
    }
}
