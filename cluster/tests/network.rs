//! Tests three-node Raft groups over loopback: pipelining, large entries, failover and snapshots.

mod clock;
mod quiet;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clock::Clock;
use futures_util::{StreamExt, stream};
use leveret_bytes::{GroupId, MemberId, NodeId};
use leveret_cluster::peers::{Handlers, Inbound, Peers};
use leveret_cluster::raft::group::{GroupConfig, ProposeError, RaftGroup, Role};
use leveret_cluster::raft::network::{Network, NetworkConfig, RaftService};
use leveret_cluster::raft::runtime::NodeRuntime;
use leveret_cluster::raft::types::{Payload, Term, TokioTypes, Vote, member_id, node_of};
use leveret_cluster::{LogStore, METADATA_GROUP};
use leveret_storage::disk::sim::SimDisk;
use openraft::RaftNetworkFactory;
use openraft::network::{RPCOption, RaftNetworkV2};
use openraft::raft::AppendEntriesRequest;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::common::{Remember, open, sim};
use crate::nodes::{LONG, Serve, all_up, bind, config, connected, peer, soon, until};

type Group = Arc<RaftGroup<NodeRuntime, Remember>>;

const GROUPS: [GroupId; 2] = [GroupId(0), GroupId(256)];

struct Node {
    id: u64,
    peers: Peers,
    groups: Vec<(Group, Remember)>,
    /// Lets idle groups go quiet.
    sends_offers: Arc<std::sync::atomic::AtomicBool>,
    disk: SimDisk,
    _store: Arc<LogStore>,
}

impl Node {
    async fn start(id: u64, listener: TcpListener, ports: &[u16]) -> Node {
        Node::start_with(id, listener, ports, NetworkConfig::default()).await
    }

    async fn start_with(
        id: u64,
        listener: TcpListener,
        ports: &[u16],
        network: NetworkConfig,
    ) -> Node {
        let service = Arc::new(RaftService::new());
        let handlers = Handlers {
            raft: service.clone(),
            stream: service.clone(),
            session: Arc::new(quiet::AnswerOffers(service.clone())),
            ..Handlers::default()
        };
        let peers = Peers::new(config(NodeId(id)), handlers);
        peers.listen(listener);
        peers.set_peers((1..).zip(ports).map(|(id, port)| peer(NodeId(id), *port)));
        let network = Network::new(peers.clone(), network);
        let sends_offers = Arc::default();
        tokio::spawn(quiet::send_offers(
            peers.clone(),
            network.clone(),
            Arc::clone(&sends_offers),
        ));
        let disk = SimDisk::new();
        let (store, mut recovered) = open(&sim(&disk), &PathBuf::from("data"), false);
        let mut groups = Vec::new();
        for group in GROUPS {
            let member = member_id(NodeId(id), 0);
            let machine = Remember::default();
            let mut config = GroupConfig::new(group, member);
            config.log_keep_bytes = 0;
            let network = network.group(group, member);
            let started: Group = RaftGroup::start(
                config,
                Arc::clone(&store),
                recovered.take_raft(group),
                machine.clone(),
                network.clone(),
            )
            .await
            .expect("the group starts");
            if group != METADATA_GROUP {
                network.follow_members(&started);
            }
            network.share_leases(&started);
            service.add(started.clone());
            groups.push((started, machine));
        }
        Node {
            id,
            peers,
            groups,
            sends_offers,
            disk,
            _store: store,
        }
    }

    async fn stop(self) {
        self.peers.stop().await;
        for (group, _) in &self.groups {
            group.shutdown().await;
        }
    }
}

struct Cluster {
    nodes: Vec<Node>,
    ports: Vec<u16>,
}

impl Cluster {
    /// Binds three listeners, and starts the first `count` nodes as initial members.
    async fn of(count: usize) -> (Cluster, Vec<TcpListener>) {
        Cluster::with(count, NetworkConfig::default()).await
    }

    async fn with(count: usize, network: NetworkConfig) -> (Cluster, Vec<TcpListener>) {
        let (mut listeners, mut ports) = (Vec::new(), Vec::new());
        for _ in 0..3 {
            let (listener, port) = bind().await;
            listeners.push(listener);
            ports.push(port);
        }
        let later = listeners.split_off(count);
        let mut nodes = Vec::new();
        for (id, listener) in (1..).zip(listeners) {
            nodes.push(Node::start_with(id, listener, &ports, network).await);
        }
        let members: BTreeSet<MemberId> = (1..=count as u64)
            .map(|id| member_id(NodeId(id), 0))
            .collect();
        for node in &nodes {
            for (group, _) in &node.groups {
                let _ = group.initialize(members.clone()).await;
            }
        }
        (Cluster { nodes, ports }, later)
    }

    fn leader(&self, group: usize) -> Option<(Group, Term)> {
        self.nodes.iter().find_map(|node| {
            let group = &node.groups[group].0;
            match group.role() {
                Role::Leading { term, .. } => Some((Arc::clone(group), term)),
                _ => None,
            }
        })
    }

    async fn led(&self, group: usize) -> (Group, Term) {
        until("a leader", || self.leader(group).is_some()).await;
        self.leader(group).expect("a leader")
    }

    async fn agreed(&self, group: usize, count: usize) -> Vec<Bytes> {
        until("all have applied the same", || {
            let of = |node: &Node| node.groups[group].1.entries();
            let first = of(&self.nodes[0]);
            first.len() >= count && self.nodes.iter().all(|node| of(node) == first)
        })
        .await;
        self.nodes[0].groups[group].1.data()
    }
}

/// Proposes an entry, retrying while the in-flight limit is reached.
async fn begin(group: &Group, term: Term, data: &[u8]) -> oneshot::Receiver<bool> {
    loop {
        let (result_tx, result_rx) = oneshot::channel();
        let proposed = group.propose(term, Payload::copied(data), move |result| {
            let _ = result_tx.send(result.is_ok());
        });
        match proposed {
            Ok(()) => return result_rx,
            Err(ProposeError::Full) => tokio::time::sleep(Duration::from_millis(1)).await,
            Err(error) => panic!("{error}"),
        }
    }
}

async fn propose(group: &Group, term: Term, data: &[u8]) {
    assert!(
        soon(begin(group, term, data).await)
            .await
            .expect("an answer")
    );
}

#[tokio::test]
async fn entries_arrive_in_order_whole_and_once() {
    let _clock = Clock::start();
    let (cluster, _) = Cluster::of(3).await;
    let mut expected = Vec::new();
    for group in 0..GROUPS.len() {
        let (leader, term) = cluster.led(group).await;
        let mut waiting = Vec::new();
        let mut sent = Vec::new();
        for number in 0..600u32 {
            let mut data = vec![number as u8; 1000];
            data[..4].copy_from_slice(&number.to_le_bytes());
            waiting.push(begin(&leader, term, &data).await);
            sent.push(Bytes::from(data));
        }
        // A larger one among them.
        let large = vec![7; 20 << 10];
        waiting.push(begin(&leader, term, &large).await);
        sent.push(large.into());
        for result_rx in waiting {
            assert!(soon(result_rx).await.expect("an answer"));
        }
        expected.push(sent);
    }
    for (group, expected) in expected.iter().enumerate() {
        assert!(cluster.agreed(group, expected.len()).await == *expected);
    }
    for node in cluster.nodes {
        node.stop().await;
    }
}

/// One of two followers is enough for a majority. The other gets its entries in batches.
#[tokio::test]
async fn spare_follower_gets_lone_entries_in_batches() {
    assert_spare_follower_batches(Duration::from_micros(500), 2).await;
}

#[tokio::test]
async fn spare_follower_gets_sparse_entries_in_rounds() {
    assert_spare_follower_batches(Duration::from_millis(15), 2).await;
}

#[tokio::test]
async fn spare_follower_gets_large_batches_at_a_moderate_rate() {
    assert_spare_follower_batches(Duration::from_millis(3), 5).await;
}

/// The spare follower must have `saving` times fewer disk operations than the needed one.
/// Drives the nodes' clock, so that entries are `gap` apart however busy the machine is.
async fn assert_spare_follower_batches(gap: Duration, saving: u64) {
    const ENTRIES: usize = 200;
    const STEP: Duration = Duration::from_micros(500);
    let mut clock = Clock::start();
    let (cluster, _) = Cluster::of(3).await;
    let (leader, term) = cluster.led(1).await;
    let operations = || {
        let is_follower = |node: &&Node| member_id(NodeId(node.id), 0) != leader.member();
        let followers = cluster.nodes.iter().filter(is_follower);
        let counts = followers.map(|node| node.disk.operations());
        counts.collect::<Vec<u64>>()
    };
    clock.hold();
    // These ticks let a commit that waits for a timer go on.
    let (tick, mut ticks) = mpsc::channel(1);
    tokio::task::spawn_blocking(move || {
        while !tick.is_closed() {
            std::thread::sleep(Duration::from_millis(100));
            let _ = tick.try_send(());
        }
    });
    let before = operations();
    for _ in 0..ENTRIES {
        let mut committed = begin(&leader, term, b"a small one").await;
        loop {
            tokio::select! {
                result = &mut committed => break assert!(result.expect("an answer")),
                _ = ticks.recv() => tokio::time::advance(STEP).await,
            }
        }
        tokio::time::advance(gap).await;
    }
    clock.resume();
    drop(ticks);
    cluster.agreed(1, ENTRIES).await;
    let after = operations();
    let (one, other) = (after[0] - before[0], after[1] - before[1]);
    assert!(
        one.min(other) * saving < one.max(other),
        "disk operations of the followers: {one}, {other}"
    );
    for node in cluster.nodes {
        node.stop().await;
    }
}

#[tokio::test]
async fn survivors_elect_new_leader() {
    let _clock = Clock::start();
    let (mut cluster, _) = Cluster::of(3).await;
    let (leader, term) = cluster.led(0).await;
    propose(&leader, term, b"first").await;
    let dead = node_of(leader.member());
    drop(leader);
    let at = cluster.nodes.iter().position(|node| node.id == dead.0);
    cluster.nodes.remove(at.expect("the leader")).stop().await;
    let (leader, term) = cluster.led(0).await;
    propose(&leader, term, b"second").await;
    assert_eq!(cluster.agreed(0, 2).await, [&b"first"[..], b"second"]);
    // Votes and transfers go over the wire as well.
    let to = cluster
        .nodes
        .iter()
        .find(|node| member_id(NodeId(node.id), 0) != leader.member());
    let to = to.expect("another one");
    leader
        .transfer_leader(member_id(NodeId(to.id), 0))
        .await
        .expect("a transfer");
    until("the other leads", || {
        matches!(to.groups[0].0.role(), Role::Leading { .. })
    })
    .await;
    for node in cluster.nodes {
        node.stop().await;
    }
}

/// The former leader still has a stream to the silent member, on which no reply ever comes.
#[tokio::test]
async fn former_leader_acknowledges_entries_while_a_member_hangs() {
    let _clock = Clock::start();
    let network = NetworkConfig {
        append: Duration::from_secs(86_400),
        ..NetworkConfig::default()
    };
    let (mut cluster, mut listeners) = Cluster::with(0, network).await;
    let serve =
        |mut inbound: Inbound| async move { while let Ok(Some(_)) = inbound.next().await {} };
    let handlers = Handlers {
        raft: Arc::new(Serve(serve)),
        ..Handlers::default()
    };
    let silent = Peers::new(config(NodeId(3)), handlers);
    silent.listen(listeners.pop().expect("three listeners"));
    silent.set_peers(
        (1..)
            .zip(&cluster.ports)
            .map(|(id, port)| peer(NodeId(id), *port)),
    );
    for (id, listener) in (1..).zip(listeners) {
        let node = Node::start_with(id, listener, &cluster.ports, network).await;
        cluster.nodes.push(node);
    }
    for node in &cluster.nodes {
        all_up(&node.peers).await;
    }
    let members = (1..=3).map(|id| member_id(NodeId(id), 0)).collect();
    let first = &cluster.nodes[0].groups[1].0;
    first.initialize(members).await.expect("a new group");

    let (leader, term) = cluster.led(1).await;
    propose(&leader, term, b"first").await;
    let successor = member_id(NodeId(3 - node_of(leader.member()).0), 0);
    leader.transfer_leader(successor).await.expect("a transfer");
    let is_successor = |(group, _): (Group, Term)| group.member() == successor;
    until("the other leads", || {
        cluster.leader(1).is_some_and(is_successor)
    })
    .await;
    let (leader, term) = cluster.led(1).await;
    propose(&leader, term, b"second").await;
    assert_eq!(cluster.agreed(1, 2).await, [&b"first"[..], b"second"]);
}

#[tokio::test]
async fn a_new_member_gets_a_snapshot_in_chunks() {
    let _clock = Clock::start();
    let (mut cluster, mut later) = Cluster::of(2).await;
    for node in &cluster.nodes {
        until("both are up", || {
            node.peers.state(NodeId(3 - node.id)).0 == leveret_cluster::peers::PeerState::Up
        })
        .await;
    }
    let (leader, term) = cluster.led(0).await;
    let mut expected = Vec::new();
    for number in 0..150u32 {
        let data = vec![number as u8; 20_000];
        propose(&leader, term, &data).await;
        expected.push(Bytes::from(data));
    }
    leader.checkpoint().await.expect("a checkpoint");
    leader.purge().await.expect("a purge");
    until("the purge", || {
        leader.log().with_index(|index| index.purged().is_some())
    })
    .await;
    let third = Node::start(3, later.remove(0), &cluster.ports).await;
    all_up(&third.peers).await;
    leader
        .add_learner(member_id(NodeId(3), 0))
        .await
        .expect("a learner");
    cluster.nodes.push(third);
    assert!(cluster.agreed(0, expected.len()).await == expected);
    // 3 MB of state, so several chunks.
    assert_eq!(cluster.nodes[2].groups[0].1.0.lock().installed, 1);
    propose(&leader, term, b"and on").await;
    expected.push(Bytes::from_static(b"and on"));
    assert!(cluster.agreed(0, expected.len()).await == expected);
    for node in cluster.nodes {
        node.stop().await;
    }
}

/// One node leads both groups, and has to send the state of both to another one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outgoing_snapshots_share_rate_limit() {
    const RATE: u64 = 2_000_000;
    // The first chunk goes at once, and others wait for those before them.
    const CHUNK_MAX: u64 = 1 << 20;
    let network = NetworkConfig {
        snapshot_bytes_per_second: RATE,
        ..NetworkConfig::default()
    };
    let (mut cluster, mut later) = Cluster::with(1, network).await;
    let (mut leaders, mut bytes) = (Vec::new(), 0);
    for group in 0..GROUPS.len() {
        let (leader, term) = cluster.led(group).await;
        for number in 0..100 {
            let data = vec![number; 20_000];
            propose(&leader, term, &data).await;
            bytes += data.len() as u64;
        }
        leader.checkpoint().await.expect("a checkpoint");
        leader.purge().await.expect("a purge");
        leaders.push(leader);
    }
    let second = Node::start(2, later.remove(0), &cluster.ports).await;
    let peers = cluster.nodes[0].peers.clone();
    until("the second is up", || {
        peers.state(NodeId(2)).0 == leveret_cluster::peers::PeerState::Up
    })
    .await;
    cluster.nodes.push(second);
    let begun = std::time::Instant::now();
    let learners = leaders
        .iter()
        .map(|leader| leader.add_learner(member_id(NodeId(2), 0)));
    for added in futures_util::future::join_all(learners).await {
        added.expect("a learner");
    }
    for group in 0..GROUPS.len() {
        cluster.agreed(group, 100).await;
        assert_eq!(cluster.nodes[1].groups[group].1.0.lock().installed, 1);
    }
    let least = (bytes - CHUNK_MAX) as f64 / RATE as f64;
    let took = begun.elapsed().as_secs_f64();
    assert!(took >= least, "{bytes} bytes took {took} s, not {least} s");
    for node in cluster.nodes {
        node.stop().await;
    }
}

#[tokio::test]
async fn metadata_stream_times_out_early_and_then_later() {
    let serve =
        |mut inbound: Inbound| async move { while let Ok(Some(_)) = inbound.next().await {} };
    let silent = Handlers {
        raft: Arc::new(Serve(serve)),
        ..Handlers::default()
    };
    let nodes = connected(config(NodeId(1)), silent).await;
    let (leader, follower) = (member_id(NodeId(1), 0), member_id(NodeId(2), 0));
    let network = Network::new(nodes[0].clone(), NetworkConfig::default());
    let request = || AppendEntriesRequest::<TokioTypes> {
        vote: Vote::new_committed(Term(1), leader),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    };
    // A metadata stream times out early, because all nodes wait for a lagging member.
    let mut metadata = network.group(METADATA_GROUP, leader);
    let mut client = metadata.new_client(follower, &()).await;
    let input = stream::iter([request()]).chain(stream::pending());
    let answers = client.stream_append(input, RPCOption::new(LONG)).await;
    let mut answers = answers.expect("node 2 is connected");
    let answer = timeout(Duration::from_secs(5), answers.next()).await;
    assert!(matches!(answer, Ok(Some(Err(_)))), "{answer:?}");
    drop(answers);
    // The next stream has a longer timeout, so that a slow disk eventually succeeds.
    let begun = std::time::Instant::now();
    let input = stream::iter([request()]).chain(stream::pending());
    let answers = client.stream_append(input, RPCOption::new(LONG)).await;
    let answer = answers.expect("node 2 is connected").next().await;
    assert!(matches!(answer, Some(Err(_))), "{answer:?}");
    assert!(begun.elapsed() >= Duration::from_millis(900));
}
