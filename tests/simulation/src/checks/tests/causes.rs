//! A removal needs a request or a setting that asked for it.

use leveret_queue::account::Reason;
use leveret_queue::history::Event;

use super::model::{DELAY_QUEUE, limit, period, stored, ttl, with_dead_letters};
use super::*;
use crate::workload::topology::{Kind, Stage};

const UNASKED: &str = "no request or setting asked for";

impl Run {
    /// Removes the binding of `queue` from 900 ms to 1100 ms.
    fn unbind(&mut self, queue: QueueIndex) {
        let absence = period(Stage::Queue(queue), 900, 1100);
        self.history.absences.push(absence);
    }
}

/// A dead letter that leaves its source at 1000 ms, and that its target refuses or misses.
fn dropped_letter(is_refused: bool) -> Run {
    let mut run = Run::filled(&[DEAD_LETTERS], 1, with_dead_letters(ttl(0)));
    run.discard(1000, 0, Reason::Expired);
    if is_refused {
        run.topology.queues[1].arguments = limit(0, Overflow::Reject);
        run.event(1000, 1, Event::Refused(Reason::MaxLen, &stored(0)));
    } else {
        run.unbind(1);
    }
    run
}

#[test]
fn dead_letter_is_dropped_only_by_at_most_once_or_a_non_durable_queue() {
    for is_refused in [true, false] {
        let mut run = dropped_letter(is_refused);
        run.fails(UNASKED);
        run.arguments().strategy = Some(Strategy::AtMostOnce);
        run.passes();
        run.topology.queues[0].kind = Kind::NonDurable;
        run.arguments().strategy = Some(Strategy::AtLeastOnce);
        run.fails(UNASKED);
        run.arguments().strategy = None;
        run.passes();
    }
}

#[test]
fn at_most_once_drops_no_letter_that_its_target_would_take() {
    let mut run = dropped_letter(false);
    run.arguments().strategy = Some(Strategy::AtMostOnce);
    run.history.absences.clear();
    run.fails(UNASKED);
}

#[test]
fn kept_letter_outlasts_its_dead_letter_exchange() {
    let mut run = Run::filled(&[DEAD_LETTERS], 1, ttl(0));
    run.topology.queues[0].policies = vec![with_dead_letters(ttl(0)), ttl(0)];
    let change = |(policy, requested_ms)| PolicyChange {
        queue: 0,
        policy,
        requested_ms,
        reply: Some((requested_ms, true)),
    };
    run.history.policy_changes = [(0, 0), (1, 2000)].map(change).into();
    run.event(1000, 0, Event::Discarded(1, Reason::Expired));
    run.leave(2000, 0, Reason::Expired);
    run.fails(UNASKED);
    run.arguments().strategy = Some(Strategy::AtMostOnce);
    run.passes();
}

#[test]
fn mandatory_delayed_message_is_not_dropped_when_it_is_unroutable() {
    let mut run = Run::new(&[], 1);
    run.topology.queues[0].inlet = Inlet::Delayed;
    run.history.messages[0].delay_ms = Some(1000);
    run.declare(DELAY_QUEUE, "amq.delayed.x0");
    run.enqueue(0, DELAY_QUEUE, 0);
    run.unbind(0);
    run.event(1000, DELAY_QUEUE, Event::Discarded(1, Reason::Expired));
    run.event(1000, DELAY_QUEUE, Event::Left(1..2, Reason::Moved));
    run.passes();
    run.history.messages[0].is_mandatory = true;
    run.fails(UNASKED);
}

/// An unroutable letter that became one for `reason`, and is dropped at 1000 ms.
fn dropped_stuck_letter(reason: Reason) -> Run {
    let mut run = Run::filled(&[DEAD_LETTERS], 1, with_dead_letters(ttl(0)));
    run.unbind(1);
    if reason == Reason::Rejected {
        run.event(400, 0, Event::Delivered(1));
        run.deliver(0, 1, Some(Verdict::Reject)).queue = 0;
    }
    run.arguments().max_length = Some(0);
    run.event(950, 0, Event::Discarded(1, reason));
    run.event(1000, 0, Event::GaveWay(1));
    run.leave(1000, 0, Reason::MaxLen);
    run
}

#[test]
fn only_an_overflowed_stuck_letter_is_dropped() {
    dropped_stuck_letter(Reason::MaxLen).passes();
    dropped_stuck_letter(Reason::Expired).fails(UNASKED);
    dropped_stuck_letter(Reason::Rejected).fails(UNASKED);
}

#[test]
fn queue_that_says_at_least_once_drops_no_stuck_letter() {
    let mut run = dropped_stuck_letter(Reason::MaxLen);
    run.arguments().strategy = Some(Strategy::AtLeastOnce);
    run.fails(UNASKED);
}

#[test]
fn letter_that_only_waits_for_the_broker_is_not_dropped() {
    let mut run = dropped_stuck_letter(Reason::MaxLen);
    run.history.absences.clear();
    run.fails("although its target would take it");
}

#[test]
fn delete_removes_a_letter_only_if_it_is_stuck() {
    let mut run = Run::filled(&[DEAD_LETTERS], 1, with_dead_letters(ttl(0)));
    run.event(950, 0, Event::Discarded(1, Reason::Expired));
    run.history.deletes.push(period(Stage::Queue(0), 990, 1010));
    run.event(1000, 0, Event::Deleted);
    run.fails("lost");
    run.faults.forwards_at_delete_since_ms = Some(u64::MAX);
    run.passes();
    run.faults.forwards_at_delete_since_ms = None;
    run.unbind(1);
    run.passes();
}
