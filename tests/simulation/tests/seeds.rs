//! Runs of the simulated cluster, one for each seed.
//!
//! - By default as many seeds of each level as are done in 60 s, with an upper bound; without optimisation (openraft checks itself after every step then)
//!   a few. The release profile is what `tests/run` uses.
//! - `LEVERET_SIM_SEEDS=20000`: so many, however long they take; `LEVERET_SIM_FIRST=5000`: from this one on.
//! - `LEVERET_SIM_SEED=17`: this one, with everything that happens printed. A failure prints the command.
//!
//! The code was broken on purpose, to see what is found, by which level, and by which seed from 1 on. `none`: 350 to 400 seeds of the level
//! passed, so those faults need more, or something else covers them, as is noted. Where nothing stands, the level was not run.
//!
//! | broken | found by | model | broker |
//! |---|---|---|---|
//! | a checkpoint does not wait for the journal | a node cannot read what lives | 8 | 118 |
//! | an append counts when it is written, before the sync | a leader lacks what was applied; no healing | 86 | 81 |
//! | the replica does not look at the numbers of sessions | a number is applied twice | 1 | 54 |
//! | a vote is answered before it is synced | two leaders in a term | 277 | 183 |
//! | a truncation leaves no record in the journal | a node does not open | 52 | 63 |
//! | a start takes all of its log for committed | an entry is two | 72 | 31 |
//! | a node that lost power keeps its epoch | it votes and lacks what it acknowledged | 12 | 3 |
//! | a segment is left behind without a sync | a node does not open | | 2 |
//! | a checkpoint is renamed before it is synced | a node does not open | | 2 |
//! | a snapshot is installed without its messages | a node cannot read what lives | | 79 |
//! | a node that was removed still counts | no healing | | 20 |
//! | a batch is said to be committed when it is taken | confirmed and in no log | | 2 |
//! | a new leader does not wait for claims | given to somebody while another holds it | | 2 |
//! | a new leader marks nothing as redelivered | given twice without the mark | | 2 |
//! | a session does not send again what is not committed | no healing | | 2 |
//! | a leader gives messages without a lease; delivers before its era's first entry is applied | each of the two does what the other is for | | none |
//! | what needs no acknowledgement is settled as it leaves the leader | its settle is committed, and it never came | | 30 |
//! | a repeated batch settles again | what it names is gone, unless it came back to the same consumer | | none |
//! | the four faults of `broker/tests/leader.rs` that seeds found | by seeds 268 to 1067 when they were new | | none |
//! | a session is not told that a leader gave it up | it is, by its next announcement | | none |
//!
//! The same for the metadata:
//!
//! | broken | found | by seed |
//! |---|---|---|
//! | an answer does not wait for the other nodes | they route without what was answered | 2 |
//! | a command is answered before it is committed | the same | 1 |
//! | a node applies a command in 50 not | its metadata differ | 1 |
//! | a checkpoint does not have how far sessions are | the same | 1 |
//! | a session does not send again what is not applied | no healing | 1 |
//! | a node always routes | it routes without what was answered | 2 |
//! | nobody waits for a node that only others hear | the same | 2 |
//! | what another client is declaring is answered at once | the same | 2 |
//! | a node that may route again does not wait until it is as far as the leader | the same | 79 |
//! | numbers of sessions are not looked at | one is applied twice | 13 |
//! | a node does not hear that it counts as down | its clients' exclusive queues are gone | 2 |
//! | sessions of earlier lives are kept; those of removed nodes | there are more than nodes | 1; 30 |
//! | a node routes for 3 s after it has asked | it routes without what was answered | 79 |
//! | one delete in 16 does nothing | what was deleted is there | 2 |
//! | a snapshot has no bindings; they are not read from it | they are gone | 2; 1 |
//! | a node goes on by the answers of a majority that is further; one asks the leader that not all wait for | | none of 350 |
//! | one other node's answer is enough; an unheard node is not given its second; an expiry takes the queue that came after; the three faults that seeds 1345, 2007 and 2421 found | | none of 150 |

use std::io::{self, Write};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use leveret_simulation::node::Level;
use leveret_simulation::repair::Sickness;
use leveret_simulation::run::placed::{NODES_MAX, run_placed};
use leveret_simulation::run::sick::{Episode, run_episode};
use leveret_simulation::run::{Report, Violation, run, run_repair, run_resends, run_slow};
use leveret_simulation::slow::Slowness;

/// Seeds of the default test at most.
fn seeds_max(level: Level) -> u64 {
    match level {
        _ if cfg!(debug_assertions) => 3,
        Level::Model => 4000,
        Level::Broker | Level::Metadata => 1000,
    }
}
/// The default test begins no further seed after so long.
const LASTS: Duration = Duration::from_secs(60);
/// The default number of seeds in which clients resend.
const RESEND_SEEDS: u64 = 40;
/// Each level has all cores to itself.
static ONE: Mutex<()> = Mutex::new(());

fn number(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    Some(
        value
            .parse()
            .unwrap_or_else(|_| panic!("{name} is not a number")),
    )
}

fn checked(level: Level, seed: u64) -> Report {
    match run(level, seed, false) {
        Ok(report) => report,
        Err(violation) => panic!("{violation}"),
    }
}

/// What came of all seeds.
#[derive(Default)]
struct Sum {
    done: u64,
    slowest_ms: u64,
    report: Report,
    violation: Option<Box<Violation>>,
}

/// A thread for each core; each takes the next seed.
fn all(level: Level, first: u64, count: u64, lasts: Option<Duration>) -> Sum {
    let (start, next) = (Instant::now(), AtomicU64::new(first));
    let (sum, over) = (Mutex::new(Sum::default()), AtomicBool::new(false));
    let work = || {
        while lasts.is_none_or(|lasts| start.elapsed() < lasts) && !over.load(Ordering::Relaxed) {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed - first >= count {
                return;
            }
            let result = run(level, seed, false);
            let mut sum = sum.lock().expect("no thread panics with it");
            match result {
                Ok(report) => {
                    sum.done += 1;
                    sum.slowest_ms = sum.slowest_ms.max(report.healed_ms);
                    sum.report.add(&report);
                }
                Err(violation) => {
                    over.store(true, Ordering::Relaxed);
                    sum.violation.get_or_insert(violation);
                }
            }
        }
    };
    let cores = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(work);
        }
    });
    sum.into_inner().expect("no thread panics with it")
}

fn seeds(level: Level) {
    let _one = ONE.lock();
    if let Some(seed) = number("LEVERET_SIM_SEED") {
        match run(level, seed, true) {
            Ok(report) => println!("{report:#?}"),
            Err(violation) => panic!("{violation}"),
        }
        return;
    }
    let asked = number("LEVERET_SIM_SEEDS");
    let first = number("LEVERET_SIM_FIRST").unwrap_or(1);
    let start = Instant::now();
    let lasts = asked.is_none().then_some(LASTS);
    let sum = all(
        level,
        first,
        asked.unwrap_or_else(|| seeds_max(level)),
        lasts,
    );
    if let Some(violation) = sum.violation {
        panic!("{violation}");
    }
    let (done, slowest) = (sum.done, sum.slowest_ms);
    // To be seen also of a test that passes.
    let took = start.elapsed().as_secs();
    let _ = writeln!(
        io::stdout(),
        "{done} seeds ({level:?}) in {took} s, healed within {slowest} ms"
    );
    println!("{:#?}", sum.report);
    // A simulation that does nothing finds nothing.
    let did = match level {
        Level::Metadata => sum.report.changes > 0,
        _ => sum.report.messages.1 > 0,
    };
    assert!(did && sum.report.entries > 0);
}

#[test]
fn seeds_of_the_model() {
    seeds(Level::Model);
}

#[test]
fn seeds_of_the_broker() {
    seeds(Level::Broker);
}

#[test]
fn seeds_of_the_metadata() {
    seeds(Level::Metadata);
}

/// Seed `n` has sickness `n` modulo their number. Without optimisation, one seed with an older copy runs.
#[test]
fn seeds_of_repairs() {
    let _one = ONE.lock();
    let first = number("LEVERET_SIM_FIRST").unwrap_or(1);
    let seeds: Vec<u64> = match (number("LEVERET_SIM_SEED"), number("LEVERET_SIM_REPAIRS")) {
        (Some(seed), _) => vec![seed],
        (None, None) if cfg!(debug_assertions) => vec![6],
        (None, count) => (first..first + count.unwrap_or(140)).collect(),
    };
    for &seed in &seeds {
        let sickness = Sickness::ALL[seed as usize % Sickness::ALL.len()];
        match run_repair(sickness, seed, seeds.len() == 1) {
            Ok(report) => assert!(report.messages.1 > 0),
            Err(violation) => {
                let text = violation.to_string();
                let text = text.replace("seeds_of_the_broker", "seeds_of_repairs");
                panic!("{text} ({sickness:?})");
            }
        }
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "simulates minutes; runs in release")]
fn seeds_of_resends() {
    let _one = ONE.lock();
    let first = number("LEVERET_SIM_FIRST").unwrap_or(1);
    let count = number("LEVERET_SIM_RESENDS").unwrap_or(RESEND_SEEDS);
    let (one, mut sum) = (number("LEVERET_SIM_SEED"), Report::default());
    for seed in one.map_or(first..first + count, |seed| seed..seed + 1) {
        sum.add(
            &run_resends(seed, one.is_some()).unwrap_or_else(|violation| {
                let text = violation.to_string();
                panic!(
                    "{}",
                    text.replace("seeds_of_the_broker", "seeds_of_resends")
                );
            }),
        );
    }
    println!("{sum:?}");
    assert!(one.is_some() || sum.resent > 0);
}

/// Seed `n` starts with `4 + n % 12` nodes. Without optimisation, one seed with five nodes runs.
#[test]
fn seeds_of_placement() {
    let _one = ONE.lock();
    let first = number("LEVERET_SIM_FIRST").unwrap_or(1);
    let default = if cfg!(debug_assertions) { 1 } else { 48 };
    let count = number("LEVERET_SIM_PLACEMENTS").unwrap_or(default);
    let one = number("LEVERET_SIM_SEED");
    let (mut moves, mut zones_lost) = (0, 0);
    for seed in one.map_or(first..first + count, |seed| seed..seed + 1) {
        let nodes = 4 + seed % (NODES_MAX - 3);
        let report = run_placed(nodes, seed, one.is_some()).unwrap_or_else(|violation| {
            let text = violation.to_string();
            panic!(
                "{}",
                text.replace("seeds_of_the_broker", "seeds_of_placement")
            );
        });
        println!("seed {seed}, {nodes} nodes: {report:?}");
        assert!(report.confirmed > 0, "seed {seed}");
        (moves, zones_lost) = (moves + report.moves, zones_lost + report.zones_lost);
    }
    assert!(one.is_some() || (moves > 0 && zones_lost > 0));
}

fn only_slows(slowness: Slowness, seeds: u64) {
    let one = number("LEVERET_SIM_SEED");
    for seed in one.map_or(1..=seeds, |seed| seed..=seed) {
        if let Err(violation) = run_slow(slowness, seed, one.is_some()) {
            let recent = violation.recent.join("\n");
            panic!("{recent}\n{slowness:?}, seed {seed}: {}", violation.what);
        }
    }
}

/// Seeds of each slow scenario.
const SLOW_SEEDS: u64 = if cfg!(debug_assertions) { 1 } else { 20 };

#[test]
fn slow_disks_only_slow() {
    let sync_ms = if cfg!(debug_assertions) { 400 } else { 1000 };
    only_slows(Slowness::Disks(sync_ms), SLOW_SEEDS);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "simulates minutes; runs in release")]
fn slow_disks_of_five_seconds_only_slow() {
    only_slows(Slowness::Disks(5000), SLOW_SEEDS);
}

#[test]
fn slow_links_only_slow() {
    only_slows(Slowness::Links(200), SLOW_SEEDS);
}

#[test]
fn slow_leader_keeps_its_term_until_it_is_stuck() {
    only_slows(Slowness::Busy(3000), SLOW_SEEDS);
}

fn episodes(episodes: &[Episode]) {
    for seed in 1..=number("LEVERET_SIM_EPISODES").unwrap_or(SLOW_SEEDS) {
        for episode in episodes {
            if let Err(violation) = run_episode(*episode, seed) {
                let recent = violation.recent.join("\n");
                panic!("{recent}\n{episode:?}, seed {seed}: {}", violation.what);
            }
        }
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "simulates ten seconds; runs in release")]
fn node_with_an_alarm_holds_up_no_other() {
    episodes(&[Episode::Alarm]);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "simulates half a minute; runs in release")]
fn only_a_node_that_is_slower_than_its_peers_loses_its_leaderships() {
    episodes(&[Episode::SlowDisk, Episode::SlowLink, Episode::AllSlow]);
}

/// Also on another thread, beside others.
#[test]
fn the_same_seed_is_the_same_run() {
    let count = if cfg!(debug_assertions) { 1 } else { 3 };
    let runs = || {
        let levels = [Level::Model, Level::Broker, Level::Metadata];
        let all = |seed| levels.map(|level| checked(level, seed));
        (1..=count).map(all).collect::<Vec<_>>()
    };
    let (one, other) = thread::scope(|scope| {
        let other = scope.spawn(runs);
        (runs(), other.join().expect("it ends"))
    });
    assert_eq!(one, other);
}
