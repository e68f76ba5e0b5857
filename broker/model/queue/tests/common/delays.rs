//! Delay queues and delayed retry.

use std::sync::atomic::Ordering;

use leveret_bytes::QueueId;
use leveret_queue::{
    ConsumerSlot, Effects, EntryBuilder, FAILED, NewMessage, Overflow, Retry, Settings, Settle,
    SettledRange, Shed,
};

use crate::common::{FakeLink, Node, body_of, durable, holder, id_of, message};

const Q: QueueId = QueueId(1);

/// A delay queue, and the node's part in it.
#[derive(Default)]
struct Exchange {
    node: Node,
    /// The ids of the routed messages, and when they were routed.
    routed: Vec<(u64, u64)>,
    /// How often a message was enqueued again.
    rewrites: usize,
}

impl Exchange {
    fn new() -> Exchange {
        let mut exchange = Exchange::default();
        exchange.node.create(Q, Settings::delay_queue());
        exchange
    }

    /// Publishes messages of `bytes` each, whose ids are their due times.
    fn publish(&mut self, delays_ms: impl IntoIterator<Item = u64>, bytes: usize) {
        let (mut entry, now_ms) = (EntryBuilder::default(), self.node.now);
        for delay_ms in delays_ms {
            let body = body_of(now_ms + delay_ms, bytes);
            entry.enqueue(&[Q], &message(&[&body]).delayed(delay_ms, now_ms), true);
        }
        let effects = self.node.submit(entry).1;
        self.handle(effects);
    }

    fn handle(&mut self, effects: Effects) {
        assert_eq!(effects.failure, None);
        for dead in effects.dead {
            let now_ms = self.node.now;
            match dead.message.due_ms().saturating_sub(now_ms) {
                0 => self.routed.push((id_of(&dead.message), now_ms)),
                left_ms => {
                    self.rewrites += 1;
                    let again =
                        |it: &NewMessage<'_>| self.node.publish(&[Q], &it.delayed(left_ms, now_ms));
                    let effects = dead.message.with_new(again);
                    self.handle(effects);
                }
            }
            let (seq, reason) = (dead.seq, dead.reason);
            self.node
                .call(|m, now, s, e| m.dead_lettered(Q, seq, reason, now, s, e));
        }
    }

    /// Runs the timers up to `end_ms`.
    fn run_until(&mut self, end_ms: u64) {
        while let Some(at_ms) = self.node.machine.next_timer_ms().filter(|at| *at <= end_ms) {
            self.node.now = self.node.now.max(at_ms);
            let effects = self.node.call(|m, now, s, e| m.tick(now, 9, s, e)).1;
            self.handle(effects);
        }
        assert_eq!(self.node.machine.check(), Ok(()));
    }

    fn waiting(&self) -> u64 {
        self.node.machine.queue(Q).expect("created").depth().ready
    }

    fn assert_all_on_time(&self, count: usize) {
        assert_eq!((self.routed.len(), self.waiting()), (count, 0));
        assert!(self.routed.iter().all(|(due_ms, at_ms)| due_ms == at_ms));
    }
}

/// Delays from 1 ms to 49 days, in no order.
fn mixed_delays(count: u64) -> impl Iterator<Item = u64> {
    (1..=count).map(|n| (n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (32 + n % 31)) + 1)
}

#[test]
fn messages_of_any_delay_leave_exactly_when_due_and_are_written_once() {
    let mut exchange = Exchange::new();
    exchange.publish(mixed_delays(200), 16);
    exchange.run_until(50);
    exchange.publish(mixed_delays(50), 5000);
    exchange.run_until(u64::MAX);
    exchange.assert_all_on_time(250);
    assert_eq!(exchange.rewrites, 0);
}

#[test]
fn full_memory_sends_messages_to_shorter_lanes_and_keeps_them_on_time() {
    let mut exchange = Exchange::new();
    exchange.node.store.tight.store(true, Ordering::SeqCst);
    exchange.publish((0..1300).map(|n| 3_600_000 + n * 7 % 50), 16);
    exchange.run_until(3_599_999);
    let view = exchange.node.machine.queue(Q).expect("created").view();
    assert_eq!((view.depth.ready, exchange.routed.len()), (1300, 0));
    exchange.run_until(u64::MAX);
    exchange.assert_all_on_time(1300);
    assert!((1..1300 * 3).contains(&exchange.rewrites));
}

#[test]
fn parked_messages_survive_restarts_and_relocation_and_wait_for_the_disk() {
    for use_checkpoint in [false, true] {
        let mut exchange = Exchange::new();
        exchange.publish([1000, 1010, 90_000], 5000);
        // The first two have left their lane.
        exchange.run_until(1990);
        let peek = |node: &Node| {
            let queue = node.machine.queue(Q).expect("created");
            let found = queue.peek(1, 9, u64::MAX, &*node.store).expect("readable");
            let due = found.iter().map(|got| got.message.due_ms());
            due.collect::<Vec<_>>()
        };
        assert_eq!(peek(&exchange.node), [2010, 91_000]);
        exchange.node.relocate(0, 1);
        exchange.node.take_checkpoint();
        let effects = exchange.node.crash(use_checkpoint, false);
        exchange.handle(effects);
        assert_eq!(peek(&exchange.node), [2010, 91_000]);
        exchange.node.store.cold.store(true, Ordering::SeqCst);
        exchange.run_until(u64::MAX);
        let late: Vec<u64> = exchange.routed.iter().map(|(due, at)| at - due).collect();
        assert!(
            late.len() == 3 && late.iter().all(|ms| *ms <= 2),
            "{late:?}"
        );
    }
}

/// A stalled journal can lose both the routing of a message and the time that had passed.
#[test]
fn clean_restart_after_a_crash_still_flags_due_messages() {
    for has_crashed in [false, true] {
        let mut exchange = Exchange::new();
        exchange.publish([1000], 16);
        let node = &mut exchange.node;
        if has_crashed {
            node.crash(false, false);
        }
        node.take_checkpoint();
        node.crash(true, true);
        node.now += 1000;
        let effects = node.call(|m, now, s, e| m.tick(now, 9, s, e)).1;
        let flags = Vec::from_iter(effects.dead.iter().map(|dead| dead.again));
        assert_eq!(flags, [has_crashed]);
    }
}

#[test]
fn evicted_fronts_of_other_lanes_are_not_read_again() {
    let mut exchange = Exchange::new();
    exchange.publish((10..30).map(|bit| 1 << bit), 5000);
    let node = &mut exchange.node;
    let mut queues = node.machine.begin_shed();
    assert_eq!(
        node.machine.shed(&mut queues, Shed::Messages, &*node.store),
        20
    );
    exchange.publish([5], 16);
    exchange.run_until(exchange.node.now + 5);
    let walked = exchange.node.store.walked.load(Ordering::SeqCst);
    assert_eq!((exchange.routed.len(), walked), (1, 0));
    exchange.run_until(u64::MAX);
    exchange.assert_all_on_time(21);
}

#[test]
fn delay_beyond_the_longest_lane_is_kept() {
    let mut exchange = Exchange::new();
    exchange.publish([60, 3650].map(|days| days * 86_400_000), 16);
    exchange.run_until(u64::MAX);
    exchange.assert_all_on_time(2);
}

#[test]
fn purge_removes_parked_and_laned_messages_for_good() {
    let mut exchange = Exchange::new();
    exchange.publish([1000, 90_000], 16);
    exchange.run_until(1990);
    assert_eq!(
        exchange.node.call(|m, now, s, e| m.purge(Q, now, s, e)).0,
        2
    );
    exchange.node.crash(false, false);
    exchange.run_until(u64::MAX);
    exchange.assert_all_on_time(0);
}

/// A queue with delayed retry and one message, and a holder for gets.
struct Retrying {
    node: Node,
    slot: ConsumerSlot,
}

impl Retrying {
    fn new(settings: Settings, (delays_failed, delays_returned): (bool, bool)) -> Retrying {
        let mut node = Node::default();
        node.create(Q, settings);
        let retry = Retry {
            delays_failed,
            delays_returned,
            min_ms: 2000,
            max_ms: 5000,
        };
        node.store.retry.set(retry).expect("set once");
        node.publish_ids(Q, 0..1, settings.durable);
        let slot = Self::attach(&mut node);
        Retrying { node, slot }
    }

    fn attach(node: &mut Node) -> ConsumerSlot {
        let spec = holder(&FakeLink::new(1 << 20), 1);
        node.machine.consume(Q, spec, node.now).expect("created")
    }

    /// Gets the message, and requeues it with these flags.
    fn requeue(&mut self, flags: u64) {
        let slot = Some(self.slot);
        let got = self.node.call(|m, now, s, e| m.get(Q, slot, now, s, e)).0;
        let got = got.expect("ready");
        let encoded = (got.number | flags, got.seq, 1);
        let items = [SettledRange::decode(encoded, Settle::Requeue)];
        self.node
            .call(|m, now, s, e| m.settle_ranges(Q, slot, &items, Settle::Requeue, now, s, e));
    }

    /// Runs the timers until the message is ready, and returns how long that took.
    fn wait(&mut self) -> u64 {
        let start_ms = self.node.now;
        while self.node.machine.queue(Q).expect("created").retrying() > 0 {
            self.node.now = self.node.machine.next_timer_ms().expect("a timer");
            self.node.call(|m, now, s, e| m.tick(now, 9, s, e));
        }
        assert_eq!(self.node.machine.check(), Ok(()));
        self.node.now - start_ms
    }
}

#[test]
fn retry_delay_grows_with_failures_and_follows_its_type() {
    for (kind, expected) in [
        ((true, true), [2001, 2001, 4001, 4001, 5001]),
        ((true, false), [0, 2001, 4001, 0, 5001]),
        ((false, true), [2001, 0, 0, 4001, 0]),
    ] {
        for settings in [durable(), Settings::default()] {
            let mut queue = Retrying::new(settings, kind);
            let waits = [0, FAILED, FAILED, 0, FAILED].map(|flags| {
                queue.requeue(flags);
                queue.wait()
            });
            assert_eq!(waits, expected);
        }
    }
}

#[test]
fn retry_time_and_count_survive_a_restart() {
    for use_checkpoint in [false, true] {
        let mut queue = Retrying::new(durable(), (true, true));
        queue.requeue(FAILED);
        queue.node.take_checkpoint();
        queue.node.now += 500;
        queue.node.crash(use_checkpoint, false);
        assert_eq!(queue.node.drain(Q), [0_u64; 0]);
        assert_eq!(queue.wait(), 2500, "3,001 ms is rounded up to a second");
        queue.slot = Retrying::attach(&mut queue.node);
        queue.requeue(FAILED);
        assert_eq!(queue.wait(), 4001);
        assert_eq!(queue.node.drain(Q), [0]);
        let (machine, _) = queue.node.rebuild(false, queue.node.log.len(), false);
        assert!(machine.snapshot()[0].1.returns.is_empty());
    }
}

#[test]
fn retry_waits_for_its_longest_delay_after_the_clock_is_set_back() {
    for restarts in [false, true] {
        let mut queue = Retrying::new(durable(), (true, true));
        queue.node.now += 3_600_000;
        queue.requeue(FAILED);
        queue.node.now -= 3_600_000;
        if restarts {
            drop(queue.node.crash(false, false))
        } else {
            queue.node.machine.clock_changed(queue.node.now)
        }
        assert_eq!(queue.node.drain(Q), [0_u64; 0]);
        assert_eq!(queue.wait(), 6000, "restarts: {restarts}");
    }
}

#[test]
fn waiting_retry_reports_for_the_length_limit_and_is_purged() {
    let settings = Settings {
        max_length: Some(1),
        overflow: Overflow::RejectPublish,
        ..durable()
    };
    let mut queue = Retrying::new(settings, (true, true));
    queue.requeue(0);
    let mut entry = EntryBuilder::default();
    entry.enqueue(&[Q], &message(&[b"one more"]), true);
    assert_eq!(queue.node.submit(entry).0.refused, [0]);
    assert_eq!(queue.node.call(|m, now, s, e| m.purge(Q, now, s, e)).0, 1);
    queue.node.now += 9000;
    queue.node.crash(false, false);
    assert_eq!(queue.node.drain(Q), [0_u64; 0]);
}

#[test]
fn only_failures_count_for_the_delivery_limit() {
    let settings = Settings {
        delivery_limit: Some(1),
        ..durable()
    };
    let mut queue = Retrying::new(settings, (true, true));
    for flags in [0, 0, 0] {
        queue.requeue(flags);
        queue.wait();
    }
    queue.node.crash(false, false);
    queue.wait();
    queue.slot = Retrying::attach(&mut queue.node);
    queue.requeue(FAILED);
    assert_eq!(queue.wait(), 2001);
    queue.requeue(FAILED);
    assert_eq!((queue.wait(), queue.node.drain(Q).len()), (0, 0));
}
