//! Tests leadership, replication and restarts with three in-process members, in real time.

mod follower;
mod fork;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use leveret_bytes::{GroupId, MemberId, NodeId};
use leveret_cluster::peers::PeerState;
use leveret_cluster::raft::group::{
    GroupConfig, GroupError, ProposeError, RaftGroup, Role, Timing,
};
use leveret_cluster::raft::reconcile::{Step, Wanted};
use leveret_cluster::raft::types::{Payload, Term, member_id, node_of, rank};
use leveret_cluster::{LogStore, Recovered};
use leveret_storage::disk::sim::{Fault, SimDisk};
use openraft_rt_tokio::TokioRuntime;
use tokio::sync::mpsc;

use crate::common::network::Router;
use crate::common::*;

type Group = Arc<RaftGroup<TokioRuntime, Remember>>;

/// The limit on proposals in flight.
const IN_FLIGHT_MAX: u64 = 64;
const DURABLE: GroupId = GroupId(256);
const TRANSIENT: GroupId = GroupId(512);

/// Longer than any test should wait.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

async fn until<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = condition() {
            return found;
        }
        assert!(start.elapsed() < WAIT_TIMEOUT, "waited for {what}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

struct Node {
    id: u64,
    disk: SimDisk,
    store: Arc<LogStore>,
    groups: Vec<(Group, Remember)>,
}

/// Some nodes with the same groups.
struct Cluster {
    router: Router<TokioRuntime>,
    kinds: Vec<GroupId>,
    timing: Timing,
    log_keep_bytes: u64,
    nodes: Vec<Node>,
}

fn dir(node: NodeId) -> PathBuf {
    PathBuf::from(format!("node-{node}"))
}

impl Cluster {
    fn new(kinds: &[GroupId], timing: Timing) -> Cluster {
        Cluster {
            router: Router::default(),
            kinds: kinds.to_vec(),
            timing,
            log_keep_bytes: 0,
            nodes: Vec::new(),
        }
    }

    /// Starts three nodes and bootstraps their groups.
    async fn founded(kinds: &[GroupId], timing: Timing) -> Cluster {
        let mut cluster = Cluster::new(kinds, timing);
        for id in (1..=3).map(NodeId) {
            cluster.start(id.0, SimDisk::new()).await;
        }
        let members: BTreeSet<MemberId> = (1..=3).map(|id| member_id(NodeId(id), 0)).collect();
        for node in &cluster.nodes {
            for (group, _) in &node.groups {
                // This fails harmlessly if another initial member has already won an election.
                let _ = group.initialize(members.clone()).await;
            }
        }
        cluster
    }

    async fn start(&mut self, id: u64, disk: SimDisk) {
        self.start_as(id, disk, 0).await;
    }

    /// Starts a node with the logs of an epoch.
    async fn start_as(&mut self, id: u64, disk: SimDisk, epoch: u16) {
        let (store, mut recovered): (_, Recovered) = open(&sim(&disk), &dir(NodeId(id)), false);
        let mut groups = Vec::new();
        for kind in &self.kinds {
            let machine = Remember::default();
            let member = member_id(NodeId(id), epoch);
            let mut config = GroupConfig::new(*kind, member);
            config.in_flight_max = IN_FLIGHT_MAX;
            config.timing = self.timing;
            config.log_keep_bytes = self.log_keep_bytes;
            let group: Group = RaftGroup::start(
                config,
                Arc::clone(&store),
                recovered.take_raft(*kind),
                machine.clone(),
                self.router.factory(*kind, member),
            )
            .await
            .expect("the group starts");
            let inbound: Group = Arc::clone(&group);
            self.router.add(inbound);
            groups.push((group, machine));
        }
        self.nodes.push(Node {
            id,
            disk,
            store,
            groups,
        });
    }

    /// Simulates a process kill: the node stops responding, and its written data remains.
    async fn kill(&mut self, id: u64) -> SimDisk {
        let at = self.nodes.iter().position(|node| node.id == id).unwrap();
        let node = self.nodes.remove(at);
        for (group, _) in &node.groups {
            self.router.remove(group.log().group(), group.member());
        }
        for (group, _) in node.groups {
            group.shutdown().await;
        }
        node.store.close();
        let journal = Arc::downgrade(node.store.journal());
        drop(node.store);
        // openraft's tasks end by themselves; the directory is in use until then.
        until("the end of the tasks", || {
            (journal.strong_count() == 0).then_some(())
        })
        .await;
        node.disk
    }

    fn node(&self, id: u64) -> &Node {
        self.nodes.iter().find(|node| node.id == id).unwrap()
    }

    fn alive(&self) -> BTreeSet<NodeId> {
        self.nodes.iter().map(|node| NodeId(node.id)).collect()
    }

    /// A group's leader and its term.
    fn leader(&self, kind: usize) -> Option<(&Group, Term)> {
        self.nodes.iter().find_map(|node| {
            let group = &node.groups[kind].0;
            match group.role() {
                Role::Leading { term, .. } => Some((group, term)),
                _ => None,
            }
        })
    }

    async fn led(&self, kind: usize) -> (Group, Term) {
        until("a leader", || {
            self.leader(kind)
                .map(|(group, term)| (Arc::clone(group), term))
        })
        .await
    }

    /// Proposes with retries until it is applied at the leader.
    async fn propose(&self, kind: usize, data: &str) {
        let start = Instant::now();
        loop {
            assert!(start.elapsed() < WAIT_TIMEOUT, "proposed {data} for ever");
            let (group, term) = self.led(kind).await;
            if propose(&group, term, data).await.is_ok() {
                return;
            }
        }
    }

    /// Waits until every node has applied the same, at least `count` entries.
    async fn agreed(&self, kind: usize, count: usize) -> Vec<Bytes> {
        until("agreement", || {
            let all: Vec<_> = self
                .nodes
                .iter()
                .map(|node| node.groups[kind].1.entries())
                .collect();
            (all[0].len() >= count && all.iter().all(|entries| *entries == all[0])).then_some(())
        })
        .await;
        self.nodes[0].groups[kind].1.data()
    }
}

async fn propose(group: &Group, term: Term, data: &str) -> Result<(), ProposeError> {
    let (result_tx, mut result_rx) = mpsc::unbounded_channel();
    group.propose(term, Payload::copied(data.as_bytes()), move |result| {
        let _ = result_tx.send(result);
    })?;
    let answer = tokio::time::timeout(WAIT_TIMEOUT, result_rx.recv()).await;
    answer.expect("an answer").expect("an answer").map(|_| ())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_groups_replicate_independently_in_one_journal() {
    let cluster = Cluster::founded(&[GroupId(0), DURABLE, TRANSIENT], Timing::default()).await;
    for kind in 0..3 {
        let (group, term) = cluster.led(kind).await;
        let (result_tx, mut result_rx) = mpsc::unbounded_channel();
        for number in 0..60 {
            let result_tx = result_tx.clone();
            let payload = Payload::copied(format!("{kind} {number}").as_bytes());
            group
                .propose(term, payload, move |result| {
                    let _ = result_tx.send((number, result));
                })
                .expect("room for sixty");
        }
        for number in 0..60 {
            let (answered_number, result) = result_rx.recv().await.unwrap();
            assert_eq!(answered_number, number, "answers come in order");
            result.expect("applied");
        }
    }
    for kind in 0..3 {
        let expected: Vec<Bytes> = (0..60).map(|n| format!("{kind} {n}").into()).collect();
        assert_eq!(cluster.agreed(kind, 60).await, expected);
    }
    // One journal has them all.
    assert!(cluster.nodes[0].store.journal().end().0 > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn detected_leader_exit_triggers_immediate_election() {
    let mut cluster = Cluster::founded(&[DURABLE], Timing::default()).await;
    let mut written = 0;
    let mut times = Vec::new();
    for _round in 0..5 {
        let (leader, term) = cluster.led(0).await;
        for _ in 0..10 {
            cluster.propose(0, &format!("{written}")).await;
            written += 1;
        }
        let dead = node_of(leader.member());
        drop(leader);
        cluster.router.cut(member_id(dead, 0), true);
        let start = Instant::now();
        let alive: BTreeSet<NodeId> = cluster
            .alive()
            .into_iter()
            .filter(|id| *id != dead)
            .collect();
        for node in cluster.nodes.iter().filter(|node| node.id != dead.0) {
            let (group, alive) = (Arc::clone(&node.groups[0].0), alive.clone());
            tokio::spawn(async move {
                group
                    .replace_leader(dead, PeerState::Gone, &alive, || false)
                    .await
            });
        }
        until("the next leader", || {
            let mut others = cluster.nodes.iter().filter(|node| node.id != dead.0);
            others.find_map(|node| match node.groups[0].0.role() {
                Role::Leading { term: now, .. } if now > term => Some(()),
                _ => None,
            })
        })
        .await;
        let took = start.elapsed();
        println!("elected after {took:?}");
        times.push(took);
        let disk = cluster.kill(dead.0).await;
        cluster.propose(0, &format!("{written}")).await;
        written += 1;
        cluster.router.cut(member_id(dead, 0), false);
        cluster.start(dead.0, disk).await;
    }
    // The timers alone need at least one and a half leases, 1.2 s. A busy host may slow a round.
    times.sort_unstable();
    report_duration("median failover after an exit", times[2], 0.3);
    report_duration("slowest failover after an exit", times[4], 1.5);
    let expected: Vec<Bytes> = (0..written).map(|n| n.to_string().into()).collect();
    assert_eq!(cluster.agreed(0, written).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voter_that_detects_leader_exit_late_needs_no_retry() {
    // A candidate retries after 4 s, and no lease expires before then.
    let timing = Timing {
        candidate_step_ms: 20_000,
        election_max_ms: 5000,
        ..Timing::default()
    };
    let cluster = Cluster::founded(&[DURABLE], timing).await;
    cluster.propose(0, "a").await;
    cluster.agreed(0, 1).await;
    let (leader, term) = cluster.led(0).await;
    let dead = node_of(leader.member());
    cluster.router.cut(leader.member(), true);
    let others = cluster.nodes.iter().filter(|node| node.id != dead.0);
    let mut others: Vec<Group> = others.map(|node| node.groups[0].0.clone()).collect();
    others.sort_by_key(|group| rank(DURABLE, group.member(), term));
    let alive: BTreeSet<NodeId> = others.iter().map(|g| node_of(g.member())).collect();
    let start = Instant::now();
    for (group, later_ms) in others.iter().cloned().zip([0, 100]) {
        let alive = alive.clone();
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(later_ms)).await;
            group
                .replace_leader(dead, PeerState::Gone, &alive, || false)
                .await
        });
    }
    until("the next leader", || {
        matches!(others[0].role(), Role::Leading { .. }).then_some(())
    })
    .await;
    let took = start.elapsed();
    report_duration("election of the next leader", took, 3.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_leader_is_replaced_only_after_its_lease() {
    // The regular timers would start an election 3.9 s after the lease expires.
    let timing = Timing {
        election_min_ms: 3900,
        election_max_ms: 4000,
        ..Timing::default()
    };
    let cluster = Cluster::founded(&[DURABLE], timing).await;
    let (leader, term) = cluster.led(0).await;
    let silent = node_of(leader.member());
    let others = cluster.nodes.iter().filter(|node| node.id != silent.0);
    let others: Vec<Group> = others.map(|node| node.groups[0].0.clone()).collect();
    let alive: BTreeSet<NodeId> = others.iter().map(|g| node_of(g.member())).collect();
    // The proposal renews both followers' leases after `start`.
    let start = Instant::now();
    cluster.propose(0, "a").await;
    cluster.agreed(0, 1).await;
    cluster.router.cut(leader.member(), true);
    for group in &others {
        let (group, alive) = (Arc::clone(group), alive.clone());
        tokio::spawn(async move {
            while group
                .replace_leader(silent, PeerState::Silent, &alive, || false)
                .await
                .is_ok()
            {}
        });
    }
    until("the next leader", || {
        let leads = |g: &Group| matches!(g.role(), Role::Leading { term: now, .. } if now > term);
        others.iter().any(leads).then_some(())
    })
    .await;
    let took = start.elapsed();
    assert!(took.as_millis() >= 4000, "{took:?}");
    report_duration("replacement of an unreachable leader", took, 7.5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn false_leader_exit_report_is_harmless() {
    let cluster = Cluster::founded(&[DURABLE], Timing::default()).await;
    for round in 0..5 {
        cluster.propose(0, &format!("{round}")).await;
        let (leader, _) = cluster.led(0).await;
        let dead = node_of(leader.member());
        let alive: BTreeSet<NodeId> = cluster
            .alive()
            .into_iter()
            .filter(|id| *id != dead)
            .collect();
        for node in cluster.nodes.iter().filter(|node| node.id != dead.0) {
            node.groups[0]
                .0
                .replace_leader(dead, PeerState::Gone, &alive, || false)
                .await
                .unwrap();
        }
    }
    cluster.propose(0, "5").await;
    let expected: Vec<Bytes> = (0..6).map(|n| n.to_string().into()).collect();
    assert_eq!(cluster.agreed(0, 6).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deposed_leaders_proposals_are_refused() {
    let cluster = Cluster::founded(&[DURABLE], Timing::default()).await;
    cluster.propose(0, "a").await;
    let (old, term) = cluster.led(0).await;
    let follower = cluster
        .nodes
        .iter()
        .find(|node| member_id(NodeId(node.id), 0) != old.member())
        .unwrap();
    let to = follower.groups[0].0.member();
    old.transfer_leader(to).await.unwrap();
    until("the transfer", || {
        matches!(follower.groups[0].0.role(), Role::Leading { .. }).then_some(())
    })
    .await;
    until("the old leader to know", || {
        matches!(old.role(), Role::Following { .. }).then_some(())
    })
    .await;
    let refused = propose(&old, term, "stale").await;
    assert!(matches!(refused, Err(ProposeError::NotLeader { leader }) if leader == Some(to)));
    // Elected again, but the proposal is for the term before.
    follower.groups[0]
        .0
        .transfer_leader(old.member())
        .await
        .unwrap();
    let newer = until("the transfer back", || match old.role() {
        Role::Leading { term, .. } => Some(term),
        _ => None,
    })
    .await;
    assert!(newer > term);
    let refused = propose(&old, term, "stale").await;
    assert!(
        matches!(refused, Err(ProposeError::NotLeader { .. })),
        "{refused:?}"
    );
    propose(&old, newer, "b").await.expect("of this term");
    assert_eq!(cluster.agreed(0, 2).await, ["a", "b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposals_in_flight_are_bounded() {
    let cluster = Cluster::founded(&[DURABLE], Timing::default()).await;
    let (leader, term) = cluster.led(0).await;
    // Nobody answers the leader, so nothing is committed.
    for node in &cluster.nodes {
        let member = member_id(NodeId(node.id), 0);
        cluster.router.cut(member, member != leader.member());
    }
    let (result_tx, mut result_rx) = mpsc::unbounded_channel();
    let mut taken = 0;
    let full = loop {
        let result_tx = result_tx.clone();
        let payload = Payload::copied(b"x");
        match leader.propose(term, payload, move |result| {
            let _ = result_tx.send(result);
        }) {
            Ok(()) => taken += 1,
            Err(error) => break error,
        }
        assert!(taken <= IN_FLIGHT_MAX);
    };
    assert_eq!((full, taken), (ProposeError::Full, IN_FLIGHT_MAX));
    leader.shutdown().await;
    for _ in 0..IN_FLIGHT_MAX {
        result_rx
            .recv()
            .await
            .unwrap()
            .expect_err("nothing was committed");
    }
    until("the role", || {
        (leader.role() == Role::Stopped).then_some(())
    })
    .await;
}

/// A node must survive a full disk, so that consumers can free space while publishers are blocked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_survives_failed_checkpoint_write() {
    let cluster = Cluster::founded(&[DURABLE], Timing::default()).await;
    cluster.propose(0, "a").await;
    let (leader, _) = cluster.led(0).await;
    let before = leader.covered().applied;
    let Node { disk, store, .. } = cluster.node(node_of(leader.member()).0);
    disk.set_capacity(0);
    let error = leader.checkpoint().await.expect_err("there is no room");
    assert!(matches!(error, GroupError::NoCheckpoint(_)), "{error}");
    assert_eq!(leader.covered().applied, before);
    cluster.propose(0, "b").await;
    disk.set_capacity(1 << 30);
    // Other write errors are tolerated too. Wait for an idle journal, so that only the checkpoint
    // hits the fault.
    let journal = store.journal();
    until("a journal at rest", || {
        (journal.durable() == journal.end()).then_some(())
    })
    .await;
    (1..100).for_each(|at| disk.fail(at, Fault::Write(ErrorKind::Other)));
    let error = leader.checkpoint().await.expect_err("it is not written");
    assert!(matches!(error, GroupError::NoCheckpoint(_)), "{error}");
    disk.calm();
    let covered = leader.checkpoint().await.expect("there is room");
    assert!(covered.applied > before);
    assert_eq!(cluster.agreed(0, 2).await, ["a", "b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_member_catches_up_by_log_or_snapshot() {
    let mut cluster = Cluster::founded(&[DURABLE], Timing::default()).await;
    cluster.propose(0, "0").await;
    cluster.agreed(0, 1).await;
    let away = |cluster: &Cluster| {
        let leader = cluster.leader(0).map(|(group, _)| node_of(group.member()));
        cluster
            .alive()
            .into_iter()
            .find(|id| Some(*id) != leader)
            .unwrap()
    };
    // The log is still there.
    let id = away(&cluster);
    let disk = cluster.kill(id.0).await;
    for number in 1..50 {
        cluster.propose(0, &number.to_string()).await;
    }
    cluster.start(id.0, disk).await;
    cluster.agreed(0, 50).await;
    assert_eq!(cluster.router.snapshots(), 0);
    // The log is purged.
    let id = away(&cluster);
    let disk = cluster.kill(id.0).await;
    for number in 50..300 {
        cluster.propose(0, &number.to_string()).await;
    }
    for node in &cluster.nodes {
        let (group, machine) = &node.groups[0];
        until("all of it", || (machine.count() == 300).then_some(())).await;
        let covered = group.checkpoint().await.unwrap();
        assert!(covered.applied.is_some_and(|id| id.index >= 300));
        let purged = group.purge().await.unwrap();
        assert_eq!(purged, covered.applied);
        until("the purge", || {
            group
                .log()
                .with_index(|index| index.purged() == purged)
                .then_some(())
        })
        .await;
    }
    cluster.propose(0, "300").await;
    cluster.start(id.0, disk).await;
    let data = cluster.agreed(0, 301).await;
    let expected: Vec<Bytes> = (0..301).map(|n| n.to_string().into()).collect();
    assert_eq!(data, expected);
    assert!(cluster.router.snapshots() >= 1);
    let installed = cluster.node(id.0).groups[0].1.0.lock().installed;
    assert!(installed >= 1);
    // The installed state survives a restart without another snapshot.
    let (leader, _) = cluster.led(0).await;
    until("the leader to hear of it", || {
        leader.lag(member_id(id, 0)).filter(|lag| *lag == 0)
    })
    .await;
    drop(leader);
    let sent = cluster.router.snapshots();
    let disk = cluster.kill(id.0).await;
    cluster.start(id.0, disk).await;
    cluster.propose(0, "301").await;
    assert_eq!(cluster.agreed(0, 302).await.len(), 302);
    let installed = cluster.node(id.0).groups[0].1.0.lock().installed;
    assert_eq!((installed, cluster.router.snapshots()), (0, sent));
}

/// Failing instead would stop the group and the node, again after every restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_install_waits_for_disk_space() {
    let cluster = Cluster::founded(&[DURABLE], Timing::default()).await;
    cluster.propose(0, "0").await;
    cluster.agreed(0, 1).await;
    let (leader, _) = cluster.led(0).await;
    let is_other = |node: &&Node| node.groups[0].0.member() != leader.member();
    let away = cluster.nodes.iter().find(is_other).unwrap();
    let (group, machine) = &away.groups[0];
    cluster.router.cut(group.member(), true);
    for number in 1..50 {
        cluster.propose(0, &number.to_string()).await;
    }
    for node in cluster.nodes.iter().filter(|node| node.id != away.id) {
        let (group, machine) = &node.groups[0];
        until("all of it", || (machine.count() == 50).then_some(())).await;
        group.checkpoint().await.unwrap();
        let purged = group.purge().await.unwrap();
        let is_purged = || group.log().with_index(|index| index.purged() == purged);
        until("the purge", || is_purged().then_some(())).await;
    }
    away.disk.set_capacity(0);
    cluster.router.cut(group.member(), false);
    let installed = || machine.0.lock().installed > 0;
    until("the snapshot", || installed().then_some(())).await;
    let error = group.checkpoint().await.expect_err("there is no room");
    assert!(matches!(error, GroupError::NoCheckpoint(_)), "{error}");
    assert!(group.waits_for_room());
    away.disk.set_capacity(1 << 30);
    cluster.propose(0, "50").await;
    assert_eq!(cluster.agreed(0, 51).await.len(), 51);
    assert!(!group.waits_for_room());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn committed_entries_survive_cluster_wide_power_cut() {
    let mut cluster = Cluster::founded(&[GroupId(0), DURABLE], Timing::default()).await;
    for number in 0..40 {
        cluster.propose(number % 2, &number.to_string()).await;
        if number == 20 {
            for node in &cluster.nodes {
                node.groups[0].0.checkpoint().await.unwrap();
            }
        }
    }
    for round in 0..2 {
        let mut disks = Vec::new();
        for id in 1..=3 {
            disks.push((id, cluster.kill(id).await));
        }
        for (id, disk) in disks {
            // The power cut may lose unsynced data.
            disk.crash(7 * id + round);
            cluster.start(id, disk).await;
        }
        for kind in 0..2 {
            let expected: Vec<Bytes> = (0..40)
                .filter(|n| n % 2 == kind)
                .map(|n| n.to_string().into())
                .collect();
            assert_eq!(cluster.agreed(kind, 20).await, expected);
        }
    }
}

/// With an unreachable learner promoted, the next node failure would cost the majority.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresponsive_learner_is_not_promoted() {
    let mut cluster = Cluster::founded(&[DURABLE], Timing::default()).await;
    let new = member_id(NodeId(4), 0);
    let (leader, _) = cluster.led(0).await;
    leader.add_learner(new).await.expect("a learner");
    let mut voters: BTreeSet<MemberId> = leader.membership().voter_ids().collect();
    voters.insert(new);
    let wanted = Wanted {
        voters,
        gone: BTreeSet::new(),
    };
    for number in 0..20 {
        cluster.propose(0, &number.to_string()).await;
        assert_eq!(leader.next_step(&wanted), Step::Wait);
    }
    cluster.start(4, SimDisk::new()).await;
    let promote = Step::Promote(new);
    let step = || (leader.next_step(&wanted) == promote).then_some(());
    until("the learner to be near", step).await;
}

/// A new leader, its predecessor, and a follower that is cut off and has never replied to it.
async fn leader_with_silent_follower() -> (Cluster, Group, MemberId, MemberId) {
    // A removal waits for replies for one lease at most.
    let timing = Timing {
        election_max_ms: 5000,
        ..Timing::default()
    };
    let cluster = Cluster::founded(&[DURABLE], timing).await;
    cluster.propose(0, "a").await;
    cluster.agreed(0, 1).await;
    let (old, _) = cluster.led(0).await;
    let groups = cluster.nodes.iter().map(|node| &node.groups[0].0);
    let mut others = groups.filter(|group| group.member() != old.member());
    let new = Arc::clone(others.next().unwrap());
    let silent = others.next().unwrap().member();
    cluster.router.cut(silent, true);
    old.transfer_leader(new.member()).await.expect("running");
    let leads = || matches!(new.role(), Role::Leading { .. }).then_some(());
    until("the transfer", leads).await;
    (cluster, new, old.member(), silent)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voter_stays_while_the_others_are_no_responsive_majority() {
    let (cluster, leader, out, silent) = leader_with_silent_follower().await;
    let wanted = Wanted {
        voters: [leader.member(), silent].into(),
        gone: [out].into(),
    };
    assert_eq!(leader.next_step(&wanted), Step::Wait);
    // A paused member answers heartbeats, but the leader does not learn its lag.
    leader.set_paused(&[silent].into());
    cluster.router.cut(silent, false);
    let step = || (leader.next_step(&wanted) == Step::Remove(out)).then_some(());
    until("the follower's reply", step).await;
}

/// A refused proposal makes a queue group's leader drop what it has not committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_accepts_proposals_while_a_removal_awaits_replies() {
    let (cluster, leader, out, silent) = leader_with_silent_follower().await;
    let (_, term) = cluster.led(0).await;
    let mut removal = std::pin::pin!(leader.remove(out));
    // Each round lets the removal take its next step.
    for data in ["b", "c", "d", "e"] {
        assert!(futures_util::FutureExt::now_or_never(&mut removal).is_none());
        propose(&leader, term, data).await.expect("accepted");
    }
    cluster.router.cut(silent, false);
    removal.await.expect("removed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_can_be_added_and_removed() {
    let mut cluster = Cluster::founded(&[DURABLE], Timing::default()).await;
    cluster.propose(0, "a").await;
    cluster.start(4, SimDisk::new()).await;
    let new = member_id(NodeId(4), 0);
    let (leader, _) = cluster.led(0).await;
    leader.add_learner(new).await.expect("a learner");
    until("the learner to be near", || {
        leader.lag(new).filter(|lag| *lag == 0)
    })
    .await;
    leader.promote(new).await.expect("a voter");
    let out = cluster
        .nodes
        .iter()
        .map(|node| member_id(NodeId(node.id), 0))
        .find(|id| *id != leader.member() && *id != new)
        .unwrap();
    leader.remove(out).await.expect("removed");
    let voters: BTreeSet<MemberId> = leader.membership().voter_ids().collect();
    assert!(voters.contains(&new) && !voters.contains(&out) && voters.len() == 3);
    assert!(leader.membership().nodes().all(|(id, ())| *id != out));
    cluster.kill(node_of(out).0).await;
    cluster.propose(0, "b").await;
    assert_eq!(cluster.agreed(0, 2).await, ["a", "b"]);
    // A follower rejects membership changes.
    let follower = cluster
        .nodes
        .iter()
        .find(|node| member_id(NodeId(node.id), 0) != leader.member())
        .unwrap();
    let refused = follower.groups[0].0.remove(leader.member()).await;
    assert!(refused.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn membership_converges_across_leader_changes() {
    let mut cluster = Cluster::founded(&[DURABLE], Timing::default()).await;
    cluster.propose(0, "a").await;
    cluster.start(4, SimDisk::new()).await;
    // Remove the leader itself.
    let out = cluster.led(0).await.0.member();
    let stay = (1..=4)
        .map(|id| member_id(NodeId(id), 0))
        .filter(|id| *id != out);
    let wanted = Wanted {
        voters: stay.collect(),
        gone: BTreeSet::from([out]),
    };
    let mut steps = Vec::new();
    let begun = Instant::now();
    loop {
        assert!(begun.elapsed() < WAIT_TIMEOUT, "not there after {steps:?}");
        let (leader, _) = cluster.led(0).await;
        match leader.next_step(&wanted) {
            Step::Done => break,
            Step::Wait => tokio::time::sleep(Duration::from_millis(2)).await,
            step => {
                // Cancel the step and move the leadership, which can leave a joint change
                // unfinished.
                let step_taken = leader.take_step(step);
                let _ = tokio::time::timeout(Duration::from_millis(1), step_taken).await;
                let mut others = wanted
                    .voters
                    .intersection(&leader.membership().voter_ids().collect())
                    .copied()
                    .collect::<Vec<_>>();
                others.retain(|member| *member != leader.member());
                if let Some(other) = others.get(steps.len() % others.len().max(1)) {
                    let _ = leader.transfer_leader(*other).await;
                }
                steps.push(step);
            }
        }
        let voters: BTreeSet<MemberId> = leader.membership().voter_ids().collect();
        assert!(voters.len() >= 3, "{voters:?} after {steps:?}");
    }
    assert_eq!(steps[0], Step::Add(member_id(NodeId(4), 0)));
    let (leader, _) = cluster.led(0).await;
    let members: BTreeSet<MemberId> = leader.membership().nodes().map(|(id, ())| *id).collect();
    assert_eq!(members, wanted.voters);
    // The removed member may still lead, and its kill waits until nothing holds its group.
    drop(leader);
    cluster.kill(node_of(out).0).await;
    cluster.propose(0, "b").await;
    assert_eq!(cluster.agreed(0, 2).await, ["a", "b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn durable_log_rejects_another_member_id() {
    let mut cluster = Cluster::founded(&[DURABLE], Timing::default()).await;
    cluster.propose(0, "a").await;
    cluster.agreed(0, 1).await;
    let disk = cluster.kill(2).await;
    let (store, mut recovered) = open(&sim(&disk), &dir(NodeId(2)), false);
    let start = RaftGroup::<TokioRuntime, Remember>::start(
        GroupConfig::new(DURABLE, member_id(NodeId(2), 1)),
        Arc::clone(&store),
        recovered.take_raft(DURABLE),
        Remember::default(),
        cluster.router.factory(DURABLE, member_id(NodeId(2), 1)),
    );
    let refused = start
        .await
        .expect_err("another epoch has no claim to the log");
    assert!(
        refused.to_string().contains("node id 2, log epoch 0"),
        "{refused}"
    );
    store.close();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_lost_log_starts_empty_and_replaces_its_old_member_id() {
    let mut cluster = Cluster::founded(&[TRANSIENT], Timing::default()).await;
    for data in ["a", "b"] {
        cluster.propose(0, data).await;
    }
    cluster.agreed(0, 2).await;
    let leader = cluster.led(0).await.0.member();
    let lost = (1..=3)
        .map(NodeId)
        .find(|id| *id != node_of(leader))
        .unwrap();
    // The old state must not be restored from the checkpoint either.
    cluster.node(lost.0).groups[0].0.checkpoint().await.unwrap();
    let disk = cluster.kill(lost.0).await;
    cluster.start_as(lost.0, disk, 1).await;
    let (again, machine) = &cluster.node(lost.0).groups[0];
    assert!(again.log().with_index(|index| index.is_empty()));
    assert_eq!(machine.count(), 0);
    let (old, new) = (member_id(lost, 0), again.member());
    let mut voters: BTreeSet<MemberId> = (1..=3).map(|id| member_id(NodeId(id), 0)).collect();
    voters.remove(&old);
    voters.insert(new);
    let wanted = Wanted {
        voters: voters.clone(),
        gone: [old].into(),
    };
    let mut taken = Vec::new();
    let start = Instant::now();
    loop {
        assert!(start.elapsed() < WAIT_TIMEOUT, "after {taken:?}");
        let (leader, _) = cluster.led(0).await;
        match leader.next_step(&wanted) {
            Step::Done => break,
            Step::Wait => tokio::time::sleep(Duration::from_millis(2)).await,
            step => {
                if leader.take_step(step).await.is_ok() {
                    taken.push(step);
                }
            }
        }
    }
    assert_eq!(taken, [Step::Add(new), Step::Replace(old, new)]);
    assert_eq!(cluster.agreed(0, 2).await, ["a", "b"]);
    let members = cluster.led(0).await.0.committed_membership();
    let members = members.expect("committed");
    assert_eq!(members.voter_ids().collect::<BTreeSet<_>>(), voters);
    // The new member votes, so the group survives the loss of another node.
    let other = (1..=3).map(NodeId).find(|id| *id != lost).unwrap();
    cluster.kill(other.0).await;
    cluster.propose(0, "c").await;
    assert_eq!(cluster.agreed(0, 3).await, ["a", "b", "c"]);
    // A restart recovers the new log, not the dropped one.
    let disk = cluster.kill(lost.0).await;
    cluster.start_as(lost.0, disk, 1).await;
    assert_eq!(cluster.agreed(0, 3).await, ["a", "b", "c"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_standalone_recovery_keeps_all_entries() {
    let mut cluster = Cluster::founded(&[DURABLE, TRANSIENT], Timing::default()).await;
    for data in ["a", "b"] {
        cluster.propose(0, data).await;
        cluster.propose(1, data).await;
    }
    cluster.agreed(0, 2).await;
    cluster.agreed(1, 2).await;
    // One group has a checkpoint and no entries after it.
    cluster.node(3).groups[0].0.checkpoint().await.unwrap();
    cluster.node(3).groups[0].0.purge().await.unwrap();
    for lost in [1, 2] {
        cluster.kill(lost).await;
    }
    let disk = cluster.kill(3).await;
    // Run it twice, as after a crash that came before its completion was recorded.
    for _ in 0..2 {
        let (store, mut recovered) = open(&sim(&disk), &dir(NodeId(3)), false);
        assert_eq!(store.stand_alone(&mut recovered).unwrap(), 2);
        let journal = Arc::downgrade(store.journal());
        store.close();
        drop((store, recovered));
        assert_eq!(journal.strong_count(), 0);
    }
    cluster.start(3, disk).await;
    for kind in [0, 1] {
        cluster.propose(kind, "c").await;
        assert_eq!(cluster.agreed(kind, 3).await, ["a", "b", "c"]);
        let members = cluster.led(kind).await.0.committed_membership();
        let voters: Vec<MemberId> = members.expect("committed").voter_ids().collect();
        assert_eq!(voters, [member_id(NodeId(3), 0)]);
    }
}
