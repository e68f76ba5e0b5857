//! A standalone node on a simulated disk that damages its data.
//!
//! The invariant: every delivered body is the published one, and every confirmed message is either
//! delivered or named in a loss that fails the health check.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use leveret_amqp_codec::method::QueueDeclare;
use leveret_config::Config;
use leveret_node::local_damage::offline::{Verdict, check};
use leveret_node::{Node, StartError};
use leveret_storage::disk::Disk;
use leveret_storage::disk::sim::SimDisk;

use crate::wire::{Wire, declare};

const QUEUES: [&str; 3] = ["a", "b", "c"];
/// Messages per queue. They fill about four segments.
const MESSAGES: u64 = 24;

fn try_start(disk: &SimDisk) -> Result<Arc<Node>, StartError> {
    let mut config = Config::default();
    config.node.data_dir = "data".into();
    config.journal.segment_size_bytes = 64 << 10;
    let (node, _) = crate::start_node_on(config, Arc::new(disk.clone()))?;
    Ok(Arc::new(node))
}

fn start(disk: &SimDisk) -> Arc<Node> {
    try_start(disk).expect("the node starts")
}

fn stop(node: Arc<Node>) {
    node.storage().checkpoint_and_close_store();
    drop(Arc::into_inner(node).expect("no client is left"));
}

fn body(queue: &str, number: u64) -> Vec<u8> {
    format!("<{queue}{number:04}>").repeat(400).into_bytes()
}

fn client(node: &Arc<Node>) -> Wire {
    let mut wire = Wire::open(node);
    wire.open_channel(1);
    wire
}

fn fill(node: &Arc<Node>) {
    let mut wire = client(node);
    wire.confirm(1);
    for queue in QUEUES {
        let durable = QueueDeclare {
            durable: true,
            ..declare(queue)
        };
        wire.send(1, durable);
        wire.expect("queue.declare-ok");
    }
    for (number, queue) in (1..=MESSAGES).flat_map(|n| QUEUES.map(|queue| (n, queue))) {
        wire.publish(1, queue, &body(queue, number));
        wire.expect("basic.ack");
    }
}

/// A disk with the data of a stopped node. Unless the stop was clean, it has no checkpoint.
fn filled(is_clean: bool) -> SimDisk {
    let disk = SimDisk::new();
    let node = start(&disk);
    fill(&node);
    if is_clean {
        stop(node);
    } else {
        node.store().journal().close_unmarked();
    }
    disk
}

fn copy(disk: &SimDisk) -> SimDisk {
    let copy = SimDisk::new();
    for dir in ["data/journal", "data/checkpoints"].map(Path::new) {
        for name in disk.list(dir).unwrap() {
            copy.set_content(&dir.join(&name), &disk.content(&dir.join(&name)).unwrap());
        }
    }
    copy
}

fn segment(id: u64) -> PathBuf {
    format!("data/journal/{id:010}.journal").into()
}

/// Flips a bit in the first stored occurrence of `bytes`.
fn flip_in(disk: &SimDisk, bytes: &[u8]) {
    let found = (1..9).map(segment).find_map(|path| {
        let content = disk.content(&path)?;
        Some((path, content.windows(bytes.len()).position(|w| w == bytes)?))
    });
    let (path, at) = found.expect("the bytes are stored");
    assert!(disk.flip_bit(&path, at * 8));
}

/// Applies one of four kinds of damage to one of the first three segments.
fn injure(disk: &SimDisk, seed: u64) {
    let path = segment(1 + seed / 4 % 3);
    let mut content = disk.content(&path).unwrap();
    // A node keeps the first message of each queue in memory, so the damage lies after those.
    let at = 20_000 + (seed as usize * 7919) % 38_000;
    match seed % 4 {
        0 => content[at] ^= 1,
        1 => content[at..at + 4096].fill(0xa5),
        2 => content.truncate(at),
        _ => return disk.remove(&path).unwrap(),
    }
    disk.set_content(&path, &content);
}

/// The numbers of a queue that the node's losses name.
fn reported(node: &Node, queue: &str) -> BTreeSet<u64> {
    let losses = node.damage().damage_report().losses;
    let losses = losses.iter().filter(|loss| loss.queue == queue);
    let ranges = losses.flat_map(|loss| loss.numbers.split(", "));
    let numbers = ranges.flat_map(|range| {
        let range = range.replace("from ", "").replace(" on", "-99");
        let (first, last) = range.split_once('-').unwrap_or((&*range, &*range));
        first.parse::<u64>().unwrap()..=last.parse::<u64>().unwrap()
    });
    numbers.collect()
}

/// Drains all queues, checks the invariant, and returns the number of lost messages.
fn drain_and_check(node: &Arc<Node>, is_exact: bool) -> usize {
    let mut wire = client(node);
    let mut lost = 0;
    for queue in QUEUES {
        let mut bodies = wire.drain(1, queue).into_iter().peekable();
        let is_lost = |n: &u64| bodies.next_if(|got| got.0 == body(queue, *n)).is_none();
        let missing: BTreeSet<u64> = (1..=MESSAGES).filter(is_lost).collect();
        assert!(bodies.next().is_none(), "damaged or out of order");
        let reported = reported(node, queue);
        assert!(missing.is_subset(&reported), "{missing:?}, {reported:?}");
        assert!(
            missing == reported || !is_exact,
            "{missing:?}, {reported:?}"
        );
        lost += missing.len();
    }
    assert!(lost == 0 || !node.damage().damage_report().is_healthy());
    lost
}

fn run_check(disk: &SimDisk, repair: bool) -> (Verdict, String) {
    let (disk, mut out): (Arc<dyn Disk>, _) = (Arc::new(disk.clone()), Vec::new());
    let verdict = check(&disk, Path::new("data"), &mut out, &mut || repair);
    (verdict.unwrap(), String::from_utf8(out).unwrap())
}

#[test]
fn nothing_is_lost_silently_and_nothing_damaged_is_delivered() {
    let intact = filled(true);
    for seed in 0..12 {
        let disk = copy(&intact);
        let is_running = seed % 3 == 0;
        if !is_running {
            injure(&disk, seed);
        }
        let mut node = start(&disk);
        if is_running {
            injure(&disk, seed);
        }
        if seed % 5 < 2 {
            assert!(!node.scrubber().scrub(true).unwrap().damage.is_empty());
            stop(node);
            node = start(&disk);
        }
        let lost = drain_and_check(&node, true);
        assert!(lost > 0 && (lost == 1 || seed % 4 > 0), "seed {seed}");
        let mut views = node
            .queues()
            .groups()
            .iter()
            .flat_map(|group| group.views());
        assert!(views.all(|view| view.depth.ready_bytes == 0));
        drop(views);
        node.storage().checkpoint().unwrap();
        assert!(!node.store().journal().has_segment(1), "reclaim continues");
        stop(node);
        let node = start(&disk);
        assert_eq!(node.damage().damage_report().lost_messages(), lost as u64);
        node.scrubber().acknowledge_damage().unwrap();
        assert!(node.damage().damage_report().is_healthy());
    }
}

#[test]
fn message_that_is_still_in_memory_is_written_again() {
    let disk = SimDisk::new();
    let node = start(&disk);
    fill(&node);
    flip_in(&disk, b"<b0007>");
    let scrubbed = node.scrubber().scrub(true).unwrap();
    assert_eq!((scrubbed.repaired_messages, scrubbed.damage.len()), (1, 1));
    stop(node);
    assert_eq!(drain_and_check(&start(&disk), true), 0);
}

#[test]
fn temporary_io_error_loses_nothing_and_a_lasting_one_is_reported() {
    let disk = filled(true);
    let node = start(&disk);
    disk.set_unreadable(&segment(2), 20_480..24_576);
    assert!(node.scrubber().scrub(true).unwrap().waiting_messages > 0);
    assert!(!node.damage().damage_report().is_healthy());
    disk.set_unreadable(&segment(2), 0..0);
    assert_eq!(drain_and_check(&node, true), 0);

    let disk = filled(true);
    let node = start(&disk);
    disk.set_unreadable(&segment(2), 20_480..24_576);
    assert!((0..5).any(|_| node.scrubber().scrub(true).unwrap().set_aside_messages > 0));
    assert!(drain_and_check(&node, true) <= 3);
}

#[test]
fn health_returns_when_a_scrub_ends_the_wait_before_the_retry() {
    let disk = filled(true);
    let node = start(&disk);
    disk.set_unreadable(&segment(2), 20_480..24_576);
    assert!(node.scrubber().scrub(true).unwrap().waiting_messages > 0);
    assert!((0..5).any(|_| node.scrubber().scrub(true).unwrap().set_aside_messages > 0));
    assert_eq!(node.damage().damage_report().waiting_messages, 0);
}

#[test]
fn uncertain_state_refuses_the_start_until_it_is_repaired() {
    let intact = filled(false);
    assert_eq!(run_check(&copy(&intact), true).0, Verdict::Intact);
    for seed in [0, 1, 2, 4, 5, 6, 7, 11] {
        let disk = copy(&intact);
        injure(&disk, seed);
        let (verdict, text) = run_check(&disk, false);
        assert_eq!(verdict, Verdict::Damaged);
        assert!(text.contains("' in vhost '/' may have lost"), "{text}");
        let refusal = try_start(&disk).unwrap_err().to_string();
        assert!(refusal.contains("`leveret check DIR`"), "{refusal}");
        assert_eq!(run_check(&disk, true).0, Verdict::Repaired);
        assert_eq!(run_check(&disk, true).0, Verdict::Intact);
        let lost = drain_and_check(&start(&disk), false);
        assert!(lost == 1 || seed % 4 > 0, "seed {seed}");
    }
}

#[test]
fn repair_reports_the_messages_of_a_lost_declaration() {
    let disk = filled(false);
    flip_in(&disk, b"\"b\"");
    let (verdict, text) = run_check(&disk, true);
    assert_eq!(verdict, Verdict::Repaired);
    assert!(text.contains("up to 24 messages of queues whose"), "{text}");
    assert_eq!(client(&start(&disk)).drain(1, "c").len(), 24);
}

#[test]
fn damaged_or_missing_checkpoint_is_rebuilt_from_a_complete_journal() {
    let intact = filled(true);
    for group in 0..3 {
        let disk = copy(&intact);
        let path = format!("data/checkpoints/group-{group}.checkpoint");
        match group {
            2 => disk.remove(Path::new(&path)).unwrap(),
            _ => assert!(disk.flip_bit(Path::new(&path), 40 * 8)),
        }
        assert!(try_start(&disk).is_err());
        let (verdict, text) = run_check(&disk, true);
        assert!(verdict == Verdict::Repaired && text.contains("gives up no data"));
        assert_eq!(drain_and_check(&start(&disk), true), 0);
    }
}

#[test]
fn check_names_the_messages_that_a_start_will_set_aside() {
    let disk = filled(true);
    flip_in(&disk, b"<c0009>");
    let (verdict, text) = run_check(&disk, true);
    assert_eq!(verdict, Verdict::Damaged);
    let expected = "queue 'c' in vhost '/' lost 1 message, number 9:";
    assert!(
        text.contains(expected) && text.contains("starts without"),
        "{text}"
    );
}
