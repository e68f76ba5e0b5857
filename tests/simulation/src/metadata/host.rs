//! What a node has besides group 0 itself: who leads it, who is heard, who counts as down, and the session connections to the others.
//!
//! By docs/internals/{metadata,failover}.md, as `broker/node/src/cluster` does it with sockets.

mod peers;
mod words;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use leveret_cluster::peers::PeerState;
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::types::{Payload, Term, node_of};
use leveret_cluster::silence::{FENCE, SURE};
use leveret_cluster::version::V3;
use leveret_cluster::{GroupId, LogStore, METADATA_GROUP};
use leveret_node::metadata::lease::{AppliedHistory, ClusterView, MetadataLease, PollRound};
use leveret_node::metadata::replicated::MetadataHost;
use leveret_queue::{Replica, SessionId, Store};
use leveret_replication::proposals::{Applied, Carrier, NumberedCommand, Proposals};
use leveret_replication::session::Leader;
use leveret_topology::{CloseConnection, Command, OwnerId, PutVhost, QueueId, Refusal, Topology};
use openraft::rt::AsyncRuntime;
use parking_lot::{Mutex, MutexGuard};

use super::truth::{Truth, VHOST, exclusive};
use crate::broker::client::Phase;
use crate::directory::{Directory, up};
use crate::hosted::{Client, Hosted, Slot};
use crate::judge::Judge;
use crate::network::{Lane, Net};
use crate::random::Random;
use crate::runtime::{NodeRuntime, Process};
use crate::store::Bodies;
use peers::Peer;
use words::kind;

/// Between two looks at who may route, and between two questions to the others about it.
const LOOK_MS: u64 = 50;
const ASK_FENCE_MS: u64 = 200;
/// Between two questions for the leader.
const ASK_MS: u64 = 250;
/// Clients of a node.
const CLIENTS: usize = 3;

/// Connections of clients, and the exclusive queue that each has declared.
#[derive(Default)]
struct Connections {
    last: u64,
    open: BTreeMap<OwnerId, Option<QueueId>>,
}

/// The last number, and to whom and how each open one was asked.
type Questions = (u64, BTreeMap<u64, (u64, PollRound)>);

/// See the module.
pub struct Host {
    /// This process.
    pub id: SessionId,
    process: Arc<Process>,
    judge: Arc<Judge>,
    truth: Arc<Truth>,
    directory: Arc<Directory>,
    net: Net,
    clock_ms: i64,
    /// A node that is not heard for so long counts as down.
    away_ms: u64,
    raft: Slot,
    bodies: Bodies,
    topology: Mutex<Topology>,
    proposals: Proposals,
    fence: MetadataLease,
    past: Mutex<AppliedHistory>,
    latest: AtomicU64,
    applied: AtomicU64,
    leads: AtomicU64,
    refused: Arc<AtomicBool>,
    peers: Mutex<BTreeMap<u64, Peer>>,
    outbound: Mutex<BTreeMap<u64, Lane>>,
    /// What others were asked.
    questions: Mutex<Questions>,
    numbers: AtomicU64,
    connections: Mutex<Connections>,
    /// The nodes in the metadata may be others.
    changed: AtomicBool,
    /// It serves clients.
    ready: AtomicBool,
    /// Changes that are under way.
    busy: Arc<AtomicU64>,
    /// When it was seen last that this node may not route.
    closed_ms: AtomicU64,
    looked_ms: AtomicU64,
    beat_ms: AtomicU64,
    fence_ms: AtomicU64,
    fence_looked_ms: AtomicU64,
    asked_ms: AtomicU64,
    failed: Arc<AtomicBool>,
}

/// Counts a change as long as it is under way.
pub(super) struct Works(Arc<AtomicU64>);

impl Drop for Works {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

struct Wires(OnceLock<Weak<Host>>);

impl Carrier for Wires {
    fn carry(&self, to: Leader, payload: Bytes) {
        let Some(host) = self.0.get().and_then(Weak::upgrade) else {
            return;
        };
        if to.node == host.id.node {
            return host.propose(to.term, payload);
        }
        host.push(to.node, [kind::PROPOSE, to.term, 0, 0], &payload);
    }
}

/// What a host is made of.
pub struct Making {
    /// The process.
    pub id: SessionId,
    /// Its tasks.
    pub process: Arc<Process>,
    /// All nodes.
    pub nodes: Vec<u64>,
    /// Sees everything.
    pub judge: Arc<Judge>,
    /// What clients were told.
    pub truth: Arc<Truth>,
    /// What operators want of the nodes.
    pub directory: Arc<Directory>,
    /// Between the nodes.
    pub net: Net,
    /// How far the node's clock is off.
    pub clock_ms: i64,
    /// The node's journal.
    pub store: Arc<LogStore>,
    /// Something of it failed.
    pub failed: Arc<AtomicBool>,
    /// Of what the host draws.
    pub random: Random,
}

impl Host {
    /// Before its group runs.
    pub fn new(making: Making) -> Arc<Host> {
        let Making {
            id, judge, random, ..
        } = making;
        let mut random = random;
        let wires = Arc::new(Wires(OnceLock::new()));
        let others = making.nodes.iter().filter(|node| **node != id.node);
        let now_ms = judge.now_ms();
        let host = Arc::new(Host {
            id,
            process: making.process,
            truth: making.truth,
            directory: making.directory,
            net: making.net,
            clock_ms: making.clock_ms,
            away_ms: random.skewed(200, 10_000),
            raft: Slot::default(),
            bodies: Bodies(Arc::clone(making.store.journal())),
            topology: Mutex::new(Topology::new()),
            proposals: Proposals::new(id, Arc::clone(&wires) as Arc<dyn Carrier>),
            fence: MetadataLease::default(),
            past: Mutex::default(),
            latest: AtomicU64::new(0),
            applied: AtomicU64::new(0),
            leads: AtomicU64::new(0),
            refused: Arc::default(),
            peers: Mutex::new(others.map(|node| (*node, Peer::new(now_ms))).collect()),
            outbound: Mutex::default(),
            questions: Mutex::default(),
            numbers: AtomicU64::new(0),
            connections: Mutex::default(),
            changed: AtomicBool::new(true),
            ready: AtomicBool::new(false),
            busy: Arc::default(),
            closed_ms: AtomicU64::new(now_ms),
            looked_ms: AtomicU64::new(now_ms),
            beat_ms: AtomicU64::new(0),
            fence_ms: AtomicU64::new(0),
            fence_looked_ms: AtomicU64::new(0),
            asked_ms: AtomicU64::new(0),
            failed: making.failed,
            judge,
        });
        let _ = wires.0.set(Arc::downgrade(&host));
        host
    }

    /// The metadata here.
    pub fn topology(&self) -> MutexGuard<'_, Topology> {
        self.topology.lock()
    }

    pub(super) fn fence(&self) -> &MetadataLease {
        &self.fence
    }

    pub(super) fn directory(&self) -> &Arc<Directory> {
        &self.directory
    }

    /// Whether a client that publishes here at this moment has its message routed by the metadata as they are. Two gaps are known, and left out:
    /// - Nobody waits for a node that was removed while it ran; it finds its time over after [`FENCE`].
    /// - Who may route again, and is not heard by some node, is waited for by that one when it has learnt of it from a third.
    pub fn routes(&self) -> bool {
        let runs = !self.process.is_dead()
            && !self.process.is_stopped()
            && !self.directory.has_removed(self.id.node);
        let opened_ms = self.closed_ms.load(Ordering::Relaxed) + FENCE.as_millis() as u64;
        runs && self.ready.load(Ordering::Relaxed)
            && self.fence.is_valid(self.now_ms())
            && (self.judge.now_ms() > opened_ms || self.is_heard_by_all())
    }

    /// The nodes that it hears and can speak to, with itself.
    pub(super) fn up_nodes(&self) -> BTreeSet<u64> {
        let (peers, outbound) = (self.peers.lock(), self.outbound.lock());
        let up = peers.iter().filter(|(_, peer)| peer.state == PeerState::Up);
        let up = up.map(|(node, _)| *node);
        up.filter(|node| outbound.contains_key(node))
            .chain([self.id.node])
            .collect()
    }

    /// Whether all other nodes that run hear this process.
    fn is_heard_by_all(&self) -> bool {
        let SessionId { node, incarnation } = self.id;
        let mut others = self.truth.hosts().into_iter();
        others.all(|other| {
            let peers = other.peers.lock();
            let known = peers.get(&node);
            other.id.node == node
                || known.is_some_and(|p| p.state == PeerState::Up && p.boot == incarnation)
        })
    }

    // ------------------------------------------------------------------ changes

    pub(super) fn works(&self) -> Works {
        self.busy.fetch_add(1, Ordering::Relaxed);
        Works(Arc::clone(&self.busy))
    }

    /// Proposes what nobody waits for.
    pub(super) fn propose_quietly(&self, command: &Command) {
        let works = self.works();
        let told = move |_: Result<_, Refusal>| drop(works);
        self.proposals.propose(command, Box::new(told));
    }

    /// Takes a command as the leader of a term.
    fn propose(&self, term: Term, payload: Bytes) {
        let (Some(raft), Some(payload)) = (self.raft(), Payload::new(payload)) else {
            return;
        };
        if self.leads.load(Ordering::Relaxed) != term
            || NumberedCommand::head(payload.encoded()).is_none()
        {
            return;
        }
        let refused = Arc::clone(&self.refused);
        let told = move |result: Result<_, _>| {
            if result.is_err() {
                refused.store(true, Ordering::Relaxed);
            }
        };
        if raft.propose(term, payload, told).is_err() {
            self.refused.store(true, Ordering::Relaxed);
        }
    }

    /// Takes part in the cluster, and then serves clients.
    pub async fn take_part(self: Arc<Self>, phase: Arc<Mutex<Phase>>, mut random: Random) {
        let SessionId { node, incarnation } = self.id;
        self.propose_quietly(&up(node, incarnation, 0));
        let is_up = |topology: &Topology| {
            let known = topology.node(node);
            known.is_some_and(|known| known.up && known.incarnation == incarnation)
        };
        while !is_up(&self.topology()) {
            NodeRuntime::sleep(Duration::from_millis(20)).await;
        }
        if self.topology().vhost(VHOST).is_none() {
            self.propose_quietly(&Command::PutVhost(PutVhost {
                name: VHOST.into(),
                description: String::new(),
                tags: Vec::new(),
                default_queue_type: None,
                tracing: None,
                protected_from_deletion: None,
                user: None,
            }));
        }
        while self.topology().vhost(VHOST).is_none() {
            NodeRuntime::sleep(Duration::from_millis(20)).await;
        }
        self.judge
            .note(format_args!("{:?} serves clients", self.id));
        self.ready.store(true, Ordering::Relaxed);
        self.truth.serves(&self);
        let pause_ms = random.skewed(10, 300);
        for _ in 0..CLIENTS {
            let (truth, phase) = (Arc::clone(&self.truth), Arc::clone(&phase));
            let client = Arc::clone(&self).serve(truth, phase, pause_ms, random.fork());
            drop(NodeRuntime::spawn(client));
        }
    }

    // ------------------------------------------------------------------ connections

    /// A client connects.
    pub(super) fn open(&self) -> OwnerId {
        let mut connections = self.connections.lock();
        connections.last += 1;
        let SessionId { node, incarnation } = self.id;
        let owner = OwnerId::of_node(node, incarnation, connections.last);
        connections.open.insert(owner, None);
        owner
    }

    /// Whether a connection was not closed yet.
    pub(super) fn is_open(&self, owner: OwnerId) -> bool {
        self.connections.lock().open.contains_key(&owner)
    }

    /// A connection has its queue; `false`: it was closed meanwhile.
    pub(super) fn has_declared(&self, owner: OwnerId, queue: QueueId) -> bool {
        let mut connections = self.connections.lock();
        let open = connections.open.get_mut(&owner);
        open.map(|place| *place = Some(queue)).is_some()
    }

    /// A connection ends, and its queue goes; one that it has asked for may be on its way.
    pub(super) fn close(&self, owner: OwnerId) {
        if self.connections.lock().open.remove(&owner).is_some() {
            let close = CloseConnection { connection: owner };
            self.propose_quietly(&Command::CloseConnection(close));
        }
    }

    /// Index of the last command that the metadata here have.
    pub(super) fn latest(&self) -> u64 {
        self.latest.load(Ordering::Relaxed)
    }

    /// Some client goes.
    pub(super) fn close_one(&self, random: &mut Random) {
        let open: Vec<OwnerId> = self.connections.lock().open.keys().copied().collect();
        if let Some(owner) = random.pick(&open) {
            self.close(*owner);
        }
    }

    /// The connections that have a queue.
    pub fn owners(&self) -> Vec<OwnerId> {
        let connections = self.connections.lock();
        let open = connections.open.iter();
        open.filter_map(|(owner, queue)| queue.map(|_| *owner))
            .collect()
    }

    /// Queues of connections that live are there.
    fn look_at_connections(&self) {
        let connections = self.connections.lock();
        let topology = self.topology();
        for (owner, queue) in &connections.open {
            let there = topology.queue(VHOST, &exclusive(*owner)).map(|q| q.id);
            if queue.is_some() && there != *queue {
                self.judge.fail(format_args!(
                    "the exclusive queue of {owner:x?} is {there:?} and was {queue:?}, and its connection lives"
                ));
            }
        }
    }

    /// Looks at everything there is to do. `false`: the node cannot go on.
    pub fn look(&self) -> bool {
        let now_ms = self.judge.now_ms();
        let gap_ms = now_ms - self.looked_ms.swap(now_ms, Ordering::Relaxed);
        if !self.fence.is_valid(self.now_ms()) {
            self.closed_ms.store(now_ms, Ordering::Relaxed);
        }
        // Before anything is heard that came while the process stood still.
        self.truth.look(self, None);
        self.dial();
        self.look_at_peers(now_ms, gap_ms);
        if !self.look_at_role() {
            return false;
        }
        if now_ms >= self.fence_looked_ms.load(Ordering::Relaxed) + LOOK_MS {
            self.fence_looked_ms.store(now_ms, Ordering::Relaxed);
            self.look_at_fence(now_ms);
            self.tell_down(now_ms);
            if let Some(leader) = self.own_leader()
                && self.refused.swap(false, Ordering::Relaxed)
            {
                self.announce(leader);
            }
        }
        if now_ms >= self.asked_ms.load(Ordering::Relaxed) + ASK_MS {
            self.asked_ms.store(now_ms, Ordering::Relaxed);
            if self.proposals.leader().is_none() {
                match self.own_leader() {
                    Some(leader) => self.led_by(leader),
                    None => self.broadcast([kind::WHO_LEADS, 0, 0, 0]),
                }
            }
        }
        if self.ready.load(Ordering::Relaxed) && self.proposals.leader().is_some() {
            for command in self.directory.due(now_ms) {
                self.judge
                    .note(format_args!("{:?} asks for {command:?}", self.id));
                self.propose_quietly(&command);
            }
        }
        self.look_at_connections();
        !self.failed.load(Ordering::Relaxed)
    }

    fn look_at_fence(&self, now_ms: u64) {
        let asked_ms = self.fence_ms.load(Ordering::Relaxed);
        if now_ms >= asked_ms + ASK_FENCE_MS || !self.fence.is_valid(self.now_ms()) {
            self.fence_ms.store(now_ms, Ordering::Relaxed);
            let (asking, nodes) = self.fence.start_poll(self);
            for node in nodes {
                let number = {
                    let mut questions = self.questions.lock();
                    questions.0 += 1;
                    let number = questions.0;
                    questions.1.insert(number, (node, asking));
                    number
                };
                self.push(node, [kind::HOW_FAR, number, 0, 0], &[]);
            }
        }
        self.past.lock().advance(self);
        self.proposals.flush();
    }

    fn announce(&self, leader: Leader) {
        self.broadcast([kind::LEADS, leader.term, 0, 0]);
        self.led_by(leader);
    }

    fn look_at_role(&self) -> bool {
        let Some(raft) = self.raft() else { return true };
        match raft.role() {
            Role::Leading { term, .. } => {
                if self.leads.swap(term, Ordering::Relaxed) != term {
                    self.judge
                        .note(format_args!("{:?} leads the metadata in {term}", self.id));
                    self.own_leader()
                        .into_iter()
                        .for_each(|own| self.announce(own));
                }
            }
            Role::Stopped => return false,
            _ => {
                let own = |leader: Leader| leader.node == self.id.node;
                if self.leads.swap(0, Ordering::Relaxed) > 0
                    && self.proposals.leader().is_some_and(own)
                {
                    self.proposals.set_leader(None);
                }
            }
        }
        true
    }
}

impl ClusterView for Host {
    fn id(&self) -> u64 {
        self.id.node
    }

    fn now_ms(&self) -> u64 {
        (self.judge.now_ms() as i64 + (1 << 40) + self.clock_ms) as u64
    }

    fn others(&self) -> Vec<u64> {
        self.peers.lock().keys().copied().collect()
    }

    fn state(&self, node: u64) -> PeerState {
        let peers = self.peers.lock();
        peers
            .get(&node)
            .map_or(PeerState::Unknown, |peer| peer.state)
    }

    fn boot(&self, node: u64) -> Option<u64> {
        Some(self.peers.lock().get(&node)?.boot)
    }

    fn reach(&self, node: u64) -> BTreeSet<u64> {
        let peers = self.peers.lock();
        peers
            .get(&node)
            .map(|peer| peer.reach.clone())
            .unwrap_or_default()
    }

    fn voters(&self) -> BTreeSet<u64> {
        self.raft().map_or_else(BTreeSet::new, |raft| {
            raft.membership().voter_ids().map(node_of).collect()
        })
    }

    fn led_since(&self) -> Option<u64> {
        self.own_leader()?;
        let age = self.raft()?.quorum_age()?;
        (age < SURE).then_some(age.as_millis() as u64)
    }

    fn index(&self) -> &AtomicU64 {
        &self.applied
    }

    fn proposals(&self) -> &Proposals {
        &self.proposals
    }
}

impl MetadataHost for Host {
    fn life(&self) -> Option<SessionId> {
        Some(self.id)
    }

    fn encoded(&self) -> Vec<u8> {
        self.topology().snapshot()
    }

    fn take_command(&self, index: u64, numbered: &NumberedCommand) {
        self.try_command(index, numbered);
    }

    fn try_command(&self, index: u64, numbered: &NumberedCommand) -> bool {
        let result = self.topology().apply(index, &numbered.command);
        let changed = result.as_ref().is_ok_and(|outcome| outcome.changed);
        self.directory.applied(index, &numbered.command, changed);
        self.latest.store(index, Ordering::Relaxed);
        let NumberedCommand {
            session, number, ..
        } = numbered;
        self.truth.applied(index, *session, *number);
        let is_accepted = result.is_ok();
        self.proposals.applied(index, *session, *number, result);
        is_accepted
    }

    fn refuse_command(&self, index: u64, session: SessionId, number: u64, error: String) {
        self.truth.applied(index, session, number);
        let refused = Err(Refusal::precondition(error));
        self.proposals.applied(index, session, number, refused);
    }

    fn has_removed(&self, node: u64) -> bool {
        self.topology().forgotten_node(node).is_some()
    }

    fn come_to(&self, index: u64) {
        let version = self.topology().cluster_version();
        if version >= V3 {
            self.proposals.allow_batches();
        }
        self.applied.fetch_max(index, Ordering::Relaxed);
        self.fence.applied(index);
        self.broadcast([kind::APPLIED, index, 0, 0]);
    }

    fn take_over(&self, index: u64, topology: Topology, sessions: &Applied) {
        let is_down = {
            let own = topology.node(self.id.node);
            own.is_some_and(|own| !own.up && own.incarnation == self.id.incarnation)
        };
        *self.topology() = topology;
        self.latest.store(index, Ordering::Relaxed);
        self.come_to(index);
        if is_down {
            self.told_down();
        }
        self.nodes_changed();
        self.proposals
            .snapshot_installed(index, sessions.last(self.id));
    }

    fn told_down(&self) {
        self.judge
            .note(format_args!("{:?} hears that it is down", self.id));
        let open: Vec<OwnerId> = self.connections.lock().open.keys().copied().collect();
        for owner in open {
            self.close(owner);
        }
        let SessionId { node, incarnation } = self.id;
        self.propose_quietly(&up(node, incarnation, 0));
    }

    fn node_begun(&self, _: SessionId) {}

    fn nodes_changed(&self) {
        self.changed.store(true, Ordering::Relaxed);
    }
}

impl Hosted for Host {
    fn group(&self) -> GroupId {
        METADATA_GROUP
    }

    fn slot(&self) -> &Slot {
        &self.raft
    }

    fn replica(&self) -> Replica {
        Replica::new()
    }

    fn digest(&self) -> Vec<u8> {
        self.encoded()
    }

    fn leads(&self) -> Option<Term> {
        self.own_leader().map(|leader| leader.term)
    }

    fn store(&self) -> &dyn Store {
        &self.bodies
    }

    fn live_segments(&self, _: &mut BTreeSet<u32>) {}

    fn gone(&self, node: u64) {
        if let Some(peer) = self.peers.lock().get_mut(&node) {
            // Its last heartbeats may still come.
            (peer.state, peer.ended) = (PeerState::Gone, peer.boot);
            peer.lost_ms = self.judge.now_ms();
        }
        self.lost(node);
    }
}

impl Client for Host {
    fn is_idle(&self) -> bool {
        self.ready.load(Ordering::Relaxed) && self.busy.load(Ordering::Relaxed) == 0
    }
}
