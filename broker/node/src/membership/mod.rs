//! Cluster membership: admitting and removing nodes, the target members of each group, and peer
//! addresses.
//!
//! The metadata holds the desired state: a node is joining, a member, or leaving. One change runs
//! at a time, joins before removals. Each group's leader moves its own group towards the target
//! ([`leveret_cluster::raft::reconcile`]), and the metadata leader commits the end of the change
//! once all groups have reached it. A new leader resumes from the metadata and the groups'
//! configurations, so a leader change loses nothing.
//!
//! Each node publishes its own address in the metadata. The addresses are also saved to a file for
//! the next start ([`leveret_cluster::address_book`]). An address in this node's configuration is
//! tried first.

pub mod force_standalone;
pub mod generations;
pub mod join;
mod leave;
pub mod replaced;
pub mod reset;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use crate::admin::handle_external;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use leveret_cluster::founding::Member;
use leveret_cluster::founding::driver::{Host, is_forgotten};
use leveret_cluster::founding::message::{Joined, Joiner};
use leveret_cluster::identity::Identity;
use leveret_cluster::name::{NodeAddress, NodeName};
use leveret_cluster::peers::{Peer, Peers};
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::reconcile::{Step, Wanted};
use leveret_cluster::raft::types::{MemberId, Membership as Members, node_of};
use leveret_cluster::silence::FENCE;
use leveret_cluster::{GroupId, METADATA_GROUP, address_book};
use leveret_storage::disk::Disk;
use leveret_topology::{
    AdmitNode, ChangeNode, Command, NodeInfo, NodeState, Outcome, Refusal, Topology,
};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::cluster::ClusterNode;
use crate::membership::generations::member;
use crate::{Node, Presence, lives_up};

/// Interval at which the groups are reconciled when no change is signalled.
const LOOK: Duration = Duration::from_millis(250);
/// Retry interval for the command that ends a membership change.
const AGAIN: Duration = Duration::from_secs(3);
/// Retry interval for writing the address book.
const WRITE_AGAIN: Duration = Duration::from_secs(10);
/// Interval at which a node without a majority asks whether it was removed.
const ASK: Duration = Duration::from_secs(2);
/// Timeout for committing a joining node's admission.
const ADMIT: Duration = Duration::from_secs(20);
/// Pause in a group after a leadership transfer or a failed step.
const PAUSE: Duration = Duration::from_millis(500);
/// The highest node id. A connection id has 16 bits for its node.
const NODE_MAX: u64 = u16::MAX as u64;

/// The error with which a node stops when it learns that it was removed.
pub const FORGOTTEN: &str = "this node was removed from the cluster (forget_cluster_node): it may join again with an empty data folder";

/// The last membership command proposed, kept to rate-limit retries.
#[derive(Default)]
struct Proposed(Mutex<Option<(Command, Instant)>>);

impl Proposed {
    fn is_new(&self, command: &Command) -> bool {
        let mut last = self.0.lock();
        let known = |(seen, at): &(Command, Instant)| seen == command && at.elapsed() < AGAIN;
        let new = !last.as_ref().is_some_and(known);
        if new {
            *last = Some((command.clone(), Instant::now()));
        }
        new
    }
}

/// The sources of peer addresses, and where the address book is stored.
pub struct Places {
    /// The disk that holds the address book.
    pub disk: Arc<dyn Disk>,
    /// The `cluster` folder of the data directory.
    pub dir: PathBuf,
    /// The node addresses in the configuration.
    pub configured: Vec<NodeAddress>,
    /// The members that this node knew at startup.
    pub known: Vec<Peer>,
}

/// This node's state for membership changes.
#[derive(Default)]
pub struct Membership {
    places: OnceLock<Places>,
    identity: OnceLock<Identity>,
    changed: Notify,
    /// Groups with a reconciliation step in flight.
    busy: Mutex<BTreeSet<GroupId>>,
    proposed: Proposed,
    forgotten: AtomicBool,
    /// This node is leaving at its own request, so it does not stop as soon as it is forgotten.
    pub(crate) leaves: AtomicBool,
    /// This node is drained.
    pub(crate) drained: AtomicBool,
    /// The nodes, possibly including this one, that are known to have been forced standalone.
    pub(crate) alone: Mutex<BTreeSet<u64>>,
}

impl Membership {
    /// Sets the address sources and this node's identity. Called once at startup.
    pub fn begin(&self, places: Places, identity: Identity) {
        let _ = self.places.set(places);
        let _ = self.identity.set(identity);
    }

    /// Wakes the membership driver because the nodes in the metadata may have changed.
    pub fn changed(&self) {
        self.changed.notify_one();
    }

    /// The known members. An address in this node's configuration overrides the advertised one.
    pub(crate) fn peers(&self, topology: &Topology) -> Vec<Peer> {
        let mut peers = self.known(topology);
        self.look_up(&mut peers);
        peers
    }

    fn look_up(&self, peers: &mut [Peer]) {
        let configured = self.places.get().map_or(&[][..], |p| &p.configured);
        for peer in peers {
            let name = &peer.address.name;
            if let Some(listed) = configured.iter().find(|a| a.name == *name) {
                peer.address = listed.clone();
            }
        }
    }

    /// Sets the peers to dial. Configured addresses are tried first, then advertised ones.
    pub(crate) fn connect(&self, connections: &Peers, known: &[Peer]) {
        let mut listed = known.to_vec();
        self.look_up(&mut listed);
        connections.set_peers(listed);
        connections.set_peers(known.iter().cloned());
    }

    /// The members from the metadata and the address book, with their advertised addresses.
    fn known(&self, topology: &Topology) -> Vec<Peer> {
        let Some(places) = self.places.get() else {
            return Vec::new();
        };
        let mut peers: BTreeMap<u64, Peer> = places
            .known
            .iter()
            .filter(|peer| topology.forgotten_node(peer.node).is_none())
            .map(|peer| (peer.node, peer.clone()))
            .collect();
        for node in topology.nodes() {
            let address =
                NodeAddress::parse(&node.address, crate::cluster::start::PORT_DEFAULT).ok();
            let before = peers.get(&node.id);
            let Some(address) = address.or_else(|| before.map(|p| p.address.clone())) else {
                continue;
            };
            let disk = Some(node.disk).filter(|disk| *disk > 0);
            let incarnation = disk.or_else(|| before.and_then(|p| p.incarnation));
            let peer = Peer {
                node: node.id,
                incarnation,
                address,
            };
            peers.insert(node.id, peer);
        }
        peers.into_values().collect()
    }
}

/// The node whose join or removal is in progress.
pub fn current(topology: &Topology) -> Option<&NodeInfo> {
    let first = |state| topology.nodes().find(|node| node.state == state);
    first(NodeState::Joining).or_else(|| first(NodeState::Leaving))
}

/// The target membership of a group whose current members are `present`.
pub fn wanted(topology: &Topology, group: GroupId, present: impl Iterator<Item = u64>) -> Wanted {
    let current = current(topology).map(|node| node.id);
    let votes = |node: &&NodeInfo| match node.state {
        NodeState::Member => true,
        NodeState::Joining => Some(node.id) == current,
        NodeState::Leaving => false,
    };
    let goes = |id: &u64| {
        let node = node_of(*id);
        // A node that lost its log returns under a higher member id, and the old id is removed.
        let known = topology.node(node);
        topology.forgotten_node(node).is_some()
            || known.is_some_and(|n| member(topology, group, n) > *id)
            || (Some(node) == current
                && topology
                    .node(node)
                    .is_some_and(|n| n.state == NodeState::Leaving))
    };
    Wanted {
        voters: topology
            .nodes()
            .filter(votes)
            .map(|n| member(topology, group, n))
            .collect(),
        gone: present.filter(goes).collect(),
    }
}

/// A joining node that is not in the metadata group yet. It becomes a learner there before its join
/// starts, because metadata changes wait for every reachable node.
fn next_learner(topology: &Topology, present: &Members) -> Option<MemberId> {
    let joining = topology.nodes().filter(|n| n.state == NodeState::Joining);
    let mut members = joining.map(|n| member(topology, METADATA_GROUP, n));
    members.find(|member| present.get_node(member).is_none())
}

/// Whether a node must not lead: it is drained, leaving, or queued to join. A leaving or queued
/// node may be in only some groups, so as metadata leader it could not see the progress of the
/// others.
pub fn leads_nothing(topology: &Topology, node: u64) -> bool {
    topology.node(node).is_some_and(|info| match info.state {
        _ if info.maintenance => true,
        NodeState::Member => false,
        NodeState::Joining => current(topology).is_some_and(|first| first.id != node),
        NodeState::Leaving => true,
    })
}

/// Whether a leaving node must stay in the metadata group for now, because a queue group still has
/// it or that group's membership is unknown here. Metadata changes wait for every reachable node,
/// and would stall if it left earlier.
fn keeps_metadata(
    topology: &Topology,
    node: u64,
    mut queues: impl Iterator<Item = Members>,
) -> bool {
    let leaves = |info: &NodeInfo| info.state == NodeState::Leaving;
    let has = |members: Members| {
        let is_known = !members.get_joint_config().is_empty();
        !is_known || members.nodes().any(|(id, ())| node_of(*id) == node)
    };
    topology.node(node).is_some_and(leaves) && queues.any(has)
}

/// The command that ends the current change, once all groups have completed it. Each group comes
/// with its committed membership, or `None` while a change is uncommitted.
pub fn finished(
    topology: &Topology,
    groups: impl Iterator<Item = (GroupId, Option<Members>)>,
) -> Option<Command> {
    let current = current(topology)?;
    for (group, membership) in groups {
        let membership = membership?;
        let uniform = membership.get_joint_config().len() == 1;
        let done = uniform
            && match current.state {
                NodeState::Leaving => !membership
                    .nodes()
                    .any(|(id, ())| node_of(*id) == current.id),
                _ => {
                    let member = member(topology, group, current);
                    membership.voter_ids().any(|id| id == member)
                }
            };
        if !done {
            return None;
        }
    }
    let change = ChangeNode { node: current.id };
    Some(match current.state {
        NodeState::Leaving => Command::NodeRemoved(change),
        _ => Command::NodeJoined(change),
    })
}

impl ClusterNode {
    /// The voters of the metadata group; empty until this node knows them.
    pub fn voters(&self) -> BTreeSet<u64> {
        let metadata = self.metadata.get();
        metadata.map_or_else(BTreeSet::new, |raft| {
            raft.membership().voter_ids().map(node_of).collect()
        })
    }

    /// The Raft instances that run on this node, the metadata group first.
    pub fn rafts(&self) -> impl Iterator<Item = Arc<NodeGroup>> {
        let queues = self.groups().iter().filter_map(|m| m.raft.get());
        self.metadata.get().cloned().into_iter().chain(queues)
    }

    /// Describes the missing voters if this node cannot reach a majority; `None` if it can.
    pub fn minority(&self) -> Option<String> {
        let (up, voters) = (self.up_nodes(), self.voters());
        let heard = voters.intersection(&up).count();
        if heard * 2 > voters.len() {
            return None;
        }
        let missing: Vec<String> = voters
            .difference(&up)
            .map(|node| self.name_of(*node))
            .collect();
        Some(format!(
            "this node hears no majority of the cluster: {heard} of {} nodes, not {}",
            voters.len(),
            missing.join(", ")
        ))
    }

    /// A node's name for messages, or `node <id>` if it is unknown.
    pub fn name_of(&self, id: u64) -> String {
        let node = self.node();
        let known = node
            .as_ref()
            .and_then(|n| n.topology().node(id).map(|i| i.name.to_string()));
        known.unwrap_or_else(|| format!("node {id}"))
    }

    /// Notifies the queue groups and the membership driver that the nodes in the metadata may have
    /// changed.
    pub fn nodes_changed(&self) {
        if let Some(node) = self.node() {
            let up = lives_up(&node.topology());
            for mirrored in self.groups() {
                mirrored.group.nodes_up(up.clone(), self.now_ms());
            }
        }
        self.membership.changed();
    }

    /// The membership driver: keeps the peer list, the address book and each group's members in
    /// line with the metadata.
    pub async fn keep_members(self: Arc<Self>) {
        let mut told: Option<Vec<Peer>> = None;
        let mut written: Option<Vec<Peer>> = None;
        let mut failed: Option<Instant> = None;
        let (mut asked, mut gave) = (Instant::now(), Instant::now());
        loop {
            let waited = tokio::time::timeout(LOOK, self.membership.changed.notified());
            let _ = waited.await;
            let Some(node) = self.node() else { return };
            let (peers, forgotten) = {
                let topology = node.topology();
                let gone: BTreeSet<u64> = topology.forgotten_nodes().map(|n| n.id).collect();
                (self.membership.known(&topology), gone)
            };
            if forgotten.contains(&self.id()) {
                self.is_forgotten();
            }
            let drained = self.is_drained_node(self.id());
            self.membership.drained.store(drained, Ordering::Release);
            if self.leads_nothing(self.id()) && gave.elapsed() >= PAUSE {
                gave = Instant::now();
                self.give_away().await;
            }
            if told.as_ref() != Some(&peers) {
                self.tell_peers(&peers, forgotten, told.as_deref().unwrap_or_default());
                told = Some(peers.clone());
            }
            if written.as_ref() != Some(&peers)
                && failed.is_none_or(|at| at.elapsed() >= WRITE_AGAIN)
            {
                match self.write_peers(peers.clone()).await {
                    true => (written, failed) = (Some(peers), None),
                    false => failed = Some(Instant::now()),
                }
            }
            self.follow_generations();
            self.drive();
            if self.without_majority() >= FENCE && asked.elapsed() >= ASK {
                asked = Instant::now();
                self.ask_whether_forgotten().await;
            }
        }
    }

    fn tell_peers(&self, peers: &[Peer], forgotten: BTreeSet<u64>, before: &[Peer]) {
        let Some(connections) = self.peers.get() else {
            return;
        };
        connections.set_forgotten(forgotten);
        self.membership.connect(connections, peers);
        for peer in before {
            if !peers.iter().any(|p| p.node == peer.node) {
                tracing::info!(peer = peer.node, name = %peer.address.name, "node was removed from the cluster");
                self.lost(peer.node);
                // The failure detector does not watch a removed node, so release its consumers
                // here.
                self.release(peer.node);
            }
        }
    }

    async fn write_peers(self: &Arc<Self>, peers: Vec<Peer>) -> bool {
        let this = Arc::clone(self);
        let written = tokio::task::spawn_blocking(move || match this.membership.places.get() {
            Some(places) => address_book::write(&*places.disk, &places.dir, &peers),
            None => Ok(()),
        });
        match written.await {
            Ok(Ok(())) => true,
            Ok(Err(error)) => {
                tracing::error!(%error, "the list of members was not written");
                false
            }
            Err(_) => false,
        }
    }

    /// Asks the known members whether this node was removed, which would explain why none is
    /// reachable.
    pub(crate) async fn ask_whether_forgotten(&self) {
        let (Some(peers), Some(identity), Some(places), Some(node)) = (
            self.peers.get(),
            self.membership.identity.get(),
            self.membership.places.get(),
            self.node(),
        ) else {
            return;
        };
        let known = self.membership.known(&node.topology());
        let mut addresses: Vec<NodeAddress> = known.into_iter().map(|p| p.address).collect();
        addresses.extend(places.configured.iter().cloned());
        if is_forgotten(peers, identity, &addresses).await {
            self.is_forgotten();
        }
    }

    fn is_forgotten(&self) {
        // `SeqCst` pairs with `leave`, which accesses the two flags in the opposite order.
        if !self.membership.forgotten.swap(true, Ordering::SeqCst)
            && !self.membership.leaves.load(Ordering::SeqCst)
        {
            self.end_forgotten();
        }
    }

    /// Stops this node because it was removed from its cluster.
    pub fn end_forgotten(&self) {
        if let Some(node) = self.node() {
            tracing::error!("{FORGOTTEN}");
            node.stop().now(FORGOTTEN);
        }
    }

    /// Whether this node was removed from its cluster.
    pub fn was_forgotten(&self) -> bool {
        self.membership.forgotten.load(Ordering::SeqCst)
    }

    /// Takes the next reconciliation step in each group that this node leads.
    fn drive(self: &Arc<Self>) {
        let Some(node) = self.node() else { return };
        let up = self.up_nodes();
        let topology = node.topology();
        for raft in self.rafts() {
            if !matches!(raft.role(), Role::Leading { .. }) {
                continue;
            }
            let members: Vec<u64> = raft.membership().nodes().map(|(id, ())| *id).collect();
            let wanted = wanted(&topology, raft.group(), members.into_iter());
            let mut step = raft.next_step(&wanted);
            let group = raft.group();
            if let (Step::Remove(member), METADATA_GROUP) = (step, group) {
                let queues = self.groups().iter().filter_map(|m| m.raft.get());
                let queues = queues.map(|queues| queues.membership());
                let node = node_of(member);
                if up.contains(&node) && keeps_metadata(&topology, node, queues) {
                    step = Step::Wait;
                }
            }
            if matches!(step, Step::Done | Step::Wait) {
                let present = raft.committed_membership();
                let present = present.filter(|_| group == METADATA_GROUP);
                match present.and_then(|present| next_learner(&topology, &present)) {
                    Some(member) => step = Step::Add(member),
                    None => continue,
                }
            }
            if !self.membership.busy.lock().insert(group) {
                continue;
            }
            let this = Arc::clone(self);
            tokio::spawn(async move {
                tracing::info!(group, ?step, "members change");
                let taken = raft.take_step(step).await;
                if let Err(error) = &taken {
                    tracing::debug!(group, ?step, %error, "membership: later again");
                }
                if taken.is_err() || matches!(step, Step::HandOver(_)) {
                    tokio::time::sleep(PAUSE).await;
                }
                this.membership.busy.lock().remove(&group);
                this.membership.changed();
            });
        }
        let command = self.finished(&topology);
        drop(topology);
        if let Some(command) = command
            && self.membership.proposed.is_new(&command)
        {
            node.propose_quietly(&command);
        }
    }

    /// On the metadata leader, the command that ends the current change once all groups have
    /// completed it.
    fn finished(&self, topology: &Topology) -> Option<Command> {
        if self.leads_metadata.load(Ordering::Acquire) == 0 {
            return None;
        }
        let groups = self.rafts();
        finished(
            topology,
            groups.map(|r| (r.group(), r.committed_membership())),
        )
    }

    /// Proposes a metadata command and waits for its outcome, up to the given timeout.
    pub async fn propose(&self, command: &Command, patience: Duration) -> Result<Outcome, Refusal> {
        let (tell, told) = oneshot::channel();
        let told_once = move |result| {
            // The caller may have timed out.
            let _ = tell.send(result);
        };
        self.proposals().propose(command, Box::new(told_once));
        match tokio::time::timeout(patience, told).await {
            Ok(Ok(result)) => result,
            _ => Err(Refusal::precondition("the cluster did not decide in time")),
        }
    }

    /// Admits a joining node. On success the node is in the metadata.
    pub async fn admit(&self, joiner: Joiner) -> Result<Joined, String> {
        if !self.ready.load(Ordering::Acquire) {
            return Err("the member that was asked is not there yet itself".into());
        }
        if let Some(reason) = self.minority() {
            return Err(reason);
        }
        // If this is the last member, it is about to delete the cluster, and the joining node would
        // be left alone in it.
        if self.membership.leaves.load(Ordering::SeqCst) {
            return Err("the member that was asked leaves itself".into());
        }
        let name = joiner.address.name.as_str();
        loop {
            let node = self.node().ok_or("the node stops")?;
            let id = {
                let topology = node.topology();
                let known = topology.nodes().find(|n| n.name == name);
                if let Some(known) = known
                    && known.disk == joiner.incarnation
                    && known.state != NodeState::Leaving
                {
                    return self.joined(&topology, known.id);
                }
                topology.last_node() + 1
            };
            if id > NODE_MAX {
                return Err("all ids of nodes were given".into());
            }
            let admit = Command::AdmitNode(AdmitNode {
                node: id,
                name: name.into(),
                address: joiner.address.to_string().as_str().into(),
                disk: joiner.incarnation,
            });
            match self.propose(&admit, ADMIT).await {
                Ok(_) => tracing::info!(node = id, name, "let into the cluster"),
                Err(refusal) if refusal.text.starts_with("the id ") => {}
                Err(refusal) => return Err(refusal.text),
            }
        }
    }

    fn joined(&self, topology: &Topology, node: u64) -> Result<Joined, String> {
        let cluster = self.peers.get().ok_or("the node starts")?.me().cluster;
        let mut joined = Joined {
            cluster,
            queue_groups: self.queue_groups(),
            node,
            members: Vec::new(),
            places: Vec::new(),
        };
        for peer in self.membership.peers(topology) {
            joined.members.push(Member {
                node: peer.node,
                name: peer.address.name,
                incarnation: peer.incarnation.unwrap_or(0),
            });
            joined.places.push((peer.address.host, peer.address.port));
        }
        Ok(joined)
    }

    /// The node with this name.
    pub fn node_named(&self, name: &str) -> Option<NodeInfo> {
        let node = self.node()?;
        let topology = node.topology();
        topology.nodes().find(|n| n.name == name).cloned()
    }

    /// Checks that the remaining voters have a reachable majority without node `id`.
    ///
    /// # Errors
    /// Returns an error that names the missing nodes.
    pub(crate) fn may_go(&self, id: u64, name: &str) -> Result<(), String> {
        if let Some(reason) = self.minority() {
            return Err(reason);
        }
        let (up, mut stay) = (self.up_nodes(), self.voters());
        stay.remove(&id);
        if stay.intersection(&up).count() * 2 <= stay.len() {
            let missing = stay.difference(&up).map(|id| self.name_of(*id));
            let missing: Vec<String> = missing.collect();
            return Err(format!(
                "without {name} the cluster would have {} nodes and no majority of them is there: start {} first",
                stay.len(),
                missing.join(", ")
            ));
        }
        Ok(())
    }

    /// Removes a node for good and waits until no group has it. Blocks: do not call on a runtime
    /// thread.
    ///
    /// # Errors
    /// Returns the reason for a refusal, or what the removal still waits for at the timeout.
    pub fn forget(&self, name: &str, patience: Duration) -> Result<(), String> {
        let node = self.node().ok_or("the node stops")?;
        let known = self.node_named(name);
        let known = known.ok_or_else(|| format!("{name} is no member of this cluster"))?;
        if known.id == self.id() {
            return Err(format!(
                "{name} cannot remove itself: use another member of the cluster"
            ));
        }
        self.may_go(known.id, name)?;
        let forget = Command::ForgetNode(ChangeNode { node: known.id });
        node.propose_and_wait(&forget)
            .map_err(|refusal| refusal.text)?;
        let until = Instant::now() + patience;
        while node.topology().node(known.id).is_some() {
            if Instant::now() >= until {
                let under_way = current(&node.topology()).map(|n| (n.name.clone(), n.state));
                return Err(match under_way {
                    Some((other, NodeState::Joining)) => format!(
                        "{name} goes when {other} has joined: start that node, or forget it too"
                    ),
                    _ => format!("{name} is being removed; the groups have not all let it go yet"),
                });
            }
            std::thread::sleep(LOOK / 5);
        }
        Ok(())
    }
}

/// Answers bootstrap and join requests from other nodes, before and after this node is a member
/// itself.
pub struct ClusterHost {
    /// Whether this node has a log of the metadata group.
    pub initialised: bool,
    /// The disk that holds the address book.
    pub disk: Arc<dyn Disk>,
    /// The `cluster` folder of the data directory.
    pub dir: PathBuf,
    /// The cluster runtime, set once this node has its id.
    pub mirror: OnceLock<Arc<ClusterNode>>,
    /// This node.
    pub node: Weak<Node>,
}

impl Host for ClusterHost {
    fn members(&self) -> Vec<Member> {
        let Some(mirror) = self.mirror.get() else {
            return Vec::new();
        };
        let Some(node) = mirror.node() else {
            return Vec::new();
        };
        let topology = node.topology();
        let named = topology.nodes().filter_map(|node| {
            Some(Member {
                node: node.id,
                name: NodeName::parse(&node.name).ok()?,
                incarnation: node.disk,
            })
        });
        named.collect()
    }

    fn initialised(&self) -> bool {
        self.initialised
    }

    fn may_join(&self) -> bool {
        let node = self.node.upgrade();
        node.is_some_and(|node| node.away().presence() != Presence::Stopped)
    }

    fn admits(&self) -> Result<(), String> {
        // Refuse only when cut off: a node that has just started will reach its peers shortly.
        let cut_off = self.mirror.get().filter(|mirror| mirror.is_cut_off());
        match cut_off.and_then(|mirror| mirror.minority()) {
            Some(reason) => Err(reason),
            None => Ok(()),
        }
    }

    fn admit(&self, joiner: Joiner) -> BoxFuture<'static, Result<Joined, String>> {
        let mirror = self.mirror.get().cloned();
        Box::pin(async move {
            match mirror {
                Some(mirror) => mirror.admit(joiner).await,
                None => Err("the member that was asked is not there yet itself".to_owned()),
            }
        })
    }

    fn joined(&self, joined: &Joined) -> Result<(), String> {
        let peers: Vec<Peer> = joined
            .addresses()
            .map(|(member, address)| Peer {
                node: member.node,
                incarnation: Some(member.incarnation).filter(|i| *i > 0),
                address,
            })
            .collect();
        address_book::write(&*self.disk, &self.dir, &peers).map_err(|e| e.to_string())
    }

    fn command(&self, command: Bytes) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        Box::pin(handle_external(self.node.clone(), command))
    }

    fn forgotten(&self, node: u64, incarnation: u64) -> bool {
        let Some(node_here) = self.mirror.get().and_then(|m| m.node()) else {
            return false;
        };
        let topology = node_here.topology();
        let known = topology.forgotten_node(node);
        known.is_some_and(|n| n.disk == 0 || n.disk == incarnation)
    }
}

#[cfg(test)]
mod tests {
    use leveret_cluster::MIRRORED_TRANSIENT;
    use leveret_cluster::raft::types::{member_id, member_of};
    use leveret_topology::FormGroup;

    use super::*;
    use crate::cluster::node_up as up;

    fn topology(commands: &[Command]) -> Topology {
        let mut topology = Topology::new();
        for (index, command) in (1..).zip(commands) {
            topology.apply(index, command).expect("applied");
        }
        topology
    }

    fn admit(node: u64) -> Command {
        Command::AdmitNode(AdmitNode {
            node,
            name: format!("n{node}@h").as_str().into(),
            address: format!("n{node}@h:1").as_str().into(),
            disk: node,
        })
    }

    fn of(topology: &Topology, present: &[u64]) -> (Vec<u64>, Vec<u64>) {
        let members = present.iter().map(|n| member_id(*n, 0));
        let wanted = wanted(topology, MIRRORED_TRANSIENT, members);
        let nodes = |members: BTreeSet<u64>| members.into_iter().map(node_of).collect();
        (nodes(wanted.voters), nodes(wanted.gone))
    }

    #[test]
    fn changes_run_one_at_a_time_with_joins_first() {
        let change = |node| ChangeNode { node };
        let mut commands = vec![up(1, 0), up(2, 0), up(3, 0), admit(4), admit(5)];
        commands.push(Command::ForgetNode(change(2)));
        commands.push(Command::ForgetNode(change(3)));
        let all = [1, 2, 3, 4, 5];
        assert_eq!(of(&topology(&commands), &all), (vec![1, 4], vec![]));
        commands.push(Command::NodeJoined(change(4)));
        assert_eq!(of(&topology(&commands), &all), (vec![1, 4, 5], vec![]));
        commands.push(Command::NodeJoined(change(5)));
        assert_eq!(of(&topology(&commands), &all), (vec![1, 4, 5], vec![2]));
        commands.push(Command::NodeRemoved(change(2)));
        // A group that still has a removed node drops it.
        assert_eq!(of(&topology(&commands), &all), (vec![1, 4, 5], vec![2, 3]));
    }

    #[test]
    fn node_queued_to_join_becomes_metadata_learner() {
        let topology = topology(&[up(1, 0), up(2, 0), up(3, 0), admit(4), admit(5)]);
        let next = |learners: &[u64]| {
            let voters = [1, 2, 3].map(|node| member_id(node, 0)).into();
            let learners = learners.iter().map(|node| member_id(*node, 0));
            let present = Members::new_with_defaults(vec![voters], learners);
            next_learner(&topology, &present).map(node_of)
        };
        let seen = [next(&[]), next(&[4]), next(&[4, 5])];
        assert_eq!(seen, [Some(4), Some(5), None]);
    }

    #[test]
    fn leaving_node_leaves_metadata_group_last() {
        let forget = Command::ForgetNode(ChangeNode { node: 3 });
        let topology = topology(&[up(1, 0), up(2, 0), up(3, 0), forget]);
        let of = |nodes: &[u64]| {
            let voters = nodes.iter().map(|node| member_id(*node, 0)).collect();
            Members::new_with_defaults(vec![voters], [])
        };
        let keeps =
            |node, queues: Vec<Members>| keeps_metadata(&topology, node, queues.into_iter());
        assert!(keeps(3, vec![of(&[1, 2]), of(&[1, 2, 3])]));
        assert!(!keeps(3, vec![of(&[1, 2]), of(&[1, 2])]));
        // This node has no log of that group yet, so its membership is unknown.
        assert!(keeps(3, vec![of(&[1, 2]), Members::default()]));
        // Node 4 is already removed.
        assert!(!keeps(4, vec![of(&[1, 2, 4])]));
    }

    #[test]
    fn node_with_lost_log_rejoins_transient_groups_under_new_member_id() {
        let mut commands = vec![up(1, 0), up(2, 0), up(3, 1)];
        let present = [1, 2, 3].map(|node| member_id(node, 0));
        let of = |commands: &[Command], group: GroupId, present: &[u64]| {
            let wanted = wanted(&topology(commands), group, present.iter().copied());
            let list = |members: BTreeSet<u64>| members.into_iter().collect::<Vec<_>>();
            (list(wanted.voters), list(wanted.gone))
        };
        let [one, two, three] = present;
        let again = member_id(3, 1);
        let both = (vec![one, two, again], vec![three]);
        assert_eq!(of(&commands, MIRRORED_TRANSIENT, &present), both);
        for group in [0, leveret_cluster::MIRRORED_DURABLE] {
            let all = (present.to_vec(), vec![]);
            assert_eq!(of(&commands, group, &present), all);
        }
        // In a new generation, every node has a new member id.
        commands.push(Command::FormGroup(FormGroup {
            group: MIRRORED_TRANSIENT,
            generation: 1,
            members: vec![1],
        }));
        let next = [(1, 0), (2, 0), (3, 1)].map(|(node, epoch)| member_of(1, node, epoch));
        let wanted = of(&commands, MIRRORED_TRANSIENT, &next);
        assert_eq!(wanted, (next.to_vec(), vec![]));
        assert_eq!(of(&commands, MIRRORED_TRANSIENT + 1, &present), both);
    }

    /// Simulation seed 958. A leaving node that leads the metadata group would wait forever to see
    /// a join complete in a group that it has left.
    #[test]
    fn leaving_node_must_not_lead_while_another_joins() {
        let mut commands = vec![up(1, 0), up(2, 0), up(3, 0)];
        commands.push(Command::ForgetNode(ChangeNode { node: 2 }));
        commands.push(admit(4));
        let topology = topology(&commands);
        assert_eq!(current(&topology).map(|node| node.id), Some(4));
        let leads = |node: &u64| !leads_nothing(&topology, *node);
        let leads: Vec<u64> = (1..=4).filter(leads).collect();
        assert_eq!(leads, [1, 3, 4]);
    }

    /// Simulation seed 665. A queued node that leads the metadata group would wait forever for the
    /// progress of a group that it is not in.
    #[test]
    fn node_queued_to_join_must_not_lead() {
        let mut commands = vec![up(1, 0), up(2, 0), up(3, 0), admit(4), admit(5)];
        assert!(!leads_nothing(&topology(&commands), 4) && leads_nothing(&topology(&commands), 5));
        commands.push(Command::NodeJoined(ChangeNode { node: 4 }));
        assert!(!leads_nothing(&topology(&commands), 5));
    }

    #[test]
    fn initial_member_that_never_started_votes_until_forgotten() {
        let Command::NodeUp(mut first) = up(1, 0) else {
            unreachable!("it says that it is up");
        };
        first.founders = (1..=3).map(|id| (id, "n@h".into())).collect();
        let mut commands = vec![Command::NodeUp(first), up(2, 0)];
        let all = [1, 2, 3];
        assert_eq!(of(&topology(&commands), &all), (all.to_vec(), vec![]));
        commands.push(Command::ForgetNode(ChangeNode { node: 3 }));
        assert_eq!(of(&topology(&commands), &all), (vec![1, 2], vec![3]));
    }
}
