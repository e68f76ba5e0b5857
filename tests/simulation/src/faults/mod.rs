//! Draws a seed's kinds of faults, and injects them at random times.
//!
//! Each fault is a task that does harm, waits, and undoes it, so faults overlap freely. Only those
//! that destroy data exclude each other, because no guarantee covers the loss of every copy.

mod damage;
mod data_loss;
mod links;
mod machine;

use std::cell::Cell;
use std::rc::Rc;

use leveret_storage::disk::sim::SimDisk;

use crate::random::Random;
use crate::trace;
use crate::world::{DisturbanceKind, NodeIndex, Plan, Role, World};

/// The time for clients to reconnect between serial faults.
const RECOVERY_MS: u64 = 500;

macro_rules! kinds {
    ($($kind:ident $name:literal,)*) => {
        /// A kind of fault. `docs/internals/simulation.md` describes each.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Kind {
            $($kind,)*
        }

        impl Kind {
            pub(crate) const ALL: [Kind; [$($name),*].len()] = [$(Kind::$kind),*];

            pub(crate) fn name(self) -> &'static str {
                [$($name),*][self as usize]
            }
        }
    };
}

kinds! {
    Kill "kill",
    Restart "restart",
    PowerCut "power-cut",
    Blackout "blackout",
    Freeze "freeze",
    Partition "partition",
    Flap "flap",
    Reject "reject",
    Reset "reset",
    SlowLink "slow-link",
    SlowDisk "slow-disk",
    StalledDisk "stalled-disk",
    FullDisk "full-disk",
    FailingDisk "failing-disk",
    Memory "memory",
    ClockStep "clock-step",
    LostDisk "lost-disk",
    OlderCopy "older-copy",
    Damage "damage",
}

/// The coverage names that a long run must reach.
pub(crate) fn expected() -> Vec<String> {
    let kinds = Kind::ALL.map(|kind| format!("fault: {}", kind.name()));
    let shapes = links::Shape::ALL.map(|shape| format!("fault: partition, {shape:?}"));
    let damages = damage::Damage::ALL.map(|damage| format!("fault: damage, {damage:?}"));
    [&kinds[..], &shapes, &damages].concat()
}

/// Whether a fault may have left a node with a message that it cannot read, or with an older copy
/// of a queue. A `basic.get` then rightly finds nothing.
pub(crate) fn may_have_failed_reads() -> bool {
    [
        Kind::FailingDisk,
        Kind::LostDisk,
        Kind::OlderCopy,
        Kind::Damage,
    ]
    .iter()
    .any(|kind| trace::has_reached(&format!("fault: {}", kind.name())))
}

/// The faults of one seed.
#[derive(Debug)]
pub(crate) struct Faults {
    kinds: Vec<Kind>,
    /// The longest pause between two faults.
    interval_ms: u64,
    /// The share of the faults that hit a node right after it has done something rare.
    follows_permille: u64,
    /// The share of the faults that hit the same node as the one before.
    repeats_permille: u64,
    /// Each fault ends before the next pause, so that it meets clients that are at work.
    is_serial: bool,
    /// A last fault that no later one interrupts. It outlasts the timeouts of the node's peers.
    long_kind: Option<Kind>,
}

impl Faults {
    pub(crate) fn draw(random: &mut Random, plan: &Plan, allowed: Option<&[Kind]>) -> Faults {
        let mut kinds = Kind::ALL.to_vec();
        // These have many variants and exclude each other, so they need more seeds than the others.
        kinds.extend([Kind::Damage, Kind::OlderCopy]);
        if plan.nodes + plan.spares == 1 {
            kinds.retain(|kind| {
                !matches!(
                    kind,
                    Kind::Partition | Kind::Flap | Kind::Reject | Kind::LostDisk | Kind::OlderCopy
                )
            });
        }
        random.shuffle(&mut kinds);
        kinds.truncate(random.choose([0, 0, 1, 1, 2, 2, 3, 3, 4, 4, 6, 6, 9, Kind::ALL.len()]));
        // Failovers alone leave the most guarantees to check.
        let has_only_failovers = plan.nodes > 2 && random.one_in(4);
        if has_only_failovers {
            kinds = vec![random.choose([
                Kind::Kill,
                Kind::Freeze,
                Kind::Partition,
                Kind::Flap,
                Kind::Reject,
            ])];
            kinds.extend(random.one_in(3).then_some(Kind::SlowDisk));
        }
        kinds.retain(|kind| allowed.is_none_or(|allowed| allowed.contains(kind)));
        let interval_ms = random.skewed(400, 4000);
        let cuts_off = |kind: &Kind| matches!(kind, Kind::Freeze | Kind::Partition);
        let long_kind = kinds.iter().copied().find(cuts_off);
        Faults {
            long_kind: long_kind.filter(|_| plan.nodes > 2 && random.one_in(3)),
            kinds,
            interval_ms,
            follows_permille: random.choose([0, 300, 800]),
            repeats_permille: random.choose([0, 0, 800]),
            is_serial: has_only_failovers && random.one_in(2),
        }
    }

    pub(crate) fn steps_clocks(&self) -> bool {
        self.kinds.contains(&Kind::ClockStep)
    }

    /// Injects faults for the plan's time, and returns when all are undone or repaired.
    pub(crate) async fn run(&self, world: &World) {
        world.note("the faults begin");
        let (mut random, mut tasks) = (world.random(), Vec::new());
        let shared = Rc::new(Shared::default());
        let fault = |random: &mut Random, kind, node| Fault {
            world: world.clone(),
            random: random.fork(),
            shared: Rc::clone(&shared),
            kind,
            node,
            is_long: false,
            copy: None,
        };
        let (mut left_ms, mut last_node) = (world.plan().fault_ms, None);
        while left_ms > 0 {
            // Bursts hit the recovery from the previous fault.
            let longest = random.choose([100, self.interval_ms, self.interval_ms]);
            let pause_ms = random.between(0, longest).min(left_ms);
            let start_ms = world.now_ms();
            // A node that does something rare is the most likely to be in a short, untested state.
            let follows_event = random.permille(self.follows_permille);
            let event = async {
                world.sleep(pause_ms / 2).await;
                trace::rare_event().await
            };
            let busy = tokio::select! {
                node = event, if follows_event => Some(node),
                () = world.sleep(pause_ms * if follows_event { 2 } else { 1 }) => None,
            };
            left_ms = left_ms.saturating_sub(world.now_ms() - start_ms);
            world.wait_until(u64::MAX, || !shared.is_paused.get()).await;
            let mut targets = targets(world);
            let chosen = last_node
                .filter(|_| random.permille(self.repeats_permille))
                .or(busy);
            targets.retain(|node| chosen.is_none_or(|chosen| chosen == *node));
            if let (Some(&kind), Some(&node)) = (random.pick(&self.kinds), random.pick(&targets)) {
                last_node = Some(node);
                let task = world.spawn(fault(&mut random, kind, node).run());
                if self.is_serial {
                    task.await;
                    world.sleep(RECOVERY_MS).await;
                    left_ms = left_ms.saturating_sub((world.now_ms() - start_ms) / 3);
                } else {
                    tasks.push(task);
                }
            }
        }
        if let Some(kind) = self.long_kind {
            world.wait_until(u64::MAX, || !shared.is_paused.get()).await;
            if let Some(&node) = random.pick(&targets(world)) {
                let mut fault = fault(&mut random, kind, node);
                fault.is_long = true;
                fault.run().await;
            }
        }
        world.end_faults();
        for task in tasks {
            task.await;
        }
    }
}

fn targets(world: &World) -> Vec<NodeIndex> {
    world.with_roles(&[Role::Joining, Role::Member, Role::Leaving])
}

/// The state that the faults of a run share.
#[derive(Default)]
struct Shared {
    /// No new fault starts while this is set.
    is_paused: Cell<bool>,
    is_destroying_data: Cell<bool>,
    active: Cell<usize>,
}

/// One injection.
struct Fault {
    world: World,
    random: Random,
    shared: Rc<Shared>,
    kind: Kind,
    node: NodeIndex,
    is_long: bool,
    /// A snapshot of the node's disk, and the number of members at its time.
    copy: Option<(SimDisk, usize)>,
}

impl Fault {
    async fn run(mut self) {
        if self.world.has_faults_ended() {
            return;
        }
        self.shared.active.update(|count| count + 1);
        match self.kind {
            Kind::LostDisk | Kind::OlderCopy | Kind::Damage => self.destroy_data().await,
            _ => self.inject().await,
        }
        self.shared.active.update(|count| count - 1);
    }

    async fn inject(&mut self) {
        let (name, node) = (self.kind.name(), self.node);
        self.world.note(format_args!("fault: {name} on n{node}"));
        self.world.reached(&format!("fault: {name}"));
        // The world records the ends of processes by itself.
        let is_exit = matches!(self.kind, Kind::Kill | Kind::Restart);
        let _disturbing = (!is_exit).then(|| self.world.disturb(None, DisturbanceKind::Other));
        match self.kind {
            Kind::Kill => self.end_process(World::crash).await,
            Kind::PowerCut => self.end_process(World::cut_power).await,
            Kind::Restart => self.restart().await,
            Kind::Blackout => self.blackout().await,
            Kind::Freeze => self.freeze().await,
            Kind::Partition => self.partition().await,
            Kind::Flap => self.flap().await,
            Kind::Reject => self.reject().await,
            Kind::Reset => self.reset().await,
            Kind::SlowLink => self.slow_link().await,
            Kind::SlowDisk => self.slow_disk().await,
            Kind::StalledDisk => self.stall_disk().await,
            Kind::FullDisk => self.fill_disk().await,
            Kind::FailingDisk => self.fail_disk().await,
            Kind::Memory => self.use_memory().await,
            Kind::ClockStep => self.step_clock().await,
            Kind::LostDisk => self.lose_disk().await,
            Kind::OlderCopy => self.restore_older_copy().await,
            Kind::Damage => self.damage().await,
        }
    }

    /// Waits for a random duration: below the failure-detection timeout, near it, or far above.
    async fn last(&mut self) {
        let ms = match self.random.below(16) {
            _ if self.is_long => self.random.between(11_000, 15_000),
            0..5 => self.random.skewed(1, 700),
            5..10 => self.random.between(700, 1500),
            10..12 if self.world.plan().fault_ms > 15_000 => self.random.between(10_000, 14_000),
            10..15 => self.random.between(1500, 5000),
            _ => self.random.between(5000, 30_000),
        };
        self.wait(ms).await;
    }

    /// Waits for `ms`, or until the faults end.
    async fn wait(&self, ms: u64) {
        tokio::select! {
            () = self.world.sleep(ms) => {}
            () = self.world.faults_ended() => {}
        }
    }

    /// The fault's node with all others, with those of its zone, or with a random half.
    fn several_nodes(&mut self) -> Vec<NodeIndex> {
        let (mut nodes, zones) = (targets(&self.world), self.world.plan().zones);
        match self.random.below(3) {
            0 => {}
            1 if zones > 0 => nodes.retain(|node| node % zones == self.node % zones),
            _ => nodes.retain(|node| *node == self.node || self.random.one_in(2)),
        }
        nodes
    }

    /// Usually the fault's node alone.
    fn some_nodes(&mut self) -> Vec<NodeIndex> {
        if self.random.one_in(4) {
            self.several_nodes()
        } else {
            vec![self.node]
        }
    }
}
