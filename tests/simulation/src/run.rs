//! One run: nodes start, faults are done to them, faults end, and then everything must be well within a bound.

pub mod placed;
pub mod sick;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Once};
use std::time::Duration;

use leveret_cluster::{GroupId, METADATA_GROUP, MIRRORED_DURABLE, MIRRORED_TRANSIENT, is_durable};
use leveret_node::membership::current_change;
use leveret_node::membership::generations::{generation, member};
use leveret_queue::{QueueId, Seq};
use leveret_storage::disk::sim::SimDisk;
use leveret_topology::{NodeInfo, NodeState};
use openraft::rt::AsyncRuntime;
use parking_lot::Mutex;

use crate::broker::client::Phase;
use crate::broker::host::is_stream;
use crate::directory::{Directory, View};
use crate::faults::{Kind, Undo};
use crate::hosted::{Group, Hosted};
use crate::judge::{Judge, id_of};
use crate::metadata::truth::Truth;
use crate::network::Net;
use crate::node::{Common, Level, Node};
use crate::random::Random;
use crate::repair::{self, Repairs, Sickness};
use crate::resends::Resends;
use crate::runtime::NodeRuntime;
use crate::slow::Slowness;
use crate::snapshot;

/// After the last fault has ended everything is well within so long, in milliseconds of simulated time.
pub const HEAL_MS: u64 = 20_000;
/// A step of the run.
const STEP: Duration = Duration::from_millis(5);
/// Between two looks at whether nodes that lost their logs vote again.
const LOOK_MS: u64 = 50;

/// A cluster under faults.
pub struct World {
    /// The nodes, by their ids.
    pub nodes: Vec<Node>,
    /// Between them.
    pub net: Net,
    /// Sees everything.
    pub judge: Arc<Judge>,
    /// Of the faults.
    pub random: Random,
    /// What is to end when.
    pub undos: Vec<(u64, Undo)>,
    /// What the metadata have of the nodes.
    pub view: View,
    /// Nodes without the logs that did not wait for the disk, until they vote again; and those whose disks are gone, until they were removed.
    pub lost: BTreeSet<u64>,
    /// Nodes whose power goes in one of the next operations of their disks.
    pub armed: BTreeSet<u64>,
    /// Changes of members that may still come.
    pub changes: u64,
    /// What all nodes have in common.
    pub common: Arc<Common>,
    looked_ms: u64,
    sick: sick::SickNodes,
    phase: Arc<Mutex<Phase>>,
}

/// What came of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Hash and number of everything that happened.
    pub trace: (u64, u64),
    /// Messages enqueued, confirmed, settled.
    pub messages: (usize, usize, usize),
    /// Deliveries to clients, and how many of them were marked as redelivered.
    pub deliveries: (u64, u64),
    /// Messages that clients sent more than once.
    pub resent: usize,
    /// Changes of the metadata that clients asked for and were answered.
    pub changes: u64,
    /// Entries applied.
    pub entries: u64,
    /// Snapshots installed.
    pub snapshots: u64,
    /// Milliseconds until everything was well.
    pub healed_ms: u64,
    /// Faults by kind.
    pub faults: BTreeMap<Kind, u64>,
}

impl Report {
    /// Adds what another run did.
    pub fn add(&mut self, other: &Report) {
        let (enqueued, confirmed, settled) = other.messages;
        self.messages.0 += enqueued;
        self.messages.1 += confirmed;
        self.messages.2 += settled;
        self.trace.1 += other.trace.1;
        self.deliveries.0 += other.deliveries.0;
        self.deliveries.1 += other.deliveries.1;
        self.resent += other.resent;
        self.changes += other.changes;
        self.entries += other.entries;
        self.snapshots += other.snapshots;
        self.healed_ms += other.healed_ms;
        for (kind, count) in &other.faults {
            *self.faults.entry(*kind).or_default() += count;
        }
    }
}

/// A run that showed something that must not be.
#[derive(Clone, Debug)]
pub struct Violation {
    /// What ran.
    pub level: Level,
    /// The seed.
    pub seed: u64,
    /// What.
    pub what: String,
    /// What happened before.
    pub recent: Vec<String>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.recent {
            writeln!(f, "{line}")?;
        }
        writeln!(f, "seed {}: {}", self.seed, self.what)?;
        write!(
            f,
            "again: LEVERET_SIM_SEED={} cargo test --release -p leveret-simulation --test seeds {} -- --nocapture",
            self.seed,
            match self.level {
                Level::Model => "seeds_of_the_model",
                Level::Broker => "seeds_of_the_broker",
                Level::Metadata => "seeds_of_the_metadata",
            }
        )
    }
}

impl World {
    /// A node.
    pub fn node(&self, id: u64) -> &Node {
        &self.nodes[id as usize - 1]
    }

    /// A node.
    pub fn node_mut(&mut self, id: u64) -> &mut Node {
        &mut self.nodes[id as usize - 1]
    }

    /// A node's disk.
    pub fn disk(&self, id: u64) -> &SimDisk {
        &self.node(id).disk
    }

    /// A node's groups; none if it is down or has not come so far.
    pub fn groups(&self, id: u64) -> Vec<Arc<dyn Hosted>> {
        let life = self.node(id).life.as_ref();
        life.map(|life| life.groups.lock().clone())
            .unwrap_or_default()
    }

    /// Begins a node's process.
    pub fn start(&mut self, id: u64) {
        if self.view.has_forgotten(id) || self.node(id).is_wiped {
            return;
        }
        if self.common.level == Level::Metadata && self.view.topology().node(id).is_none() {
            // It waits until it is let in.
            return self.at(100, Undo::Start(id));
        }
        let (common, net) = (Arc::clone(&self.common), self.net.clone());
        let (judge, phase) = (Arc::clone(&self.judge), Arc::clone(&self.phase));
        let mut random = self.random.fork();
        self.node_mut(id)
            .start(&common, &net, &judge, &phase, &mut random);
    }

    /// Ends a fault after so many milliseconds.
    pub fn at(&mut self, ms: u64, undo: Undo) {
        self.undos.push((self.judge.now_ms() + ms, undo));
    }

    /// Ends a fault after a random time, in milliseconds.
    pub fn later(&mut self, low: u64, high: u64, undo: Undo) {
        let ms = self.random.skewed(low, high);
        self.at(ms, undo);
    }

    /// Lets time pass.
    pub(crate) async fn pass(&mut self, ms: u64) {
        let until = self.judge.now_ms() + ms;
        while self.judge.now_ms() < until && self.judge.failure().is_none() {
            NodeRuntime::sleep(STEP).await;
            let now = self.judge.now_ms();
            while let Some(at) = self.undos.iter().position(|(at, _)| *at <= now) {
                let (_, undo) = self.undos.remove(at);
                self.undo(undo).await;
            }
            self.look();
            self.watch_health();
            self.ends().await;
        }
    }

    /// Follows the metadata.
    pub fn look_at_metadata(&mut self) {
        if !self.common.directory.is_ahead_of(&self.view) {
            return;
        }
        let generations = |view: &View| {
            let groups = self.common.groups.iter();
            let of = groups.map(|group| generation(view.topology(), *group));
            of.collect::<Vec<_>>()
        };
        let before = generations(&self.view);
        self.view.follow(&self.common.directory);
        if generations(&self.view) == before {
            return;
        }
        // Of all or of those that stay, half at least.
        let nodes = || self.view.topology().nodes();
        let votes = nodes().filter(|n| n.state != NodeState::Joining).count();
        let stays = nodes().filter(|n| n.state == NodeState::Member).count();
        let lost = &self.lost;
        if lost.len() * 2 < votes.min(stays) {
            self.judge.fail(format_args!(
                "a group was formed anew, and of {votes} nodes only {lost:?} have lost their logs"
            ));
        }
    }

    /// Follows the metadata, and looks who votes again.
    fn look(&mut self) {
        self.look_at_metadata();
        let now = self.judge.now_ms();
        if self.lost.is_empty() || now < self.looked_ms + LOOK_MS {
            return;
        }
        self.looked_ms = now;
        let lost = std::mem::take(&mut self.lost);
        self.lost = lost.into_iter().filter(|id| self.is_lost(*id)).collect();
    }

    /// Whether a node's logs that did not wait for the disk are not to be counted with.
    fn is_lost(&self, id: u64) -> bool {
        let Some(known) = self.view.topology().node(id) else {
            return false;
        };
        let node = self.node(id);
        let is_due = |(_, undo): &(u64, Undo)| *undo == Undo::Power(id);
        if node.life.is_none()
            || known.incarnation != node.lives
            || self.armed.contains(&id)
            || self.undos.iter().any(is_due)
        {
            return true;
        }
        let mut groups = self.common.groups.iter().enumerate();
        !groups.all(|(at, group)| {
            let member = member(self.view.topology(), *group, known);
            let leader = self
                .leader_of(at)
                .and_then(|raft| raft.committed_membership());
            is_durable(*group)
                || leader.is_some_and(|members| members.voter_ids().any(|id| id == member))
        })
    }

    /// The Raft of whoever leads a group.
    fn leader_of(&self, at: usize) -> Option<Arc<Group>> {
        let mut states = self
            .nodes
            .iter()
            .filter_map(|n| self.groups(n.id).into_iter().nth(at));
        states
            .find(|state| state.leads().is_some())
            .and_then(|state| state.raft())
    }

    /// Whether a node may lose what it has not synced: of the others, a majority has the logs that do not wait for the disk.
    pub fn may_lose(&self, id: u64) -> bool {
        let groups = &self.common.groups;
        // The broker's groups are formed anew; the model's are not.
        if self.common.level == Level::Broker || groups.iter().all(|group| is_durable(*group)) {
            return true;
        }
        let stays = |n: &&NodeInfo| n.state == NodeState::Member;
        let nodes = self.view.topology().nodes().filter(stays).count();
        let others = self.lost.iter().filter(|lost| **lost != id).count();
        (others + 1) * 2 < nodes
    }

    /// What Raft says of itself, for the report.
    fn show(&self) {
        for node in &self.nodes {
            for state in self.groups(node.id) {
                let Some(raft) = state.raft() else { continue };
                let metrics = raft.raft().metrics();
                let metrics = openraft::rt::WatchReceiver::borrow_watched(&metrics).clone();
                let (id, group) = (node.id, state.group());
                self.judge
                    .note(format_args!("node {id} group {group}: {metrics:?}"));
            }
        }
    }

    /// Whether every group has a leader.
    fn is_led(&self) -> bool {
        let led = |at: usize| {
            let mut states = self
                .nodes
                .iter()
                .flat_map(|n| self.groups(n.id).into_iter().nth(at));
            states.any(|state| state.leads().is_some())
        };
        (0..self.common.groups.len()).all(led)
    }

    /// Ends all processes: what they hold of each other would outlive the run.
    async fn end_all(&mut self) {
        let (net, judge) = (self.net.clone(), Arc::clone(&self.judge));
        for node in &mut self.nodes {
            node.kill(&net, &judge, None).await;
        }
    }

    /// Waits until nothing ails, at most until then.
    async fn be_well(&mut self, until_ms: u64) {
        while self.judge.failure().is_none() {
            self.pass(20).await;
            let Some(ails) = self.ails() else { return };
            if self.judge.now_ms() > until_ms {
                self.show();
                self.judge
                    .fail(format_args!("not well after {HEAL_MS} ms: {ails}"));
            }
        }
    }

    /// What is stuck: every queue with a consumer is to be empty, and all of them when clients consume from all; who reads a stream
    /// is to have had all of it.
    fn stuck(&self) -> Option<String> {
        if self.common.level != Level::Broker {
            return None;
        }
        let phase = *self.phase.lock();
        let hosts = self.nodes.iter().filter_map(|node| {
            let life = node.life.as_ref()?;
            life.host.lock().clone()?.clients().cloned()
        });
        let clients: Vec<_> = hosts.collect();
        for group in &self.common.groups {
            if let Some(unread) = self.judge.unread(*group) {
                return Some(unread);
            }
            let live = self.judge.live(*group).into_iter();
            for ((queue, seq), id) in live.filter(|((queue, _), _)| !is_stream(*queue)) {
                let consumers: usize = clients.iter().map(|c| c.consumers(*group, queue)).sum();
                if phase == Phase::Drain || consumers > 0 {
                    return Some(format!(
                        "message {id} ({queue}:{seq}) waits, and there are {consumers} consumers"
                    ));
                }
            }
        }
        None
    }

    /// What keeps the cluster from being well.
    fn ails(&self) -> Option<String> {
        if let Some(node) = current_change(self.view.topology()) {
            return Some(format!("node {} is {:?}", node.id, node.state));
        }
        if let Some(id) = self.lost.first() {
            return Some(format!("node {id} lost its logs and does not vote again"));
        }
        let there = |node: &&Node| !self.view.has_forgotten(node.id);
        for (at, group) in self.common.groups.iter().enumerate() {
            let last = self.judge.last_applied(*group);
            let mut leaders = 0;
            let mut digests = Vec::new();
            for node in self.nodes.iter().filter(there) {
                let groups = self.groups(node.id);
                let Some(state) = groups.get(at) else {
                    return Some(format!("node {} has not started group {group}", node.id));
                };
                leaders += usize::from(state.leads().is_some());
                let raft = state.raft();
                let applied = raft.map_or(0, |raft| {
                    let metrics = raft.raft().data_metrics();
                    let metrics = openraft::rt::WatchReceiver::borrow_watched(&metrics);
                    metrics.last_applied.map_or(0, |id| id.index)
                });
                if applied < last {
                    let id = node.id;
                    return Some(format!(
                        "node {id} has applied {applied} of {last} in {group}"
                    ));
                }
                digests.push(state.digest());
            }
            if leaders != 1 {
                return Some(format!("group {group} has {leaders} leaders"));
            }
            if digests.windows(2).any(|two| two[0] != two[1]) {
                return Some(format!("group {group} differs"));
            }
        }
        for node in self.nodes.iter().filter(there) {
            let clients = node.life.as_ref().map(|life| life.clients.lock().clone());
            if !clients.iter().flatten().all(|client| client.is_idle()) {
                let host = node.life.as_ref().and_then(|life| life.host.lock().clone());
                let waits = host.and_then(|host| host.clients()?.waits());
                return Some(format!("node {} waits: {waits:?}", node.id));
            }
        }
        let repairs = self.common.repairs.as_ref();
        repairs.and_then(|r| r.ails()).or_else(|| self.stuck())
    }

    /// Every node can read what lives, and nothing else is there.
    fn everything_is_readable(&self) {
        // One that was removed may not have ended yet.
        let there = |node: &&Node| !self.view.has_forgotten(node.id);
        for node in self.nodes.iter().filter(there) {
            for state in self.groups(node.id).iter().filter(|s| !s.is_outside()) {
                let (id, group) = (node.id, state.group());
                let mut found: BTreeMap<(QueueId, Seq), u64> = BTreeMap::new();
                match snapshot::messages(state.store(), &state.replica()) {
                    Ok(messages) => {
                        for (queue, stored) in messages {
                            let message = id_of(stored.message.content().3).unwrap_or(0);
                            found.insert((queue, stored.seq), message);
                        }
                    }
                    Err(error) => self
                        .judge
                        .fail(format_args!("node {id} group {group}: {error}")),
                }
                let live = self.judge.live(group);
                if found != live {
                    let differs = live.iter().find(|(at, id)| found.get(at) != Some(id));
                    let there = differs.and_then(|(at, _)| found.get(at));
                    let more = found.iter().find(|(at, _)| !live.contains_key(at));
                    self.judge.fail(format_args!(
                        "node {id} group {group} holds other messages than its log: {differs:?} is {there:?}, and {more:?}"
                    ));
                }
            }
        }
    }
}

/// What a seed decides before anything happens.
struct Plan {
    level: Level,
    nodes: u64,
    groups: Vec<GroupId>,
    kinds: Vec<Kind>,
    /// Faults begin when every group has a leader.
    led_first: bool,
    lasts_ms: u64,
    pause_ms: u64,
    load: (u64, u64),
    log_keep_bytes: u64,
    changes: u64,
}

impl Plan {
    fn new(level: Level, random: &mut Random) -> Plan {
        let transient = random.one_in(4);
        let groups = match (transient, random.one_in(2)) {
            (true, _) => vec![MIRRORED_DURABLE, MIRRORED_TRANSIENT],
            (false, true) => vec![MIRRORED_DURABLE, MIRRORED_DURABLE + 1],
            (false, false) => vec![MIRRORED_DURABLE],
        };
        let changes = if random.one_in(3) {
            random.between(1, 4)
        } else {
            0
        };
        let groups = match level {
            Level::Metadata => vec![METADATA_GROUP],
            _ => groups,
        };
        let possible = Kind::ALL.into_iter().filter(|kind| {
            let lost = transient && level == Level::Model && *kind == Kind::PowerOfAll;
            !lost && (changes > 0 || !kind.changes_members())
        });
        let share = random.between(2, 6);
        let mut kinds: Vec<Kind> = possible.filter(|_| random.below(6) < share).collect();
        if kinds.is_empty() {
            kinds.push(Kind::Kill);
        }
        // Many short histories and few long ones: most of what goes wrong needs few faults, close together.
        let (led_first, lasts_ms, pause_ms) = match random.one_in(5) {
            true => (
                random.one_in(4),
                random.skewed(1500, 8000),
                random.skewed(40, 800),
            ),
            false => (
                !random.one_in(4),
                random.skewed(300, 1600),
                random.skewed(20, 300),
            ),
        };
        Plan {
            level,
            nodes: if random.one_in(6) { 5 } else { 3 },
            groups,
            kinds,
            led_first,
            lasts_ms,
            pause_ms,
            load: (random.skewed(20, 500), random.skewed(10, 500)),
            log_keep_bytes: if random.one_in(2) { 0 } else { 20_000 },
            changes,
        }
    }
}

/// Runs a seed; `loud` prints everything that happens.
///
/// # Errors
/// Something was seen that must not be.
pub fn run(level: Level, seed: u64, loud: bool) -> Result<Report, Box<Violation>> {
    name_seed_in_panics(seed);
    let mut runtime = NodeRuntime::with_seed(seed);
    runtime.block_on(simulate(level, seed, loud, None, None, None))
}

/// Runs a seed of the broker's level in which messages have deduplication keys, and clients resend
/// them through any node.
///
/// # Errors
/// As for [`run`].
pub fn run_resends(seed: u64, loud: bool) -> Result<Report, Box<Violation>> {
    name_seed_in_panics(seed);
    NodeRuntime::with_seed(seed).block_on(async {
        let mut judge = Judge::new(loud);
        judge.resends = Some(Resends::default());
        simulate_with(judge, Level::Broker, seed, None, None, None).await
    })
}

/// Runs a seed of the broker's level in which nothing fails, but something is slow.
///
/// # Errors
/// An invariant does not hold.
pub fn run_slow(slowness: Slowness, seed: u64, loud: bool) -> Result<Report, Box<Violation>> {
    name_seed_in_panics(seed);
    let mut runtime = NodeRuntime::with_seed(seed);
    runtime.block_on(simulate(
        Level::Broker,
        seed,
        loud,
        Some(slowness),
        None,
        None,
    ))
}

/// Runs a seed of the broker's level in which `sickness` happens to the disks.
///
/// # Errors
/// As for [`run`].
pub fn run_repair(sickness: Sickness, seed: u64, loud: bool) -> Result<Report, Box<Violation>> {
    name_seed_in_panics(seed);
    let mut runtime = NodeRuntime::with_seed(seed);
    runtime.block_on(simulate(
        Level::Broker,
        seed,
        loud,
        None,
        Some(sickness),
        None,
    ))
}

thread_local! {
    static SEED: Cell<u64> = const { Cell::new(0) };
}

/// A panic anywhere says which seed it was. One of the runtime itself (tasks that go round without time passing) is under its lock,
/// and would stay there: it ends the process.
fn name_seed_in_panics(seed: u64) {
    static HOOK: Once = Once::new();
    SEED.set(seed);
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            before(info);
            eprintln!("seed {}", SEED.get());
            let text = info.payload().downcast_ref::<String>();
            if text.is_some_and(|text| text.starts_with("rt-sim:")) {
                std::process::exit(101);
            }
        }));
    });
}

async fn simulate(
    level: Level,
    seed: u64,
    loud: bool,
    slowness: Option<Slowness>,
    sickness: Option<Sickness>,
    episode: Option<sick::Episode>,
) -> Result<Report, Box<Violation>> {
    simulate_with(Judge::new(loud), level, seed, slowness, sickness, episode).await
}

async fn simulate_with(
    judge: Judge,
    level: Level,
    seed: u64,
    slowness: Option<Slowness>,
    sickness: Option<Sickness>,
    episode: Option<sick::Episode>,
) -> Result<Report, Box<Violation>> {
    let mut random = Random::new(seed);
    let mut plan = Plan::new(level, &mut random);
    if episode.is_some() {
        plan.clear_for_episode();
    }
    if slowness.is_some() {
        (plan.nodes, plan.groups) = (3, vec![MIRRORED_DURABLE]);
        (plan.led_first, plan.lasts_ms) = (false, 0);
    }
    if let Some(sickness) = sickness {
        plan.groups.retain(|group| is_durable(*group));
        (plan.kinds, plan.led_first, plan.changes) = (repair::KINDS.to_vec(), true, 0);
        plan.load.0 = plan.load.0.clamp(50, 150);
        plan.lasts_ms = plan.lasts_ms.min(1000);
        if sickness == Sickness::BitOnEachNode {
            // A node that must give up its log for a snapshot also gives up its good copies.
            plan.log_keep_bytes = 1 << 30;
        }
    }
    let judge = Arc::new(judge);
    let net = Net::new(random.fork(), Arc::clone(&judge));
    let directory = Directory::founded(1..=plan.nodes);
    let directory = Arc::new(match level {
        Level::Metadata => directory.decided(),
        _ => directory,
    });
    let mut world = World {
        nodes: (1..=plan.nodes).map(Node::new).collect(),
        net,
        judge: Arc::clone(&judge),
        random,
        undos: Vec::new(),
        view: View::of(&directory),
        lost: BTreeSet::new(),
        armed: BTreeSet::new(),
        changes: plan.changes,
        looked_ms: 0,
        sick: sick::SickNodes::new(seed),
        common: Arc::new(Common {
            level: plan.level,
            groups: plan.groups,
            founders: (1..=plan.nodes).collect(),
            directory,
            load: plan.load,
            log_keep_bytes: plan.log_keep_bytes,
            truth: Arc::new(Truth::new(&judge)),
            repairs: sickness.map(|sickness| Arc::new(Repairs::new(sickness))),
        }),
        phase: Arc::new(Mutex::new(Phase::Busy)),
    };
    let truth = Arc::clone(&world.common.truth);
    judge.note(format_args!(
        "{} nodes, groups {:?}, {:?} for {} ms, one each {} ms",
        plan.nodes, world.common.groups, plan.kinds, plan.lasts_ms, plan.pause_ms
    ));
    for node in 1..=plan.nodes {
        world.start(node);
    }
    if let Some(slowness) = slowness {
        world.play(slowness).await;
    }
    let mut faults: BTreeMap<Kind, u64> = BTreeMap::new();
    // Faults from the start on, in some runs.
    while plan.led_first && judge.failure().is_none() && judge.now_ms() < HEAL_MS && !world.is_led()
    {
        world.pass(100).await;
    }
    if let Some(repairs) = world.common.repairs.clone() {
        world.sicken(&repairs).await;
    }
    if let Some(episode) = episode {
        world.play_episode(episode).await;
    }
    let until = judge.now_ms() + plan.lasts_ms;
    while judge.now_ms() < until && judge.failure().is_none() {
        let pause = world.random.skewed(plan.pause_ms / 4, plan.pause_ms * 4);
        world.pass(pause).await;
        world.maybe_raise_alarm();
        if let Some(kind) = world.random.pick(&plan.kinds).copied() {
            *faults.entry(kind).or_default() += 1;
            world.inflict(kind).await;
        }
    }
    world.heal().await;
    let healing = judge.now_ms();
    // Clients go on for a moment, and are served.
    world.pass(300).await;
    *world.phase.lock() = Phase::Quiet;
    world.be_well(healing + HEAL_MS).await;
    if plan.level == Level::Broker {
        *world.phase.lock() = Phase::Drain;
        world.be_well(judge.now_ms() + HEAL_MS).await;
    }
    let healed_ms = judge.now_ms() - healing;
    if judge.failure().is_none() {
        judge.nothing_is_lost();
        world.everything_is_readable();
        truth.all_is_there(|node| !world.view.has_forgotten(node));
    }
    world.end_all().await;
    if let Some(what) = judge.failure() {
        return Err(Box::new(Violation {
            level,
            seed,
            what,
            recent: judge.recent(),
        }));
    }
    let groups = &world.common.groups;
    Ok(Report {
        trace: judge.trace(),
        messages: judge.counts(),
        deliveries: judge.deliveries(),
        resent: judge.resends.as_ref().map_or(0, Resends::count),
        changes: truth.answered_count(),
        entries: groups.iter().map(|group| judge.last_applied(*group)).sum(),
        snapshots: world.net.snapshots(),
        healed_ms,
        faults,
    })
}
