//! Tracks which peers are reachable and reacts when one is not: fails the requests that wait for
//! it, requeues the messages that its connections hold, and marks it down in the metadata.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use leveret_cluster::METADATA_GROUP;
use leveret_cluster::grid::next_line;
use leveret_cluster::peers::{PeerEvent, PeerState};
use leveret_cluster::silence::{CONNECTION_ENDS_AFTER, FENCE};
use leveret_cluster::wire::hello::Purpose;
use leveret_replication::leader::MirrorGroup;
use leveret_topology::{Command, NodeDown, NodeUp};

use super::ClusterNode;
use crate::cluster::disk_watchdog::Standstill;
use crate::cluster::relay::Detours;
use crate::cluster::rpc::frames::kind;
use crate::membership::generations::Word;
use crate::metadata::lease::{Past, is_given_up, is_unheard};

/// Poll interval for conditions that should hold soon.
pub(crate) const LOOK: Duration = Duration::from_millis(50);
/// How long a peer must reach more nodes than this one before leaderships are transferred to it.
const REACH: Duration = Duration::from_millis(300);
/// Flag on a node id in a reachability report: the node is reached through a relay.
const THROUGH_ANOTHER: u64 = 1 << 63;
/// Interval of the slower checks: unknown leaders, lagging members, lost logs and the disk.
const ASK: Duration = Duration::from_millis(250);
/// Interval between renewals of the metadata lease. An expired lease is polled on every tick.
const ASK_FENCE: Duration = Duration::from_millis(200);
/// Interval between checks of the leader balance.
const SPREAD: Duration = Duration::from_secs(1);
/// A node that is unreachable for this long is marked down, which deletes the exclusive queues of
/// its connections.
const AWAY: Duration = Duration::from_secs(10);
/// Retry interval for a `NodeDown` command.
const AGAIN: Duration = Duration::from_secs(2);
/// How long a node declines leaderships after it failed to read a message that a follower needs.
const UNREADABLE: Duration = Duration::from_secs(600);
/// A node without a majority for this long is cut off: peers may lead what it led. It keeps its
/// clients for at least this long.
const GRACE: Duration = Duration::from_millis(2000);
// Disconnected clients move to other nodes. By then their requests must not still be in a socket,
// from where they would arrive once the partition heals.
const _: () =
    assert!(ASK_FENCE.as_millis() + CONNECTION_ENDS_AFTER.as_millis() < GRACE.as_millis());
/// The close reason that clients get when the cluster has marked this node down.
const TOLD_DOWN: &str =
    "broker forced connection closure with reason 'the cluster counted this node as down'";

/// The failure detector's state between ticks.
#[derive(Default)]
pub(crate) struct Away {
    since: BTreeMap<u64, Instant>,
    /// When `NodeDown` was last proposed for each node.
    told: BTreeMap<u64, Instant>,
    /// Nodes whose consumers and unacked messages were released.
    released: BTreeSet<u64>,
    /// Relay selection for unreachable nodes.
    detours: Detours,
    /// A peer that reaches more nodes than this one, and since when.
    better: Option<(u64, Instant)>,
}

impl ClusterNode {
    /// How long this node has known that it lacks a majority; zero if it has one. Time for which
    /// the process was paused before it noticed does not count.
    pub fn without_majority(&self) -> Duration {
        let since = *self.minority.lock();
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Whether this node has lacked a majority for so long that peers may lead what it led.
    pub fn is_cut_off(&self) -> bool {
        self.without_majority() >= GRACE
    }

    /// This node and the reachable peers to which it has a `session` connection.
    pub fn up_nodes(&self) -> BTreeSet<u64> {
        let mut up = self.living();
        if let Some(peers) = self.peers.get() {
            up.retain(|node| *node == self.id || peers.link(*node, Purpose::Session).is_some());
        }
        up
    }

    /// This node and the reachable peers, including those that are about to reconnect. A new leader
    /// waits for these nodes to reattach their consumers.
    pub(crate) fn living(&self) -> BTreeSet<u64> {
        let mut living = BTreeSet::from([self.id]);
        if let Some(peers) = self.peers.get() {
            let lives = |node: &u64| peers.state(*node).0 == PeerState::Up;
            living.extend(peers.nodes().into_iter().filter(lives));
        }
        living
    }

    /// Reacts to peers that come up, time out or exit.
    pub(crate) async fn follow_peers(self: Arc<Self>) {
        let Some(peers) = self.peers.get().cloned() else {
            return;
        };
        let mut events = peers.subscribe();
        loop {
            match events.next().await {
                PeerEvent::Up { node, .. } => {
                    tracing::info!(peer = node, "node is up");
                    // The peer serves clients again, so metadata changes must wait for it.
                    self.proposals.other_applied(node, 0);
                    // This peer may complete the majority that an election needs.
                    self.succeed_silent();
                }
                PeerEvent::Silent { node, .. } => {
                    tracing::warn!(peer = node, "node is silent");
                    self.succeed_silent();
                    self.lost(node);
                }
                PeerEvent::Gone { node, .. } => {
                    tracing::warn!(peer = node, "node is gone");
                    self.end_leases(node);
                    self.takers.lock().forget(node);
                    self.lost(node);
                }
            }
        }
    }

    /// Stops waiting for a lost node. Metadata changes still wait for it if it may hold a lease.
    pub(crate) fn lost(&self, node: u64) {
        if is_given_up(self, node) {
            self.proposals.other_gone(node);
        }
        self.answers_lost(node);
        if let Some(own) = self.node() {
            own.set_alarms_of(node, false, false);
        }
        let now_ms = self.now_ms();
        for mirrored in &self.groups {
            mirrored.not_led_by(node);
            mirrored.group.not_awaited(node, now_ms);
        }
        self.proposals.not_led_by(node);
    }

    /// Handles the end of a peer's inbound `session` connection. If the peer was already lost, its
    /// late frames may have registered it again. Repeat the cleanup, or metadata changes would wait
    /// for its return and its consumers would keep their messages.
    pub(crate) fn heard_out(&self, node: u64) {
        self.answers_lost(node);
        let state = self.peers.get().map(|peers| peers.state(node).0);
        if state != Some(PeerState::Up) {
            self.lost(node);
            self.heard_late.lock().insert(node);
        }
    }

    /// Releases the consumers and unacked messages of unreachable nodes. Call only with a majority:
    /// otherwise a new leader may deliver the same messages to other consumers.
    pub(crate) fn release_lost(&self, away: &mut Away) {
        let Some(peers) = self.peers.get() else {
            return;
        };
        for node in std::mem::take(&mut *self.heard_late.lock()) {
            away.released.remove(&node);
        }
        for node in peers.nodes() {
            if peers.state(node).0 == PeerState::Up {
                away.released.remove(&node);
            } else if away.released.insert(node) {
                self.release(node);
            }
        }
    }

    /// Releases the consumers and unacked messages of a node's connections.
    pub(crate) fn release(&self, node: u64) {
        let now_ms = self.now_ms();
        for mirrored in &self.groups {
            mirrored.group.node_down(node, now_ms);
        }
    }

    /// Whether this node and its connected peers are a majority of the voters.
    fn hears_majority(&self) -> bool {
        self.are_majority(&self.up_nodes())
    }

    pub(crate) fn are_majority(&self, nodes: &BTreeSet<u64>) -> bool {
        let voters = self.voters();
        nodes.intersection(&voters).count() * 2 > voters.len()
    }

    /// On the metadata leader, proposes `NodeDown`: at once for an exited node, after a timeout for
    /// an unreachable one. A leader without a majority proposes nothing, because the command would
    /// reach the next leader after the partition heals.
    pub(crate) fn tell_down(&self, away: &mut Away) {
        let (Some(peers), Some(node)) = (self.peers.get(), self.node()) else {
            return;
        };
        if self.without_majority() >= FENCE {
            // The fault lies with this node or with the whole network. Restart the timeouts,
            // because peers do not all return at the same moment.
            away.since.clear();
        }
        let may_tell = self.metadata_leader().is_some() && self.hears_majority();
        for id in peers.nodes() {
            let (state, peer) = peers.state(id);
            if state == PeerState::Up {
                away.since.remove(&id);
                away.told.remove(&id);
                continue;
            }
            let since = *away.since.entry(id).or_insert_with(Instant::now);
            let known = node
                .topology()
                .node(id)
                .filter(|n| n.up)
                .map(|n| n.incarnation);
            let Some(incarnation) = known.filter(|_| may_tell) else {
                continue;
            };
            let over = state == PeerState::Gone && peer.is_some_and(|p| p.boot == incarnation);
            let told = away.told.get(&id);
            let is_down = (over || since.elapsed() >= AWAY) && !is_unheard(self, id);
            if is_down && told.is_none_or(|t| t.elapsed() >= AGAIN) {
                away.told.insert(id, Instant::now());
                let down = Command::NodeDown(NodeDown {
                    node: id,
                    incarnation,
                });
                self.proposals.propose_once(&down, Box::new(|_| ()));
            }
        }
    }

    /// Handles the cluster marking this running node down. The exclusive queues of its connections
    /// are gone, so it closes the connections and announces itself again.
    pub fn told_down(&self) {
        let (Some(node), Some(runtime)) = (self.node(), self.runtime.get()) else {
            return;
        };
        tracing::warn!("the cluster counted this node as down: clients are sent away");
        node.connections().close_where(|_| true, TOLD_DOWN);
        let up = Command::NodeUp(NodeUp {
            node: self.id,
            name: node.name().into(),
            incarnation: self.session.incarnation,
            // A zero disk id and an empty address keep the recorded values.
            disk: 0,
            address: "".into(),
            epoch: self.generations.epoch(),
            founders: BTreeMap::new(),
        });
        runtime.spawn(async move { node.propose_quietly(&up) });
    }

    /// Handles a metadata snapshot by making up for the side effects of the commands that it
    /// skipped.
    pub(crate) fn metadata_replaced(&self) {
        for mirrored in &self.groups {
            // The set of queues may have changed, so the leader starts a new era.
            if mirrored.group.leads() > 0 {
                mirrored.group.step_down();
            }
        }
        let is_down = self.node().is_some_and(|node| {
            let topology = node.topology();
            let own = topology.node(self.id);
            own.is_some_and(|own| !own.up && own.incarnation == self.session.incarnation)
        });
        if is_down {
            self.told_down();
        }
    }

    /// Runs the periodic checks: lease, majority, group retries, relays, disk and leader balance.
    pub(crate) async fn look(self: Arc<Self>) {
        let mut standstill = Standstill::default();
        let mut spread = Instant::now();
        let mut away = Away::default();
        let mut asked = Instant::now();
        let mut fenced = Instant::now();
        let mut past = Past::default();
        let mut behind = BTreeSet::new();
        loop {
            tokio::time::sleep_until(next_line()).await;
            if fenced.elapsed() >= ASK_FENCE || !self.knows_metadata(self.now_ms()) {
                fenced = Instant::now();
                self.keep_fence();
            }
            past.count_unheard(&*self);
            if self.hears_majority() {
                *self.minority.lock() = None;
                self.release_lost(&mut away);
            } else {
                self.minority.lock().get_or_insert_with(Instant::now);
            }
            for mirrored in &self.groups {
                mirrored.group.retry();
            }
            for (group, slot) in self.orphans.take() {
                if let Some(session) = self.session(group) {
                    session.release(slot);
                }
            }
            self.tell_reach(&mut away);
            self.find_detours(&mut away.detours);
            if asked.elapsed() >= ASK {
                asked = Instant::now();
                self.ask_for_leaders();
                self.tell_behind(&mut behind);
                self.keep_generations(|group, generation, word| {
                    let kind = match word {
                        Word::Nothing => kind::HAS_NOTHING,
                        Word::Led => kind::LEADS_MANY,
                    };
                    self.broadcast(kind, group, &u64::from(generation).to_le_bytes());
                });
                self.watch_disk(&mut standstill);
                self.leave_unreadable().await;
            }
            let without = self.without_majority();
            let stalled = without >= FENCE;
            if self.stalled.swap(stalled, Ordering::AcqRel) != stalled
                && let Some(node) = self.node()
            {
                node.set_minority(stalled);
            }
            self.tell_down(&mut away);
            if let Some(leader) = self.metadata_leader()
                && self.refused.swap(false, Ordering::AcqRel)
            {
                self.announce(METADATA_GROUP, leader);
                self.led_by(METADATA_GROUP, leader, 0);
            }
            if spread.elapsed() >= SPREAD {
                spread = Instant::now();
                self.spread(false).await;
            }
        }
    }

    /// Advertises the nodes that this node reaches, and transfers its leaderships to a peer that
    /// reaches more. If two nodes are partitioned but both reach a third, the clients of one could
    /// not use the groups that the other leads.
    pub(crate) fn tell_reach(self: &Arc<Self>, away: &mut Away) {
        let Some(peers) = self.peers.get() else {
            return;
        };
        let up = self.up_nodes();
        self.say_reach(&up);
        let better = if up.len() <= peers.nodes().len() {
            up.iter().copied().find(|node| {
                let theirs = self.reach(*node);
                let takes = self.may_lead(*node) && !self.leads_nothing(*node);
                theirs.is_superset(&up) && theirs.len() > up.len() && takes
            })
        } else {
            None
        };
        let Some(better) = better else {
            away.better = None;
            return;
        };
        match away.better {
            Some((node, since)) if node == better && since.elapsed() >= REACH => {
                away.better = None;
                tokio::spawn(Arc::clone(self).leave_to(better));
            }
            Some((node, _)) if node == better => {}
            _ => away.better = Some((better, Instant::now())),
        }
    }

    /// Transfers the groups in which this node cannot read a message that a follower needs. The
    /// node also declines leaderships for a while, or balancing would soon return them.
    async fn leave_unreadable(&self) {
        // Ignore groups that this node has stopped leading: a read may have been in flight.
        let mut led = self.groups.iter().filter(|m| m.group.leads() > 0);
        if led.any(|m| m.group.is_unreadable()) {
            *self.unreadable.lock() = Some(Instant::now());
            self.hand_over(MirrorGroup::is_unreadable).await;
        }
    }

    /// Advertises to the peers which nodes this node reaches.
    pub(crate) fn say_reach(&self, up: &BTreeSet<u64>) {
        if let Some(peers) = self.peers.get() {
            let words = self.told_of(up).into_iter().flat_map(u64::to_le_bytes);
            peers.set_status(words.collect::<Vec<u8>>().into());
        }
    }

    /// Encodes the reachability report. While this node starts, shuts down or cannot read all of
    /// its messages, it flags its own id as relayed, so that no peer transfers a leadership to it.
    fn told_of(&self, up: &BTreeSet<u64>) -> Vec<u64> {
        let unreadable = *self.unreadable.lock();
        let reads = unreadable.is_none_or(|last| last.elapsed() >= UNREADABLE);
        let is_here = self.ready.load(Ordering::Acquire) && !self.ends.load(Ordering::Acquire);
        let peers = self.peers.get();
        let is_direct = |node: u64| match node == self.id {
            true => is_here && reads,
            false => peers.is_none_or(|peers| peers.through(node).is_none()),
        };
        let word = |node: &u64| match is_direct(*node) {
            true => *node,
            false => node | THROUGH_ANOTHER,
        };
        up.iter().map(word).collect()
    }

    /// Whether a peer's reachability report says that it accepts leaderships.
    pub(crate) fn may_lead(&self, node: u64) -> bool {
        self.reach_alone(node).contains(&node)
    }

    fn reach_words(&self, node: u64) -> impl Iterator<Item = u64> {
        let status = self.peers.get().and_then(|peers| peers.status(node));
        let blob = status.map(|status| status.blob).unwrap_or_default();
        let word = move |at: usize| {
            let bytes = blob.get(at * 8..at * 8 + 8)?;
            bytes.try_into().ok().map(u64::from_le_bytes)
        };
        (0..).map_while(word)
    }

    /// The nodes that a peer reports as reachable.
    pub(crate) fn reach(&self, node: u64) -> BTreeSet<u64> {
        let words = self.reach_words(node);
        words.map(|word| word & !THROUGH_ANOTHER).collect()
    }

    /// The nodes that a peer reports as reachable without a relay.
    pub(crate) fn reach_alone(&self, node: u64) -> BTreeSet<u64> {
        let words = self.reach_words(node);
        words.filter(|word| word & THROUGH_ANOTHER == 0).collect()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::BoxFuture;
    use leveret_cluster::MIRRORED_DURABLE;
    use leveret_cluster::name::{NodeAddress, NodeName};
    use leveret_cluster::peers::{
        Handler, Handlers, Inbound, Link, Me, Nobody, Peer, Peers, PeersConfig,
    };
    use leveret_cluster::wire::frame::{Frame, Header};
    use leveret_cluster::wire::hello::Cookie;
    use leveret_cluster::wire::sender::Lane;
    use leveret_queue::SessionId;
    use leveret_storage::disk::sim::SimDisk;
    use leveret_storage::{Journal, JournalConfig, Location};
    use leveret_topology::Outcome;
    use parking_lot::Mutex;
    use tokio::net::TcpListener;

    use super::*;
    use crate::cluster::SessionService;
    use leveret_replication::BodyStore;
    use leveret_replication::leader::Beginning;
    use leveret_replication::message::FromLeader;
    use leveret_replication::session::Leader;

    /// The runtime of node 1, without a `Node` or peers.
    fn mirror() -> Arc<ClusterNode> {
        mirror_of(1)
    }

    /// The runtime of node 1 with the given number of groups per durability class.
    fn mirror_of(kinds: u32) -> Arc<ClusterNode> {
        let config = JournalConfig {
            segment_size_bytes: 1 << 20,
            ..JournalConfig::new(std::path::Path::new("data"))
        };
        let disk = Arc::new(SimDisk::new());
        let opened =
            Journal::open_manual(config, disk, Box::new(|_| ()), Location::ZERO, &mut |_| {
                Ok(())
            });
        let (journal, _) = opened.expect("an empty journal");
        let bodies = BodyStore::new(
            journal.clone(),
            journal,
            Arc::default(),
            1 << 20,
            Box::new(|error| panic!("{error}")),
        );
        ClusterNode::new(1, 5, kinds, &Arc::new(bodies))
    }

    fn lead(group: &MirrorGroup) {
        let beginning = Beginning {
            term: 1,
            queues: Vec::new(),
            metadata: 0,
            formed: 0,
            lives: Vec::new(),
            up: Vec::new(),
            end: leveret_queue::Location(0),
            now_ms: 0,
        };
        group.lead(beginning, BTreeSet::new);
    }

    /// No peer can take over its groups, so it must not wait out the two-second transfer timeout.
    #[tokio::test]
    async fn last_node_stops_without_delay() {
        let mirror = mirror();
        lead(&mirror.groups()[0].group);
        let began = Instant::now();
        mirror.stop().await;
        assert!(began.elapsed() < Duration::from_secs(1));
    }

    /// With a remote leader, each message costs an extra wakeup on both nodes.
    #[test]
    fn client_local_placement_prefers_groups_led_here() {
        let mirror = mirror_of(8);
        let places = |client_local| {
            let place = |hash| mirror.place(hash, true, client_local);
            (0..100).map(place).collect::<BTreeSet<_>>()
        };
        assert_eq!(places(true).len(), 8, "it leads nothing");
        let led = &mirror.groups()[3].group;
        lead(led);
        assert_eq!(places(true), BTreeSet::from([led.id()]));
        assert_eq!(places(false).len(), 8);
        let (node, term, era) = (2, 1, 1);
        for mirrored in &mirror.groups()[..3] {
            mirror.led_by(mirrored.group.id(), Leader { node, term, era }, 1);
        }
        assert_eq!(places(true).len(), 8, "it has just started");
    }

    /// Sends the first frame of a `session` connection.
    struct Greets;

    impl Handler for Greets {
        fn serve(self: Arc<Self>, inbound: Inbound) -> BoxFuture<'static, ()> {
            Arc::new(Nobody).serve(inbound)
        }

        fn connected(&self, link: &Link) {
            let index = 9_u64.to_le_bytes().to_vec();
            let pushed = link.push(Lane::Bulk, kind::APPLIED, METADATA_GROUP as u16, index);
            pushed.expect("a new connection");
        }
    }

    /// Responses that a peer sends without a connection to this node are lost, and a publisher may
    /// be waiting for one.
    #[tokio::test]
    async fn new_inbound_connection_fails_earlier_requests() {
        let name = |node| NodeName::parse(&format!("n{node}@127.0.0.1")).expect("a name");
        let config = |node| {
            let me = Me {
                cluster: [7; 16],
                node,
                incarnation: node,
                boot: node,
                name: name(node),
            };
            PeersConfig::new(me, Cookie::new("a secret"))
        };
        let service = Arc::new(SessionService::default());
        let mirror = mirror();
        service.0.set(Arc::clone(&mirror)).expect("set once");
        let handlers = Handlers {
            session: service,
            ..Handlers::default()
        };
        let here = Peers::new(config(1), handlers);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        here.listen(listener);
        let peer = |node, port| Peer {
            node,
            incarnation: Some(node),
            address: NodeAddress {
                name: name(node),
                host: "127.0.0.1".into(),
                port,
            },
        };
        // Node 2 is a known peer, but dialling it fails.
        here.set_peers([peer(2, 1)]);
        let (tell, told) = tokio::sync::oneshot::channel();
        let heard = Box::new(move |answer| {
            let _ = tell.send(answer);
        });
        mirror.remote.open(2, heard).ok().expect("room");
        let handlers = Handlers {
            session: Arc::new(Greets),
            ..Handlers::default()
        };
        let there = Peers::new(config(2), handlers);
        there.set_peers([peer(1, port)]);
        let answer = tokio::time::timeout(Duration::from_secs(20), told).await;
        assert_eq!(answer.expect("an end"), Ok(None));
        there.stop().await;
        here.stop().await;
    }

    /// A paused leader may answer an old query late. A node that followed it would never get its
    /// declarations answered, because the real leader does not announce itself again.
    #[test]
    fn announcement_of_earlier_leader_is_ignored() {
        let mirror = mirror();
        let leader = |node, term| Leader { node, term, era: 1 };
        let known = |group| match mirror.session(group) {
            Some(session) => session.leader(),
            None => mirror.proposals.leader(),
        };
        for group in [METADATA_GROUP, MIRRORED_DURABLE] {
            mirror.led_by(group, leader(3, 5), 1);
            mirror.lost(3);
            mirror.led_by(group, leader(2, 4), 2);
            assert_eq!(known(group), None);
            mirror.led_by(group, leader(3, 5), 1);
            assert_eq!(known(group), Some(leader(3, 5)));
        }
    }

    /// If the later leader's frames were dropped, deliveries and confirms would stall until the
    /// next election.
    #[test]
    fn leader_frames_are_accepted_after_racing_announcements() {
        let mirror = mirror();
        let mirrored = mirror.mirrored(MIRRORED_DURABLE).expect("a group");
        let leader = |node, term| Leader { node, term, era: 1 };
        mirror.led_by(MIRRORED_DURABLE, leader(2, 6), 2);
        // Simulates another thread that passed the check for an earlier leader just before.
        *mirrored.via.lock() = Some((leader(3, 5), (3, 0)));
        let session = SessionId {
            node: 2,
            incarnation: 7,
        };
        let header = Header {
            kind: kind::DOWN,
            group: MIRRORED_DURABLE as u16,
            ..Header::default()
        };
        let head = [6, 1, mirror.session_id().incarnation];
        let mut body: Vec<u8> = head.into_iter().flat_map(u64::to_le_bytes).collect();
        FromLeader::NotLeading.encode(&mut body);
        let body = body.into();
        mirror
            .take(session, 2, &Frame { header, body })
            .expect("a frame");
        assert_eq!(mirrored.session.leader(), None);
    }

    /// Its groups would be leaderless for a second after its exit, or until its metadata caught up.
    #[test]
    fn starting_or_stopping_node_declines_leadership() {
        let mirror = mirror();
        let told = || mirror.told_of(&BTreeSet::from([1, 2]));
        assert_eq!(told(), [1 | THROUGH_ANOTHER, 2]);
        mirror.set_ready();
        assert_eq!(told(), [1, 2]);
        mirror.ends.store(true, Ordering::Release);
        assert_eq!(told(), [1 | THROUGH_ANOTHER, 2]);
    }

    /// After the transfer it leads the fewest groups, so balancing would return the group every
    /// second.
    #[tokio::test]
    async fn node_with_unreadable_message_declines_leadership() {
        let mirror = mirror();
        mirror.set_ready();
        let told = || mirror.told_of(&BTreeSet::from([1]));
        mirror.leave_unreadable().await;
        assert_eq!(told(), [1]);
        let group = &mirror.groups()[0].group;
        // A failing disk is slow: the read error arrives after another node has taken over.
        group.cannot_send("a damaged record");
        mirror.leave_unreadable().await;
        assert_eq!(told(), [1]);
        lead(group);
        assert!(!group.is_unreadable());
        group.cannot_send("a damaged record");
        mirror.leave_unreadable().await;
        group.step_down();
        mirror.leave_unreadable().await;
        assert_eq!(told(), [1 | THROUGH_ANOTHER]);
    }

    #[test]
    fn late_frame_of_lost_node_does_not_block_metadata_changes() {
        let mirror = mirror();
        let told = Arc::new(Mutex::new(false));
        let tell = Arc::clone(&told);
        let command = Command::NodeDown(NodeDown {
            node: 3,
            incarnation: 1,
        });
        mirror
            .proposals
            .propose(&command, Box::new(move |_| *tell.lock() = true));
        mirror.lost(2);
        let session = SessionId {
            node: 2,
            incarnation: 7,
        };
        let header = Header {
            kind: kind::APPLIED,
            ..Header::default()
        };
        let body = 9_u64.to_le_bytes().to_vec().into();
        let frame = Frame { header, body };
        mirror.take(session, 1, &frame).expect("a frame");
        mirror.heard_out(2);
        let outcome = Ok(Outcome::default());
        mirror
            .proposals
            .applied(10, mirror.session_id(), 1, outcome);
        assert!(*told.lock());
        assert!(mirror.heard_late.lock().contains(&2));
    }
}
