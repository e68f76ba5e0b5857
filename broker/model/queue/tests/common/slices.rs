//! Work on a backlog: deferred reads, the read budget, and requeues and purges of many messages.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use leveret_bytes::Location;
use leveret_queue::entry::{EntryReader, Op};
use leveret_queue::{
    ConsumerSpec, Effects, EntryBuilder, Limiter, NewMessage, Settings, Settle, Start, UnackedRange,
};

use super::{Q, attach, ids, node};
use crate::common::{FakeLink, Node, body_of, durable, id_of, message, spec};

/// Publishes in entries of 100 messages. A message's time is its id.
fn publish(node: &mut Node, count: u64, priority: impl Fn(u64) -> u8) {
    for first in (0..count).step_by(100) {
        let mut builder = EntryBuilder::default();
        for id in first..count.min(first + 100) {
            let body = body_of(id, 8);
            let one = NewMessage {
                body: &[&body],
                priority: priority(id),
                time_ms: id,
                ..message(&[])
            };
            builder.enqueue(&[Q], &one, true);
        }
        node.submit(builder);
    }
}

/// A restarted node with a backlog, on which every read is deferred once.
fn cold(settings: Settings, count: u64) -> Node {
    let mut node = node(settings);
    publish(&mut node, count, |_| 0);
    node.crash(false, true);
    node.store.cold.store(true, SeqCst);
    node
}

/// Runs timers until none is due within a second, and returns the effects of each run.
fn run_timers(node: &mut Node) -> Vec<Effects> {
    let mut all = Vec::new();
    while let Some(at) = node
        .machine
        .next_timer_ms()
        .filter(|at| *at < node.now + 1000)
    {
        node.now = node.now.max(at);
        let ((), effects) = node.call(|m, now, s, e| m.tick(now, 256, s, e));
        assert_eq!(effects.failure, None);
        assert_eq!(node.machine.check(), Ok(()));
        all.push(effects);
    }
    all
}

fn ready(node: &Node) -> u64 {
    node.machine.queue(Q).expect("declared").depth().ready
}

fn assert_never_waited(node: &Node) {
    assert!(node.store.deferred() > 0);
    assert_eq!(node.store.cold_reads.load(SeqCst), 0);
}

#[test]
fn cold_backlog_is_delivered_in_order_with_read_ahead() {
    let mut node = cold(durable(), 2000);
    let link = FakeLink::new(usize::MAX);
    attach(&mut node, spec(&link, 1));
    assert!(ready(&node) > 0);
    run_timers(&mut node);
    assert_eq!(ids(&link), Vec::from_iter(0..2000));
    assert!(node.store.read_ahead.load(SeqCst) > 0);
    assert_never_waited(&node);
}

#[test]
fn get_of_a_cold_message_is_repeated_and_never_empty() {
    let mut node = cold(durable(), 300);
    let mut got = Vec::new();
    while got.len() < 300 {
        let (one, effects) = node.call(|m, now, s, e| m.get(Q, None, now, s, e));
        assert_eq!(one.is_none(), effects.is_unfinished);
        got.extend(one.map(|one| id_of(&one.message)));
    }
    assert_eq!(got, Vec::from_iter(0..300));
    assert_never_waited(&node);
}

#[test]
fn cold_backlog_overflows_and_is_dead_lettered_in_order() {
    let mut node = cold(durable(), 1000);
    let limited = Settings {
        max_length: Some(10),
        dead_letter: true,
        ..durable()
    };
    node.machine.update(Q, limited, node.now);
    let dead = run_timers(&mut node).into_iter().flat_map(|e| e.dead);
    let dead: Vec<u64> = dead.map(|dead| id_of(&dead.message)).collect();
    assert_eq!(dead, Vec::from_iter(0..990));
    assert_never_waited(&node);
}

#[test]
fn rejected_messages_without_bodies_are_dead_lettered_in_order() {
    let mut node = node(Settings {
        dead_letter: true,
        ..durable()
    });
    publish(&mut node, 4200, |_| 0);
    let slot = attach(&mut node, spec(&FakeLink::new(usize::MAX), 1));
    node.store.cold.store(true, SeqCst);
    let (first, count) = (4001, 200);
    let range = [UnackedRange { slot, first, count }];
    let ((), effects) = node.call(|m, now, s, e| m.settle(Q, &range, Settle::Drop, now, s, e));
    let effects = std::iter::once(effects).chain(run_timers(&mut node));
    let dead = effects.flat_map(|effects| effects.dead);
    let dead: Vec<u64> = dead.map(|dead| id_of(&dead.message)).collect();
    assert_eq!(dead, Vec::from_iter(4000..4200));
    assert_never_waited(&node);
}

#[test]
fn stream_seek_resumes_after_deferred_reads() {
    let stream = Settings {
        stream: true,
        ..durable()
    };
    let mut node = cold(stream, 3000);
    for since_ms in [2345, 0, 1999, 2999] {
        let link = FakeLink::new(usize::MAX);
        let reader = ConsumerSpec {
            start: Some(Start::Since(since_ms)),
            ..spec(&link, 1)
        };
        attach(&mut node, reader);
        run_timers(&mut node);
        assert_eq!(ids(&link), Vec::from_iter(since_ms..3000));
    }
    assert_never_waited(&node);
}

#[test]
fn stream_consumer_asks_for_no_grant_while_its_read_is_deferred() {
    let stream = Settings {
        stream: true,
        ..durable()
    };
    let (mut node, link) = (cold(stream, 3000), FakeLink::new(usize::MAX));
    let has_asked = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&has_asked);
    let limiter = Limiter::granted(Box::new(move || flag.store(true, SeqCst)));
    let reader = ConsumerSpec {
        start: Some(Start::From(1001)),
        limiter: Some(Arc::new(limiter)),
        ..spec(&link, 1)
    };
    let slot = attach(&mut node, reader);
    assert!(!has_asked.load(SeqCst));
    run_timers(&mut node);
    assert!(has_asked.load(SeqCst));
    let (unused, _) = node.call(|m, now, s, e| m.grant(Q, slot, 1, now, s, e));
    assert_eq!((unused, ids(&link)), (0, vec![1000]));
}

#[test]
fn slice_ends_when_it_has_read_its_budget() {
    let mut node = node(Settings {
        max_priority: 1,
        ..durable()
    });
    publish(&mut node, 400, |id| id as u8 % 2);
    node.crash(false, true);
    node.store.read_cost.store(1 << 20, SeqCst);
    let limited = Settings {
        max_length: Some(0),
        ..durable()
    };
    node.machine.update(Q, limited, node.now);
    assert!(run_timers(&mut node).len() >= 400 / 20);
    assert_eq!(ready(&node), 0);
}

#[test]
fn large_requeue_runs_in_slices_and_keeps_the_order() {
    const COUNT: u32 = 70_000;
    for is_released in [true, false] {
        let mut node = node(durable());
        publish(&mut node, COUNT.into(), |_| 0);
        let link = FakeLink::new(usize::MAX);
        let slot = attach(&mut node, spec(&link, 1));
        run_timers(&mut node);
        assert_eq!(link.take().len(), COUNT as usize);
        let (first, count) = (1, COUNT);
        let range = [UnackedRange { slot, first, count }];
        node.call(|m, now, s, e| {
            if is_released {
                m.release(Q, slot, now, s, e)
            } else {
                m.settle(Q, &range, Settle::Requeue, now, s, e)
            }
        });
        if is_released {
            attach(&mut node, spec(&link, 2));
        }
        assert!(link.take().is_empty());
        assert_eq!(ready(&node), u64::from(COUNT));
        assert_eq!(node.machine.snapshot()[0].1.messages(), u64::from(COUNT));
        run_timers(&mut node);
        assert_eq!(ids(&link), Vec::from_iter(0..u64::from(COUNT)));
    }
}

#[test]
fn consumers_that_are_released_together_share_one_slice() {
    const COUNT: u64 = 70_000;
    let mut node = node(durable());
    let link = FakeLink::new(usize::MAX);
    let slots = Vec::from_iter((0..200).map(|handle| attach(&mut node, spec(&link, handle))));
    publish(&mut node, COUNT, |_| 0);
    run_timers(&mut node);
    assert_eq!(link.take().len() as u64, COUNT);
    node.call(|m, now, s, e| {
        slots
            .iter()
            .for_each(|it| m.stop_deliveries(Q, *it, now, s, e));
        slots.iter().for_each(|it| m.release(Q, *it, now, s, e));
    });
    let view = node.machine.queue(Q).expect("declared").view();
    assert_eq!((view.hot_messages, view.depth.ready), (32_768, COUNT));
    attach(&mut node, spec(&link, 200));
    run_timers(&mut node);
    assert_eq!(ids(&link), Vec::from_iter(0..COUNT));
}

#[test]
fn purge_logs_one_range_between_unacked_messages() {
    let mut node = node(Settings {
        max_priority: 9,
        ..durable()
    });
    node.store.tight.store(true, SeqCst);
    publish(&mut node, 5000, |id| (id * 7 % 10) as u8);
    let link = FakeLink::new(usize::MAX);
    let consumer = ConsumerSpec {
        prefetch: 3,
        ..spec(&link, 1)
    };
    attach(&mut node, consumer);
    let held = ids(&link);
    assert_eq!(node.call(|m, now, s, e| m.purge(Q, now, s, e)).0, 4997);
    let entry = node.log.last().expect("logged").1.clone();
    let ops = EntryReader::new(&entry).expect("valid").ops().flatten();
    let settles = ops.filter(|op| matches!(op.op, Op::Settle(..)));
    assert_eq!(settles.flat_map(|op| op.ranges()).count(), 4);
    node.crash(false, false);
    assert_eq!(
        node.machine.queue(Q).expect("declared").depth().ready_bytes,
        24
    );
    assert_eq!(node.drain(Q), held);
}

#[test]
fn loaded_messages_are_settled_without_waiting_for_the_disk() {
    let mut node = cold(durable(), 2000);
    let mut ranges = std::collections::VecDeque::from([(Q, 101..1501), (Q, 1700..1701)]);
    while !ranges.is_empty() {
        node.now += 1;
        node.call(|m, now, s, e| m.load(&mut ranges, now, s, e));
    }
    let items = [(101, 1400), (1700, 1)].map(|(first, count)| leveret_queue::SettledRange {
        number: 0,
        first,
        count,
        cause: leveret_queue::SettleCause::Plain,
    });
    let settle = node.call(|m, now, s, e| m.settle_ranges(Q, None, &items, Settle::Ack, now, s, e));
    assert_eq!(settle.0, 1401);
    let link = FakeLink::new(usize::MAX);
    attach(&mut node, spec(&link, 1));
    run_timers(&mut node);
    let rest = (0..100).chain(1500..2000).filter(|id| *id != 1699);
    assert_eq!(ids(&link), Vec::from_iter(rest));
    assert_never_waited(&node);
}

#[test]
fn recorded_settles_replay_alone_and_together_with_their_application() {
    let mut node = node(durable());
    publish(&mut node, 300, |_| 0);
    let slot = attach(&mut node, spec(&FakeLink::new(usize::MAX), 1));
    let range = |first, count| UnackedRange { slot, first, count };
    let (mut entry, queue) = (EntryBuilder::default(), Q);
    let settles = [
        (Settle::Ack, range(1, 100)),
        (Settle::Requeue, range(101, 50)),
    ];
    for (how, range) in settles.into_iter().chain([(Settle::Drop, range(201, 100))]) {
        let settle = leveret_queue::SettleRange { queue, how, range };
        node.machine.record_settle(&settle, &mut entry);
    }
    let logged = node.store.append(&entry.finish(None));
    node.log.push(logged);
    let left = |node: &Node| {
        let (machine, _) = node.rebuild(false, node.log.len(), true);
        let depth = machine.queue(Q).expect("declared").depth();
        (depth.ready, depth.ready_bytes)
    };
    assert_eq!(left(&node), (100, 800));
    node.call(|m, now, s, e| m.ack(Q, &[range(1, 60)], now, s, e));
    assert_eq!(left(&node), (100, 800));
}

/// An index file whose blocks reach the page cache only after they have been asked for.
struct ColdFile(Vec<(std::sync::Arc<[u8]>, std::sync::atomic::AtomicBool)>);

impl leveret_queue::BlockFile for ColdFile {
    fn read(&self, slot: u32) -> std::sync::Arc<[u8]> {
        let (bytes, is_cached) = &self.0[slot as usize];
        assert!(
            is_cached.load(SeqCst),
            "block {slot} was read from the disk"
        );
        bytes.clone()
    }

    fn is_cached(&self, slot: u32) -> bool {
        self.0[slot as usize].1.swap(true, SeqCst)
    }
}

#[test]
fn cold_index_blocks_are_not_waited_for() {
    let mut node = node(Settings {
        max_priority: 1,
        ..durable()
    });
    publish(&mut node, 4000, |id| (id % 2) as u8);
    node.crash(false, true);
    for level in &node.machine.snapshot()[0].1.levels {
        let blocks = level.blocks().map(|block| (block.bytes(), false.into()));
        let file = std::sync::Arc::new(ColdFile(blocks.collect()));
        assert!(file.0.len() > 2);
        for (slot, block) in (0..).zip(level.blocks()) {
            block.page_out(file.clone(), slot);
        }
    }
    node.store.cold.store(true, SeqCst);
    let link = FakeLink::new(usize::MAX);
    attach(&mut node, spec(&link, 1));
    run_timers(&mut node);
    let order = (1..4000).step_by(2).chain((0..4000).step_by(2));
    assert_eq!(ids(&link), Vec::from_iter(order));
}

#[test]
fn replay_does_not_wait_for_a_cold_index_block() {
    let mut runs = leveret_queue::RunSet::default();
    for seq in (0..8000).step_by(2) {
        runs.insert(seq, Location((1 << 32) + seq));
    }
    let blocks = runs.blocks().map(|block| (block.bytes(), false.into()));
    let file = std::sync::Arc::new(ColdFile(blocks.collect()));
    for (slot, block) in (0..).zip(runs.blocks()) {
        block.page_out(file.clone(), slot);
    }
    let first_after = |seq| runs.cached_run_after(seq).map(|run| run.first);
    assert_eq!(first_after(4001), None);
    assert_eq!(first_after(4001), Some(4002));
}
