//! The operator: runs the procedures of the manual, with the real commands, while faults are active.
//!
//! A command may fail during a fault, and the operator repeats it. Each procedure must complete in
//! bounded time once the faults end. One procedure on nodes, one on data, one on replicas and one
//! on messages can run at the same time.

mod archive;
mod backup;
mod commands;
mod max_bytes;
mod messages;
mod migration;
mod next_step;
mod nodes;
mod one_queue;
mod upkeep;

use std::cell::RefCell;
use std::rc::Rc;

use leveret_cluster::version;

use crate::random::Random;
use crate::world::{DisturbanceKind, HTTP_IP, NodeIndex, Plan, Role, World};
use crate::{logs, trace};
use archive::Archive;
pub(crate) use backup::run_tool;
pub(crate) use commands::{check_mirrors, ctl, message_tool, message_tool_with, plan_of};
use migration::Migration;
pub(crate) use next_step::restart_if_safe;

const NODES_MAX: usize = 7;
/// The time within which a repeated step must succeed after the faults have ended.
const STEP_TIMEOUT_MS: u64 = 120_000;
/// That time after a cancelled move. If an alarm caused it, its node gets no replica for 300 s.
const BACKOFF_TIMEOUT_MS: u64 = 330_000;
const RETRY_MS: u64 = 300;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Join,
    Forget,
    Drain,
    RollingRestart,
    Backup,
    Restore,
    Reclaim,
    Scrub,
    Replicas,
    Finalize,
    Messages,
    MaxBytes,
}

use Operation::*;

/// The operations of each list run one after the other.
const LANES: [&[Operation]; 4] = [
    &[Join, Forget, Drain, RollingRestart],
    &[Backup, Restore, Reclaim, Scrub],
    &[Replicas, Finalize, MaxBytes],
    &[Messages],
];

/// The coverage names that a long run must reach.
pub(crate) fn expected() -> Vec<String> {
    let names = [
        &nodes::OUTCOMES[..],
        &backup::OUTCOMES,
        &one_queue::OUTCOMES,
        &upkeep::OUTCOMES,
        &max_bytes::OUTCOMES,
        &messages::OUTCOMES,
        &migration::OUTCOMES,
    ]
    .concat();
    names
        .iter()
        .map(|name| format!("operation: {name}"))
        .collect()
}

/// The operations of one seed.
pub(crate) struct Operator {
    operations: Vec<Operation>,
    archive: Archive,
    /// The last complete backup of all virtual hosts.
    backup: RefCell<Option<backup::Backup>>,
    /// Whether a live migration runs beside the operations.
    migrates: bool,
    migration: RefCell<Option<Migration>>,
}

impl Operator {
    pub(crate) fn draw(random: &mut Random, plan: &mut Plan) -> Rc<Operator> {
        let mut operations = LANES.concat();
        random.shuffle(&mut operations);
        operations.truncate(random.choose([0, 0, 0, 1, 1, 2, 2, 3, 4, 7]));
        if plan.nodes == 1 && random.one_in(2) {
            operations.push(Join);
        }
        if operations.contains(&Join) {
            plan.spares = (NODES_MAX - plan.nodes).min(2);
        }
        // The last machine is the target of the final restore.
        plan.spares += usize::from(operations.contains(&Backup));
        if operations.contains(&Finalize) {
            plan.version = version::OLDEST_SERVED;
            version::set_initial(plan.version);
        }
        let migrates = random.one_in(6);
        if migrates {
            plan.set(HTTP_IP, "0.0.0.0");
        }
        let operator = Operator {
            operations,
            archive: Archive::default(),
            backup: RefCell::default(),
            migrates,
            migration: RefCell::default(),
        };
        plan.has_single_replicas |= operator.has_archive()
            || operator
                .operations
                .iter()
                .any(|it| matches!(it, Replicas | Messages));
        Rc::new(operator)
    }

    fn has_archive(&self) -> bool {
        self.operations
            .iter()
            .any(|it| matches!(it, Backup | Restore | Reclaim))
    }

    fn procedure(self: &Rc<Self>, world: &World) -> Procedure {
        Procedure {
            operator: Rc::clone(self),
            world: world.clone(),
            random: RefCell::new(world.random()),
        }
    }

    pub(crate) async fn prepare(self: &Rc<Self>, world: &World) {
        world.note(format_args!("operations: {:?}", self.operations));
        if self.has_archive() {
            self.procedure(world).create_archive().await;
        }
        if self.operations.contains(&Messages) {
            self.procedure(world).create_letters_vhost().await;
        }
        if self.migrates {
            let migration = Box::pin(Migration::prepare(self.procedure(world))).await;
            self.migration.replace(Some(migration));
        }
    }

    /// Starts operations until the faults end, and returns when all are complete.
    pub(crate) async fn run(self: &Rc<Self>, world: &World) {
        let migration = self.migration.take().map(|it| world.spawn(it.run()));
        for lane in LANES.map(|lane| world.spawn(self.procedure(world).run_lane(lane))) {
            lane.await;
        }
        if let Some(migration) = migration {
            migration.await;
        }
    }

    pub(crate) async fn verify(self: &Rc<Self>, world: &World) {
        let procedure = self.procedure(world);
        procedure.verify_members().await;
        if self.has_archive() {
            procedure
                .verify_archive(procedure.member(), &self.archive.expected())
                .await;
        }
        if let Some(backup) = self.backup.take() {
            procedure.restore_on_spare(backup).await;
        }
    }
}

/// The context of a running operation.
struct Procedure {
    operator: Rc<Operator>,
    world: World,
    random: RefCell<Random>,
}

impl Procedure {
    async fn run_lane(self, lane: &[Operation]) {
        let mut operations = self.operator.operations.clone();
        operations.retain(|operation| lane.contains(operation));
        while let Some(operation) = self.pick(&operations) {
            self.pause(self.world.plan().fault_ms / 2).await;
            if self.world.has_faults_ended() {
                return;
            }
            self.world.note(format_args!("operator: {operation:?}"));
            match operation {
                Join => self.add_node().await,
                Forget => self.remove_node().await,
                Drain => self.drain(self.member()).await,
                RollingRestart => self.restart_all().await,
                Backup => self.back_up_all().await,
                Restore => self.restore().await,
                Reclaim => self.reclaim().await,
                Scrub => self.scrub().await,
                Replicas => self.change_replicas().await,
                Finalize => self.finalize().await,
                MaxBytes => self.limit_bytes().await,
                Messages => Box::pin(self.sort_letters()).await,
            }
        }
    }

    fn pick<T: Clone>(&self, of: &[T]) -> Option<T> {
        self.random.borrow_mut().pick(of).cloned()
    }

    fn below(&self, bound: u64) -> u64 {
        self.random.borrow_mut().below(bound)
    }

    fn one_in(&self, of: u64) -> bool {
        self.below(of) == 0
    }

    /// A random member, or the first node while a fault replaces the only one.
    fn member(&self) -> NodeIndex {
        self.pick(&self.world.with_roles(&[Role::Member]))
            .unwrap_or(1)
    }

    /// Waits for a random time below `ms`, or until the faults end.
    async fn pause(&self, ms: u64) {
        self.world
            .wait_until(self.below(ms), || self.world.has_faults_ended())
            .await;
    }

    /// Lets the checks expect that the clients of `node` are disturbed, until the result is dropped.
    fn planned(&self, node: NodeIndex) -> impl Drop {
        self.world.disturb(Some(node), DisturbanceKind::Planned)
    }

    fn completed(&self, outcome: &str) {
        self.world
            .note(format_args!("operator: completed {outcome}"));
        self.world.reached(&format!("operation: {outcome}"));
    }

    /// Repeats `step` until it succeeds. Fails the run if that takes too long without faults.
    async fn insist<T>(&self, name: &str, mut step: impl AsyncFnMut() -> Result<T, String>) -> T {
        let (world, mut healed_ms) = (&self.world, None);
        loop {
            if world.has_faults_ended() {
                healed_ms.get_or_insert(world.now_ms());
            }
            let timeout_ms = if trace::has_reached(logs::CANCELLED_MOVE) {
                BACKOFF_TIMEOUT_MS
            } else {
                STEP_TIMEOUT_MS
            };
            // One attempt can take minutes, and `forget_cluster_node` may need a second one.
            let is_last = healed_ms.is_some_and(|ms| world.now_ms() > ms + timeout_ms);
            match step().await {
                Ok(output) => return output,
                Err(error) if is_last => {
                    world.fail(&format!("the operator cannot {name}"), error);
                }
                Err(_) => world.sleep(RETRY_MS).await,
            }
        }
    }

    async fn ctl(&self, node: NodeIndex, words: &[&str]) -> Result<String, String> {
        ctl(&self.world, node, words).await
    }

    /// Repeats a command on random members until it succeeds.
    async fn insist_on(&self, words: &[&str]) -> String {
        self.insist(&format!("run {}", words[0]), async || {
            self.ctl(self.member(), words).await
        })
        .await
    }
}
