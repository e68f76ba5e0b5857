//! Shovels and federation links do not use up a delivery limit, whatever happens to the leader.

use std::sync::atomic::Ordering;

use super::*;

/// A queue with one message.
fn limited(delivery_limit: Option<u32>) -> Group {
    let mut group = Group::new(Settings {
        delivery_limit,
        count_deliveries: true,
        ..Settings::default()
    });
    group.publish(1..2);
    group
}

fn attach(group: &mut Group, is_mover: bool) -> ConsumerSlot {
    let link = FakeLink::new(1 << 20);
    link.is_mover.store(is_mover, Ordering::SeqCst);
    group.consume(spec(&link, 1))
}

/// The delivery counts that a consumer sees at the next leader.
fn counts_after_failover(group: &mut Group) -> Vec<Option<u32>> {
    group.change_leader();
    let link = FakeLink::new(1 << 20);
    group.consume(spec(&link, 1));
    Vec::from_iter(link.take().iter().map(|it| it.delivery_count))
}

fn reattach_mover_and_release(group: &mut Group) {
    group.next_leader();
    let slot = attach(group, true);
    assert_eq!(group.claim(slot, &[1]), [Some(1)]);
    group.go();
    group.call(|m, now, s, e| m.release(Q, slot, now, s, e));
}

#[test]
fn mover_that_is_lost_with_the_leader_counts_no_delivery() {
    for limit_at_delivery in [Some(0), None] {
        let mut group = limited(limit_at_delivery);
        attach(&mut group, true);
        group.settings.delivery_limit = Some(0);
        group.machine.update(Q, group.settings, group.now);
        group.call(|m, now, s, e| m.tick(now, 9, s, e));
        assert_eq!(counts_after_failover(&mut group), [None]);
    }
}

#[test]
fn reattached_mover_keeps_the_count_of_earlier_deliveries() {
    let mut group = limited(Some(5));
    let client = attach(&mut group, false);
    group.call(|m, now, s, e| m.release(Q, client, now, s, e));
    attach(&mut group, true);
    reattach_mover_and_release(&mut group);
    assert_eq!(counts_after_failover(&mut group), [Some(1)]);
}

#[test]
fn count_that_an_older_leader_logged_for_a_mover_drops_nothing() {
    let mut group = limited(Some(0));
    // A leader of 0.3.0 logs a mover's delivery like this one.
    attach(&mut group, false);
    reattach_mover_and_release(&mut group);
    assert_eq!(counts_after_failover(&mut group), [None]);
}
