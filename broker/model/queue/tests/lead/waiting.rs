//! Messages that wait for the broker beside a ready consumer, and what counts towards a limit.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_queue::{ConsumerSlot, EntryBuilder, Limiter, Overflow, Settings, Settle};

use super::{Group, Q, seen, windowed};
use crate::common::{FakeLink, limited, message, spec};

fn with_limit(max_length: u64, overflow: Overflow) -> Settings {
    Settings {
        max_length: Some(max_length),
        overflow,
        ..Settings::default()
    }
}

fn with_ttl(ttl_ms: u64) -> Settings {
    Settings {
        message_ttl_ms: Some(ttl_ms),
        ..Settings::default()
    }
}

/// A group with a TTL of 0, and one with a length limit of 2. Each comes with the number of
/// messages that it keeps without a ready consumer.
fn strict_groups() -> [(Group, u64); 2] {
    let settings = [(with_ttl(0), 0), (with_limit(2, Overflow::DropHead), 2)];
    settings.map(|(settings, kept)| (Group::new(settings), kept))
}

/// A connection that is full after one message.
fn narrow_link() -> Arc<FakeLink> {
    let link = FakeLink::new(1);
    link.is_draining.store(true, Ordering::SeqCst);
    link
}

impl Group {
    fn wait(&mut self, ms: u64) {
        self.now += ms;
        self.call(|m, now, s, e| m.tick(now, 10, s, e));
    }

    fn consume_by_grants(&mut self, link: &Arc<FakeLink>) -> ConsumerSlot {
        let window = Arc::new(Limiter::granted(Box::new(|| ())));
        self.consume(limited(spec(link, 1), &window))
    }

    fn grant(&mut self, slot: ConsumerSlot, places: u32) {
        self.call(|m, now, s, e| m.grant(Q, slot, places, now, s, e));
    }

    fn drain(&mut self, link: &FakeLink) {
        for waiter in link.drain() {
            self.call(|m, now, s, e| m.resume(waiter, now, s, e));
        }
    }

    /// Publishes `count` messages in one entry, and returns how many are accepted.
    fn burst(&mut self, count: u64) -> u64 {
        let before = self.machine.queue(Q).expect("there").view().counters;
        let mut builder = EntryBuilder::default();
        for _ in 0..count {
            builder.enqueue(&[Q], &message(&[b"12345678"]), false);
        }
        self.admit(builder);
        let after = self.machine.queue(Q).expect("there").view().counters;
        after.published - before.published
    }
}

#[test]
fn messages_wait_for_grants_until_the_window_is_full() {
    for (mut group, kept) in strict_groups() {
        let link = FakeLink::new(1 << 20);
        let slot = group.consume_by_grants(&link);
        group.publish(1..101);
        for _ in 0..2 {
            group.wait(3000);
            group.grant(slot, 32);
        }
        let (ready, delivered) = group.depth();
        assert!(delivered > 32 && ready + delivered == 100);
        assert_eq!(
            seen(&link),
            Vec::from_iter((1..=delivered).map(|n| (n, false)))
        );
        group.grant(slot, 0);
        assert_eq!(group.depth().0, kept);
    }
}

#[test]
fn consumer_whose_grants_stay_too_small_is_not_waited_for() {
    for (mut group, kept) in strict_groups() {
        let slot = group.consume_by_grants(&FakeLink::new(1 << 20));
        group.publish(1..101);
        for _ in 0..4 {
            group.grant(slot, 1);
            group.wait(600);
        }
        assert_eq!(group.depth(), (kept, 4));
    }
}

#[test]
fn messages_wait_for_a_full_connection_until_its_client_stops_reading() {
    for (mut group, kept) in strict_groups() {
        let link = narrow_link();
        group.consume(spec(&link, 1));
        group.publish(1..11);
        for _ in 0..3 {
            group.wait(1900);
            group.drain(&link);
        }
        assert_eq!(group.depth(), (6, 4));
        group.wait(2100);
        assert_eq!(group.depth(), (kept, 4));
        // The connection has proved slow.
        group.drain(&link);
        group.publish(11..21);
        assert_eq!(group.depth().0, kept);
    }
}

#[test]
fn reader_that_never_catches_up_is_not_waited_for() {
    for (mut group, kept) in strict_groups() {
        let link = narrow_link();
        group.consume(spec(&link, 1));
        for second in 0..30 {
            group.publish(1..21);
            group.wait(1000);
            assert!(second < 13 || group.depth().0 <= kept, "{second} s");
            group.drain(&link);
        }
    }
}

#[test]
fn messages_from_a_change_of_leader_reach_a_consumer_with_a_small_prefetch() {
    for (mut group, kept) in strict_groups() {
        group.next_leader();
        group.publish(1..21);
        group.now += 3000;
        let link = FakeLink::new(1 << 20);
        let slot = group.consume(windowed(&link, 1, 1));
        group.go();
        for seq in 1..=10 {
            assert_eq!(seen(&link), [(seq, false)]);
            group.wait(100);
            group.settle(Some(slot), (seq, seq, 1), Settle::Ack);
        }
        group.wait(1100);
        assert_eq!(group.depth(), (kept, 1));
    }
}

#[test]
fn change_of_leader_spares_nothing_for_a_consumer_without_room() {
    for (mut group, kept) in strict_groups() {
        let link = FakeLink::new(1 << 20);
        group.consume(windowed(&link, 1, 1));
        group.publish(1..2);
        group.next_leader();
        group.publish(2..21);
        let slot = group.consume(windowed(&link, 1, 1));
        group.claim(slot, &[1]);
        group.go();
        assert_eq!(group.depth(), (kept, 1));
    }
}

#[test]
fn message_that_expires_while_unacked_is_not_delivered_again() {
    let mut group = Group::new(with_ttl(100));
    let link = FakeLink::new(1 << 20);
    let slot = group.consume(spec(&link, 1));
    group.publish(1..2);
    group.wait(200);
    group.settle(Some(slot), (1, 1, 1), Settle::Requeue);
    assert_eq!((seen(&link).len(), group.depth()), (1, (0, 0)));
}

#[test]
fn refusals_count_the_room_of_a_shared_window() {
    let mut group = Group::new(with_limit(2, Overflow::RejectPublish));
    let link = FakeLink::new(1 << 20);
    group.consume(limited(spec(&link, 1), &Arc::new(Limiter::new(5))));
    assert_eq!((group.burst(100), group.depth()), (7, (2, 5)));

    let mut group = Group::new(with_limit(2, Overflow::RejectPublish));
    let slot = group.consume_by_grants(&link);
    group.burst(1);
    group.grant(slot, 10);
    // The grant for the first burst has not arrived when the second one does.
    assert_eq!((group.burst(5), group.burst(100)), (5, 6));
}

#[test]
fn reserved_messages_count_towards_the_limit() {
    for overflow in [Overflow::RejectPublish, Overflow::DropHead] {
        let mut group = Group::new(with_limit(2, overflow));
        group.publish(1..3);
        let mut picks = Vec::new();
        let listing = group.machine.list(Q, 0..3, 20, 0..0).expect("there");
        let read = listing.read(&group.store, &mut Default::default(), &mut |pick, _, _| {
            picks.push(pick);
            std::ops::ControlFlow::Continue(())
        });
        read.expect("good");
        group.call(|m, now, s, e| m.reserve((Q, 1), &picks, now + 1000, now, s, e));
        let accepted = group.burst(1);
        assert_eq!(accepted, u64::from(overflow == Overflow::DropHead));
        group.wait(1000);
        let expected = if accepted == 0 { [1, 2] } else { [2, 3] };
        assert_eq!(group.live(), expected);
    }
}

#[test]
fn deliveries_that_never_reached_the_client_leave_the_delivery_limit_alone() {
    let mut group = Group::new(Settings {
        delivery_limit: Some(0),
        ..Settings::default()
    });
    let slot = group.consume(spec(&FakeLink::new(1 << 20), 1));
    group.publish(1..5);
    group.machine.mark_unsent(Q, slot, 3);
    group.call(|m, now, s, e| m.release(Q, slot, now, s, e));
    group.change_leader();
    let link = FakeLink::new(1 << 20);
    group.consume(spec(&link, 1));
    assert_eq!(seen(&link), [(3, true), (4, true)]);
}
