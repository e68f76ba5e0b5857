//! Runs with placed groups: up to 15 nodes in three zones, replicas that move, and the loss of a zone.
//!
//! The nodes are those of level two, and their clients use every group through every node. The run
//! plays the metadata leader, with the broker's planner. It has three parts:
//!
//! 1. Faults strike while nodes join and leave, and while replicas are added and removed at random.
//! 2. The faults end. The planner must come to rest with no majority in one zone.
//! 3. A zone is lost, and every group must go on. The zone returns, or its nodes are forgotten.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::types::generation_of;
use leveret_cluster::silence::Silence;
use leveret_cluster::{GroupId, MIRRORED_DURABLE, is_durable};
use leveret_node::membership::current_change;
use leveret_node::membership::generations::{LogReport, LossReports, lacks_log, member};
use leveret_node::placement::{Conditions, next_move, recreation};
use leveret_topology::{
    Command, DeclareQueue, DefaultContent, NodeDown, NodeInfo, NodeState, PLACEMENT_VERSION,
    PlacedGroup, PlacementChange,
};
use openraft::rt::{AsyncRuntime, WatchReceiver};
use parking_lot::Mutex;

use super::{STEP, Violation, World, name_seed_in_panics, sick};
use crate::broker::client::Phase;
use crate::directory::{Directory, View, admit, forget};
use crate::faults::{Kind, Undo};
use crate::hosted::Hosted;
use crate::judge::Judge;
use crate::metadata::truth::Truth;
use crate::network::Net;
use crate::node::{Common, Level, Node};
use crate::random::Random;
use crate::runtime::NodeRuntime;

/// The most nodes that a run has.
pub const NODES_MAX: u64 = 15;
const ZONES: u64 = 3;
/// Interval at which the metadata leader acts, in milliseconds.
const LEADER_INTERVAL_MS: u64 = 100;
/// Limit on the simulated time in which the cluster must reach each goal, in milliseconds.
const GOAL_MS: u64 = 60_000;
/// After the loss of a zone, each group must apply this many entries.
const ENTRIES_AFTER_LOSS: u64 = 10;

/// What a run did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacedReport {
    /// Replicas that were added or removed.
    pub moves: u64,
    /// Zones that were lost.
    pub zones_lost: u64,
    /// Non-durable groups that were recreated.
    pub recreations: u64,
    /// Snapshots installed.
    pub snapshots: u64,
    /// Messages confirmed.
    pub confirmed: u64,
}

/// Runs a seed that starts with `nodes` nodes; `loud` prints everything that happens.
///
/// # Errors
/// An invariant does not hold, or a goal is not reached in time.
pub fn run_placed(nodes: u64, seed: u64, loud: bool) -> Result<PlacedReport, Box<Violation>> {
    name_seed_in_panics(seed);
    NodeRuntime::with_seed(seed).block_on(async move {
        let mut run = Run::new(nodes, seed, loud);
        run.play().await;
        run.world.end_all().await;
        let judge = &run.world.judge;
        match judge.failure() {
            Some(what) => Err(Box::new(Violation {
                level: Level::Broker,
                seed,
                what,
                recent: judge.recent(),
            })),
            None => Ok(PlacedReport {
                snapshots: run.world.net.snapshots(),
                confirmed: judge.counts().1 as u64,
                ..run.report
            }),
        }
    })
}

fn zone_of(node: u64) -> u64 {
    node % ZONES
}

fn describe(node: u64, replicas: u8) -> Command {
    Command::from(PlacementChange::Describe {
        node,
        zone: format!("zone-{}", zone_of(node)).as_str().into(),
        default_replicas: Some(replicas),
    })
}

/// The metadata of a new cluster in which each of a few queues has created a placed group.
fn bootstrap(nodes: u64, replicas: u8, random: &mut Random) -> Directory {
    let directory = Directory::founded(1..=nodes);
    directory.propose(Command::set_cluster_version(PLACEMENT_VERSION));
    (1..=nodes).for_each(|node| directory.propose(describe(node, replicas)));
    for command in DefaultContent::default().commands([1, 2, 3, 4]) {
        directory.propose(command);
    }
    let durable = random.between(1, 1 + nodes / 4);
    for number in 0..durable + random.below(2) {
        let mut declare = DeclareQueue::new("/", &format!("q{number}"));
        declare.durable = number < durable;
        directory.propose(Command::DeclareQueue(declare));
    }
    directory
}

struct Run {
    world: World,
    /// The replica count of every group.
    replicas: u8,
    losses: LossReports,
    /// Stands for the start of simulated time.
    start: Instant,
    acted_ms: u64,
    report: PlacedReport,
}

impl Run {
    fn new(nodes: u64, seed: u64, loud: bool) -> Run {
        let mut random = Random::new(seed);
        let replicas = if nodes > 6 && random.one_in(4) { 5 } else { 3 };
        let directory = Arc::new(bootstrap(nodes, replicas, &mut random));
        let (judge, view) = (Arc::new(Judge::new(loud)), View::of(&directory));
        let placed = view.topology().placed_groups().map(|(id, _)| id);
        let common = Common {
            level: Level::Broker,
            groups: std::iter::once(MIRRORED_DURABLE).chain(placed).collect(),
            founders: (1..=nodes).collect(),
            directory,
            load: (
                random.skewed(60, 400) / nodes,
                random.skewed(60, 600) / nodes,
            ),
            log_keep_bytes: if random.one_in(2) { 0 } else { 20_000 },
            truth: Arc::new(Truth::new(&judge)),
            repairs: None,
        };
        judge.note(format_args!("{nodes} nodes, groups {:?}", common.groups));
        let world = World {
            nodes: (1..=nodes).map(Node::new).collect(),
            net: Net::new(random.fork(), Arc::clone(&judge)),
            judge,
            undos: Vec::new(),
            view,
            lost: BTreeSet::new(),
            armed: BTreeSet::new(),
            changes: random.below(4),
            looked_ms: 0,
            sick: sick::SickNodes::new(seed),
            common: Arc::new(common),
            phase: Arc::new(Mutex::new(Phase::Busy)),
            random,
        };
        Run {
            world,
            replicas,
            losses: LossReports::default(),
            start: Instant::now(),
            acted_ms: 0,
            report: PlacedReport::default(),
        }
    }

    async fn play(&mut self) {
        for node in 1..=self.world.nodes.len() as u64 {
            self.world.start(node);
        }
        // In some runs the faults hit groups that are still forming.
        if !self.world.random.one_in(4) {
            self.reach(Run::unsettled).await;
        }
        self.inflict_faults().await;
        self.world.heal().await;
        self.reach(Run::unsettled).await;
        self.lose_zone().await;
        self.world.heal().await;
        for phase in [Phase::Quiet, Phase::Drain] {
            *self.world.phase.lock() = phase;
            self.reach(Run::unwell).await;
        }
        if self.world.judge.failure().is_none() {
            self.world.judge.nothing_is_lost();
            self.world.everything_is_readable();
        }
    }

    /// Lets time pass.
    async fn pass(&mut self, ms: u64) {
        let judge = Arc::clone(&self.world.judge);
        let until_ms = judge.now_ms() + ms;
        while judge.now_ms() < until_ms && judge.failure().is_none() {
            NodeRuntime::sleep(STEP).await;
            let (world, now_ms) = (&mut self.world, judge.now_ms());
            while let Some(at) = world.undos.iter().position(|(at, _)| *at <= now_ms) {
                let (_, undo) = world.undos.remove(at);
                world.undo(undo).await;
            }
            world.ends().await;
            if world.common.directory.is_ahead_of(&world.view) {
                world.view.follow(&world.common.directory);
            }
            if now_ms >= self.acted_ms + LEADER_INTERVAL_MS {
                self.acted_ms = now_ms;
                self.lead_metadata();
            }
        }
    }

    /// Lets time pass until `obstacle` finds none.
    async fn reach(&mut self, obstacle: impl Fn(&Run) -> Option<String>) {
        let judge = Arc::clone(&self.world.judge);
        let until_ms = judge.now_ms() + GOAL_MS;
        while judge.failure().is_none() {
            self.pass(50).await;
            let Some(what) = obstacle(self) else { return };
            if judge.now_ms() > until_ms {
                self.world.show();
                judge.fail(format_args!(
                    "after {GOAL_MS} ms: {what}: {:?}",
                    self.groups()
                ));
            }
        }
    }

    fn groups(&self) -> Vec<(GroupId, PlacedGroup)> {
        let groups = self.world.view.topology().placed_groups();
        groups.map(|(id, group)| (id, group.clone())).collect()
    }

    fn seat(&self, node: u64, group: GroupId) -> Option<Arc<dyn Hosted>> {
        let mut seats = self.world.groups(node).into_iter();
        seats.find(|seat| seat.group() == group)
    }

    fn propose(&mut self, command: Command) {
        let world = &mut self.world;
        world.judge.note(format_args!("metadata: {command:?}"));
        world.common.directory.propose(command);
        world.view.follow(&world.common.directory);
    }

    fn conditions(&self) -> Conditions {
        Conditions {
            reachable: self.world.net.nodes().into_iter().collect(),
            full: BTreeSet::new(),
        }
    }

    /// Marks dead nodes down, recreates lost non-durable groups, and takes the planner's next move.
    fn lead_metadata(&mut self) {
        let nodes = self.world.view.topology().nodes();
        let dead = nodes.filter(|node| node.up && self.world.node(node.id).life.is_none());
        let dead: Vec<(u64, u64)> = dead.map(|node| (node.id, node.incarnation)).collect();
        for (node, incarnation) in dead {
            self.propose(Command::NodeDown(NodeDown { node, incarnation }));
        }
        for (group, placed) in self.groups() {
            if !is_durable(group) {
                self.recreate_if_lost(group, &placed);
            }
        }
        if let Some(next) = next_move(self.world.view.topology(), &self.conditions()) {
            self.report.moves += 1;
            self.propose(next.change().into());
        }
    }

    fn recreate_if_lost(&mut self, group: GroupId, placed: &PlacedGroup) {
        let now = self.start + Duration::from_millis(self.world.judge.now_ms());
        for node in placed.holders() {
            let Some(seat) = self.seat(node, group) else {
                continue;
            };
            let Some(raft) = seat.raft() else { continue };
            let leads = matches!(raft.role(), Role::Leading { .. } | Role::Elected { .. });
            let report = match lacks_log(&raft) {
                true => LogReport::Nothing,
                false if leads && seat.is_sure() => LogReport::Led,
                false => continue,
            };
            self.losses
                .record(group, node, (generation_of(raft.member()), report), now);
        }
        let topology = self.world.view.topology();
        let due = self
            .losses
            .recreation_due(topology, group, true, Silence::SHORTEST, now);
        let Some(form) = due else { return };
        let has_lost_half = |nodes: Vec<u64>| {
            nodes
                .iter()
                .filter(|node| self.world.lost.contains(node))
                .count()
                * 2
                >= nodes.len()
        };
        let stays = |node: &u64| {
            topology
                .node(*node)
                .is_some_and(|n| n.state == NodeState::Member)
        };
        let sets: [Vec<u64>; 4] = [
            placed.holders().collect(),
            placed.targets().collect(),
            placed.voters().collect(),
            placed.voters().filter(stays).collect(),
        ];
        if !sets.into_iter().any(has_lost_half) {
            let lost = &self.world.lost;
            self.world.judge.fail(format_args!(
                "group {group} is recreated, and only {lost:?} have lost their logs: {placed:?}"
            ));
        }
        let command = recreation(topology, form);
        self.report.recreations += 1;
        self.propose(command);
    }

    async fn inflict_faults(&mut self) {
        let random = &mut self.world.random;
        let share = random.between(2, 6);
        let mut kinds = Vec::from(Kind::ALL);
        kinds.retain(|kind| *kind != Kind::Wipe && random.below(6) < share);
        let (lasts_ms, pause_ms) = (random.skewed(1500, 6000), random.skewed(60, 500));
        let judge = Arc::clone(&self.world.judge);
        let until_ms = judge.now_ms() + lasts_ms;
        while judge.now_ms() < until_ms && judge.failure().is_none() {
            self.move_at_random();
            let pause = self.world.random.skewed(pause_ms / 4, pause_ms * 4);
            self.pass(pause).await;
            match self.world.random.pick(&kinds).copied() {
                Some(Kind::Join) => self.join(),
                Some(kind) => self.world.inflict(kind).await,
                None => {}
            }
        }
    }

    fn join(&mut self) {
        let node = self.world.nodes.len() as u64 + 1;
        if self.world.changes > 0 && node <= NODES_MAX {
            self.world.changes -= 1;
            self.world.nodes.push(Node::new(node));
            self.propose(admit(node));
            self.propose(describe(node, self.replicas));
            self.world.later(1, 500, Undo::Start(node));
        }
    }

    /// Adds any node to a group, cancels an addition, or removes a voter that the group can spare.
    /// The planner then has to undo that, so nodes return to groups that they have left.
    fn move_at_random(&mut self) {
        let (groups, nodes) = (self.groups(), self.world.view.nodes());
        let random = &mut self.world.random;
        let (Some((group, placed)), Some(&node)) = (random.pick(&groups), random.pick(&nodes))
        else {
            return;
        };
        let (group, revision) = (*group, placed.revision);
        let stay = placed.voters().filter(|voter| *voter != node).count();
        let change = match placed.replica(node) {
            None if placed.is_settled() => PlacementChange::Add {
                group,
                revision,
                node,
            },
            Some(_) if stay >= usize::from(self.replicas) => PlacementChange::Remove {
                group,
                revision,
                node,
            },
            _ => return,
        };
        self.report.moves += 1;
        self.propose(change.into());
    }

    /// Takes a zone away, if the nodes allow a placement that survives it.
    async fn lose_zone(&mut self) {
        let (nodes, judge) = (self.world.view.nodes(), Arc::clone(&self.world.judge));
        let of_zone = |zone| -> Vec<u64> {
            nodes
                .iter()
                .copied()
                .filter(|node| zone_of(*node) == zone)
                .collect()
        };
        let lost = of_zone(self.world.random.below(ZONES));
        let needed = usize::from(self.replicas).div_ceil(ZONES as usize);
        let is_possible = (0..ZONES).all(|zone| of_zone(zone).len() >= needed);
        if !is_possible || lost.len() * 2 >= nodes.len() || judge.failure().is_some() {
            return;
        }
        for (group, placed) in self.groups() {
            let inside = placed.voters().filter(|node| lost.contains(node)).count();
            if inside * 2 >= placed.voters().count() {
                judge.fail(format_args!(
                    "group {group} needs the zone of {lost:?}: {placed:?}"
                ));
            }
        }
        let loss = [Loss::Cut, Loss::Kill, Loss::Power, Loss::Disks];
        let loss = loss[self.world.random.below(4) as usize];
        judge.note(format_args!("the zone of {lost:?} is lost: {loss:?}"));
        self.report.zones_lost += 1;
        for &node in &lost {
            self.world.node_mut(node).is_wiped = loss == Loss::Disks;
            if loss != Loss::Cut {
                self.world.end(node, loss != Loss::Kill).await;
            }
            for &other in nodes.iter().filter(|other| !lost.contains(other)) {
                self.world
                    .net
                    .set_weather(node, other, |way| way.cut = true);
                self.world
                    .net
                    .set_weather(other, node, |way| way.cut = true);
            }
        }
        self.world.undos.clear();
        // Entries that were in flight must not count.
        self.pass(500).await;
        let goal = |(id, _): (GroupId, _)| (id, judge.last_applied(id) + ENTRIES_AFTER_LOSS);
        let goals: Vec<(GroupId, u64)> = self.groups().into_iter().map(goal).collect();
        self.reach(|_| {
            let stuck = goals
                .iter()
                .find(|(id, goal)| judge.last_applied(*id) < *goal)?;
            Some(format!("group {} has stopped with the zone", stuck.0))
        })
        .await;
        if loss == Loss::Disks {
            lost.into_iter().for_each(|node| self.propose(forget(node)));
        }
    }

    /// What keeps the groups from having exactly the members that the planner wants.
    fn unsettled(&self) -> Option<String> {
        let topology = self.world.view.topology();
        if let Some(node) = current_change(topology) {
            return Some(format!("node {} is {:?}", node.id, node.state));
        }
        let is_late = |n: &&NodeInfo| !n.up || n.incarnation != self.world.node(n.id).lives;
        if let Some(node) = topology.nodes().find(is_late) {
            return Some(format!("node {} is not up", node.id));
        }
        if let Some(next) = next_move(topology, &self.conditions()) {
            return Some(format!("the planner wants {:?}", next.change()));
        }
        let count = usize::from(self.replicas).min(topology.nodes().count());
        for &group in &self.world.common.groups {
            let placed = topology.placed_group(group);
            if placed.is_some_and(|g| !g.is_settled() || g.voters().count() != count) {
                return Some(format!("group {group} has not settled on {count} replicas"));
            }
            let holders = topology.holders_of(group);
            let listed = topology.nodes().filter(|node| holders.contains(&node.id));
            let listed: BTreeSet<u64> = listed.map(|n| member(topology, group, n)).collect();
            let seats = holders.iter().filter_map(|node| self.seat(*node, group));
            let leaders: Vec<_> = seats.filter(|seat| seat.leads().is_some()).collect();
            let [leader] = &leaders[..] else {
                return Some(format!("group {group} has {} leaders", leaders.len()));
            };
            let members = leader.raft().and_then(|raft| raft.committed_membership());
            let is_exact = members.is_some_and(|members| {
                members.voter_ids().collect::<BTreeSet<u64>>() == listed
                    && members.nodes().count() == listed.len()
            });
            if !is_exact {
                return Some(format!("the members of group {group} are not {listed:x?}"));
            }
        }
        None
    }

    /// What keeps the cluster from being settled, equal and idle.
    fn unwell(&self) -> Option<String> {
        if let Some(obstacle) = self.unsettled() {
            return Some(obstacle);
        }
        let world = &self.world;
        for &group in &world.common.groups {
            let (holders, mut digests) = (world.view.topology().holders_of(group), BTreeSet::new());
            for node in world.view.nodes() {
                let seat = self.seat(node, group);
                let is_right =
                    |seat: &Arc<dyn Hosted>| seat.is_outside() != holders.contains(&node);
                let Some(seat) = seat.filter(is_right) else {
                    return Some(format!("node {node} has not followed the table in {group}"));
                };
                if seat.is_outside() {
                    if seat.replica().queues().next().is_some() {
                        return Some(format!("node {node} keeps queues of group {group}"));
                    }
                    continue;
                }
                let applied = seat.raft().map_or(0, |raft| {
                    let metrics = raft.raft().data_metrics();
                    let applied = WatchReceiver::borrow_watched(&metrics).last_applied;
                    applied.map_or(0, |id| id.index)
                });
                if applied < world.judge.last_applied(group) {
                    return Some(format!("node {node} has applied only {applied} in {group}"));
                }
                digests.insert(seat.digest());
            }
            if digests.len() != 1 {
                return Some(format!("the replicas of group {group} differ"));
            }
        }
        for node in world.view.nodes() {
            let clients = world
                .node(node)
                .life
                .as_ref()
                .map(|l| l.clients.lock().clone());
            if !clients.iter().flatten().all(|client| client.is_idle()) {
                return Some(format!("the clients of node {node} wait"));
            }
        }
        world.stuck()
    }
}

/// How a zone is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    /// Its nodes run, and reach only each other.
    Cut,
    Kill,
    Power,
    /// Its nodes never return.
    Disks,
}
