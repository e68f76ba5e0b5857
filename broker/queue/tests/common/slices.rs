//! Work on a backlog: deferred reads, the read budget, and requeues and purges of many messages.

use std::sync::atomic::Ordering::SeqCst;

use leveret_queue::entry::{EntryReader, Op};
use leveret_queue::{
    ConsumerSpec, Effects, EntryBuilder, NewMessage, Settings, Settle, Start, UnackedRange,
};

use crate::common::{FakeLink, Node, body_of, durable, id_of, message, spec};
use crate::{Q, attach, ids, node};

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
        node.call(|m, now, s, e| match is_released {
            true => m.release(Q, slot, now, s, e),
            false => m.settle(Q, &range, Settle::Requeue, now, s, e),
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
