//! Exchanges *rosters*, the members that a node knows, between nodes that are not connected.
//!
//! A node refuses peers that it does not know. A roster with a later membership of the same cluster
//! introduces them, or shows that the node must [`rejoin`].

mod message;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use leveret_bytes::NodeId;
use leveret_cluster::bootstrap::message::kind;
use leveret_cluster::ids::{Boot, DiskId};
use leveret_cluster::is_durable;
use leveret_cluster::name::{NodeAddress, NodeName};
use leveret_cluster::peers::{PeerState, Peers};
use leveret_cluster::raft::types::{Membership as Members, node_of};
use leveret_cluster::repair::table::Action;
use leveret_cluster::ticks::beat_within;
use litemap::LiteMap;

use self::message::{Receiver, UNKNOWN_BOOT};
use super::admit::peers_of;
use super::rejoin;
use crate::Base;
use crate::membership::members::{Membership, MembershipError};
use crate::replicas::groups::member_ids::lacks_log;

pub(super) use self::message::Roster;

/// How long a node that can commit alone listens for a roster before it serves clients.
pub(crate) const LISTEN_PERIOD: Duration = Duration::from_millis(500);
/// Interval between rosters to an absent node.
const INTERVAL: Duration = Duration::from_secs(1);
/// That interval for the oldest member, the only one that can ever have been alone.
const SHORT_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for one exchange.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether `node` is the only voter, at least in one half of a joint membership.
fn votes_alone(membership: &Members, node: NodeId) -> bool {
    let mut configs = membership.get_joint_config().iter();
    configs.any(|voters| voters.iter().all(|id| node_of(*id) == node))
}

impl Membership {
    /// This node's roster for `receiver`; `None` while it has no metadata log.
    async fn compose_roster(&self, receiver: &NodeName) -> Option<Roster> {
        let metadata = self.groups.rafts().next()?;
        let (membership, voters, is_committed) = metadata.last_membership().await?;
        let is_applied = is_committed && metadata.figures().applied_index >= membership.index;
        let applied = self.repair.applied_members().await;
        let mut durable = self
            .groups
            .base_groups()
            .iter()
            .filter(|m| is_durable(m.group.id()));
        let topology = self.base.topology();
        let mut roster = Roster {
            membership,
            boot: UNKNOWN_BOOT,
            can_restore: durable.all(|m| m.raft.get().is_some_and(|raft| !lacks_log(&raft))),
            applied,
            cluster: self.join_response(&topology, self.groups.id()),
        };
        if let Some(id) = roster.member(receiver.as_str()).map(|member| member.node) {
            let known = topology.node(id).filter(|_| is_applied);
            roster.boot = known.map_or(UNKNOWN_BOOT, |node| Boot(node.boot));
            roster.can_restore &= !votes_alone(&voters, id);
        }
        Some(roster)
    }

    /// Whether `leader` contradicts metadata that this node has applied while it starts. Copies may
    /// have elected a leader just before they met the cluster, and committed no boot yet.
    fn is_contradicted_by(&self, leader: NodeId) -> bool {
        let metadata = self.groups.metadata_raft();
        !self.groups.is_ready()
            && metadata.is_some_and(|raft| raft.refused_leader() == Some(leader))
    }

    /// Acts on a roster of this node's cluster. Returns `None` if the node is starting or stopping.
    async fn take_roster(&self, roster: Roster) -> Option<()> {
        let identity = self.directory.identity();
        let (own, metadata) = (identity.node, self.groups.rafts().next()?);
        // The boot number is read first. If the node catches up meanwhile, the membership shows it.
        let boot = self
            .base
            .topology()
            .node(own)
            .map_or(Boot(0), |node| Boot(node.boot));
        let applied = self.repair.applied_members().await;
        // Copies may have elected a leader and applied nothing. Their recovery needs the new members,
        // which they must not meet with that log. The log is read before the membership too.
        let is_outranking_copy = self.repair.is_older_copy()
            && roster.is_outranked_by(metadata.log().with_index(|log| log.last()));
        let logged = metadata.last_membership().await;
        let logged_nodes: Vec<NodeId> = logged
            .iter()
            .flat_map(|(_, members, _)| members.nodes().map(|(id, _)| node_of(*id)))
            .collect();
        let action = match logged {
            Some((membership, voters, _)) => roster.judge(Receiver {
                membership,
                last: metadata.log().with_index(|log| log.last()),
                boot,
                has_forked: applied.has_forked_from(&roster.applied, own)
                    || self.is_contradicted_by(roster.cluster.node)
                    || is_outranking_copy,
                is_only_voter: voters.voter_ids().map(node_of).eq([own]),
                has_majority: self.detector.missing_majority().is_none(),
            }),
            None => Action::CatchUp,
        };
        let is_listed = roster.member(self.base.name()).is_some_and(|listed| {
            listed.node == own && DiskId(listed.disk_id).may_be(DiskId(identity.disk_id))
        });
        match action {
            // The node may have stopped before it saved the addresses of the members in its log.
            // It cannot apply that log until it reaches them.
            Action::Continue | Action::Wait if is_listed => {
                let mut members = peers_of(&roster.cluster);
                members.retain(|peer| logged_nodes.contains(&peer.node));
                self.directory.learn_missing(members, &self.base.topology());
            }
            Action::Continue | Action::Wait => {}
            _ if !is_listed => self.ask_whether_forgotten().await,
            Action::CatchUp => {
                // A node that has caught up since its start belongs to no majority of copies.
                if !self.groups.is_ready() {
                    let committed = roster.applied.membership.min(roster.membership.index);
                    self.repair.learn_membership(committed);
                }
                self.directory.learn(peers_of(&roster.cluster));
            }
            Action::Rejoin => rejoin::order(Arc::clone(&self.base), roster).await,
            _ => {}
        }
        Some(())
    }

    /// Takes the roster of a node of the same cluster, and returns this node's.
    pub(crate) async fn answer_roster(
        &self,
        sender: &NodeName,
        request: &[u8],
    ) -> Result<Vec<u8>, MembershipError> {
        self.take_roster(Roster::decode(request)?).await;
        let own = self.compose_roster(sender).await;
        Ok(own.ok_or(MembershipError::MemberStarting)?.encode())
    }

    /// Exchanges rosters with a node. Returns `None` unless that node has data of this cluster.
    pub(super) async fn exchange_rosters(&self, address: &NodeAddress) -> Option<()> {
        let own = self.compose_roster(&address.name).await?;
        let peers = self.rpc.peers();
        let asked = peers.ask(address, kind::ROSTER, own.encode(), REQUEST_TIMEOUT);
        // A standalone node answers without a roster.
        if let Ok(theirs) = Roster::decode(&asked.await.ok()?.1) {
            self.take_roster(theirs).await;
        }
        Some(())
    }

    /// The nodes to send a roster to, each with the interval. These are the absent members, those
    /// that this node has forked from and, unless a majority with another node vouches for the
    /// members, the other nodes in the configuration.
    fn absent_nodes(&self) -> Vec<(NodeAddress, Duration)> {
        let connections = self.rpc.peers();
        let members = self.directory.peers(&self.base.topology());
        let mut absent = Vec::new();
        let is_alone = self.is_only_voter();
        for (at, peer) in members.iter().enumerate() {
            // A connected learner may know that this node is not the only voter any more.
            if is_alone
                || self.is_contradicted_by(peer.node)
                || self.repair.has_forked_from(peer.node)
                || connections.state(peer.node).0 != PeerState::Up
            {
                let interval = if at == 0 { SHORT_INTERVAL } else { INTERVAL };
                absent.push((peer.address.clone(), interval));
            }
        }
        if is_alone || self.detector.missing_majority().is_some() {
            let listed = self.directory.sources().configured.iter();
            let unknown = listed.filter(|a| members.iter().all(|peer| peer.address.name != a.name));
            absent.extend(unknown.map(|address| (address.clone(), INTERVAL)));
        }
        absent.retain(|(address, _)| address.name.as_str() != self.base.name());
        absent
    }

    /// Whether this node can commit metadata without any peer.
    pub(crate) fn is_only_voter(&self) -> bool {
        self.groups.voters().into_iter().eq([self.groups.id()])
    }

    /// Gives a cluster that has grown from this node the time to say so, before the node connects
    /// to peers or serves clients. Never returns if one does, because the process then restarts.
    pub(crate) async fn listen_at_start(&self) {
        let others = self.absent_nodes();
        let asked = join_all(
            others
                .iter()
                .map(|(address, _)| self.exchange_rosters(address)),
        );
        tokio::join!(asked, tokio::time::sleep(LISTEN_PERIOD));
        if self.base.stop().is_rejoining() {
            std::future::pending::<()>().await;
        }
    }

    /// The task that sends rosters to absent nodes. A node that hangs delays no other.
    pub(super) async fn exchange_with_absent(self: Arc<Self>, peers: Peers) {
        let mut changes = peers.subscribe();
        let mut asking: LiteMap<NodeName, tokio::task::JoinHandle<()>> = LiteMap::new();
        while !self.groups.is_stopping() {
            asking.retain(|_, task| !task.is_finished());
            for (address, _) in self.absent_nodes() {
                let task = asking.entry(address.name.clone());
                task.or_insert_with(|| {
                    leveret_host::spawn(Arc::clone(&self).repeat_roster(address.name))
                });
            }
            let _ = tokio::time::timeout_at(beat_within(INTERVAL), changes.next()).await;
        }
    }

    /// Sends rosters to one node for as long as it is absent.
    async fn repeat_roster(self: Arc<Self>, name: NodeName) {
        let find = || {
            self.absent_nodes()
                .into_iter()
                .find(|(a, _)| a.name == name)
        };
        while let Some((address, interval)) = find().filter(|_| !self.groups.is_stopping()) {
            self.exchange_rosters(&address).await;
            tokio::time::sleep(interval).await;
        }
    }
}

/// Takes a roster on a standalone node. Succeeds if the cluster grew from these very data, which
/// are therefore an older copy.
pub(crate) async fn answer_standalone(
    base: Arc<Base>,
    own_disk: DiskId,
    request: &[u8],
) -> Result<Vec<u8>, MembershipError> {
    let roster = Roster::decode(request)?;
    let disk = roster
        .member(base.name())
        .map(|member| DiskId(member.disk_id));
    if disk != Some(own_disk) {
        return Err(MembershipError::OtherDisk);
    }
    if roster.can_restore {
        rejoin::order(base, roster).await;
    }
    Ok(Vec::new())
}
