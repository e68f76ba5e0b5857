//! Counts the work of one message and of one call, on a standalone node and on three nodes.
//!
//! The scheduler, the network and the disks are *steady* here: they add no random delay. The counts
//! therefore depend on the program, and not on the machine. `tests/growth/budgets.py` runs this
//! under Valgrind, and compares the counts with their budgets.

mod loads;
pub(crate) mod meter;

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use serde_json::json;

use crate::kernel::{self, Process, Scheduling};
use crate::network::{self, Network};
use crate::random::Random;
use crate::trace;
use crate::world::{NodeIndex, Plan, World};
use loads::{Clients, LOADS, Load};

const CLUSTER: &[NodeIndex] = &[1, 2, 3];
const STANDALONE: &[NodeIndex] = &[4];
/// Clusters of larger hosts, with their workers. They run only the calls.
const LARGER: [(&[NodeIndex], usize); 2] = [(&[5, 6, 7], 4), (&[8, 9, 10], 16)];
const NODES: usize = 10;
/// The time in which a new cluster spreads its leaders.
const SETTLE_MS: u64 = 12_000;
/// A load begins at a multiple of this time. It then meets the same timers, however long the
/// earlier steps took.
const PERIOD_MS: u64 = 1000;
const RUN_TIMEOUT_MS: u64 = 180_000;
/// Each load is measured this often. The reader takes the least work, which leaves out timers.
const SAMPLES: usize = 4;

/// Prints a line of JSON for each load, and exits.
pub(crate) fn run(seed: u64, counters: &Path) -> ! {
    let mut random = Random::new(seed);
    kernel::os::seed_entropy(random.fork());
    meter::install(File::open(counters).expect("the meter's counters"));
    leveret_tls::poll_at_least_every(Duration::MAX);
    let order = random.fork();
    Process::new(0, None).spawn(async move {
        let world = World::new(Plan::with_defaults(NODES), random);
        network::with(Network::make_steady);
        world.clone().spawn(async move {
            measure_all(&world, "one node", STANDALONE, &LOADS[..3]).await;
            measure_all(&world, "three nodes", CLUSTER, &LOADS).await;
            let first_call = LOADS.partition_point(|load| !load.has_reply);
            for (nodes, workers) in LARGER {
                for &node in nodes {
                    world.configure(node, "leveret.worker_threads", workers);
                }
                let title = format!("three nodes with {workers} workers");
                measure_all(&world, &title, nodes, &LOADS[first_call..]).await;
            }
            kernel::os::exit()
        });
        kernel::sleep(RUN_TIMEOUT_MS).await;
        trace::fail("the run does not end", "a load waits for a node");
    });
    kernel::run(Scheduling::STEADY, order)
}

async fn measure_all(world: &World, title: &str, nodes: &'static [NodeIndex], loads: &[Load]) {
    for &node in nodes {
        world.hardware(node).make_steady();
        if nodes.len() > 1 {
            world.set_node_list(node, nodes);
        }
        world.start(node);
    }
    let is_serving = || nodes.iter().all(|node| world.is_listening(*node));
    world.wait_until(u64::MAX, is_serving).await;
    world.sleep(SETTLE_MS).await;
    for load in loads {
        let samples = measure(world, nodes, load).await;
        let (name, operations) = (format!("{title}: {}", load.name), load.rounds * load.batch);
        let line = json!({"name": name, "operations": operations, "samples": samples});
        println!("{line}");
    }
    nodes.iter().for_each(|node| world.kill(*node));
}

async fn measure(world: &World, nodes: &'static [NodeIndex], load: &Load) -> Vec<meter::Work> {
    let (mut clients, mut samples) = (Clients::open(world, nodes, load).await, Vec::new());
    let start_ms = (world.now_ms() + PERIOD_MS / 2).next_multiple_of(PERIOD_MS);
    world.sleep(start_ms - world.now_ms()).await;
    for _ in 0..=SAMPLES {
        meter::start(nodes);
        for _ in 0..load.rounds {
            clients.round(load).await;
            world.sleep(1).await;
        }
        samples.push(meter::finish());
    }
    clients.close().await;
    // The first sample fills the caches, and wakes the groups.
    samples.split_off(1)
}
