//! One run: draws a plan, starts the nodes, injects faults under load, heals, and verifies.

use std::backtrace::Backtrace;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::checks::ledger;
use crate::faults::Faults;
use crate::kernel::{self, Process, Scheduling};
use crate::operator::Operator;
use crate::random::Random;
use crate::runner::Options;
use crate::workload::Workload;
use crate::world::{Plan, World};
use crate::{disk, formation, logs, table, trace};

/// Simulated time within which all members must listen, while there are no faults.
const START_TIMEOUT_MS: u64 = 60_000;
/// Simulated time within which a run must end, unless a backlog is still draining.
const RUN_TIMEOUT_MS: u64 = 600_000;
/// Simulated time within which a run beyond that limit must deliver a further message, or end.
const PROGRESS_TIMEOUT_MS: u64 = 120_000;
/// Simulated time between two checks of the processor time.
const CPU_CHECK_MS: u64 = 100;
/// Real time after which a single poll counts as an endless loop or a deadlock.
const POLL_TIMEOUT_S: u64 = 120;
/// The memory of a run, without its disks.
const MEMORY_BYTES_MAX: u64 = 2 << 30;

/// Runs `seed`, prints its outcome and exits.
pub(crate) fn run(seed: u64, options: Options) -> ! {
    let mut random = Random::new(seed);
    kernel::os::seed_entropy(random.fork());
    trace::set_printed(options.trace);
    logs::install(options.log);
    if !options.table {
        ledger::install();
    }
    std::panic::set_hook(Box::new(move |panic| {
        if options.trace {
            trace::print(Backtrace::force_capture());
        }
        let place = panic.location().map(ToString::to_string);
        let report = panic.to_string();
        // The first line repeats the location.
        let message = report.split_once('\n').map_or(&*report, |(_, rest)| rest);
        trace::fail(&format!("panic at {}", place.unwrap_or_default()), message);
    }));
    std::thread::spawn(watch_progress);
    // The certificate watcher is a real thread. Its polls would compete with a node for locks.
    leveret_tls::poll_at_least_every(Duration::MAX);
    Process::new(0, None).spawn(limit_cpu(options.seed_cpu_seconds));
    let mut order = random.fork();
    Process::new(0, None).spawn(async move {
        if options.table {
            table::start(seed, options.cell.as_deref(), random);
            kernel::sleep(RUN_TIMEOUT_MS).await;
            trace::fail("the run does not end", "a cell waits without a timeout");
        }
        let is_unrestricted = options.faults.is_none() && options.features.is_empty();
        if options.formation || is_unrestricted && seed.is_multiple_of(formation::SEED_INTERVAL) {
            return formation::start(random);
        }
        let mut plan = Plan::draw(&mut random);
        let operator = Operator::draw(&mut random.fork(), &mut plan);
        let workload = Workload::draw(&mut random.fork(), &mut plan, &options.features);
        let faults = Faults::draw(&mut random.fork(), &plan, options.faults.as_deref());
        workload.has_true_clocks.set(!faults.steps_clocks());
        trace::note(format_args!("{plan:?}, {faults:?}"));
        let world = World::new(plan, random);
        workload.configure(&world);
        let time_limit = limit_time(world.clone(), workload.clone());
        world.clone().spawn(async move {
            for node in world.members() {
                if !world.is_standalone() {
                    world.set_node_list(node, &world.members());
                }
                world.start(node);
            }
            await_members(&world, "the nodes do not start").await;
            workload.move_backlogs(&world).await;
            operator.prepare(&world).await;
            workload.prepare(&world).await;
            tokio::join!(
                faults.run(&world),
                operator.run(&world),
                workload.run(&world)
            );
            await_members(&world, "a node does not return").await;
            workload.verify(&world).await;
            ledger::close();
            operator.verify(&world).await;
            world.check_damage_reports();
            trace::finish(None);
        });
        time_limit.await;
    });
    kernel::run(Scheduling::draw(&mut order), order)
}

async fn await_members(world: &World, check: &str) {
    let absent = || {
        world
            .members()
            .into_iter()
            .find(|node| !world.is_listening(*node))
    };
    world
        .wait_until(START_TIMEOUT_MS, || absent().is_none())
        .await;
    if let Some(node) = absent() {
        world.fail(check, format_args!("n{node} does not listen"));
    }
}

/// Ends a run that waits forever. A backlog that has to expire through a short queue can take
/// longer than [`RUN_TIMEOUT_MS`], so the run continues while messages arrive or the queues shrink.
async fn limit_time(world: World, workload: Rc<Workload>) {
    kernel::sleep(RUN_TIMEOUT_MS - PROGRESS_TIMEOUT_MS).await;
    loop {
        let before = workload.progress();
        kernel::sleep(PROGRESS_TIMEOUT_MS).await;
        if !world.has_faults_ended() || workload.progress() == before {
            trace::fail("the run does not end", "a task waits without a timeout");
        }
    }
}

/// Ends a run whose tasks keep each other busy. It could take hours to reach [`RUN_TIMEOUT_MS`].
async fn limit_cpu(seconds: u64) {
    while kernel::os::cpu_ms() / 1000 < seconds {
        kernel::sleep(CPU_CHECK_MS).await;
    }
    let polls = kernel::STEPS.load(Ordering::Relaxed);
    trace::fail(
        "the run does not end",
        format_args!("{polls} polls used up {seconds} s of processor time"),
    );
}

/// Ends a run that is stuck in one poll, or that allocates without bound.
fn watch_progress() {
    let (mut last_steps, mut stuck_s) = (0, 0);
    loop {
        std::thread::sleep(Duration::from_secs(1));
        let steps = kernel::STEPS.load(Ordering::Relaxed);
        stuck_s = if steps == last_steps { stuck_s + 1 } else { 0 };
        last_steps = steps;
        if stuck_s > POLL_TIMEOUT_S {
            trace::fail("a poll does not return", format_args!("poll {steps}"));
        }
        // A simulated disk holds each byte twice, as written and as durable. Its peak counts,
        // because the allocator keeps the memory of removed files.
        let disks = disk::PEAK_BYTES.load(Ordering::Relaxed);
        let memory = kernel::os::resident_bytes();
        if memory > MEMORY_BYTES_MAX + 2 * disks.min(MEMORY_BYTES_MAX) {
            trace::fail(
                "the run uses too much memory",
                format_args!("{memory} bytes at poll {steps}; the disks had up to {disks}"),
            );
        }
    }
}
