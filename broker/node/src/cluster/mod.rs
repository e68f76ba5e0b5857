//! A node of a cluster: its groups, its peers, and what goes between its sessions and the leaders.
//!
//! Between nodes everything of this module goes over the `session` connections, each node's over the one that it dialled, so it arrives in
//! order. A leader announces itself; a session speaks to whoever announced himself last, and begins anew when he does so again.
//!
//! - `wires`: how sessions and leaders reach each other, here or on another node.
//! - `frames`: what goes over the `session` connections.
//! - `leaders`: who leads what.
//! - `behind`: members that lack much of a log.
//! - `spread`: leaderships that go to a node that has fewer.
//! - `fence`: whether this node may route.
//! - `clocks`: how far the clocks of the others are from this one's.
//! - `detours`: nodes that are reached through a third one.
//! - `standstill`: a disk that takes nothing any more.
//! - `presence`: which nodes are there, and what follows when one is not.
//! - `checkpoint`: checkpoints of all groups, and what may leave the journal.
//! - `figures`: what an operator is told of the groups.

mod behind;
mod checkpoint;
mod clocks;
pub mod compare;
mod disk_watchdog;
pub(crate) mod failure_detector;
mod figures;
pub(crate) mod leadership;
mod relay;
pub mod rpc;
pub mod start;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use leveret_cluster::peers::Peers;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::member_id;
use leveret_cluster::{GroupId, MIRRORED_DURABLE, MIRRORED_TRANSIENT};
use leveret_queue::SessionId;
use leveret_replication::leader::{MirrorGroup, Surroundings};
use leveret_replication::proposals::{Carrier, Proposals};
use leveret_replication::session::{Leader, Session, Transport};
use parking_lot::Mutex;

use crate::Node;
use crate::cluster::compare::Compared;
use crate::cluster::rpc::Remote;
use crate::membership::Membership;
use crate::membership::generations::{Generations, Slot};
use crate::metadata::changes::Changes;
use crate::pending_reply::Orphans;

pub use crate::cluster::rpc::frames::SessionService;
use crate::cluster::rpc::wires::Wires;

/// How long the groups may take to end.
const ENDS: Duration = Duration::from_secs(5);

/// One group of queues.
pub struct Mirrored {
    /// Its state, and what this node does when it leads.
    pub group: Arc<MirrorGroup>,
    /// Its Raft.
    pub raft: Slot,
    /// This node's session with its leader.
    pub session: Arc<Session>,
    /// Changes of its leader, as this node saw them.
    pub(crate) changes: Changes,
    /// Of whom the session claimed last, and over which connections.
    pub(crate) via: Mutex<Option<(Leader, Via)>>,
    /// Until then, in milliseconds since the start, nobody else leads if this node does.
    pub(crate) sure_until_ms: AtomicU64,
}

/// The connection on which a leader spoke, and the one on which it is spoken to; each has a number of its own.
type Via = (u64, u64);

impl Mirrored {
    /// This node may not lead any more.
    pub(crate) fn unsure(&self) {
        self.sure_until_ms.store(0, Ordering::Relaxed);
    }
}

/// What a node of a cluster has besides what a node alone has.
pub struct Mirror {
    pub(crate) node: OnceLock<Weak<Node>>,
    /// This node's id.
    pub(crate) id: u64,
    /// The process, as others know it.
    pub(crate) session: SessionId,
    /// Groups of each kind.
    pub(crate) kinds: u32,
    pub(crate) groups: Vec<Mirrored>,
    pub(crate) metadata: OnceLock<Arc<NodeGroup>>,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) peers: OnceLock<Peers>,
    /// Who comes and goes.
    pub(crate) membership: Membership,
    /// Epochs and generations of logs that do not wait for the disk.
    pub generations: Generations,
    /// The term in which this node leads group 0 and takes commands; 0 otherwise.
    pub(crate) leads_metadata: AtomicU64,
    pub(crate) applied: AtomicU64,
    /// When it was noticed that no majority of the nodes can be heard; `None`: one can.
    pub(crate) minority: Mutex<Option<Instant>>,
    pub(crate) stalled: AtomicBool,
    /// Whether this node may route.
    pub(crate) fence: crate::metadata::lease::Fence,
    /// The others' clocks.
    pub(crate) clocks: clocks::Clocks,
    /// Members that lack much of a group's log.
    pub(crate) behind: behind::Behind,
    /// Nodes that take leaderships, or not.
    pub(crate) takers: Mutex<leadership::spread::Takers>,
    /// Consumers of this node that nobody has taken.
    pub(crate) orphans: Arc<Orphans>,
    /// Nodes that were heard after they were lost.
    pub(crate) heard_late: Mutex<BTreeSet<u64>>,
    pub(crate) runtime: OnceLock<tokio::runtime::Handle>,
    /// What others were asked.
    pub(crate) remote: Remote,
    /// Comparisons of mirrors that were asked of this node, and what its metadata were at the last ones.
    pub(crate) compared: Compared,
    /// The metadata here is what the cluster had when this process joined it.
    pub(crate) ready: AtomicBool,
    /// A command of the metadata was refused while this node led group 0.
    pub(crate) refused: Arc<AtomicBool>,
    /// This process is about to end: it gives its leaderships away.
    pub(crate) ends: AtomicBool,
    /// When it last could not read a message that another node lacks.
    pub(crate) unreadable: Mutex<Option<Instant>>,
    /// The groups are being ended.
    pub(crate) stopping: AtomicBool,
    pub(crate) started: Instant,
    /// Numbers of `session` connections, and the present ones to other nodes.
    pub(crate) connections: AtomicU64,
    pub(crate) outbound: Mutex<BTreeMap<u64, u64>>,
}

impl std::fmt::Debug for Mirror {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Mirror(node {})", self.id)
    }
}

impl Mirror {
    /// What a node of a cluster has, before it has peers and before its groups run.
    pub fn new(
        id: u64,
        incarnation: u64,
        kinds: u32,
        bodies: &Arc<leveret_replication::BodyStore>,
    ) -> Arc<Mirror> {
        let wires = Arc::new(Wires(OnceLock::new()));
        let session = SessionId {
            node: id,
            incarnation,
        };
        let numbers = (0..kinds)
            .map(|at| MIRRORED_DURABLE + at)
            .chain((0..kinds).map(|at| MIRRORED_TRANSIENT + at));
        let groups = numbers
            .map(|number| Mirrored {
                group: Arc::new(MirrorGroup::new(
                    number,
                    id,
                    leveret_queue::Replica::new(),
                    Arc::clone(bodies),
                    Arc::clone(&wires) as Arc<dyn Surroundings>,
                )),
                raft: Slot::default(),
                changes: Changes::default(),
                via: Mutex::default(),
                sure_until_ms: AtomicU64::new(0),
                session: Arc::new(Session::new(
                    session,
                    number,
                    Arc::clone(&wires) as Arc<dyn Transport>,
                )),
            })
            .collect();
        let mirror = Arc::new(Mirror {
            node: OnceLock::new(),
            id,
            session,
            kinds,
            groups,
            metadata: OnceLock::new(),
            proposals: Arc::new(Proposals::new(
                session,
                Arc::clone(&wires) as Arc<dyn Carrier>,
            )),
            peers: OnceLock::new(),
            membership: Membership::default(),
            generations: Generations::default(),
            leads_metadata: AtomicU64::new(0),
            applied: AtomicU64::new(0),
            minority: Mutex::new(Some(Instant::now())),
            stalled: AtomicBool::new(false),
            fence: crate::metadata::lease::Fence::default(),
            clocks: clocks::Clocks::default(),
            behind: behind::Behind::default(),
            takers: Mutex::default(),
            orphans: Arc::default(),
            heard_late: Mutex::default(),
            runtime: OnceLock::new(),
            remote: Remote::default(),
            compared: Compared::default(),
            ready: AtomicBool::new(false),
            refused: Arc::default(),
            ends: AtomicBool::new(false),
            unreadable: Mutex::default(),
            stopping: AtomicBool::new(false),
            started: Instant::now(),
            connections: AtomicU64::new(0),
            outbound: Mutex::default(),
        });
        // Set once, here.
        let _ = wires.0.set(Arc::downgrade(&mirror));
        mirror
    }

    /// Groups of queues of each kind.
    pub(crate) fn queue_groups(&self) -> u8 {
        u8::try_from(self.kinds).unwrap_or(u8::MAX)
    }

    /// The node and its peers are there.
    pub fn begin(&self, node: &Arc<Node>, peers: Peers) {
        // Once, by the start.
        let _ = self.node.set(Arc::downgrade(node));
        let _ = self.peers.set(peers);
        let _ = self.runtime.set(tokio::runtime::Handle::current());
    }

    /// Group 0 runs.
    pub fn set_metadata(&self, raft: Arc<NodeGroup>) {
        let _ = self.metadata.set(raft);
    }

    /// All groups run: follows who leads and who is there.
    pub fn follow(self: &Arc<Self>) {
        for at in 0..self.groups.len() {
            tokio::spawn(Arc::clone(self).follow_role(at));
        }
        tokio::spawn(Arc::clone(self).follow_metadata_role());
        tokio::spawn(Arc::clone(self).follow_peers());
        tokio::spawn(Arc::clone(self).look());
        tokio::spawn(Arc::clone(self).keep_members());
        tokio::spawn(Arc::clone(self).tell_those_alone());
    }

    /// The metadata here is what the cluster had when this process joined it: groups may lead.
    pub fn set_ready(&self) {
        self.ready.store(true, Ordering::Release);
    }

    pub(crate) fn node(&self) -> Option<Arc<Node>> {
        self.node.get()?.upgrade()
    }

    pub(crate) fn peers(&self) -> Option<&Peers> {
        self.peers.get()
    }

    pub(crate) fn runtime(&self) -> Option<&tokio::runtime::Handle> {
        self.runtime.get()
    }

    pub(crate) fn remote(&self) -> &Remote {
        &self.remote
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.node().map_or(0, |node| node.now_ms())
    }

    /// This node's id.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// This process, as groups know it.
    pub fn session_id(&self) -> SessionId {
        self.session
    }

    /// A group of queues.
    #[inline]
    pub fn mirrored(&self, group: GroupId) -> Option<&Mirrored> {
        let at = match group.checked_sub(MIRRORED_TRANSIENT) {
            Some(at) => at.checked_add(self.kinds)?,
            None => group.checked_sub(MIRRORED_DURABLE)?,
        };
        self.groups.get(at as usize)
    }

    /// All groups of queues.
    pub fn groups(&self) -> &[Mirrored] {
        &self.groups
    }

    /// This node's session with a group.
    #[inline]
    pub fn session(&self, group: GroupId) -> Option<&Arc<Session>> {
        self.mirrored(group).map(|m| &m.session)
    }

    /// The group of a new queue: by its name, of the kind for what is durable or of the other. `client_local`: of those that this node leads.
    pub fn place(&self, hash: u64, durable: bool, client_local: bool) -> GroupId {
        let first = if durable {
            MIRRORED_DURABLE
        } else {
            MIRRORED_TRANSIENT
        };
        let kinds = self.kinds.max(1);
        if client_local {
            let groups = (first..first + kinds).filter_map(|group| self.mirrored(group));
            let (own, others): (Vec<_>, Vec<_>) = groups.partition(|m| m.group.leads() > 0);
            // One that has just started leads few: all that its clients declare would stay in these.
            let mut led: BTreeMap<u64, usize> = BTreeMap::new();
            for leader in others.iter().filter_map(|m| m.session.leader()) {
                *led.entry(leader.node).or_default() += 1;
            }
            let has_share = led.values().all(|count| *count <= own.len() + 1);
            let at = hash % own.len().max(1) as u64;
            if let Some(mirrored) = own.get(at as usize).filter(|_| has_share) {
                return mirrored.group.id();
            }
        }
        first + (hash % u64::from(kinds)) as GroupId
    }

    /// Where consumers go that were attached and that nobody has taken.
    pub fn orphans(&self) -> &Arc<Orphans> {
        &self.orphans
    }

    /// This node's changes of the metadata.
    pub fn proposals(&self) -> &Proposals {
        &self.proposals
    }

    /// Whether all groups have a leader that this node has heard of.
    pub fn is_led(&self) -> bool {
        let led = |m: &Mirrored| m.session.leader().is_some();
        self.proposals.leader().is_some() && self.groups.iter().all(led)
    }

    /// A new life of a node has begun.
    pub fn node_up(&self, life: SessionId) {
        let now_ms = self.now_ms();
        for mirrored in &self.groups {
            mirrored.group.node_up(life, now_ms);
        }
    }

    /// All clients are sent away, as this node is cut off.
    pub fn clients_left(&self) {
        for mirrored in &self.groups {
            mirrored.session.clients_left();
        }
    }

    /// Ends the groups and the connections to the other nodes, after leaderships were handed over.
    pub async fn stop(&self) {
        // Or who has more by then would hand one back.
        self.ends.store(true, Ordering::Release);
        self.say_reach(&self.up_nodes());
        self.hand_over(|_| true).await;
        // Until others lead what this node led, its sessions would only see it vanish. If there are none, what it has proposed is to be in its log.
        let until = Instant::now() + Duration::from_secs(2);
        let is_awaited = |m: &Mirrored| {
            m.group.leads() > 0 && (self.up_nodes().len() > 1 || !m.group.is_quiet())
        };
        while self.groups.iter().any(is_awaited) && Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.stopping.store(true, Ordering::Release);
        let ended = async {
            for raft in self.groups.iter().filter_map(|m| m.raft.get()) {
                raft.shutdown().await;
            }
            if let Some(metadata) = self.metadata.get() {
                metadata.shutdown().await;
            }
        };
        // They do not while the disk takes nothing, and the others are not to wait for this node.
        let _ = tokio::time::timeout(ENDS, ended).await;
        if let Some(peers) = self.peers.get() {
            peers.stop().await;
        }
    }

    /// Members of a group of which all these nodes are voters.
    pub fn members(nodes: &[u64]) -> BTreeSet<u64> {
        nodes.iter().map(|node| member_id(*node, 0)).collect()
    }
}

/// That a node is up, for tests.
#[cfg(test)]
pub(crate) fn node_up(node: u64, epoch: u16) -> leveret_topology::Command {
    leveret_topology::Command::NodeUp(leveret_topology::NodeUp {
        node,
        name: format!("n{node}@h").as_str().into(),
        incarnation: 1,
        disk: node,
        address: "".into(),
        epoch,
        founders: Default::default(),
    })
}
