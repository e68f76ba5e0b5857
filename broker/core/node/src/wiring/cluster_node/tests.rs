//! Tests of the cluster runtime that need no running Raft group.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use leveret_bytes::{GroupId, Location, NodeId};
use leveret_cluster::name::NodeAddress;
use leveret_cluster::peers::{Handler, Handlers, Inbound, Link, Nobody, Peer, Peers};
use leveret_cluster::raft::types::LastingTerm;
use leveret_cluster::wire::frame::{Frame, Header};
use leveret_cluster::wire::sender::Lane;
use leveret_cluster::{METADATA_GROUP, MIRRORED_DURABLE};
use leveret_queue::SessionId;
use leveret_replication::FromLeader;
use leveret_replication::leader::{LeaderInit, ReplicatedGroup};
use leveret_replication::session::Leader;
use leveret_topology::{Command, DeclareQueue, DefaultContent, NodeDown, Outcome, Topology};
use parking_lot::Mutex;
use tokio::net::TcpListener;

use crate::Node;
use crate::clients::pending_reply::{Answer, PendingReply, Question};
use crate::replicas::failure_detector::RELAYED;
use crate::replicas::ids::LinkId;
use crate::replicas::rpc::kind;
use crate::session::ClientSession;
use crate::session::login::principal::Principal;
use crate::wiring::cluster_node::fixture::{config, name};
use crate::wiring::cluster_node::frames::dispatch;
use crate::wiring::cluster_node::{ClusterNode, SessionService};

/// The runtime of node 1, without peers.
struct Fixture {
    cluster: Arc<ClusterNode>,
    node: Arc<Node>,
    _dir: tempfile::TempDir,
}

impl std::ops::Deref for Fixture {
    type Target = Arc<ClusterNode>;

    fn deref(&self) -> &Arc<ClusterNode> {
        &self.cluster
    }
}

fn cluster() -> Fixture {
    cluster_of(1)
}

fn cluster_of(queue_groups: u8) -> Fixture {
    member(|node| ClusterNode::for_test(node, queue_groups))
}

fn cluster_with(peers: &Peers) -> Fixture {
    member(|node| ClusterNode::for_test_with(node, 1, peers.clone()))
}

fn member(build: impl FnOnce(&Node) -> Arc<ClusterNode>) -> Fixture {
    let dir = tempfile::tempdir().expect("a folder");
    let mut config = leveret_config::Config::default();
    config.node.data_dir = dir.path().to_owned();
    let (node, ..) = Node::open_member_store(config, 1 << 30).expect("a member");
    let cluster = build(&node);
    node.join(&cluster);
    Fixture {
        cluster,
        node: Arc::new(node),
        _dir: dir,
    }
}

fn lead(group: &ReplicatedGroup) {
    let beginning = LeaderInit {
        term: LastingTerm(1),
        queues: Vec::new(),
        metadata: 0,
        formed: 0,
        lives: Vec::new(),
        up: Vec::new(),
        end: Location(0),
        now_ms: 0,
    };
    group.become_leader(beginning, BTreeSet::new);
}

/// No peer can take over its groups, so it must not wait out the two-second transfer timeout.
#[tokio::test(start_paused = true)]
async fn last_node_stops_without_delay() {
    let cluster = cluster();
    lead(&cluster.raft_groups().base_groups()[0].group);
    let began = tokio::time::Instant::now();
    cluster.stop().await;
    assert!(began.elapsed() < Duration::from_secs(1));
}

/// With a remote leader, each message costs an extra wakeup on both nodes.
#[test]
fn client_local_placement_prefers_groups_led_here() {
    let cluster = cluster_of(8);
    let places = |client_local| {
        let place = |hash| cluster.raft_groups().choose_group(hash, true, client_local);
        (0..100).map(place).collect::<BTreeSet<_>>()
    };
    assert_eq!(places(true).len(), 8, "it leads nothing");
    let led = &cluster.raft_groups().base_groups()[3].group;
    lead(led);
    assert_eq!(places(true), BTreeSet::from([led.id()]));
    assert_eq!(places(false).len(), 8);
    let (node, term, era) = (2, 1, 1);
    for hosted in &cluster.raft_groups().base_groups()[..3] {
        cluster.parts.roles.handle_announcement(
            hosted.group.id(),
            Leader {
                node: NodeId(node),
                term: LastingTerm(term),
                era,
            },
            LinkId(1),
        );
    }
    assert_eq!(places(true).len(), 8, "it has just started");
}

#[test]
fn own_groups_are_those_of_one_class_that_the_node_leads() {
    let cluster = cluster_of(8);
    assert!(cluster.raft_groups().own_groups(false).is_empty());
    for at in [0, 9, 12, 15] {
        lead(&cluster.raft_groups().base_groups()[at].group);
    }
    assert_eq!(
        cluster.raft_groups().own_groups(false),
        [513, 516, 519].map(GroupId)
    );
}

/// Sends the first frame of a `session` connection.
struct Greeter;

impl Handler for Greeter {
    fn serve(self: Arc<Self>, inbound: Inbound) -> BoxFuture<'static, ()> {
        Arc::new(Nobody).serve(inbound)
    }

    fn connected(&self, link: &Link) {
        let index = 9_u64.to_le_bytes().to_vec();
        let pushed = link.push(Lane::Bulk, kind::APPLIED, METADATA_GROUP.0 as u16, index);
        pushed.expect("a new connection");
    }
}

fn peer(node: NodeId, port: u16) -> Peer {
    Peer {
        node,
        disk_id: Some(node.0),
        address: NodeAddress {
            name: name(node),
            host: "127.0.0.1".into(),
            port,
        },
    }
}

#[tokio::test]
async fn reconnecting_peer_counts_for_the_lease_but_not_as_connected() {
    let [here, there] = [1, 2].map(|node| Peers::new(config(NodeId(node)), Handlers::default()));
    let (reporter, reader) = (cluster_with(&here), cluster_with(&there));
    for (node, listens, dials) in [(1, &here, &there), (2, &there, &here)] {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        listens.listen(listener);
        dials.set_peers([peer(NodeId(node), port)]);
    }
    let connected = BTreeSet::from([1].map(NodeId));
    let reported = async {
        while !crate::replicas::lease::ClusterView::reach(&**reader.leases(), NodeId(1))
            .contains(&NodeId(2))
        {
            reporter.leadership().advertise_reachability(&connected);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let result = tokio::time::timeout(Duration::from_secs(60), reported).await;
    result.expect("a report that lists node 2");
    assert_eq!(reader.detector().reach(NodeId(1)), connected);
    assert!(
        !reader
            .detector()
            .direct_reach(NodeId(1))
            .contains(&NodeId(2))
    );
    there.stop().await;
    here.stop().await;
}

/// Responses that a peer sends without a connection to this node are lost, and a publisher may
/// be waiting for one.
#[tokio::test]
async fn new_inbound_connection_fails_earlier_requests() {
    let service = Arc::new(SessionService::default());
    let cluster = cluster();
    service.0.set(Arc::clone(&cluster)).expect("set once");
    let handlers = Handlers {
        session: service,
        ..Handlers::default()
    };
    let here = Peers::new(config(NodeId(1)), handlers);
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("an address").port();
    here.listen(listener);
    // Node 2 is a known peer, but dialling it fails.
    here.set_peers([peer(NodeId(2), 1)]);
    let (sender, told) = tokio::sync::oneshot::channel();
    let on_response = Box::new(move |answer| {
        let _ = sender.send(answer);
    });
    cluster
        .parts
        .rpc
        .requests()
        .open(NodeId(2), on_response)
        .ok()
        .expect("room");
    let handlers = Handlers {
        session: Arc::new(Greeter),
        ..Handlers::default()
    };
    let there = Peers::new(config(NodeId(2)), handlers);
    there.set_peers([peer(NodeId(1), port)]);
    let answer = tokio::time::timeout(Duration::from_secs(20), told).await;
    assert_eq!(answer.expect("an end"), Ok(None));
    there.stop().await;
    here.stop().await;
}

/// A paused leader may answer an old query late. A node that followed it would never get its
/// declarations answered, because the real leader does not announce itself again.
#[test]
fn announcement_of_earlier_leader_is_ignored() {
    let cluster = cluster();
    let leader = |node, term| Leader { node, term, era: 1 };
    let known = |group| match cluster.raft_groups().session(group) {
        Some(session) => session.leader(),
        None => cluster.raft_groups().proposals().leader(),
    };
    for group in [METADATA_GROUP, MIRRORED_DURABLE] {
        cluster.parts.roles.handle_announcement(
            group,
            leader(NodeId(3), LastingTerm(5)),
            LinkId(1),
        );
        cluster.parts.failover.handle_peer_lost(NodeId(3));
        cluster.parts.roles.handle_announcement(
            group,
            leader(NodeId(2), LastingTerm(4)),
            LinkId(2),
        );
        assert_eq!(known(group), None);
        cluster.parts.roles.handle_announcement(
            group,
            leader(NodeId(3), LastingTerm(5)),
            LinkId(1),
        );
        assert_eq!(known(group), Some(leader(NodeId(3), LastingTerm(5))));
    }
}

/// If the later leader's frames were dropped, deliveries and confirms would stall until the
/// next election.
#[test]
fn leader_frames_are_accepted_after_racing_announcements() {
    let cluster = cluster();
    let hosted = cluster
        .raft_groups()
        .hosted(MIRRORED_DURABLE)
        .expect("a group");
    let leader = |node, term| Leader { node, term, era: 1 };
    cluster.parts.roles.handle_announcement(
        MIRRORED_DURABLE,
        leader(NodeId(2), LastingTerm(6)),
        LinkId(2),
    );
    // Simulates another thread that passed the check for an earlier leader just before.
    *hosted.via.lock() = Some((leader(NodeId(3), LastingTerm(5)), (LinkId(3), LinkId::NONE)));
    let session = SessionId {
        node: NodeId(2),
        boot: 7,
    };
    let header = Header {
        kind: kind::FROM_LEADER,
        group: MIRRORED_DURABLE.0 as u16,
        ..Header::default()
    };
    let head = [6, 1, cluster.raft_groups().session_id().boot];
    let mut body: Vec<u8> = head.into_iter().flat_map(u64::to_le_bytes).collect();
    FromLeader::NotLeading.encode(&mut body, leveret_cluster::version::NEWEST);
    let body = body.into();
    dispatch(&cluster.parts, session, LinkId(2), &Frame { header, body }).expect("a frame");
    assert_eq!(hosted.session.leader(), None);
}

/// Its groups would be leaderless for a second after its exit, or until its metadata caught up.
#[test]
fn starting_or_stopping_node_declines_leadership() {
    let cluster = cluster();
    let told = || {
        cluster
            .leadership()
            .reachability_report(&BTreeSet::from([1, 2].map(NodeId)))
    };
    assert_eq!(told(), [1 | RELAYED, 2]);
    cluster.set_ready();
    assert_eq!(told(), [1, 2]);
    cluster.raft_groups().begin_shutdown();
    assert_eq!(told(), [1 | RELAYED, 2]);
}

/// After the transfer it leads the fewest groups, so balancing would return the group every
/// second.
#[tokio::test]
async fn node_with_unreadable_message_declines_leadership() {
    let cluster = cluster();
    cluster.set_ready();
    let told = || {
        cluster
            .leadership()
            .reachability_report(&BTreeSet::from([NodeId(1)]))
    };
    cluster.leadership().transfer_unreadable_groups().await;
    assert_eq!(told(), [1]);
    let group = &cluster.raft_groups().base_groups()[0].group;
    // A failing disk is slow: the read error arrives after another node has taken over.
    group.mark_unreadable("a damaged record");
    cluster.leadership().transfer_unreadable_groups().await;
    assert_eq!(told(), [1]);
    lead(group);
    assert!(!group.is_unreadable());
    group.mark_unreadable("a damaged record");
    cluster.leadership().transfer_unreadable_groups().await;
    group.step_down();
    cluster.leadership().transfer_unreadable_groups().await;
    assert_eq!(told(), [1 | RELAYED]);
}

#[test]
fn late_frame_of_lost_node_does_not_block_metadata_changes() {
    let cluster = cluster();
    let told = Arc::new(Mutex::new(false));
    let sender = Arc::clone(&told);
    let command = Command::NodeDown(NodeDown {
        node: NodeId(3),
        boot: 1,
    });
    cluster
        .raft_groups()
        .proposals()
        .propose(&command, Box::new(move |_| *sender.lock() = true));
    cluster.parts.failover.handle_peer_lost(NodeId(2));
    let session = SessionId {
        node: NodeId(2),
        boot: 7,
    };
    let header = Header {
        kind: kind::APPLIED,
        ..Header::default()
    };
    let body = 9_u64.to_le_bytes().to_vec().into();
    let frame = Frame { header, body };
    dispatch(&cluster.parts, session, LinkId(1), &frame).expect("a frame");
    cluster.parts.failover.handle_inbound_closed(NodeId(2));
    let outcome = Ok(Outcome::default());
    cluster
        .raft_groups()
        .proposals()
        .applied(10, cluster.raft_groups().session_id(), 1, outcome);
    assert!(*told.lock());
    assert!(
        cluster
            .parts
            .failover
            .late_peers
            .lock()
            .contains(&NodeId(2))
    );
}

/// Node 2 may have renewed its lease through other nodes. Node 3 was given up before its removal.
#[tokio::test]
async fn metadata_changes_wait_for_removed_node_whose_polls_were_missed() {
    let here = Peers::new(config(NodeId(1)), Handlers::default());
    let cluster = cluster_with(&here);
    cluster.raft_groups().proposals().peer_applied(NodeId(2), 9);
    let forgotten = BTreeSet::from([2, 3].map(NodeId));
    let before = [peer(NodeId(2), 1), peer(NodeId(3), 1)];
    cluster.directory().connect(&here, &before);
    cluster.membership().update_peers(&[], forgotten, &before);
    assert!(!cluster.raft_groups().proposals().is_propagated(10));
    crate::replicas::lease::AppliedHistory::default().advance(&**cluster.leases());
    assert!(!cluster.raft_groups().proposals().is_propagated(10));
    assert!(!cluster.raft_groups().proposals().waits_for(NodeId(3)));
    here.stop().await;
}

/// A new leader that finds the queue deleted answers a resent delete at once.
#[test]
fn conditional_delete_waits_until_every_node_has_applied_it() {
    const DELETE_INDEX: u64 = 100;
    let topology = |has_queue: bool| {
        let mut topology = Topology::new();
        let declare = has_queue.then(|| Command::from(DeclareQueue::new("/", "q")));
        let defaults = DefaultContent::default().commands([1, 2, 3, 4]);
        for (index, command) in (1..).zip(defaults.into_iter().chain(declare)) {
            command.apply(&mut topology, index).expect("applied");
        }
        topology
    };
    for is_behind in [false, true] {
        let cluster = cluster();
        let (node, proposals) = (&cluster.node, cluster.raft_groups().proposals());
        let mut applied = DELETE_INDEX - u64::from(is_behind);
        node.metadata()
            .replace_topology(applied, topology(is_behind));
        proposals.peer_applied(NodeId(2), DELETE_INDEX - 1);
        let principal = Principal {
            vhost: "/".into(),
            ..Principal::default()
        };
        let (parts, owner) = (node.sessions(), node.sessions().new_owner());
        let mut client = ClientSession::with_principal(parts, Arc::default(), owner, principal);
        let reply = PendingReply::new(Question::Delete, Arc::default());
        reply.set(Answer::Purged(0));
        client.request.asked.push(reply);
        let mut waits = || {
            client.request.asked.restart();
            let fault = client.delete_queue(&"q".into(), true, false).err();
            assert!(fault.as_ref().is_none_or(|fault| fault.waits), "{fault:?}");
            fault.is_some()
        };
        assert!(waits());
        if is_behind {
            applied = DELETE_INDEX + 1;
            let mut current = topology(false);
            let outcome = Command::NoOp.apply(&mut current, applied);
            node.metadata().replace_topology(applied, current);
            proposals.applied(applied, cluster.raft_groups().session_id(), 1, outcome);
            assert!(waits());
        }
        proposals.peer_applied(NodeId(2), applied);
        assert!(!waits());
    }
}
