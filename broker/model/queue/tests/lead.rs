//! Leading a replicated group: consumer reattach, settles by sequence number, and work deferred
//! until the leader resumes.

mod movers;
mod waiting;

use std::sync::Arc;

use leveret_bytes::{GroupId, Location, NodeId, QueueId};
use leveret_queue::entry::MemoryGauge;
use leveret_queue::{
    BatchBuilder, ConsumerSlot, ConsumerSpec, Effects, EntryBuilder, Limiter, Machine, NewMessage,
    Overflow, Replica, Seq, SessionId, Settings, Settle, SettleCause, SettledRange, Standing,
    Start, Waiter,
};

use crate::common::{FakeLink, FakeStore, body_of, id_of, limited, message, spec};

const Q: QueueId = QueueId(5);
const SESSION: SessionId = SessionId {
    node: NodeId(1),
    boot: 1,
};

/// A group with one queue, whose entries are committed at once.
struct Group {
    replica: Replica,
    machine: Machine,
    store: FakeStore,
    settings: Settings,
    next_number: u64,
    now: u64,
}

impl Group {
    fn new(settings: Settings) -> Self {
        let replica = Replica::new();
        let machine = Machine::lead(GroupId(300), &replica, [(Q, settings)], Location::ZERO, 0);
        let mut group = Group {
            replica,
            machine,
            store: FakeStore::default(),
            settings,
            next_number: 1,
            now: 0,
        };
        group.go();
        group
    }

    /// Calls the machine and commits its entries. The effects include the dead letters that waited
    /// for that commit.
    fn call<R>(
        &mut self,
        f: impl FnOnce(&mut Machine, u64, &FakeStore, &mut Effects) -> R,
    ) -> (R, Effects) {
        let mut effects = Effects::default();
        let result = f(&mut self.machine, self.now, &self.store, &mut effects);
        assert_eq!(effects.failure, None);
        assert_eq!(self.machine.check(), Ok(()));
        let mut batch = BatchBuilder::default();
        for (queue, levels) in &effects.created {
            batch.create(*queue, *levels);
        }
        effects.take_journal().for_each(|entry| batch.own(entry));
        if !batch.is_empty() {
            effects.dead.extend(self.commit_counted(batch, None).dead);
        }
        (result, effects)
    }

    fn commit(&mut self, batch: BatchBuilder) {
        self.commit_counted(batch, None);
    }

    fn commit_counted(&mut self, batch: BatchBuilder, gauge: Option<Arc<MemoryGauge>>) -> Effects {
        let payload = batch.finish(gauge);
        let (at, _) = self.store.append(&payload);
        let applied = self.replica.apply(&payload, at, Location::ZERO);
        let applied = applied.expect("good");
        let (result, effects) = self.call(|m, now, s, e| m.apply_batch(&applied, at, now, s, e));
        result.expect("good");
        effects
    }

    fn publish(&mut self, ids: std::ops::Range<u64>) {
        self.publish_by(self.now, ids);
    }

    /// Publishes through a node whose clock reads `clock_ms`.
    fn publish_by(&mut self, clock_ms: u64, ids: std::ops::Range<u64>) {
        for id in ids {
            let body = body_of(id, 10);
            let new = NewMessage {
                body: &[&body],
                time_ms: clock_ms,
                persistent: false,
                ..message(&[])
            };
            let mut builder = EntryBuilder::default();
            builder.enqueue(&[Q], &new, false);
            self.admit(builder);
        }
    }

    /// Admits and commits a batch of the session.
    fn admit(&mut self, mut builder: EntryBuilder) {
        self.call(|m, now, s, e| m.admit(&mut builder, now, s, e));
        let mut batch = BatchBuilder::default();
        batch.entry(SESSION, self.next_number, &builder.finish(None));
        self.next_number += 1;
        self.commit(batch);
    }

    /// Advances the delivery watermark past all messages.
    fn deliver_all(&mut self) {
        let next = self.replica.queue(Q).map_or(0, |queue| queue.next_seq);
        let mut batch = BatchBuilder::default();
        let mut own = EntryBuilder::default();
        own.deliver(Q, next);
        batch.own(own);
        self.commit(batch);
    }

    /// Replaces the leader with one built from the replica.
    fn next_leader(&mut self) {
        let end = self.store.end();
        let queues = [(Q, self.settings)];
        let next = Machine::lead(GroupId(300), &self.replica, queues, end, self.now);
        std::mem::replace(&mut self.machine, next).step_down();
    }

    fn change_leader(&mut self) {
        self.next_leader();
        self.go();
    }

    /// A policy changes.
    fn set_ttl(&mut self, ttl_ms: Option<u64>) {
        self.settings.message_ttl_ms = ttl_ms;
        self.machine.update(Q, self.settings, self.now);
    }

    fn go(&mut self) -> Effects {
        let go = |m: &mut Machine, now, s: &FakeStore, e: &mut Effects| {
            m.go(now, s, e);
            m.left(e);
        };
        self.call(go).1
    }

    fn consume(&mut self, spec: ConsumerSpec) -> ConsumerSlot {
        let slot = self.machine.consume(Q, spec, self.now);
        self.call(|m, now, s, e| m.run(Q, now, s, e));
        slot.expect("nothing in the way")
    }

    fn claim(&mut self, slot: ConsumerSlot, held: &[Seq]) -> Vec<Option<u64>> {
        self.call(|m, now, s, e| m.claim(Q, slot, held, now, s, e))
            .0
    }

    fn settle(
        &mut self,
        slot: Option<ConsumerSlot>,
        (number, first, count): (u64, Seq, u32),
        how: Settle,
    ) -> u64 {
        let item = SettledRange {
            number,
            first,
            count,
            cause: SettleCause::implied_by(how),
        };
        self.call(|m, now, s, e| m.settle_ranges(Q, slot, &[item], how, now, s, e))
            .0
    }

    fn depth(&self) -> (u64, u64) {
        let depth = self.machine.queue(Q).expect("there").depth();
        (depth.ready, depth.unacked)
    }

    fn live(&self) -> Vec<Seq> {
        let state = self.replica.queue(Q).expect("there");
        let runs = state.levels.iter().flat_map(|level| level.iter());
        runs.flat_map(|run| run.first..run.end()).collect()
    }
}

fn seen(link: &FakeLink) -> Vec<(Seq, bool)> {
    let all = link.take();
    for d in &all {
        assert_eq!(id_of(&d.message), d.seq);
    }
    all.iter().map(|d| (d.seq, d.redelivered)).collect()
}

fn windowed(link: &Arc<FakeLink>, handle: u64, prefetch: u32) -> ConsumerSpec {
    ConsumerSpec {
        prefetch,
        ..spec(link, handle)
    }
}

#[test]
fn transient_messages_survive_a_leader_change() {
    let mut group = Group::new(Settings::default());
    group.publish(1..4);
    group.next_leader();
    assert!(group.machine.is_armed());
    group.go();
    assert_eq!(group.depth(), (3, 0));
}

/// Regression: each ready message kept its whole batch in memory.
#[test]
fn a_message_does_not_pin_its_batch() {
    let mut group = Group::new(Settings::default());
    let gauge = Arc::new(MemoryGauge::default());
    let mut batch = BatchBuilder::default();
    for (id, size) in [(1, 50_000), (2, 10)] {
        let body = body_of(id, size);
        let mut builder = EntryBuilder::default();
        builder.enqueue(&[Q], &message(&[&body]), false);
        group.call(|m, now, s, e| m.admit(&mut builder, now, s, e));
        batch.entry(SESSION, id, &builder.finish(None));
    }
    group.commit_counted(batch, Some(Arc::clone(&gauge)));
    drop(group.call(|m, now, s, e| m.get(Q, None, now, s, e)));
    assert!(gauge.bytes() > 50_000);
    assert_eq!(group.machine.unpin(&mut vec![Q]), 1);
    assert_eq!(gauge.bytes(), 0);
    let (got, _) = group.call(|m, now, s, e| m.get(Q, None, now, s, e));
    assert_eq!(got.map(|got| id_of(&got.message)), Some(2));
}

/// Regression: a new leader read hundreds of messages per queue while holding the group's lock.
#[test]
fn a_new_leader_reads_little_of_each_backlog() {
    const QUEUES: u64 = 400;
    const EACH: u64 = 10;
    let queues = || (1..=QUEUES).map(|id| (QueueId(id), Settings::default()));
    let (mut replica, store) = (Replica::new(), FakeStore::default());
    let mut machine = Machine::lead(GroupId(300), &replica, queues(), Location::ZERO, 0);
    for number in 0..QUEUES * EACH {
        let mut effects = Effects::default();
        let mut builder = EntryBuilder::default();
        builder.enqueue(
            &[QueueId(number / EACH + 1)],
            &message(&[b"12345678"]),
            false,
        );
        machine.admit(&mut builder, 0, &store, &mut effects);
        let mut batch = BatchBuilder::default();
        for (queue, levels) in effects.created {
            batch.create(queue, levels);
        }
        batch.entry(SESSION, number + 1, &builder.finish(None));
        let payload = batch.finish(None);
        let (at, _) = store.append(&payload);
        let applied = replica.apply(&payload, at, Location::ZERO);
        applied.expect("good");
    }
    let mut machine = Machine::lead(GroupId(300), &replica, queues(), store.end(), 0);
    let mut effects = Effects::default();
    let walked = || store.walked.load(std::sync::atomic::Ordering::SeqCst);
    machine.go(0, &store, &mut effects);
    assert!(walked() < QUEUES, "{} records", walked());
    // The remaining queues run from their timers.
    machine.tick(1, 1000, &store, &mut effects);
    assert_eq!((walked(), machine.next_timer_ms()), (QUEUES, None));
    for id in [1, QUEUES] {
        for seq in 1..=EACH {
            let got = machine.get(QueueId(id), None, 1, &store, &mut effects);
            assert_eq!(got.map(|got| got.seq), Some(seq));
        }
    }
    assert_eq!(effects.failure, None);
}

/// Messages that stayed ready throughout are not marked as redelivered.
#[test]
fn new_leader_marks_only_possibly_delivered_messages() {
    let mut group = Group::new(Settings::default());
    group.publish(1..1001);
    let slow = FakeLink::new(1 << 20);
    group.consume(windowed(&slow, 1, 3));
    assert_eq!(seen(&slow), [(1, false), (2, false), (3, false)]);
    group.next_leader();
    group.go();
    let (got, _) = group.call(|m, now, s, e| m.get(Q, None, now, s, e));
    assert!(got.is_some_and(|got| got.seq == 1 && got.redelivered));
    let link = FakeLink::new(1 << 20);
    group.consume(spec(&link, 1));
    let all = seen(&link);
    let marked = all.iter().take_while(|(_, redelivered)| *redelivered);
    let marked = marked.count();
    assert!((2..20).contains(&marked), "{marked}");
    assert!(all.iter().skip(marked).all(|(_, redelivered)| !redelivered));
    assert_eq!(all.len(), 999);
}

#[test]
fn nothing_happens_before_the_leader_resumes() {
    let settings = Settings {
        message_ttl_ms: Some(10),
        max_length: Some(2),
        expires_ms: Some(1000),
        ..Settings::default()
    };
    let mut group = Group::new(settings);
    group.publish(1..3);
    group.now = 5000;
    group.next_leader();
    let link = FakeLink::new(1 << 20);
    let slot = group.consume(spec(&link, 1));
    group.publish(3..5);
    let (got, _) = group.call(|m, now, s, e| m.get(Q, None, now, s, e));
    assert!(got.is_none());
    assert_eq!(group.call(|m, now, s, e| m.purge(Q, now, s, e)).0, 0);
    let (_, effects) = group.call(|m, now, s, e| m.tick(now, 100, s, e));
    assert!(effects.unused.is_empty());
    assert_eq!(group.machine.next_timer_ms(), None);
    assert_eq!(group.depth(), (4, 0));
    assert_eq!(seen(&link), []);
    group.call(|m, now, s, e| m.cancel(Q, slot, now, s, e));
    // Two messages have expired, and the rest fit the length limit.
    group.go();
    assert_eq!(group.live(), [3, 4]);
    assert_eq!(group.machine.next_timer_ms(), Some(5010));
    // The idle time counts from when the leader resumed.
    group.now = 5999;
    let (_, effects) = group.call(|m, now, s, e| m.tick(now, 100, s, e));
    assert!(effects.unused.is_empty());
    group.now = 6000;
    let (_, effects) = group.call(|m, now, s, e| m.tick(now, 100, s, e));
    assert_eq!(effects.unused, [Q]);
}

/// Regression: unacked messages counted as ready until reclaimed, so publishes were wrongly
/// refused.
#[test]
fn reclaimable_messages_do_not_count_towards_the_length_limit() {
    let settings = Settings {
        max_length: Some(2),
        overflow: Overflow::RejectPublish,
        ..Settings::default()
    };
    let mut group = Group::new(settings);
    let link = FakeLink::new(1 << 20);
    group.consume(windowed(&link, 1, 2));
    group.publish(1..3);
    assert_eq!(group.depth(), (0, 2));
    group.next_leader();
    // Two new ready messages fill the queue.
    group.publish(3..6);
    assert_eq!(group.live(), [1, 2, 3, 4]);
}

#[test]
fn abandoned_auto_delete_queue_is_deleted_after_the_leader_resumes() {
    let settings = Settings {
        auto_delete: true,
        ..Settings::default()
    };
    let mut group = Group::new(settings);
    group.publish(1..2);
    group.next_leader();
    let link = FakeLink::new(1 << 20);
    let slot = group.consume(spec(&link, 1));
    let (_, effects) = group.call(|m, now, s, e| m.cancel(Q, slot, now, s, e));
    assert!(effects.unused.is_empty());
    assert_eq!(group.go().unused, [Q]);
}

#[test]
fn next_leader_of_a_queue_that_can_end_sends_the_rejected_message_again() {
    for (auto_delete, expires_ms) in [(true, None), (false, Some(1000))] {
        let mut group = Group::new(Settings {
            auto_delete,
            expires_ms,
            dead_letter: true,
            ..Settings::default()
        });
        let link = FakeLink::new(1 << 20);
        let slot = group.consume(spec(&link, 1));
        group.publish(1..2);
        let number = link.take()[0].number;
        assert_eq!(group.settle(Some(slot), (number, 1, 1), Settle::Drop), 1);
        group.next_leader();
        let effects = group.go();
        assert_eq!(Vec::from_iter(effects.dead.iter().map(|it| it.seq)), [1]);
        assert_eq!(group.depth(), (0, 0));
    }
}

#[test]
fn next_leader_of_a_queue_that_can_end_sends_a_message_that_expired_behind_an_unacked_one() {
    for (auto_delete, expires_ms) in [(true, None), (false, Some(1000))] {
        let mut group = Group::new(Settings {
            auto_delete,
            expires_ms,
            dead_letter: true,
            ..Settings::default()
        });
        let link = FakeLink::new(1 << 20);
        group.consume(windowed(&link, 1, 1));
        group.publish(1..2);
        group.set_ttl(Some(10));
        group.publish(2..3);
        group.now = 100;
        let (_, effects) = group.call(|m, now, s, e| m.run(Q, now, s, e));
        assert_eq!(Vec::from_iter(effects.dead.iter().map(|it| it.seq)), [2]);
        // Message 1 has no TTL, and returns to the front.
        group.next_leader();
        let effects = group.go();
        let sent = Vec::from_iter(effects.dead.iter().map(|it| (it.seq, it.reason)));
        assert_eq!(sent, [(2, leveret_queue::DeadReason::Expired)]);
        assert_eq!(group.depth(), (1, 0));
    }
}

#[test]
fn restored_dead_letter_is_not_sent_again_once_the_earlier_leader_reports_its_arrival() {
    let mut group = Group::new(Settings {
        expires_ms: Some(1000),
        dead_letter: true,
        max_length: Some(1),
        overflow: Overflow::RejectPublish,
        ..Settings::default()
    });
    let link = FakeLink::new(1 << 20);
    let slot = group.consume(spec(&link, 1));
    group.publish(1..2);
    group.settle(Some(slot), (link.take()[0].number, 1, 1), Settle::Drop);
    group.next_leader();
    // The length limit makes the leader take the letter out of its ready messages.
    group.publish(2..3);
    let reason = leveret_queue::DeadReason::Rejected;
    group.call(|m, now, s, e| m.dead_lettered(Q, 1, reason, now, s, e));
    assert!(group.go().dead.is_empty());
    assert_eq!(group.live(), [2]);
}

#[test]
fn reattach_restores_unacked_messages_and_the_rest_are_redelivered() {
    let mut group = Group::new(Settings::default());
    group.publish(1..8);
    group.deliver_all();
    group.next_leader();
    let link = FakeLink::new(1 << 20);
    let (one, two) = (
        group.consume(windowed(&link, 1, 3)),
        group.consume(windowed(&link, 2, 1)),
    );
    // Numbers follow the order of the request, and an unknown message gets none.
    assert_eq!(
        group.claim(one, &[5, 2, 3, 99]),
        [Some(1), Some(2), Some(3), None]
    );
    // A message cannot be reclaimed twice or from another consumer.
    assert_eq!(group.claim(two, &[3, 3, 5]), [None, None, None]);
    assert_eq!(group.depth(), (4, 3));
    assert_eq!(seen(&link), []);
    group.go();
    // The first one's window is full.
    assert_eq!(seen(&link), [(1, true)]);
    assert_eq!(group.settle(Some(one), (2, 2, 2), Settle::Ack), 2);
    assert_eq!(seen(&link), [(4, true), (6, true)]);
    assert_eq!(group.live(), [1, 4, 5, 6, 7]);
    // A reclaimed message that is requeued is redelivered at its original position.
    assert_eq!(group.settle(Some(two), (1, 1, 1), Settle::Ack), 1);
    assert_eq!(seen(&link), [(7, true)]);
    assert_eq!(group.settle(Some(one), (1, 5, 1), Settle::Requeue), 1);
    assert_eq!(seen(&link), [(5, true)]);
    // New messages are not marked as redelivered.
    assert_eq!(group.settle(Some(two), (2, 7, 1), Settle::Ack), 1);
    group.publish(8..9);
    assert_eq!(seen(&link), [(8, false)]);
}

#[test]
fn late_reattach_gets_only_ready_messages_not_delivered_since() {
    let mut group = Group::new(Settings::default());
    group.publish(1..7);
    group.deliver_all();
    group.next_leader();
    group.go();
    let link = FakeLink::new(1 << 20);
    let other = group.consume(windowed(&link, 1, 3));
    assert_eq!(seen(&link), [(1, true), (2, true), (3, true)]);
    group.settle(Some(other), (1, 1, 1), Settle::Ack);
    assert_eq!(seen(&link), [(4, true)]);
    group.call(|m, now, s, e| m.release(Q, other, now, s, e));
    let late = group.consume(ConsumerSpec {
        no_ack: false,
        ..windowed(&FakeLink::new(0), 2, 0)
    });
    // 1 is settled, 2 to 4 went to another consumer, and 5 and 6 are ready.
    assert_eq!(
        group.claim(late, &[1, 2, 4, 5, 6, 7]),
        [None, None, None, Some(1), Some(2), None]
    );
    // A message of this leader cannot have been held under another.
    group.publish(7..8);
    assert_eq!(group.claim(late, &[7]), [None]);
    assert_eq!(group.depth(), (4, 2));
}

/// After its node was paused, a consumer keeps the messages that were not redelivered meanwhile.
#[test]
fn unreachable_consumer_reattaches_to_the_same_leader() {
    let mut group = Group::new(Settings::default());
    group.publish(1..4);
    let link = FakeLink::new(1 << 20);
    let hung = group.consume(windowed(&link, 1, 2));
    assert_eq!(seen(&link), [(1, false), (2, false)]);
    group.call(|m, now, s, e| m.give_up(Q, hung, now, s, e));
    let other = FakeLink::new(1 << 20);
    group.consume(windowed(&other, 2, 1));
    assert_eq!(seen(&other), [(1, true)]);
    let back = group.machine.consume(Q, windowed(&link, 3, 1), group.now);
    let back = back.expect("nothing in the way");
    assert_eq!(group.claim(back, &[1, 2]), [None, Some(1)]);
    group.call(|m, now, s, e| m.run(Q, now, s, e));
    assert_eq!(seen(&link), [], "it holds one, and may hold one");
    group.settle(Some(back), (1, 2, 1), Settle::Ack);
    assert_eq!(seen(&link), [(3, false)]);
}

#[test]
fn reclaimed_messages_occupy_prefetch_slots() {
    let mut group = Group::new(Settings::default());
    group.publish(1..7);
    group.deliver_all();
    group.next_leader();
    let link = FakeLink::new(1 << 20);
    let limiter = Arc::new(Limiter::new(4));
    let slot = group.consume(limited(windowed(&link, 1, 0), &limiter));
    group.claim(slot, &[2, 3, 4]);
    group.go();
    assert_eq!(seen(&link), [(1, true)]);
    let item = SettledRange {
        number: 1,
        first: 2,
        count: 3,
        cause: SettleCause::Plain,
    };
    let (_, effects) =
        group.call(|m, now, s, e| m.settle_ranges(Q, Some(slot), &[item], Settle::Ack, now, s, e));
    for waiter in effects.wakes {
        group.call(|m, now, s, e| m.resume(waiter, now, s, e));
    }
    assert_eq!(seen(&link), [(5, true), (6, true)]);
}

#[test]
fn settles_find_messages_despite_a_wrong_hint() {
    let mut group = Group::new(Settings::default());
    let link = FakeLink::new(1 << 20);
    let slot = group.consume(spec(&link, 1));
    group.publish(1..9);
    assert_eq!(group.settle(Some(slot), (3, 3, 2), Settle::Ack), 2);
    for wrong in [0, 1, 7, 8, 9, u64::MAX] {
        // Settling missing messages does not affect others.
        assert_eq!(group.settle(Some(slot), (wrong, 3, 2), Settle::Ack), 0);
    }
    assert_eq!(group.settle(Some(slot), (u64::MAX, 5, 1), Settle::Ack), 1);
    assert_eq!(group.settle(Some(slot), (2, 6, 1), Settle::Ack), 1);
    assert_eq!(group.live(), [1, 2, 7, 8]);
    assert_eq!(group.settle(Some(slot), (1, 0, u32::MAX), Settle::Ack), 4);
    assert_eq!(
        group.settle(Some(slot), (1, Seq::MAX, u32::MAX), Settle::Drop),
        0
    );
    assert_eq!((group.live(), group.depth()), (vec![], (0, 0)));
}

#[test]
fn settles_apply_to_ready_messages_but_not_to_other_consumers() {
    let settings = Settings {
        count_deliveries: true,
        ..Settings::default()
    };
    let mut group = Group::new(settings);
    group.publish(1..6);
    group.deliver_all();
    group.next_leader();
    let link = FakeLink::new(1 << 20);
    let (one, two) = (group.consume(spec(&link, 1)), group.consume(spec(&link, 2)));
    group.claim(one, &[1]);
    group.claim(two, &[2]);
    assert_eq!(group.settle(Some(one), (1, 2, 1), Settle::Ack), 0);
    assert_eq!(group.settle(None, (1, 1, 2), Settle::Ack), 0);
    assert_eq!(group.settle(Some(one), (9, 3, 1), Settle::Ack), 1);
    assert_eq!(group.settle(None, (0, 4, 1), Settle::Requeue), 1);
    assert_eq!(group.live(), [1, 2, 4, 5]);
    assert_eq!(group.depth(), (2, 2));
    let returns = &group.replica.queue(Q).expect("there").returns;
    assert_eq!(*returns, [(4, 1)].into());
    // The message was requeued under the previous leader and not delivered since.
    assert_eq!(group.claim(two, &[4]), [Some(2)]);
}

/// A message reclaimed from the middle of a backlog and requeued is delivered between its
/// neighbours.
#[test]
fn message_requeued_into_a_backlog_keeps_its_position() {
    let mut group = Group::new(Settings::default());
    group.publish(1..2000);
    group.deliver_all();
    group.next_leader();
    let link = FakeLink::new(1 << 20);
    let slot = group.consume(windowed(&link, 1, 1));
    let held: Vec<Seq> = (500..520).chain([1500, 1700]).collect();
    assert!(group.claim(slot, &held).iter().all(Option::is_some));
    group.call(|m, now, s, e| m.release(Q, slot, now, s, e));
    group.go();
    assert_eq!(group.depth(), (1999, 0));
    for seq in 1..2000 {
        let (got, _) = group.call(|m, now, s, e| m.get(Q, None, now, s, e));
        let got = got.expect("waits");
        assert_eq!((got.seq, id_of(&got.message)), (seq, seq));
    }
}

/// Reclaiming interleaved messages takes time proportional to their number.
#[test]
fn reclaiming_interleaved_messages_scans_few_records() {
    let mut group = Group::new(Settings::default());
    group.publish(1..4001);
    group.deliver_all();
    group.next_leader();
    let link = FakeLink::new(1 << 20);
    let walked = |group: &Group| group.store.walked.load(std::sync::atomic::Ordering::SeqCst);
    let before = walked(&group);
    for at in 0..4 {
        let slot = group.consume(spec(&link, at));
        let held: Vec<Seq> = (1..4001).filter(|seq| seq % 4 == at).collect();
        let got = group.claim(slot, &held);
        assert!(got.iter().all(Option::is_some));
    }
    let records = walked(&group) - before;
    assert!(records < 20 * 4000, "{records} records");
}

#[test]
fn admission_reports_unknown_queues() {
    let mut group = Group::new(Settings::default());
    let mut builder = EntryBuilder::default();
    builder.enqueue(&[Q, QueueId(77)], &message(&[b"12345678"]), false);
    let (outcome, effects) = group.call(|m, now, s, e| m.admit(&mut builder, now, s, e));
    assert_eq!(outcome.unknown, [QueueId(77)]);
    assert_eq!(effects.created, [(Q, 0)]);
    group.machine.create(QueueId(77), Settings::default(), 0);
    let mut builder = EntryBuilder::default();
    builder.enqueue(&[Q, QueueId(77)], &message(&[b"12345678"]), false);
    let (outcome, effects) = group.call(|m, now, s, e| m.admit(&mut builder, now, s, e));
    assert_eq!(
        (outcome.unknown.len(), effects.created),
        (0, vec![(QueueId(77), 0)])
    );
}

// ------------------------------------------------------ consumer status across leader changes

fn stands(arrival: u64, active: bool) -> Option<Standing> {
    Some(Standing { arrival, active })
}

/// Consumers need their status so that they can pass it to the next leader.
#[test]
fn policy_change_updates_consumer_status() {
    let mut group = Group::new(Settings::default());
    let links = [(); 2].map(|()| FakeLink::new(1 << 20));
    for link in &links {
        group.consume(spec(link, 1));
    }
    let mut single = |single_active_consumer| {
        let settings = Settings {
            single_active_consumer,
            ..Settings::default()
        };
        group.machine.update(Q, settings, group.now);
        links.each_ref().map(|link| link.standing())
    };
    assert_eq!(single(true), [stands(1, true), stands(2, false)]);
    assert_eq!(single(false), [None, None]);
}

#[test]
fn single_active_consumer_stays_active_in_any_reattach_order() {
    let mut group = Group::new(Settings {
        single_active_consumer: true,
        ..Settings::default()
    });
    let links: Vec<_> = (0..3).map(|_| FakeLink::new(1 << 20)).collect();
    let slots: Vec<_> = (1u64..)
        .zip(&links)
        .map(|(handle, link)| group.consume(spec(link, handle)))
        .collect();
    // The first consumer leaves, and the second becomes active.
    group.call(|m, now, s, e| m.release(Q, slots[0], now, s, e));
    let standings = [stands(2, true), stands(3, false)];
    assert_eq!([&links[1], &links[2]].map(|l| l.standing()), standings);
    group.next_leader();
    let again = |group: &mut Group, at: usize, link: &Arc<FakeLink>| {
        let before = standings[at].expect("it was told");
        let spec = spec(link, at as u64);
        let slot = group.machine.consume_again(Q, spec, before, 0);
        slot.expect("nothing in the way")
    };
    again(&mut group, 1, &links[2]);
    let holder = again(&mut group, 0, &links[1]);
    group.go();
    group.publish(1..3);
    assert_eq!((links[1].take().len(), links[2].take().len()), (2, 0));
    // A new consumer ranks after the earlier ones.
    let new = FakeLink::new(1 << 20);
    group.consume(spec(&new, 9));
    assert_eq!(new.standing(), stands(4, false));
    group.call(|m, now, s, e| m.release(Q, holder, now, s, e));
    assert_eq!((links[2].take().len(), new.take().len()), (2, 0));
}

#[test]
fn next_by_arrival_replaces_a_single_active_consumer_lost_with_its_node() {
    let mut group = Group::new(Settings {
        single_active_consumer: true,
        ..Settings::default()
    });
    group.next_leader();
    let (early, late) = (FakeLink::new(1 << 20), FakeLink::new(1 << 20));
    for (link, arrival) in [(&late, 7), (&early, 5)] {
        let before = Standing {
            arrival,
            active: false,
        };
        group
            .machine
            .consume_again(Q, spec(link, arrival), before, 0);
    }
    group.go();
    group.publish(1..2);
    assert_eq!((early.take().len(), late.take().len()), (1, 0));
}

#[test]
fn auto_delete_queue_is_deleted_when_its_consumer_and_leader_both_die() {
    let settings = Settings {
        auto_delete: true,
        ..Settings::default()
    };
    let note = |group: &mut Group| {
        let (is_new, effects) = group.call(|m, _, _, e| m.note_use(Q, e));
        let mut batch = BatchBuilder::default();
        for (queue, levels) in &effects.created {
            batch.create(*queue, *levels);
        }
        for queue in &effects.used {
            batch.used(*queue);
        }
        if is_new {
            group.commit(batch);
        }
        is_new
    };
    let mut group = Group::new(settings);
    group.next_leader();
    assert_eq!(group.go().unused, [], "nobody has used it");
    assert!(note(&mut group));
    assert!(!note(&mut group), "it is known");
    group.consume(spec(&FakeLink::new(1 << 20), 1));
    group.replica = Replica::decode(&group.replica.encode()).expect("good");
    group.next_leader();
    assert_eq!(group.go().unused, [Q]);
}

#[test]
fn granted_window_requests_slots_and_never_exceeds_them() {
    let asked = Arc::new(std::sync::atomic::AtomicU32::new(0));
    let count = Arc::clone(&asked);
    let limiter = Arc::new(Limiter::granted(Box::new(move || {
        count.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    })));
    let asked = || asked.load(std::sync::atomic::Ordering::Relaxed);
    let mut group = Group::new(Settings::default());
    let link = FakeLink::new(1 << 20);
    let slot = group.consume(limited(spec(&link, 1), &limiter));
    assert_eq!(asked(), 0, "there is nothing to get");
    group.publish(1..6);
    assert_eq!((asked(), link.take().len()), (1, 0));
    let grant = |group: &mut Group, places| {
        let granted = group.call(|m, now, s, e| m.grant(Q, slot, places, now, s, e));
        granted.0
    };
    assert_eq!(grant(&mut group, 2), 0);
    assert_eq!((asked(), link.take().len()), (2, 2));
    // The grantor counts settles, so the consumer keeps waiting for a grant.
    group.settle(Some(slot), (1, 1, 2), Settle::Ack);
    assert_eq!((asked(), link.take().len()), (2, 0));
    assert_eq!(grant(&mut group, 8), 5);
    assert_eq!((asked(), link.take().len()), (2, 3));
}

/// Regression: with a TTL of zero, these messages were never delivered.
#[test]
fn message_that_expires_while_awaiting_a_grant_is_delivered() {
    let mut group = Group::new(Settings {
        message_ttl_ms: Some(0),
        ..Settings::default()
    });
    let link = FakeLink::new(1 << 20);
    let asked = Arc::new(Limiter::granted(Box::new(|| ())));
    let slot = group.consume(limited(spec(&link, 1), &asked));
    group.publish(1..41);
    // An earlier deadline would fire the timer every millisecond.
    assert_eq!(group.machine.next_timer_ms(), Some(100));
    group.now += 2;
    for _ in 0..2 {
        group.call(|m, now, s, e| m.grant(Q, slot, 32, now, s, e));
    }
    assert_eq!(link.take().len(), 40);
    // The wait is bounded.
    group.publish(41..42);
    assert_eq!(group.depth().0, 1);
    group.now += 10_000;
    group.call(|m, now, s, e| m.tick(now, 10, s, e));
    assert_eq!(group.depth().0, 0);
}

/// Regression: reserved messages were dropped while another consumer had free slots.
#[test]
fn queue_near_its_limit_does_not_wait_for_grants() {
    let mut group = Group::new(Settings {
        max_length: Some(2),
        ..Settings::default()
    });
    let links = [(); 2].map(|()| FakeLink::new(1 << 20));
    let silent = Arc::new(Limiter::granted(Box::new(|| ())));
    group.consume(limited(spec(&links[0], 1), &silent));
    group.consume(spec(&links[1], 2));
    group.publish(1..9);
    assert_eq!(links[1].take().len(), 8);
}

/// Otherwise a policy that limits all queues would let the first consumer with a grant take
/// everything.
#[test]
fn consumers_of_a_queue_far_from_its_limit_take_turns() {
    let mut group = Group::new(Settings {
        max_length: Some(100),
        ..Settings::default()
    });
    let links = [(); 2].map(|()| FakeLink::new(1 << 20));
    let slots = links.each_ref().map(|link| {
        let asked = Arc::new(Limiter::granted(Box::new(|| ())));
        group.consume(limited(spec(link, 1), &asked))
    });
    group.publish(1..5);
    for (slot, link) in slots.into_iter().zip(&links) {
        group.call(|m, now, s, e| m.grant(Q, slot, 8, now, s, e));
        assert_eq!(link.take().len(), 2);
    }
}

#[test]
fn one_message_asks_one_consumer_for_a_grant_in_every_overflow_mode() {
    use Overflow::{DropHead, RejectPublish, RejectPublishDlx};
    for overflow in [DropHead, RejectPublish, RejectPublishDlx] {
        let mut group = Group::new(Settings {
            max_length: Some(100),
            overflow,
            ..Settings::default()
        });
        let (ask, asked) = std::sync::mpsc::channel();
        for handle in 1..=3 {
            let ask = ask.clone();
            let window = Limiter::granted(Box::new(move || ask.send(handle).expect("open")));
            let consumer = spec(&FakeLink::new(1 << 20), handle);
            group.consume(limited(consumer, &Arc::new(window)));
        }
        group.publish(1..2);
        assert_eq!(Vec::from_iter(asked.try_iter()), [1], "{overflow:?}");
    }
}

#[test]
fn limiter_grants_slots_up_to_its_limit_then_registers_a_waiter() {
    let limiter = Limiter::new(5);
    let mut group = Group::new(Settings::default());
    let consumer = group.consume(spec(&FakeLink::new(1 << 20), 1));
    let waiter = Waiter {
        group: GroupId(300),
        queue: Q,
        consumer,
    };
    let lend = |max| limiter.lend(max, false, waiter, &mut leveret_queue::Turn::default());
    assert_eq!(lend(3), Some(3));
    assert_eq!(lend(3), Some(2));
    assert!(limiter.take_waiters().is_empty());
    assert_eq!(lend(3), Some(0));
    assert_eq!(limiter.take_waiters(), [waiter]);
    limiter.release(4);
    assert_eq!(lend(32), Some(4));
}

#[test]
fn deliveries_of_several_consumers_can_be_put_in_order() {
    let mut group = Group::new(Settings::default());
    let links = [(); 2].map(|()| FakeLink::new(1 << 20));
    for (handle, link) in (1u64..).zip(&links) {
        group.consume(spec(link, handle));
    }
    group.publish(1..7);
    let mut turns: Vec<(u64, Seq)> = links
        .iter()
        .flat_map(|link| link.take())
        .map(|delivery| (delivery.turn, delivery.seq))
        .collect();
    turns.sort_unstable();
    assert_eq!(
        turns.iter().map(|t| t.1).collect::<Vec<_>>(),
        [1, 2, 3, 4, 5, 6]
    );
}

#[test]
fn messages_expire_by_the_leaders_clock() {
    let mut group = Group::new(Settings {
        message_ttl_ms: Some(1000),
        ..Settings::default()
    });
    group.now = 100_000;
    group.publish_by(10_000, 0..1);
    group.publish_by(900_000, 1..2);
    let mut waiting_at = |now| {
        group.now = now;
        group.call(|m, now, s, e| m.tick(now, 10, s, e));
        group.machine.queue(Q).expect("it is there").depth().ready
    };
    assert_eq!(waiting_at(100_999), 2);
    assert_eq!(waiting_at(101_000), 0);
}

/// Regression: a new leader knew only the current TTL policy, and expired messages that predated
/// it.
#[test]
fn message_keeps_its_ttl_across_leader_changes() {
    let mut group = Group::new(Settings::default());
    group.publish(1..3);
    group.set_ttl(Some(1000));
    group.change_leader();
    group.publish(3..4);
    // No running leader sees this change.
    group.settings.message_ttl_ms = None;
    group.change_leader();
    group.publish(4..5);
    group.set_ttl(Some(5));
    group.change_leader();
    group.now = 5000;
    group.call(|m, now, s, e| m.tick(now, 10, s, e));
    assert_eq!(group.live(), [1, 2, 3, 4]);
    let mut got = || group.call(|m, now, s, e| m.get(Q, None, now, s, e)).0;
    let got = [got(), got(), got(), got()].map(|got| got.map(|got| got.seq));
    assert_eq!(got, [Some(1), Some(2), Some(4), None]);
}

/// The TTL change is recorded only in a batch that is skipped as a repeat.
#[test]
fn ttl_change_in_a_skipped_batch_still_applies() {
    let mut group = Group::new(Settings::default());
    group.publish(1..2);
    group.set_ttl(Some(1000));
    group.next_number -= 1;
    group.publish(9..10);
    group.publish(3..4);
    assert_eq!(group.live(), [1, 3]);
    group.change_leader();
    group.now = 5000;
    let mut got = || group.call(|m, now, s, e| m.get(Q, None, now, s, e)).0;
    let got = [got(), got()].map(|got| got.map(|got| got.seq));
    assert_eq!(got, [Some(1), None]);
}

/// A delay of ten seconds means a wait for a majority, not for a change of leader.
#[test]
fn message_that_expired_long_before_commit_is_not_delivered() {
    for (waits_ms, comes) in [(10_500, true), (11_500, false)] {
        let mut group = Group::new(Settings {
            message_ttl_ms: Some(1000),
            ..Settings::default()
        });
        let link = FakeLink::new(1 << 20);
        group.consume(spec(&link, 1));
        group.now = 100_000;
        let mut builder = EntryBuilder::default();
        builder.enqueue(&[Q], &message(&[b"x"]), false);
        let (_, effects) = group.call(|m, now, s, e| m.admit(&mut builder, now, s, e));
        assert!(effects.dead.is_empty());
        let mut batch = BatchBuilder::default();
        batch.create(Q, 0);
        batch.entry(SESSION, 1, &builder.finish(None));
        group.now += waits_ms;
        group.commit(batch);
        assert_eq!(link.take().len(), usize::from(comes), "{waits_ms}");
    }
}

/// A failed leader may have sent a dead letter without settling it, so the next one flags it as a
/// possible duplicate.
#[test]
fn a_dead_letter_that_an_earlier_leader_may_have_sent_is_marked() {
    let settings = Settings {
        dead_letter: true,
        message_ttl_ms: Some(1000),
        ..Settings::default()
    };
    let mut group = Group::new(settings);
    let link = FakeLink::new(1 << 20);
    let slot = group.consume(ConsumerSpec {
        prefetch: 2,
        ..spec(&link, 1)
    });
    group.publish(1..5);
    let reject = |group: &mut Group, slot, seq| {
        let item = SettledRange {
            number: 0,
            first: seq,
            count: 1,
            cause: SettleCause::Failed,
        };
        let (_, effects) = group
            .call(|m, now, s, e| m.settle_ranges(Q, Some(slot), &[item], Settle::Drop, now, s, e));
        effects
            .dead
            .iter()
            .map(|d| (d.seq, d.again))
            .collect::<Vec<_>>()
    };
    assert_eq!(reject(&mut group, slot, 1), [(1, false)]);

    group.next_leader();
    let slot = group.consume(ConsumerSpec {
        prefetch: 1,
        ..spec(&link, 1)
    });
    group.claim(slot, &[2]);
    group.go();
    // The first reject is resent because it was uncommitted. The leader does not know whether the
    // second message was rejected before its consumer got it.
    assert_eq!(reject(&mut group, slot, 1), [(1, true)]);
    assert_eq!(reject(&mut group, slot, 2), [(2, true)]);
    group.publish(5..6);
    group.now = 2000;
    let (_, effects) = group.call(|m, now, s, e| m.tick(now, usize::MAX, s, e));
    let expired: Vec<_> = effects.dead.iter().map(|d| (d.seq, d.again)).collect();
    assert_eq!(expired, [(4, true), (5, false)]);
}

#[test]
fn repeated_dead_letter_is_marked_after_two_leader_changes() {
    let mut group = Group::new(Settings {
        dead_letter: true,
        ..Settings::default()
    });
    let link = FakeLink::new(1 << 20);
    let reject = |group: &mut Group, slot| {
        let item = SettledRange {
            number: 0,
            first: 1,
            count: 1,
            cause: SettleCause::Failed,
        };
        let (_, effects) = group
            .call(|m, now, s, e| m.settle_ranges(Q, Some(slot), &[item], Settle::Drop, now, s, e));
        Vec::from_iter(effects.dead.iter().map(|dead| dead.again))
    };
    let slot = group.consume(spec(&link, 1));
    group.publish(1..2);
    assert_eq!(reject(&mut group, slot), [false]);

    group.next_leader();
    group.go();
    group.consume(spec(&link, 2));
    assert_eq!(seen(&link), [(1, false), (1, true)]);

    group.next_leader();
    let slot = group.consume(spec(&link, 2));
    group.claim(slot, &[1]);
    group.go();
    assert_eq!(reject(&mut group, slot), [true]);
}

/// A possible duplicate counts as redelivered, even after it is read back from disk.
#[test]
fn possible_duplicate_is_marked_redelivered() {
    let mut group = Group::new(Settings::default());
    let body = body_of(1, 10);
    let new = NewMessage {
        body: &[&body],
        ..message(&[])
    };
    let mut builder = EntryBuilder::default();
    builder.enqueue(&[Q], &new, true);
    builder.may_be_again();
    group.admit(builder);
    group.publish(2..3);
    let got = group.call(|m, now, s, e| m.get(Q, None, now, s, e)).0;
    assert!(got.is_some_and(|got| got.redelivered));
    let got = group.call(|m, now, s, e| m.get(Q, None, now, s, e)).0;
    assert!(got.is_some_and(|got| !got.redelivered));
}

/// The consumers of a closing connection do not receive each other's requeued messages. The next
/// single active consumer gets them first.
#[test]
fn consumers_that_end_together_pass_nothing_to_each_other() {
    let settings = Settings {
        single_active_consumer: true,
        count_deliveries: true,
        delivery_limit: Some(1),
        ..Settings::default()
    };
    for last_first in [false, true] {
        let mut group = Group::new(settings);
        let (ending, staying) = (FakeLink::new(1 << 20), FakeLink::new(1 << 20));
        let mut slots: Vec<ConsumerSlot> = (1..4)
            .map(|handle| group.consume(windowed(&ending, handle, 2)))
            .collect();
        group.consume(spec(&staying, 4));
        group.publish(1..7);
        assert_eq!(seen(&ending), [(1, false), (2, false)]);
        if last_first {
            slots.reverse();
        }
        for slot in &slots {
            group.call(|m, now, s, e| m.stop_deliveries(Q, *slot, now, s, e));
        }
        for slot in &slots {
            group.call(|m, now, s, e| m.release(Q, *slot, now, s, e));
        }
        let want = (1..7).map(|seq| (seq, seq < 3));
        assert_eq!(seen(&staying), want.collect::<Vec<_>>());
        assert!(seen(&ending).is_empty());
    }
}

/// No earlier leader can have sent a letter that expires long after the leader change.
#[test]
fn a_dead_letter_that_expires_later_is_not_marked() {
    let settings = Settings {
        dead_letter: true,
        message_ttl_ms: Some(60_000),
        ..Settings::default()
    };
    let mut group = Group::new(settings);
    group.publish(1..2);
    group.next_leader();
    group.go();
    group.now = 60_000;
    let (_, effects) = group.call(|m, now, s, e| m.tick(now, usize::MAX, s, e));
    let expired: Vec<_> = effects.dead.iter().map(|d| (d.seq, d.again)).collect();
    assert_eq!(expired, [(1, false)]);
}

/// A dead letter that was refused by its target is known to the next leader: it is sent again, and no consumer gets it.
#[test]
fn next_leader_retries_a_refused_dead_letter() {
    let settings = Settings {
        dead_letter: true,
        sure_dead_letters: true,
        ..Settings::default()
    };
    let mut group = Group::new(settings);
    let link = FakeLink::new(1 << 20);
    let slot = group.consume(spec(&link, 1));
    group.publish(1..4);
    let item = SettledRange {
        number: 0,
        first: 1,
        count: 2,
        cause: SettleCause::Failed,
    };
    group.call(|m, now, s, e| m.settle_ranges(Q, Some(slot), &[item], Settle::Drop, now, s, e));
    let full = vec![leveret_queue::Obstacle::Refused(QueueId(7))];
    group.call(|m, now, s, e| m.dead_stuck((Q, 2), Default::default(), full, now, s, e));
    for _ in 0..2 {
        link.take();
        group.next_leader();
        let (_, effects) = group.call(|m, now, s, e| m.go(now, s, e));
        let letters: Vec<_> = effects.dead.iter().map(|d| (d.seq, d.again)).collect();
        assert_eq!(letters, [(2, true)]);
        group.consume(spec(&link, 1));
        // The other letter was in flight, which the new leader cannot know.
        assert_eq!(seen(&link), [(1, true), (3, true)]);
    }
}

/// Dead letters may arrive after their leader has reset its state. Settling them then avoids a
/// resend.
#[test]
fn dead_letter_of_an_earlier_leader_is_settled_on_arrival() {
    let settings = Settings {
        dead_letter: true,
        ..Settings::default()
    };
    let mut group = Group::new(settings);
    group.publish(1..4);
    group.next_leader();
    group.go();
    let expired = leveret_queue::DeadReason::Expired;
    group.call(|m, now, s, e| m.dead_lettered(Q, 2, expired, now, s, e));
    let link = FakeLink::new(1 << 20);
    group.consume(spec(&link, 1));
    assert_eq!(seen(&link), [(1, false), (3, false)]);
    group.call(|m, now, s, e| m.dead_lettered(Q, 1, expired, now, s, e));
    let depth = group.machine.queue(Q).expect("there").depth();
    assert_eq!(depth.unacked, 2, "a consumer has it");
}

/// The session reports the consumer's position and its unacked deliveries.
#[test]
fn stream_consumer_resumes_at_its_offset_after_a_leader_change() {
    let mut group = Group::new(Settings {
        stream: true,
        durable: true,
        ..Settings::default()
    });
    let link = FakeLink::new(1 << 20);
    let reader = |start| ConsumerSpec {
        start: Some(start),
        ..windowed(&link, 1, 3)
    };
    let slot = group.consume(reader(Start::Next));
    let next = |group: &mut Group, slot| {
        let next = group.call(|m, now, s, e| m.goes_on_with(Q, slot, now, s, e));
        next.0
    };
    assert_eq!(next(&mut group, slot), Some(1));
    group.publish(1..6);
    assert_eq!(seen(&link), [(1, false), (2, false), (3, false)]);
    assert_eq!(next(&mut group, slot), Some(4));
    group.next_leader();
    let slot = group.consume(reader(Start::After(3)));
    assert_eq!(group.claim(slot, &[2, 3]), [Some(1), Some(2)]);
    group.publish(6..7);
    assert!(seen(&link).is_empty());
    group.go();
    assert_eq!(seen(&link), [(4, false)]);
    // A resent ack removes nothing from the stream.
    assert_eq!(group.settle(Some(slot), (0, 1, 1), Settle::Ack), 0);
    assert_eq!(group.settle(Some(slot), (1, 2, 2), Settle::Ack), 2);
    assert_eq!(seen(&link), [(5, false), (6, false)]);
    assert_eq!(group.live(), [1, 2, 3, 4, 5, 6]);
    assert_eq!(group.depth(), (6, 0));
}

#[test]
fn delivery_limit_counts_only_deliveries_that_were_lost_with_their_leader() {
    let mut group = Group::new(Settings {
        delivery_limit: Some(1),
        count_deliveries: true,
        ..Settings::default()
    });
    group.publish(1..3);
    let link = FakeLink::new(1 << 20);
    let counts = || -> Vec<_> {
        link.take()
            .iter()
            .map(|d| (d.seq, d.delivery_count))
            .collect()
    };
    group.consume(windowed(&link, 1, 1));
    assert_eq!(counts(), [(1, None)]);

    // The consumer outlives two leaders, and then returns the message.
    let mut slot = None;
    for _ in 0..2 {
        group.next_leader();
        let reattached = group.consume(windowed(&link, 1, 1));
        assert_eq!(group.claim(reattached, &[1]), [Some(1)]);
        group.go();
        slot = Some(reattached);
    }
    group.settle(slot, (1, 1, 1), Settle::Requeue);
    assert_eq!(counts(), [(1, Some(1))]);

    // The consumer is lost with the leader. The second message was never delivered.
    group.change_leader();
    group.consume(windowed(&link, 1, 1));
    assert_eq!(counts(), [(2, None)]);
    assert_eq!(group.live(), [2]);
}

#[test]
fn held_delivery_counts_once_if_the_limit_comes_or_goes_before_a_failover() {
    for (before, after) in [(Some(9), None), (None, Some(9))] {
        let mut group = Group::new(Settings {
            delivery_limit: before,
            count_deliveries: true,
            ..Settings::default()
        });
        group.publish(1..2);
        let link = FakeLink::new(1 << 20);
        let slot = group.consume(windowed(&link, 1, 1));
        group.settle(Some(slot), (1, 1, 1), Settle::Requeue);
        group.settings.delivery_limit = after;
        group.machine.update(Q, group.settings, group.now);
        group.call(|m, now, s, e| m.tick(now, 9, s, e));

        group.next_leader();
        let slot = group.consume(windowed(&link, 1, 1));
        assert_eq!(group.claim(slot, &[1]), [Some(1)]);
        group.go();
        group.settle(Some(slot), (1, 1, 1), Settle::Requeue);
        let counts = Vec::from_iter(link.take().iter().map(|d| d.delivery_count));
        assert_eq!(counts, [None, Some(1), Some(2)]);
    }
}

#[test]
fn requeue_that_is_resent_to_a_new_leader_counts_once() {
    let mut group = Group::new(Settings {
        delivery_limit: Some(1),
        count_deliveries: true,
        ..Settings::default()
    });
    group.publish(1..2);
    let link = FakeLink::new(1 << 20);
    group.consume(windowed(&link, 1, 1));
    assert_eq!(seen(&link), [(1, false)]);

    group.next_leader();
    group.settle(None, (1, 1, 1), Settle::Requeue);
    group.consume(windowed(&link, 1, 1));
    group.go();
    let counts = Vec::from_iter(link.take().iter().map(|d| d.delivery_count));
    assert_eq!(counts, [Some(1)]);
}

#[test]
fn late_requeue_of_a_message_that_has_returned_does_not_count() {
    let mut group = Group::new(Settings {
        delivery_limit: Some(2),
        count_deliveries: true,
        ..Settings::default()
    });
    group.publish(1..2);
    let link = FakeLink::new(1 << 20);
    for _ in 0..2 {
        let slot = group.consume(windowed(&link, 1, 1));
        group.call(|m, now, s, e| m.release(Q, slot, now, s, e));
    }
    group.settle(None, (1, 1, 1), Settle::Requeue);
    group.consume(windowed(&link, 1, 1));
    let counts = Vec::from_iter(link.take().iter().map(|d| d.delivery_count));
    assert_eq!(counts, [None, Some(1), Some(2)]);
}

#[test]
fn reattach_that_meets_an_unreadable_message_keeps_all_messages() {
    let mut group = Group::new(Settings::default());
    group.publish(1..4);
    group.deliver_all();
    group.change_leader();
    // The first message is in memory now.
    let link = FakeLink::new(1 << 20);
    let slot = group.machine.consume(Q, windowed(&link, 1, 3), 0).unwrap();
    group.store.fail_read = true.into();
    let mut effects = Effects::default();
    let numbers = (group.machine).claim(Q, slot, &[1, 2, 3], 0, &group.store, &mut effects);
    assert!(effects.failure.is_some());
    assert_eq!(
        (numbers, group.depth()),
        (vec![Some(1), None, None], (2, 1))
    );

    group.store.fail_read = false.into();
    group.call(|m, now, s, e| m.run(Q, now, s, e));
    let again = link.take().into_iter().map(|d| (d.seq, d.redelivered));
    assert_eq!(Vec::from_iter(again), [(2, true), (3, true)]);
}

#[test]
fn dead_letters_of_the_previous_leader_do_not_fill_the_queue() {
    use std::sync::atomic::Ordering::Relaxed;
    let limits = [(Some(2), None), (None, Some(20))].into_iter();
    for ((max_length, max_length_bytes), is_cold) in limits.flat_map(|it| [(it, false), (it, true)])
    {
        let mut group = Group::new(Settings {
            max_length: Some(1),
            overflow: Overflow::RejectPublishDlx,
            dead_letter: true,
            ..Settings::default()
        });
        group.publish(1..5);
        (group.settings.max_length, group.settings.max_length_bytes) =
            (max_length, max_length_bytes);
        assert_eq!((group.depth(), group.live().len()), ((1, 0), 4));
        group.next_leader();
        group.store.cold.store(is_cold, Relaxed);
        group.publish(5..9);
        group.store.cold.store(false, Relaxed);
        group.go();
        let link = FakeLink::new(1 << 20);
        group.consume(spec(&link, 1));
        assert_eq!(
            seen(&link),
            [(1, false), (5, false)],
            "{max_length:?}, {is_cold}"
        );
    }
}

#[test]
fn next_message_of_a_key_waits_until_the_settle_is_committed() {
    for how in [Settle::Ack, Settle::Drop] {
        let mut group = Group::new(Settings {
            dead_letter: true,
            ..Settings::default()
        });
        let rules = crate::common::by_routing_key(|it| it.concurrency = Some(1));
        *group.store.rules.lock().unwrap() = rules;
        group.machine.update(Q, group.settings, 0);
        let link = FakeLink::new(1 << 20);
        let slot = group.machine.consume(Q, spec(&link, 1), 0);
        group.publish(0..2);
        assert_eq!(link.take().len(), 1);
        group.call(|m, now, s, e| {
            m.settle_ranges(
                Q,
                slot,
                &[SettledRange {
                    number: 1,
                    first: 1,
                    count: 1,
                    cause: SettleCause::implied_by(how),
                }],
                how,
                now,
                s,
                e,
            );
            assert!(link.take().is_empty() && e.is_awaited);
            assert_eq!(
                m.queue(Q).unwrap().backlog(slot.unwrap()),
                Some(1),
                "a drain waits too"
            );
        });
        assert_eq!(link.take().len(), 1);
    }
}

#[test]
fn purge_does_not_let_the_next_message_pass_an_uncommitted_ack() {
    let mut group = Group::new(Settings::default());
    *group.store.rules.lock().unwrap() =
        crate::common::by_routing_key(|it| it.concurrency = Some(1));
    group.machine.update(Q, group.settings, 0);
    let link = FakeLink::new(1 << 20);
    let slot = group.machine.consume(Q, spec(&link, 1), 0);
    group.publish(0..2);
    group.call(|m, now, s, e| {
        m.settle_ranges(
            Q,
            slot,
            &[SettledRange {
                number: 1,
                first: 1,
                count: 1,
                cause: SettleCause::Plain,
            }],
            Settle::Ack,
            now,
            s,
            e,
        );
        m.purge(Q, now, s, e);
        assert!(!m.queue(Q).unwrap().may_have_delivered(3));
    });
    group.publish(2..3);
    assert_eq!(link.take().len(), 2);
}

#[test]
fn new_delivery_limit_logs_the_counts_of_many_held_messages_in_slices() {
    const HELD: usize = 40_000;
    let mut group = Group::new(Settings {
        count_deliveries: true,
        ..Settings::default()
    });
    let mut builder = EntryBuilder::default();
    for _ in 0..HELD {
        builder.enqueue(&[Q], &message(&[]), false);
    }
    let link = FakeLink::new(1 << 30);
    group.consume(spec(&link, 1));
    group.consume(spec(&link, 2));
    group.admit(builder);
    // Returns the bytes that each run of the timer logs.
    let run_timers = |group: &mut Group| {
        let mut logged = Vec::new();
        while let Some(at_ms) = group.machine.next_timer_ms() {
            group.now = at_ms;
            group.call(|m, now, s, e| {
                m.tick(now, 9, s, e);
                logged.push(e.journal.len());
            });
        }
        logged
    };
    run_timers(&mut group);
    assert_eq!(link.take().len(), HELD);

    group.settings.delivery_limit = Some(9);
    group.machine.update(Q, group.settings, group.now);
    let logged = run_timers(&mut group);
    assert!(logged.iter().all(|it| *it < 16 * HELD), "{logged:?}");

    group.change_leader();
    group.consume(spec(&link, 1));
    run_timers(&mut group);
    let counted = link.take().into_iter();
    let counted = counted.filter(|it| it.delivery_count == Some(1));
    assert_eq!(counted.count(), HELD);
}
