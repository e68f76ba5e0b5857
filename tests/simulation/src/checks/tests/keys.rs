//! The model rejects deliveries that break the rules of keys, rates, timeouts and backoff.

use leveret_queue::account::Reason;
use leveret_queue::history::Event;

use super::*;
use crate::workload::rules::{KeyRules, Rate, Timeout};

fn concurrency(limit: u64) -> Rules {
    let by_key = KeyRules {
        concurrency: Some(limit),
        ..KeyRules::default()
    };
    Rules {
        by_key: Some(by_key),
        ..Rules::default()
    }
}

fn timeout(ms: u64, cancels: bool) -> Option<Timeout> {
    Some(Timeout { ms, cancels })
}

#[track_caller]
fn rejects(checked: Checked, check: Check) {
    assert_eq!(checked.unwrap_err().check, check.text());
}

impl Run {
    /// A queue with a message for each of `keys`, where 0 stands for no key.
    fn keyed(keys: &[u8], rules: Rules) -> Run {
        let mut run = Run::filled(&[], keys.len(), rules);
        for (message, &key) in run.history.messages.iter_mut().zip(keys) {
            message.keys[0] = (key > 0).then_some(key);
        }
        run.history.connections[1].reads = Some(0);
        run
    }

    pub(super) fn arguments(&mut self) -> &mut Rules {
        &mut self.topology.queues[0].arguments
    }

    /// The leader delivers these messages.
    fn send(&mut self, at_ms: u64, ids: &[u64]) {
        for id in ids {
            self.event(at_ms, 0, Event::Delivered(id + 1));
        }
    }

    /// A new leader begins with all messages.
    fn fail_over(&mut self, at_ms: u64) {
        let end = self.history.messages.len() as u64 + 1;
        self.event(at_ms, 0, Event::Began);
        self.event(at_ms, 0, Event::Restored(1..end));
    }
}

#[test]
fn concurrency_limits_each_key_but_not_messages_without_one() {
    let mut run = Run::keyed(&[0, 0, 1, 1, 2], concurrency(1));
    run.send(1000, &[0, 1, 2, 4]);
    run.checker().check_keys().unwrap();
    run.send(1000, &[3]);
    rejects(run.checker().check_keys(), Check::KeyConcurrency);
    *run.arguments() = concurrency(2);
    run.checker().check_keys().unwrap();
}

#[test]
fn reclaimed_message_keeps_its_slot() {
    let mut run = Run::keyed(&[1, 1], concurrency(1));
    run.send(1000, &[0]);
    run.fail_over(2000);
    run.event(2000, 0, Event::Reclaimed(1));
    run.send(2000, &[1]);
    rejects(run.checker().check_keys(), Check::KeyConcurrency);
}

#[test]
fn key_is_delivered_by_priority_and_then_by_age() {
    for first in [0, 1] {
        let mut run = Run::keyed(&[1, 1], concurrency(1));
        run.history.messages[1].priority = 1;
        run.send(1000, &[first]);
        run.topology.queues[0].has_priorities = first == 0;
        rejects(run.checker().check_keys(), Check::KeyOrder);
        run.topology.queues[0].has_priorities = first == 1;
        run.checker().check_keys().unwrap();
    }
}

#[test]
fn only_a_fair_queue_passes_a_message_without_a_key() {
    let mut run = Run::keyed(&[0, 1], concurrency(1));
    run.send(1000, &[1]);
    rejects(run.checker().check_keys(), Check::KeyOrder);
    run.arguments().by_key.as_mut().unwrap().is_fair = Some(true);
    run.checker().check_keys().unwrap();
}

#[test]
fn requeued_message_stays_first_and_its_retry_takes_a_slot() {
    let mut run = Run::keyed(&[1, 1], concurrency(2));
    run.send(1000, &[0]);
    run.event(1100, 0, Event::Returned(1));
    run.send(1100, &[1]);
    rejects(run.checker().check_keys(), Check::KeyOrder);
    run.arguments().retry_ms = Some(500);
    run.checker().check_keys().unwrap();
    run.arguments().by_key = concurrency(1).by_key;
    rejects(run.checker().check_keys(), Check::KeyConcurrency);
}

#[test]
fn acked_message_does_not_return_behind_its_successor_in_a_cluster() {
    let mut run = Run::keyed(&[1, 1], concurrency(1));
    run.send(1000, &[0]);
    run.leave(1100, 0, Reason::Acknowledged);
    run.send(1100, &[1]);
    run.fail_over(2000);
    run.send(2000, &[0]);
    rejects(run.checker().check_keys(), Check::KeySettled);
    // Simulation seed 1026889: the join began before the ack, and took effect after it.
    (run.faults.standalone_until_ms, run.faults.member_since_ms) = (500, 1900);
    run.checker().check_keys().unwrap();
}

#[test]
fn consumer_holds_its_key_until_its_own_node_fails_or_it_times_out() {
    let mut run = Run::keyed(&[1, 1], concurrency(1));
    run.deliver(0, 1, None);
    run.deliver(1, 2, None);
    run.disturb(DisturbanceKind::Exit, 3);
    run.arguments().timeout = timeout(500, false);
    run.checker().check_key_holders().unwrap();
    run.arguments().timeout = timeout(2000, false);
    rejects(run.checker().check_key_holders(), Check::KeyHeld);
    run.disturb(DisturbanceKind::Exit, 1);
    run.checker().check_key_holders().unwrap();
}

#[test]
fn automatic_acks_are_refused_under_a_key_limit() {
    let mut run = Run::keyed(&[], concurrency(1));
    run.subscribe(100);
    let connection = &mut run.history.connections[2];
    (connection.reads, connection.ended_ms) = (Some(0), Some(200));
    connection.has_automatic_acks = true;
    run.fails("automatic acks");
    run.history.connections[2].is_refused = true;
    run.passes();
}

#[test]
fn queue_rate_allows_one_burst_also_through_a_planned_failover() {
    let third_at = |at_ms| {
        let mut run = Run::keyed(&[0, 0, 0], Rules::default());
        run.arguments().rate = Some(Rate(25));
        run.send(1000, &[0, 1]);
        run.fail_over(1100);
        run.send(at_ms, &[2]);
        run.checker().check_rates()
    };
    third_at(1400).unwrap();
    rejects(third_at(1300), Check::QueueRate);
}

#[test]
fn key_rate_limits_each_key_despite_faults() {
    let mut run = Run::keyed(&[0, 0, 1, 2, 1], concurrency(2));
    run.arguments().by_key.as_mut().unwrap().rate = Some(Rate(5));
    run.disturb(DisturbanceKind::Other, 1);
    run.send(1000, &[0, 1, 2, 3]);
    run.checker().check_rates().unwrap();
    run.send(2900, &[4]);
    rejects(run.checker().check_rates(), Check::KeyRate);
}

#[test]
fn clients_see_the_order_of_each_key() {
    let mut run = Run::keyed(&[1, 2], concurrency(1));
    run.ack(1);
    run.ack(0);
    run.passes();
    run.history.messages[1].keys[0] = Some(1);
    run.fails("out of order");
}

#[test]
fn ready_consumer_protects_a_message_unless_its_key_is_blocked() {
    let mut run = Run::keyed(&[1, 1], concurrency(1));
    run.arguments().max_length = Some(0);
    run.subscribe(0);
    run.send(100, &[0]);
    run.discard(1000, 1, Reason::MaxLen);
    run.checker().check_removals().unwrap();
    run.history.messages[1].keys[0] = Some(2);
    rejects(run.checker().check_removals(), Check::DropBesideConsumer);
}

#[test]
fn timeout_is_not_early_and_ends_a_consumer_only_with_cancel() {
    let mut run = Run::keyed(&[0], Rules::default());
    run.deliver(0, 1, None);
    run.deliver(0, 2, Some(Verdict::Ack)).is_redelivered = true;
    run.arguments().timeout = timeout(2000, false);
    run.fails("holds it");
    run.arguments().timeout = timeout(500, false);
    run.passes();
    run.history.connections[1].failure = Some((1000, "cancelled".to_owned()));
    run.fails("without a fault");
    run.arguments().timeout = timeout(500, true);
    run.passes();
}

#[test]
fn timeout_requeues_a_late_message() {
    let mut run = Run::keyed(&[0], Rules::default());
    run.arguments().timeout = timeout(1000, false);
    run.send(500, &[0]);
    run.ack(0).settlement.as_mut().unwrap().at_ms = 7000;
    run.fails("beyond its timeout");
    run.event(2000, 0, Event::Returned(1));
    run.passes();
}

#[test]
fn exponential_backoff_doubles_and_counts_for_the_delivery_limit() {
    let mut run = Run::new(&[], 1);
    run.deliver(0, 1, Some(Verdict::Requeue));
    run.deliver(0, 1, Some(Verdict::Requeue)).is_redelivered = true;
    run.ack(0).is_redelivered = true;
    run.arguments().retry_ms = Some(400);
    run.passes();
    run.arguments().is_exponential = true;
    run.fails("does not grow");
    run.history.deliveries[2].at_ms = 1800;
    run.passes();
    run.arguments().delivery_limit = Some(1);
    run.fails("exceeds its delivery limit");
}
