//! Bootstrap creates at most one cluster, despite faults. The steps are checked by exhaustive
//! search over event orders, and the driver over loopback with simulated disks.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::Path;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use leveret_bytes::NodeId;
use leveret_cluster::bootstrap::driver::{Bootstrap, Bootstrapped, Host};
use leveret_cluster::bootstrap::message::{Joined, Joiner};
use leveret_cluster::bootstrap::standalone::{Replaced, Standalone, standalone_disk_id, tell};
use leveret_cluster::bootstrap::{
    Answer, InitialMembers, Member, Plan, Step, Waiting, decide, take_plan,
};
use leveret_cluster::identity::{Identity, Phase};
use leveret_cluster::name::NodeAddress;
use leveret_cluster::peers::{Handlers, Me, Peers, PeersConfig};
use leveret_cluster::wire::hello::Cookie;
use leveret_storage::disk::sim::{Fault, SimDisk};
use parking_lot::Mutex;
use tokio::net::TcpListener;

use crate::nodes::{LONG, address, bind, boot, config, me, name, node, soon, until};

const NODES: usize = 3;

fn candidate(node: usize, disk_id: u64) -> Identity {
    Identity {
        phase: Phase::Candidate,
        cluster: [0; 16],
        queue_groups: 8,
        node: NodeId(0),
        disk_id,
        name: name(NodeId(1 + node as u64)),
        journal: [0; 16],
    }
}

fn initial_members() -> InitialMembers {
    InitialMembers::new((1..=NODES as u64).map(NodeId).map(name))
}

/// The model's state. Sent messages stay in flight, so they may arrive twice, late or never.
#[derive(Clone, PartialEq, Eq, Hash)]
struct World {
    /// Each node's persisted identity.
    disks: [Identity; NODES],
    /// Whether the metadata group has a log there.
    logs: [bool; NODES],
    /// The replies that the first node has received in its current round.
    replies: BTreeMap<usize, Answer>,
    plans: BTreeSet<(usize, u64)>,
    sent: Vec<Plan>,
    /// The clusters whose metadata group was initialised, and their members.
    initialised: Vec<([u8; 16], Vec<Member>)>,
    /// A majority has the first entry, and so its members.
    created: bool,
    uuids: u8,
    wipes: u8,
}

impl World {
    fn new() -> World {
        World {
            disks: [candidate(0, 1), candidate(1, 2), candidate(2, 3)],
            logs: [false; NODES],
            replies: BTreeMap::new(),
            plans: BTreeSet::new(),
            sent: Vec::new(),
            initialised: Vec::new(),
            created: false,
            uuids: 0,
            wipes: 0,
        }
    }

    fn answer(&self, node: usize) -> Answer {
        let members = self
            .initialised
            .first()
            .map_or(&[][..], |(_, members)| members);
        Answer::of(&self.disks[node], &initial_members(), members)
    }

    fn is_member(&self, node: usize) -> bool {
        self.initialised.iter().any(|(cluster, members)| {
            *cluster == self.disks[node].cluster
                && members
                    .iter()
                    .any(|m| m.disk_id == self.disks[node].disk_id)
        })
    }

    /// Executes the step that `node` decides on from the replies in `replies`.
    fn decide(&mut self, node: usize, replies: &BTreeMap<usize, Answer>) {
        let answers = replies
            .iter()
            .map(|(from, answer)| (name(NodeId(1 + *from as u64)), answer.clone()));
        let fresh = [self.uuids + 1; 16];
        let disk = &self.disks[node];
        match decide(
            disk,
            self.logs[node],
            &initial_members(),
            &answers.collect(),
            fresh,
        ) {
            Step::Write(identity) => {
                assert_eq!(identity.cluster, fresh);
                self.uuids += 1;
                self.disks[node] = identity;
            }
            Step::Propose { plan, to } => {
                let number = match self.sent.iter().position(|sent| *sent == plan) {
                    Some(number) => number,
                    None => {
                        self.sent.push(plan);
                        self.sent.len() - 1
                    }
                };
                for to in 0..NODES {
                    if to != node && to_has(&self.disks[to], &self.sent[number]) {
                        self.plans.insert((to, number as u64));
                    }
                }
                assert!(!to.is_empty());
            }
            Step::Initialise(members) => {
                let cluster = self.disks[node].cluster;
                assert!(!self.logs[node], "a log is never begun again");
                self.logs[node] = true;
                self.initialised.push((cluster, members));
            }
            Step::Join { .. } => panic!("a founder's name is a member's: {}", node + 1),
            Step::TakePart | Step::Wait(_) => {}
        }
    }

    /// All successor states.
    fn next(&self) -> Vec<World> {
        let mut all = Vec::new();
        let mut happens = |event: &dyn Fn(&mut World)| {
            let mut world = self.clone();
            event(&mut world);
            world.check();
            all.push(world);
        };
        for node in 1..NODES {
            let replies = self.answer(node);
            happens(&|world| _ = world.replies.insert(node, replies.clone()));
        }
        // Discarding the replies without a step also models a crash.
        happens(&|world| world.replies.clear());
        happens(&|world| {
            let replies = std::mem::take(&mut world.replies);
            world.decide(0, &replies);
        });
        for node in 1..NODES {
            for reached in [0b001, 0b111] {
                let others = (0..NODES).filter(|other| *other != node && reached & 1 << other != 0);
                let replies = others.map(|other| (other, self.answer(other))).collect();
                happens(&|world| world.decide(node, &replies));
            }
        }
        for (to, number) in &self.plans {
            let plan = &self.sent[*number as usize];
            let taken = take_plan(&self.disks[*to], &initial_members(), &name(NodeId(1)), plan);
            if let Ok(Some(identity)) = taken {
                happens(&|world| world.disks[*to] = identity.clone());
            }
        }
        for node in 0..NODES {
            let planned = self.disks[node].phase == Phase::Planned;
            if planned && self.is_member(node) && !self.logs[node] && !self.initialised.is_empty() {
                happens(&|world| world.logs[node] = true);
            }
            if planned && self.logs[node] && self.created {
                happens(&|world| world.disks[node].phase = Phase::Member);
            }
            if self.wipes < 2 {
                happens(&|world| {
                    world.wipes += 1;
                    world.disks[node] = candidate(node, 10 * u64::from(world.wipes));
                    world.logs[node] = false;
                    if node == 0 {
                        world.replies.clear();
                    }
                });
            }
        }
        if 2 * self.logs.iter().filter(|log| **log).count() > NODES && !self.created {
            happens(&|world| world.created = true);
        }
        all
    }

    /// Asserts the safety invariants.
    fn check(&self) {
        assert!(self.initialised.len() <= 1, "founded twice");
        for disk in &self.disks {
            let member = disk.phase == Phase::Member;
            assert!(
                !member
                    || self
                        .initialised
                        .iter()
                        .any(|(cluster, _)| *cluster == disk.cluster)
            );
        }
        if let Some((cluster, members)) = self.initialised.first() {
            let names: Vec<_> = members.iter().map(|m| (m.node, m.name.clone())).collect();
            assert_eq!(names, [1, 2, 3].map(NodeId).map(|node| (node, name(node))));
            for (disk, member) in self.disks.iter().zip(members) {
                // Every voter has persisted the plan, unless its disk was replaced since.
                let same = disk.disk_id == member.disk_id;
                assert!(!same || (disk.cluster == *cluster && disk.node == member.node));
                // A disk that was replaced does not take part under the old number: it has lost the
                // log.
                assert!(
                    same || disk.cluster != *cluster,
                    "a replaced disk takes part"
                );
            }
        }
        if self.wipes == 0 {
            assert!(self.uuids <= 1, "one disk, one uuid");
        }
    }

    /// Runs without further faults, and asserts that bootstrap completes.
    fn heal(mut self) {
        for _ in 0..8 {
            let replies = (1..NODES).map(|node| (node, self.answer(node))).collect();
            self.decide(0, &replies);
            for (to, number) in std::mem::take(&mut self.plans) {
                let plan = &self.sent[number as usize];
                if let Ok(Some(identity)) =
                    take_plan(&self.disks[to], &initial_members(), &name(NodeId(1)), plan)
                {
                    self.disks[to] = identity;
                }
            }
            self.check();
            for node in 0..NODES {
                if self.is_member(node) && self.disks[node].phase == Phase::Planned {
                    self.logs[node] = true;
                    self.disks[node].phase = Phase::Member;
                }
            }
        }
        let phases = self.disks.map(|disk| disk.phase);
        assert_eq!(phases, [Phase::Member; NODES], "it never ends");
    }
}

fn to_has(disk: &Identity, plan: &Plan) -> bool {
    plan.members.iter().any(|member| member.name == disk.name)
}

#[test]
fn every_event_order_bootstraps_at_most_one_cluster() {
    let mut seen = HashSet::new();
    let mut left = vec![World::new()];
    let (mut founded, mut healed) = (0, 0);
    while let Some(world) = left.pop() {
        if !seen.insert(world.clone()) {
            continue;
        }
        founded += usize::from(!world.initialised.is_empty());
        if world.wipes == 0 {
            healed += 1;
            world.clone().heal();
        }
        left.extend(world.next());
    }
    println!(
        "{} states, {founded} of them founded, {healed} healed",
        seen.len()
    );
    assert!(seen.len() > 1000 && founded > 100 && healed > 50);
}

fn answers(of: &[(u64, Answer)]) -> BTreeMap<leveret_cluster::name::NodeName, Answer> {
    of.iter()
        .map(|(node, answer)| (name(NodeId(*node)), answer.clone()))
        .collect()
}

fn waits(identity: &Identity, initial_members: &InitialMembers, of: &[(u64, Answer)]) -> Waiting {
    match decide(identity, false, initial_members, &answers(of), [9; 16]) {
        Step::Wait(why) => why,
        other => panic!("{other:?}"),
    }
}

#[test]
fn partitioned_initial_members_do_not_bootstrap() {
    let initial_members = InitialMembers::new((1..=4).map(NodeId).map(name));
    let free = |disk_id| Answer::Candidate {
        disk_id,
        list: initial_members.hash(),
    };
    let why = waits(&candidate(0, 1), &initial_members, &[(2, free(2))]);
    assert_eq!(
        why,
        Waiting::Unreachable(vec![name(NodeId(3)), name(NodeId(4))])
    );
    let why = waits(&candidate(2, 3), &initial_members, &[(4, free(4))]);
    assert_eq!(
        why,
        Waiting::Unreachable(vec![name(NodeId(1)), name(NodeId(2))])
    );
    let why = waits(
        &candidate(0, 1),
        &initial_members,
        &[(2, free(2)), (3, free(3))],
    );
    assert!(why.to_string().contains("n4@127.0.0.1"), "{why}");
}

#[test]
fn differing_node_lists_do_not_bootstrap() {
    let ours = initial_members();
    let theirs = InitialMembers::new([2, 3, 4].map(NodeId).map(name));
    let free = |list: &InitialMembers, disk_id| Answer::Candidate {
        disk_id,
        list: list.hash(),
    };
    let why = waits(
        &candidate(0, 1),
        &ours,
        &[(2, free(&theirs, 2)), (3, free(&ours, 3))],
    );
    assert_eq!(why, Waiting::OtherList(vec![name(NodeId(2))]));
    assert_eq!(
        InitialMembers::new([3, 1, 2, 1].map(NodeId).map(name)),
        ours
    );
    // A plan for a different node list is rejected.
    let plan = Plan {
        cluster: [5; 16],
        queue_groups: 8,
        list: theirs.hash(),
        members: vec![Member {
            node: NodeId(1),
            name: name(NodeId(2)),
            disk_id: 2,
        }],
    };
    assert!(take_plan(&candidate(1, 2), &ours, &name(NodeId(1)), &plan).is_err());
    assert!(take_plan(&candidate(1, 2), &ours, &name(NodeId(2)), &plan).is_err());
    assert!(take_plan(&candidate(1, 2), &theirs, &name(NodeId(2)), &plan).is_ok());
    assert!(take_plan(&candidate(1, 3), &theirs, &name(NodeId(2)), &plan).is_err());
}

#[test]
fn candidate_joins_existing_cluster_unless_disk_was_replaced() {
    let member = |node: NodeId, disk_id| Member {
        node,
        name: name(node),
        disk_id,
    };
    let cluster = |members| Answer::Member {
        cluster: [7; 16],
        members,
    };
    let step = |identity: &Identity, of: &[(u64, Answer)]| {
        decide(identity, false, &initial_members(), &answers(of), [9; 16])
    };
    let old = cluster(vec![member(NodeId(1), 1), member(NodeId(2), 2)]);
    assert_eq!(
        step(&candidate(2, 3), &[(1, old.clone())]),
        Step::Join {
            via: name(NodeId(1))
        }
    );
    // A node that is not an initial member.
    assert_eq!(
        step(&candidate(6, 3), &[(2, old.clone())]),
        Step::Join {
            via: name(NodeId(2))
        }
    );
    // The list may have it under another name.
    let why = Waiting::NoCluster(name(NodeId(7)));
    assert!(why.to_string().contains(name(NodeId(7)).as_str()) && !why.ends_by_itself());
    assert_eq!(step(&candidate(6, 3), &[]), Step::Wait(why));
    let Step::Wait(Waiting::Replaced(replaced)) = step(&candidate(0, 99), &[(2, old.clone())])
    else {
        panic!("a replaced disk");
    };
    assert_eq!(replaced, name(NodeId(1)));
    // The node was admitted, but stopped before persisting its identity.
    assert_eq!(
        step(&candidate(0, 1), &[(2, old.clone())]),
        Step::Join {
            via: name(NodeId(2))
        }
    );
    let other = Answer::Member {
        cluster: [8; 16],
        members: Vec::new(),
    };
    let two = step(&candidate(2, 3), &[(1, old), (2, other)]);
    assert_eq!(
        two,
        Step::Wait(Waiting::OtherCluster(vec![
            name(NodeId(1)),
            name(NodeId(2))
        ]))
    );
}

/// A stand-in for the broker's metadata.
#[derive(Default)]
struct Metadata {
    members: Mutex<Vec<Member>>,
    cluster: Mutex<[u8; 16]>,
    initialised: Mutex<bool>,
}

impl Host for Metadata {
    fn members(&self) -> Vec<Member> {
        self.members.lock().clone()
    }

    fn initialised(&self) -> bool {
        *self.initialised.lock()
    }

    fn admit(&self, joiner: Joiner) -> BoxFuture<'static, Result<Joined, String>> {
        let mut members = self.members.lock();
        let known = members
            .iter()
            .find(|member| member.name == joiner.address.name);
        let node = match known {
            Some(known) if known.disk_id == joiner.disk_id => known.node,
            Some(_) => return Box::pin(std::future::ready(Err("it is a member".into()))),
            None => NodeId(1 + members.len() as u64),
        };
        if known.is_none() {
            members.push(Member {
                node,
                name: joiner.address.name,
                disk_id: joiner.disk_id,
            });
        }
        let joined = Joined {
            cluster: *self.cluster.lock(),
            queue_groups: 8,
            node,
            places: members.iter().map(|_| ("h".to_owned(), 1)).collect(),
            members: members.clone(),
        };
        Box::pin(std::future::ready(Ok(joined)))
    }
}

struct Node {
    disk: SimDisk,
    metadata: Arc<Metadata>,
    founding: Arc<Bootstrap>,
    peers: Peers,
    me: NodeAddress,
    said: Arc<Mutex<Vec<Waiting>>>,
}

const DIR: &str = "data/cluster";

impl Node {
    async fn start(
        number: u64,
        listener: TcpListener,
        list: &[u64],
        disk: SimDisk,
    ) -> Option<Node> {
        let port = listener.local_addr().expect("an address").port();
        let opened = Identity::open(&disk, Path::new(DIR), &name(NodeId(number)), [1; 16]);
        let identity = opened.ok()?;
        let metadata = Arc::new(Metadata::default());
        let founding = Arc::new(Bootstrap::new(
            identity.clone(),
            InitialMembers::new(list.iter().map(|n| name(NodeId(*n)))),
            Arc::new(disk.clone()),
            DIR.into(),
            metadata.clone(),
        ));
        let me = Me {
            cluster: identity.cluster,
            node: identity.node,
            disk_id: identity.disk_id,
            boot: boot(),
            name: identity.name,
        };
        let handlers = Handlers {
            founding: founding.clone(),
            ..Handlers::default()
        };
        let peers = Peers::new(PeersConfig::new(me, Cookie::new("a secret")), handlers);
        peers.listen(listener);
        Some(Node {
            disk,
            metadata,
            founding,
            peers,
            me: address(NodeId(number), port),
            said: Arc::default(),
        })
    }

    /// Runs bootstrap in a task.
    fn run(&self, addresses: &[NodeAddress]) -> tokio::task::JoinHandle<Option<Bootstrapped>> {
        let (founding, peers, me) = (
            Arc::clone(&self.founding),
            self.peers.clone(),
            self.me.clone(),
        );
        let (addresses, said) = (addresses.to_vec(), Arc::clone(&self.said));
        tokio::spawn(async move {
            let waiting = |why: &Waiting| said.lock().push(why.clone());
            founding.found(&peers, &me, &addresses, waiting).await.ok()
        })
    }

    /// Makes the node a member of `cluster`, alongside `members`.
    async fn becomes_member(&self, cluster: [u8; 16], members: &[Member]) {
        *self.metadata.members.lock() = members.to_vec();
        *self.metadata.cluster.lock() = cluster;
        *self.metadata.initialised.lock() = true;
        self.founding.mark_member().await.expect("a disk");
    }
}

async fn listeners(count: usize) -> (Vec<TcpListener>, Vec<NodeAddress>) {
    let (mut listeners, mut addresses) = (Vec::new(), Vec::new());
    for number in 1..=count as u64 {
        let (listener, port) = bind().await;
        listeners.push(listener);
        addresses.push(address(NodeId(number), port));
    }
    (listeners, addresses)
}

/// Returns each node's identity, and the members that the first node is to initialise.
async fn all(
    runs: Vec<tokio::task::JoinHandle<Option<Bootstrapped>>>,
) -> (Vec<Identity>, Vec<Member>) {
    let (mut identities, mut initialise) = (Vec::new(), Vec::new());
    for run in runs {
        match soon(run).await.expect("the task").expect("a disk") {
            Bootstrapped::TakePart(identity) => identities.push(identity),
            Bootstrapped::Initialise(identity, members) => {
                assert_eq!(identity.node, NodeId(1));
                identities.push(identity);
                initialise.push(members);
            }
        }
    }
    assert_eq!(initialise.len(), 1, "one node initialises");
    (identities, initialise.remove(0))
}

#[tokio::test]
async fn initial_members_bootstrap_and_others_join() {
    let (mut listeners, addresses) = listeners(4).await;
    let fourth = listeners.pop().expect("four");
    let mut nodes = Vec::new();
    for (number, listener) in (1..).zip(listeners) {
        nodes.extend(Node::start(number, listener, &[1, 2, 3], SimDisk::new()).await);
    }
    let runs = nodes.iter().map(|node| node.run(&addresses[..3])).collect();
    let (identities, members) = all(runs).await;
    let cluster = identities[0].cluster;
    for (number, (identity, member)) in (1..).zip(identities.iter().zip(&members)) {
        assert_eq!((identity.cluster, identity.node), (cluster, NodeId(number)));
        let on_disk = Identity::read(&nodes[number as usize - 1].disk, Path::new(DIR));
        assert_eq!(on_disk.expect("whole").as_ref(), Some(identity));
        assert_eq!(
            (member.node, member.disk_id),
            (NodeId(number), identity.disk_id)
        );
    }
    for node in &nodes {
        node.becomes_member(cluster, &members).await;
    }
    // A fourth node joins, and keeps its identity after a crash.
    let disk = SimDisk::new();
    let four = Node::start(4, fourth, &[1, 2, 3], disk.clone())
        .await
        .expect("a node");
    let Some(Bootstrapped::TakePart(joined)) =
        soon(four.run(&addresses[..3])).await.expect("the task")
    else {
        panic!("it joins");
    };
    assert_eq!(
        (joined.phase, joined.cluster, joined.node),
        (Phase::Member, cluster, NodeId(4))
    );
    four.peers.stop().await;
    disk.crash(1);
    assert_eq!(
        Identity::read(&disk, Path::new(DIR)).expect("whole"),
        Some(joined)
    );
    // The first one's disk is replaced.
    nodes[0].peers.stop().await;
    let (listener, port) = bind().await;
    let wiped = Node::start(1, listener, &[1, 2, 3], SimDisk::new())
        .await
        .expect("a node");
    let mut addresses = addresses[..3].to_vec();
    addresses[0] = address(NodeId(1), port);
    let run = wiped.run(&addresses);
    until("it is refused", || {
        wiped
            .said
            .lock()
            .contains(&Waiting::Replaced(name(NodeId(1))))
    })
    .await;
    // It can join once the others have forgotten the old member.
    for node in &nodes[1..] {
        node.metadata.members.lock().remove(0);
    }
    let founded = soon(run).await.expect("the task");
    assert!(
        matches!(founded, Some(Bootstrapped::TakePart(identity)) if identity.phase == Phase::Member)
    );
}

#[tokio::test]
async fn bootstrap_waits_for_all_initial_members() {
    let (listeners, addresses) = listeners(3).await;
    let mut listeners = listeners.into_iter();
    let mut start = async |number| {
        let listener = listeners.next().expect("a listener");
        Node::start(number, listener, &[1, 2, 3], SimDisk::new())
            .await
            .expect("a node")
    };
    let (one, two) = (start(1).await, start(2).await);
    let runs = [one.run(&addresses), two.run(&addresses)];
    for node in [&one, &two] {
        until("it waits for the third", || {
            node.said
                .lock()
                .contains(&Waiting::Unreachable(vec![name(NodeId(3))]))
        })
        .await;
        assert_eq!(node.founding.identity().phase, Phase::Candidate);
    }
    let three = start(3).await;
    let [first, second] = runs;
    let (identities, _) = all(vec![first, second, three.run(&addresses)]).await;
    assert!(
        identities
            .iter()
            .all(|identity| identity.cluster == identities[0].cluster)
    );
}

/// Cuts the power of the first or the second node at each of its disk operations in turn.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crash_at_any_step_bootstraps_same_cluster() {
    let mut cuts = 0;
    for dies in [1, 2] {
        for cut in 1..=12 {
            let (listeners, addresses) = listeners(3).await;
            let mut nodes = Vec::new();
            let mut late = None;
            for (number, listener) in (1..).zip(listeners) {
                let disk = SimDisk::new();
                if number == dies {
                    disk.fail(cut, Fault::PowerCut);
                }
                match Node::start(number, listener, &[1, 2, 3], disk.clone()).await {
                    Some(node) => nodes.push(node),
                    None => late = Some(disk),
                }
            }
            let mut runs = Vec::new();
            for node in &nodes {
                runs.push((node.me.name.clone(), node.run(&addresses)));
            }
            let disk = match late {
                Some(disk) => disk,
                None => {
                    let index = dies as usize - 1;
                    let disk = nodes[index].disk.clone();
                    let whole = || runs.iter().all(|(_, run)| run.is_finished());
                    until("the power goes, or all is done", || {
                        disk.power_is_cut() || whole()
                    })
                    .await;
                    nodes.remove(index).peers.stop().await;
                    let (_, run) = runs.remove(index);
                    run.abort();
                    disk
                }
            };
            cuts += usize::from(disk.power_is_cut());
            disk.crash(cut);
            let listener = listen_again(&addresses[dies as usize - 1]).await;
            let node = Node::start(dies, listener, &[1, 2, 3], disk)
                .await
                .expect("a disk");
            runs.push((node.me.name.clone(), node.run(&addresses)));
            let (identities, members) = all(runs.into_iter().map(|(_, run)| run).collect()).await;
            assert_eq!(members.len(), 3);
            for identity in &identities {
                assert_eq!(
                    identity.cluster, identities[0].cluster,
                    "cut {cut} of {dies}"
                );
                let member = &members[identity.node.0 as usize - 1];
                assert_eq!(member.disk_id, identity.disk_id, "cut {cut} of {dies}");
            }
            for node in nodes {
                node.peers.stop().await;
            }
            node.peers.stop().await;
        }
    }
    assert!(cuts > 12, "{cuts} power cuts");
}

#[tokio::test]
async fn standalone_node_learns_that_it_replaces_a_member() {
    let start = async |number: u64, cookie: &str, alone: &Arc<Standalone>| {
        let handlers = Handlers {
            founding: alone.clone(),
            ..Handlers::default()
        };
        let me = Me {
            cluster: [0; 16],
            node: NodeId(0),
            ..me(NodeId(number))
        };
        node(PeersConfig::new(me, Cookie::new(cookie)), handlers).await
    };
    let alone = Arc::new(Standalone::new(77, None));
    let (_two, port) = start(2, "a secret", &alone).await;
    let (member, _) = node(config(NodeId(1)), Handlers::default()).await;
    let (stranger, _) = start(3, "another secret", &Arc::new(Standalone::new(1, None))).await;
    let two = address(NodeId(2), port);
    let notice = |disk_id, sure| Replaced {
        disk_id,
        sure,
        members: vec![address(NodeId(1), 5), address(NodeId(3), 6)],
    };
    assert_eq!(standalone_disk_id(&member, &two).await, Some(77));
    // A wrong name or cookie gets no reply.
    assert_eq!(
        standalone_disk_id(&member, &address(NodeId(4), port)).await,
        None
    );
    assert_eq!(standalone_disk_id(&stranger, &two).await, None);
    assert!(tell(&stranger, &two, &notice(77, true)).await.is_err());
    // A notice for an earlier process is rejected.
    assert!(tell(&member, &two, &notice(76, true)).await.is_err());
    let mut serves = Box::pin(alone.replaced(true));
    tell(&member, &two, &notice(77, false)).await.expect("told");
    assert_eq!(soon(alone.replaced(false)).await, notice(77, false));
    assert!(futures_util::poll!(&mut serves).is_pending());
    tell(&member, &two, &notice(77, true)).await.expect("told");
    assert_eq!(soon(serves).await, notice(77, true));
    // A bootstrapping node is not standalone.
    let (listener, port) = bind().await;
    let bootstrapping = Node::start(5, listener, &[1, 2, 3], SimDisk::new()).await;
    assert_eq!(
        standalone_disk_id(&member, &address(NodeId(5), port)).await,
        None
    );
    assert!(bootstrapping.is_some());
}

async fn listen_again(address: &NodeAddress) -> TcpListener {
    let again = async {
        loop {
            match TcpListener::bind(("127.0.0.1", address.port)).await {
                Ok(listener) => return listener,
                Err(_) => tokio::time::sleep(std::time::Duration::from_millis(5)).await,
            }
        }
    };
    tokio::time::timeout(LONG, again).await.expect("the port")
}
