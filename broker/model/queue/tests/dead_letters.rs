//! Dead letters: in-flight limits and retries after a refusal.

#[path = "common/delays.rs"]
mod delays;
#[path = "common/passed_on.rs"]
mod passed_on;
#[path = "common/stuck.rs"]
mod stuck;

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};

use leveret_bytes::QueueId;
use leveret_queue::{
    DeadLetter, DeadReason, Effects, EntryBuilder, NewMessage, Obstacle, Overflow, Seq, Settings,
    Tenant, UnackedRange, UnderWay,
};

use crate::common::{FakeLink, Node, body_of, durable, id_of, message, spec};

const Q: QueueId = QueueId(1);
const MIB: usize = 1 << 20;
/// The per-queue limit on in-flight bytes.
const QUEUE_BYTES_MAX: u64 = 8 << 20;
const RETRY_MS: u64 = 3000;

static IS_GATE: LazyLock<bool> = LazyLock::new(|| std::env::var_os("LEVERET_TEST_GATE").is_some());

fn dead_lettering() -> Settings {
    Settings {
        dead_letter: true,
        ..durable()
    }
}

/// With `x-dead-letter-strategy: at-least-once`.
fn at_least_once() -> Settings {
    Settings {
        sure_dead_letters: true,
        says_at_least_once: true,
        overflow: Overflow::RejectPublish,
        ..dead_lettering()
    }
}

/// A node, and its dead letters that have not arrived.
struct Sender {
    node: Node,
    under_way: VecDeque<DeadLetter>,
    arrived: Vec<(QueueId, u64)>,
    /// The peak of in-flight bytes.
    bytes_max: u64,
    steps: u64,
    /// A queue has been reported as unused.
    has_ended: bool,
}

impl Sender {
    fn new(queues: impl IntoIterator<Item = QueueId>, settings: Settings) -> Sender {
        let mut node = Node::default();
        for id in queues {
            node.create(id, settings);
        }
        Sender {
            node,
            under_way: VecDeque::new(),
            arrived: Vec::new(),
            bytes_max: 0,
            steps: 0,
            has_ended: false,
        }
    }

    fn publish(&mut self, queue: QueueId, ids: std::ops::Range<u64>, size: usize) {
        for id in ids {
            let body = body_of(id, size);
            let new = NewMessage {
                body: &[&body],
                time_ms: self.node.now,
                ..message(&[])
            };
            let effects = self.node.publish(&[queue], &new);
            self.take(effects);
        }
    }

    fn take(&mut self, effects: Effects) {
        assert_eq!(effects.failure, None);
        self.has_ended |= !effects.unused.is_empty();
        // The check reads every message, so the gate samples the later steps of a long test.
        self.steps += 1;
        if self.steps < 2000 || self.steps.is_multiple_of(61) || !*IS_GATE {
            assert_eq!(self.node.machine.check(), Ok(()));
        }
        if effects.dead.is_empty() {
            return;
        }
        self.under_way.extend(effects.dead);
        let letters = self.under_way.iter();
        let bytes: u64 = letters.map(|d| u64::from(d.message.body_len())).sum();
        self.bytes_max = self.bytes_max.max(bytes);
    }

    fn update(&mut self, queue: QueueId, settings: Settings) {
        self.node.machine.update(queue, settings, self.node.now);
        self.tick(0);
    }

    fn tick(&mut self, by_ms: u64) {
        self.node.now += by_ms;
        let ((), effects) = self.node.call(|m, now, s, e| m.tick(now, 1000, s, e));
        self.take(effects);
    }

    /// Completes the oldest in-flight letter.
    fn arrive(&mut self) {
        let letter = self.under_way.pop_front().expect("a letter");
        let (queue, seq, reason) = (letter.queue, letter.seq, letter.reason);
        self.arrived.push((queue, id_of(&letter.message)));
        drop(letter);
        let ((), effects) = self
            .node
            .call(|m, now, s, e| m.dead_lettered(queue, seq, reason, now, s, e));
        self.take(effects);
    }

    fn refuse(&mut self) -> (Seq, bool) {
        let letter = self.under_way.pop_front().expect("a letter");
        let (queue, seq) = (letter.queue, letter.seq);
        assert!(letter.sure);
        let full = vec![Obstacle::Refused(QueueId(7))];
        let (_, effects) = self
            .node
            .call(|m, now, s, e| m.dead_stuck((queue, seq), Default::default(), full, now, s, e));
        self.take(effects);
        (seq, letter.refused)
    }

    /// Completes every letter as soon as it is sent.
    fn settle_down(&mut self) {
        for _ in 0..1000 {
            while !self.under_way.is_empty() {
                self.arrive();
            }
            self.tick(1);
        }
    }

    fn ready(&self, queue: QueueId) -> u64 {
        self.node.machine.queue(queue).expect("there").depth().ready
    }

    fn reject_all(&mut self, slot: leveret_queue::ConsumerSlot, count: u32) {
        let all = [UnackedRange {
            slot,
            first: 1,
            count,
        }];
        let ((), effects) = self
            .node
            .call(|m, now, s, e| m.reject(Q, &all, false, now, s, e));
        self.take(effects);
    }

    fn attach(&mut self, link: &std::sync::Arc<FakeLink>) -> leveret_queue::ConsumerSlot {
        let now = self.node.now;
        let slot = self.node.machine.consume(Q, spec(link, 1), now);
        let ((), effects) = self.node.call(|m, now, s, e| m.run(Q, now, s, e));
        self.take(effects);
        slot.expect("nothing in the way")
    }
}

fn ids(queue: QueueId, ids: std::ops::Range<u64>) -> Vec<(QueueId, u64)> {
    ids.map(|id| (queue, id)).collect()
}

/// Regression: setting a length limit on a backlog loaded all of it into memory.
#[test]
fn backlog_over_a_new_limit_is_dead_lettered_in_batches() {
    let mut sender = Sender::new([Q], dead_lettering());
    sender.publish(Q, 0..30, MIB);
    let limited = Settings {
        max_length: Some(1),
        ..dead_lettering()
    };
    sender.update(Q, limited);
    assert_eq!(sender.under_way.len(), 8);
    assert_eq!(sender.ready(Q), 22, "what is held back still waits");
    sender.tick(60_000);
    assert_eq!(sender.under_way.len(), 8, "none has arrived");
    sender.settle_down();
    assert_eq!(sender.arrived, ids(Q, 0..29));
    assert_eq!(sender.ready(Q), 1);
    assert!(sender.bytes_max <= QUEUE_BYTES_MAX + MIB as u64);
}

#[test]
fn mass_expiry_is_dead_lettered_in_batches() {
    let expiring = Settings {
        message_ttl_ms: Some(1000),
        ..dead_lettering()
    };
    let mut sender = Sender::new([Q], expiring);
    sender.publish(Q, 0..30, MIB);
    sender.tick(1000);
    assert_eq!(sender.under_way.len(), 8);
    sender.settle_down();
    assert_eq!(sender.arrived, ids(Q, 0..30));
    assert_eq!(sender.ready(Q), 0);
    assert!(sender.bytes_max <= QUEUE_BYTES_MAX + MIB as u64);
}

/// Regression: a queue that expired soon after its messages lost the dead letters that were held
/// back.
#[test]
fn a_queue_expires_after_its_dead_letters() {
    let expiring = Settings {
        message_ttl_ms: Some(1000),
        expires_ms: Some(2000),
        ..dead_lettering()
    };
    for (count, size) in [(30, MIB), (5000, 8)] {
        let mut sender = Sender::new([Q], expiring);
        sender.publish(Q, 0..count, size);
        // Both deadlines pass while the node is paused.
        sender.node.now += 2000;
        let ((), effects) = sender.node.call(|m, now, s, e| m.tick(now, 1000, s, e));
        assert!(effects.unused.is_empty());
        sender.take(effects);
        sender.settle_down();
        assert_eq!(sender.arrived, ids(Q, 0..count));
        sender.node.now += 2000;
        let ((), effects) = sender.node.call(|m, now, s, e| m.tick(now, 1000, s, e));
        assert_eq!(effects.unused, [Q]);
    }
}

/// Regression: the queue never expired, because a letter was always in flight.
#[test]
fn a_queue_that_is_published_to_expires_too() {
    let expiring = Settings {
        message_ttl_ms: Some(100),
        expires_ms: Some(1000),
        ..dead_lettering()
    };
    let mut sender = Sender::new([Q], expiring);
    let gone = (0..30).find(|&round| {
        sender.publish(Q, round..round + 1, 8);
        sender.node.now += 100;
        // Each letter arrives after the next has left, so one is always in flight.
        let older = sender.under_way.len();
        sender.tick(0);
        (0..older).for_each(|_| sender.arrive());
        sender.has_ended
    });
    assert!(gone.is_some() && sender.under_way.is_empty());
}

#[test]
fn an_expired_queue_waits_for_its_at_least_once_letters() {
    let expiring = Settings {
        message_ttl_ms: Some(100),
        expires_ms: Some(1000),
        sure_dead_letters: true,
        ..dead_lettering()
    };
    let mut sender = Sender::new([Q], expiring);
    sender.publish(Q, 0..1, 8);
    for _ in 0..3 {
        sender.tick(3000);
        sender.refuse();
    }
    sender.tick(3000);
    assert!(!sender.has_ended);
    sender.arrive();
    assert!(sender.has_ended);
}

/// Small letters reach the count limit before the byte limit.
#[test]
fn many_small_dead_letters_are_sent_in_batches() {
    let mut sender = Sender::new([Q], dead_lettering());
    sender.publish(Q, 0..20_000, 8);
    let limited = Settings {
        max_length: Some(0),
        ..dead_lettering()
    };
    sender.update(Q, limited);
    assert_eq!(sender.under_way.len(), 8192);
    sender.settle_down();
    assert_eq!(sender.arrived, ids(Q, 0..20_000));
}

/// Rejected messages leave the consumer at once. Messages that expire meanwhile follow them.
#[test]
fn mass_reject_is_dead_lettered_in_ordered_batches() {
    let mut sender = Sender::new([Q], dead_lettering());
    sender.publish(Q, 0..20, MIB);
    let link = FakeLink::new(usize::MAX >> 8);
    let slot = sender.attach(&link);
    assert_eq!(link.take().len(), 20);
    sender.reject_all(slot, 20);
    let depth = sender.node.machine.queue(Q).expect("there").depth();
    assert_eq!((depth.ready, depth.unacked), (0, 0));
    assert_eq!(sender.under_way.len(), 8);
    sender
        .node
        .machine
        .cancel(Q, slot, 0, &*sender.node.store, &mut Effects::default());
    sender.publish(Q, 20..30, MIB);
    let limited = Settings {
        max_length: Some(0),
        ..dead_lettering()
    };
    sender.update(Q, limited);
    assert_eq!(sender.under_way.len(), 8);
    sender.settle_down();
    assert_eq!(sender.arrived, ids(Q, 0..30));
    assert!(sender.bytes_max <= QUEUE_BYTES_MAX + MIB as u64);
    assert!(
        sender.node.machine.snapshot()[0]
            .1
            .levels
            .iter()
            .all(|l| l.is_empty())
    );
}

/// The arrival of one letter makes room in flight before the timer sends the next waiting one.
#[test]
fn new_dead_letter_does_not_overtake_waiting_ones() {
    let mut sender = Sender::new([Q], dead_lettering());
    sender.publish(Q, 0..12, MIB);
    let link = FakeLink::new(usize::MAX >> 8);
    let slot = sender.attach(&link);
    sender.reject_all(slot, 11);
    sender.arrive();
    sender.reject_all(slot, 12);
    sender.settle_down();
    assert_eq!(sender.arrived, ids(Q, 0..12));
}

#[test]
fn a_dead_letter_that_cannot_be_read_stops_the_node() {
    let mut sender = Sender::new([Q], dead_lettering());
    sender.publish(Q, 0..20, MIB);
    let link = FakeLink::new(usize::MAX >> 8);
    let slot = sender.attach(&link);
    sender.reject_all(slot, 20);
    for _ in 0..8 {
        sender.arrive();
    }
    sender.node.store.fail_read.store(true, Ordering::SeqCst);
    let now = sender.node.now;
    let ((), effects) = sender.node.call(|m, _, s, e| m.tick(now + 1, 1000, s, e));
    assert!(effects.failure.is_some() && effects.dead.is_empty());
}

#[test]
fn in_flight_limit_applies_across_queues() {
    let queues = (1..11).map(QueueId);
    let mut sender = Sender::new(queues.clone(), dead_lettering());
    for id in queues.clone() {
        sender.publish(id, 0..10, MIB);
    }
    let limited = Settings {
        max_length: Some(0),
        ..dead_lettering()
    };
    for id in queues.clone() {
        sender.update(id, limited);
    }
    assert_eq!(sender.ready(QueueId(10)), 10, "nothing of it is under way");
    sender.settle_down();
    for id in queues {
        let of_queue = sender.arrived.iter().filter(|(queue, _)| *queue == id);
        assert!(of_queue.copied().eq(ids(id, 0..10)), "queue {id}");
    }
    assert!(sender.bytes_max <= UnderWay::BYTES_MAX + MIB as u64);
    assert_eq!(sender.node.store.under_way.bytes(), 0);
}

#[test]
fn tenant_sends_its_share_while_another_fills_the_in_flight_limit() {
    let mut sender = Sender::new((1..4).map(QueueId), dead_lettering());
    let count = Arc::default();
    let [first, second] = [(); 2].map(|()| Arc::new(Tenant::new(&count)));
    let store = Arc::get_mut(&mut sender.node.store).unwrap();
    let budgets = crate::common::FakeBudgets {
        key_indexes_limit: u64::MAX,
        tenants: [
            (QueueId(1), first.clone()),
            (QueueId(2), first),
            (QueueId(3), second),
        ]
        .into(),
    };
    let limits = UnderWay::new(100, QUEUE_BYTES_MAX, 80_000);
    store.under_way = limits.with_budgets(Arc::new(budgets));
    for id in (1..4).map(QueueId) {
        sender.publish(id, 0..10, 10_000);
        sender.update(
            id,
            Settings {
                max_length: Some(0),
                ..dead_lettering()
            },
        );
    }
    assert_eq!([1, 2, 3].map(|id| sender.ready(QueueId(id))), [2, 10, 8]);
    sender.settle_down();
    assert_eq!(sender.arrived.len(), 30);
}

/// However many dead letters are pending, a consumer neither receives expired messages nor waits.
#[test]
fn held_back_messages_do_not_block_delivery() {
    let mut sender = Sender::new([Q], dead_lettering());
    let expiring = Settings {
        message_ttl_ms: Some(1000),
        ..dead_lettering()
    };
    sender.update(Q, expiring);
    sender.publish(Q, 0..20, MIB);
    sender.tick(1001);
    sender.publish(Q, 20..21, 8);
    assert_eq!(sender.ready(Q), 13);
    let link = FakeLink::new(usize::MAX >> 8);
    sender.attach(&link);
    let got: Vec<u64> = link.take().iter().map(|d| id_of(&d.message)).collect();
    assert_eq!(got, [20]);
    assert_eq!(sender.under_way.len(), 8);
    sender.settle_down();
    assert_eq!(sender.arrived, ids(Q, 0..20));
}

/// Even a large number of expired messages does not make a consumer wait for their dead letters.
#[test]
fn a_consumer_does_not_wait_for_the_dead_letters_before_it() {
    let expiring = Settings {
        message_ttl_ms: Some(1000),
        ..dead_lettering()
    };
    let mut sender = Sender::new([Q], expiring);
    sender.publish(Q, 0..30_000, 8);
    sender.tick(1001);
    sender.publish(Q, 30_000..30_001, 8);
    let link = FakeLink::new(usize::MAX >> 8);
    sender.attach(&link);
    (0..20).for_each(|_| sender.tick(1));
    let got: Vec<u64> = link.take().iter().map(|d| id_of(&d.message)).collect();
    assert_eq!(got, [30_000]);
    assert_eq!(sender.under_way.len(), 8192);
}

/// The expired messages wait on disk, however many they are.
#[test]
fn large_expired_backlog_does_not_block_a_consumer() {
    const ENTRIES: u64 = 540;
    const EACH: u64 = 512;
    let expiring = Settings {
        message_ttl_ms: Some(1000),
        ..dead_lettering()
    };
    let mut sender = Sender::new([Q], expiring);
    for entry in 0..ENTRIES {
        let mut builder = EntryBuilder::default();
        for id in entry * EACH..(entry + 1) * EACH {
            let body = body_of(id, 8);
            let new = NewMessage {
                body: &[&body],
                time_ms: sender.node.now,
                ..message(&[])
            };
            builder.enqueue(&[Q], &new, true);
        }
        sender.node.submit(builder);
    }
    sender.node.now += 1001;
    sender.publish(Q, ENTRIES * EACH..ENTRIES * EACH + 1, 8);
    let link = FakeLink::new(usize::MAX >> 8);
    sender.attach(&link);
    for _ in 0..200 {
        sender.node.now += 1;
        let ((), effects) = sender.node.call(|m, now, s, e| m.tick(now, 1000, s, e));
        sender.under_way.extend(effects.dead);
    }
    assert_eq!(sender.under_way.len(), 8192);
    let got: Vec<u64> = link.take().iter().map(|d| id_of(&d.message)).collect();
    assert_eq!(got, [ENTRIES * EACH]);
}

/// `at-least-once`: the oldest refused letter is retried first, and the others follow in order.
#[test]
fn refused_dead_letter_is_retried() {
    let mut sender = Sender::new([Q], at_least_once());
    sender.publish(Q, 0..100, 8);
    let link = FakeLink::new(usize::MAX >> 8);
    let slot = sender.attach(&link);
    sender.reject_all(slot, 100);
    for seq in 1..101 {
        assert_eq!(sender.refuse(), (seq, false));
    }
    sender.tick(RETRY_MS);
    assert_eq!(sender.under_way.len(), 1);
    assert_eq!(sender.refuse(), (1, true));
    sender.tick(RETRY_MS);
    sender.settle_down();
    assert_eq!(sender.arrived, ids(Q, 0..100));
}

/// Stuck letters count towards the length limit, which holds publishers back.
#[test]
fn stuck_dead_letters_fill_their_queue() {
    let limited = Settings {
        max_length: Some(3),
        ..at_least_once()
    };
    let mut sender = Sender::new([Q], limited);
    sender.publish(Q, 0..3, 8);
    let link = FakeLink::new(usize::MAX >> 8);
    let slot = sender.attach(&link);
    sender.reject_all(slot, 3);
    for _ in 0..3 {
        sender.refuse();
    }
    sender.publish(Q, 3..5, 8);
    assert_eq!(link.take().len(), 3, "no more was taken");
    sender.tick(RETRY_MS);
    sender.settle_down();
    sender.publish(Q, 5..6, 8);
    assert_eq!(link.take().len(), 1);
    assert_eq!(sender.arrived, ids(Q, 0..3));
}

/// A rejected message is not redelivered if the process ends before a target accepts its dead
/// letter.
#[test]
fn refused_dead_letter_is_retried_after_a_restart() {
    for use_checkpoint in [false, true] {
        let mut sender = Sender::new([Q], at_least_once());
        sender.publish(Q, 0..3, 8);
        let link = FakeLink::new(usize::MAX >> 8);
        let slot = sender.attach(&link);
        sender.reject_all(slot, 2);
        for _ in 0..2 {
            sender.refuse();
        }
        if use_checkpoint {
            sender.node.take_checkpoint();
        }
        let effects = sender.node.crash(use_checkpoint, false);
        sender.take(effects);
        assert_eq!(sender.ready(Q), 1);
        sender.settle_down();
        assert_eq!(sender.arrived, ids(Q, 0..2));
    }
}

/// Regression: startup ran only the first queues at once, so basic.get returned the dead letter
/// from a later one.
#[test]
fn refused_dead_letter_is_not_fetched_among_hundreds_of_queues() {
    const LAST: QueueId = QueueId(300);
    let mut sender = Sender::new((1..=LAST.0).map(QueueId), at_least_once());
    for id in (1..=LAST.0).map(QueueId) {
        sender.publish(id, 0..1, 8);
    }
    let (link, now) = (FakeLink::new(usize::MAX >> 8), sender.node.now);
    let slot = sender.node.machine.consume(LAST, spec(&link, 1), now);
    let held = [UnackedRange {
        slot: slot.expect("nothing in the way"),
        first: 1,
        count: 1,
    }];
    let ((), effects) = sender.node.call(|m, now, s, e| {
        m.run(LAST, now, s, e);
        m.reject(LAST, &held, false, now, s, e);
    });
    sender.take(effects);
    sender.refuse();
    let effects = sender.node.crash(false, false);
    sender.take(effects);
    let (got, _) = sender
        .node
        .call(|m, now, s, e| m.get(LAST, None, now, s, e));
    assert!(got.is_none());
    assert_eq!(sender.under_way.len(), 1);
}

/// Regression: each of the rejects that exceeded the in-flight limit read its whole record.
#[test]
fn scattered_letters_of_one_record_are_read_together() {
    const MESSAGES: u64 = 1000;
    let mut sender = Sender::new([Q], dead_lettering());
    let mut entry = EntryBuilder::default();
    for id in 0..MESSAGES {
        entry.enqueue(&[Q], &message(&[&body_of(id, 8)]), true);
    }
    sender.node.submit(entry);
    let slot = sender.attach(&FakeLink::new(usize::MAX >> 8));
    let one = |first| UnackedRange {
        slot,
        first,
        count: 1,
    };
    let scattered = Vec::from_iter((1..=MESSAGES).step_by(2).map(one));
    let ((), effects) = sender.node.call(|machine, now, store, effects| {
        let _pause = effects.pause_dead_letters();
        machine.reject(Q, &scattered, false, now, store, effects);
    });
    sender.take(effects);
    assert!(sender.under_way.is_empty(), "they wait");
    sender.node.store.walked.store(0, Ordering::Relaxed);
    sender.settle_down();
    let rejected = (0..MESSAGES).step_by(2).map(|id| (Q, id));
    assert_eq!(sender.arrived, Vec::from_iter(rejected));
    let reads = sender.node.store.walked.load(Ordering::Relaxed);
    assert!((1..10).contains(&reads), "{reads} reads of the record");
}

/// Letters that wait for their first attempt are not redelivered after a restart.
#[test]
fn waiting_dead_letter_survives_a_restart() {
    let limited = Settings {
        delivery_limit: Some(0),
        ..at_least_once()
    };
    for (requeue, reason) in [
        (false, DeadReason::Rejected),
        (true, DeadReason::DeliveryLimit),
    ] {
        let mut sender = Sender::new([Q], limited);
        sender.publish(Q, 0..40, 8);
        let link = FakeLink::new(usize::MAX >> 8);
        let slot = sender.attach(&link);
        let next = [UnackedRange {
            slot,
            first: 33,
            count: 2,
        }];
        let ((), effects) = sender.node.call(|m, now, s, e| {
            let _pause = e.pause_dead_letters();
            m.reject(Q, &next, requeue, now, s, e);
        });
        sender.take(effects);
        assert!(sender.under_way.is_empty(), "they wait");
        let effects = sender.node.crash(false, true);
        sender.take(effects);
        let letters = sender.under_way.iter().map(|d| (d.seq, d.reason));
        assert!(letters.take(2).eq([(33, reason), (34, reason)]));
    }
}

/// No dead letter arrives here.
#[test]
#[ignore = "needs 300,000 messages"]
fn consumer_that_rejects_a_backlog_continues_while_memory_is_tight() {
    const TOTAL: u64 = 300_000;
    let mut node = Node::default();
    node.create(Q, at_least_once());
    for _ in 0..TOTAL / 1000 {
        let mut entry = EntryBuilder::default();
        for _ in 0..1000 {
            entry.enqueue(&[Q], &message(&[b"body"]), true);
        }
        node.submit(entry);
    }
    node.store.tight.store(true, Ordering::SeqCst);
    let link = FakeLink::new(usize::MAX);
    let mut consumer = spec(&link, 1);
    consumer.prefetch = 1000;
    let slot = node
        .machine
        .consume(Q, consumer, node.now)
        .expect("attached");
    node.call(|m, now, s, e| m.run(Q, now, s, e));
    let mut rejected = 0;
    while let count @ 1.. = link.take().len() as u32 {
        let first = rejected + 1;
        node.call(|m, now, s, e| {
            m.reject(Q, &[UnackedRange { slot, first, count }], false, now, s, e)
        });
        rejected += u64::from(count);
    }
    assert_eq!(rejected, TOTAL);
}
