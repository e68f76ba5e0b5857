//! The model rejects a removal whose reason was not true, and a message that ends without one.

use std::collections::BTreeMap;

use leveret_amqp_codec::BasicProperties;
use leveret_bytes::QueueId;
use leveret_queue::account::Reason;
use leveret_queue::entry::EntryReader;
use leveret_queue::history::{Event, Hold};
use leveret_queue::{EntryBuilder, NewMessage};

use super::*;
use crate::workload::rules::Precedence;
use crate::workload::topology::{Kind, LONG_MS, Stage};

/// The broker's id of the delay queue in front of q0. The other queues have their own numbers.
pub(super) const DELAY_QUEUE: usize = 9;

/// A stored message of 10 bytes with this id.
pub(super) fn stored(id: MessageId) -> leveret_queue::Message {
    let properties = BasicProperties {
        message_id: Some(id.to_string().as_str().try_into().unwrap()),
        ..Default::default()
    };
    let mut entry = EntryBuilder::default();
    let message = NewMessage {
        exchange: b"",
        routing_key: b"",
        properties: &properties.to_bytes(),
        body: &[&[0; 10]],
        persistent: true,
        expiration_ms: None,
        priority: 0,
        time_ms: 0,
    };
    entry.enqueue(&[QueueId(1)], &message, true);
    let entry = entry.finish(None);
    let reader = EntryReader::new(&entry).unwrap();
    reader.message(&reader.ops().next().unwrap().unwrap())
}

impl Run {
    /// A chain whose first queue has `rules` and all messages, since time 0.
    pub(super) fn filled(outlets: &[Outlet], messages: usize, rules: Rules) -> Run {
        let mut run = Run::new(outlets, messages);
        run.topology.queues[0].arguments = rules;
        for queue in 0..=outlets.len() {
            run.declare(queue, &format!("q{queue}"));
        }
        (0..messages).for_each(|id| run.enqueue(0, 0, id));
        run
    }

    pub(super) fn event(&mut self, at_ms: u64, queue: QueueIndex, event: Event<'_>) {
        self.ledger.record(at_ms, 1, queue as u64, event);
    }

    fn hold(&mut self, at_ms: u64, queue: QueueIndex, hold: Hold) {
        self.ledger.record_hold(at_ms, 1, queue as u64, hold);
    }

    pub(super) fn declare(&mut self, queue: QueueIndex, name: &str) {
        self.event(0, queue, Event::Declared { vhost: "/", name });
        self.event(0, queue, Event::Began);
    }

    /// A message's sequence number is one above its id.
    pub(super) fn enqueue(&mut self, at_ms: u64, queue: QueueIndex, id: MessageId) {
        let seq = id as u64 + 1;
        self.event(at_ms, queue, Event::Admitted(seq, &stored(id)));
        self.event(at_ms, queue, Event::Enqueued(seq..seq + 1));
    }

    pub(super) fn leave(&mut self, at_ms: u64, id: MessageId, reason: Reason) {
        let seq = id as u64 + 1;
        self.event(at_ms, 0, Event::Left(seq..seq + 1, reason));
    }

    pub(super) fn discard(&mut self, at_ms: u64, id: MessageId, reason: Reason) {
        self.event(at_ms, 0, Event::Discarded(id as u64 + 1, reason));
        self.leave(at_ms, id, reason);
    }

    /// Makes connection 2 a consumer of q0 that has had five free slots since `started_ms`.
    pub(super) fn subscribe(&mut self, started_ms: u64) {
        let subscription = self.history.connections[2].subscription.as_mut().unwrap();
        (subscription.started_ms, subscription.is_steady) = (Some(started_ms), true);
    }
}

pub(super) fn period(stage: Stage, from_ms: u64, until_ms: u64) -> Period {
    Period {
        stage,
        from_ms,
        until_ms,
    }
}

pub(super) fn ttl(ms: u64) -> Rules {
    Rules {
        ttl_ms: Some(ms),
        ..Rules::default()
    }
}

pub(super) fn limit(messages: u64, overflow: Overflow) -> Rules {
    Rules {
        max_length: Some(messages),
        overflow: Some(overflow),
        ..Rules::default()
    }
}

pub(super) fn with_dead_letters(rules: Rules) -> Rules {
    Rules {
        has_dead_letters: true,
        ..rules
    }
}

#[test]
fn ttl_excuses_only_the_message_that_expired() {
    let mut run = Run::filled(&[], 2, ttl(1000));
    run.discard(1000, 0, Reason::Expired);
    run.fails("confirmed message is lost");
    run.discard(1000, 1, Reason::Expired);
    run.passes();
    run.topology.queues[0].arguments = ttl(1100);
    run.fails("expires early");
}

#[test]
fn ttl_of_a_dead_letter_counts_from_an_admission_that_was_not_stored() {
    for was_admitted in [true, false] {
        let mut run = Run::filled(&[DEAD_LETTERS], 1, with_dead_letters(ttl(1000)));
        run.topology.queues[1].arguments = ttl(1000);
        run.discard(1000, 0, Reason::Expired);
        if was_admitted {
            run.event(1000, 1, Event::Admitted(1, &stored(0)));
        }
        run.event(1500, 1, Event::Began);
        run.enqueue(1500, 1, 0);
        run.event(2000, 1, Event::Discarded(1, Reason::Expired));
        run.event(2000, 1, Event::Left(1..2, Reason::Expired));
        if was_admitted {
            run.passes()
        } else {
            run.fails("expires early")
        }
    }
}

#[test]
fn ttl_of_a_dead_letter_runs_only_while_it_waits_for_the_pause_of_its_target() {
    // The letter leaves its source at 1000 ms, and has a TTL of 1000 ms in its target.
    let expires = |pause_ms: std::ops::Range<u64>, admitted_ms, expired_ms| {
        let mut run = Run::filled(&[DEAD_LETTERS], 1, with_dead_letters(ttl(1000)));
        run.topology.queues[1].arguments = ttl(1000);
        run.discard(1000, 0, Reason::Expired);
        run.hold(pause_ms.start, 1, Hold::Paused);
        run.event(pause_ms.end - 10, 1, Event::Began);
        run.hold(pause_ms.end, 1, Hold::Resumed);
        run.enqueue(admitted_ms, 1, 0);
        run.event(expired_ms, 1, Event::Discarded(1, Reason::Expired));
        run.event(expired_ms, 1, Event::Left(1..2, Reason::Expired));
        run
    };
    expires(900..1600, 1600, 2000).passes();
    expires(1400..1600, 1600, 2400).passes();
    // The TTL starts neither before the letter was sent, nor before a short pause.
    expires(500..1100, 1100, 1900).fails("expires early");
    expires(1580..1600, 1600, 2400).fails("expires early");
    // This attempt came after the pause.
    expires(900..1600, 1700, 2500).fails("expires early");
}

/// Three messages that a consumer gets in the order 1, 0, 2. A job has `batch` in the period
/// `batch_ms`, and message 1 is delivered at 200 ms.
fn passed_batch(batch: MessageId, batch_ms: std::ops::Range<u64>) -> Run {
    let mut run = Run::filled(&[], 3, Rules::default());
    let seq = batch as u64 + 1;
    for at_ms in 0..400 {
        if at_ms == batch_ms.start {
            run.hold(at_ms, 0, Hold::Reserved(seq));
        } else if at_ms == batch_ms.end {
            run.hold(at_ms, 0, Hold::Unreserved(seq));
        } else if at_ms == 200 {
            run.event(at_ms, 0, Event::Delivered(2));
        }
    }
    for id in [1, 0, 2] {
        run.ack(id);
    }
    run.history.reserved.insert(0);
    run
}

#[test]
fn only_the_batch_of_a_failed_job_is_passed_and_only_while_it_is_reserved() {
    for (batch, batch_ms, is_allowed) in [
        (0, 100..300, true),
        (0, 100..150, false),
        (0, 250..300, false),
        (2, 100..300, false),
    ] {
        let mut run = passed_batch(batch, batch_ms.clone());
        assert!(run.checker().check_order().is_err(), "no job has failed");
        (run.history.failed_moves).push(period(Stage::Queue(0), 50, 350));
        assert_eq!(run.checker().check_order().is_ok(), is_allowed);
        let mut run = passed_batch(batch, batch_ms);
        run.disturb(DisturbanceKind::Exit, 3);
        assert_eq!(run.checker().check_order().is_ok(), is_allowed);
    }
}

#[test]
fn batch_that_ends_with_its_leader_excuses_no_delivery_of_the_next_one() {
    for is_by_next_leader in [false, true] {
        let mut run = Run::filled(&[], 2, Rules::default());
        run.disturb(DisturbanceKind::Exit, 3);
        run.hold(100, 0, Hold::Reserved(1));
        if is_by_next_leader {
            run.event(150, 0, Event::Began);
            run.event(150, 0, Event::Restored(1..3));
        }
        run.event(200, 0, Event::Delivered(2));
        run.ack(1);
        run.ack(0);
        assert_eq!(run.checker().check_order().is_err(), is_by_next_leader);
    }
}

#[test]
fn get_finds_a_message_that_waits_from_its_request_to_its_reply_under_any_fault() {
    for (from_ms, until_ms, is_allowed) in [(200, 210, false), (100, 210, true), (200, 400, true)] {
        let mut run = Run::filled(&[], 0, Rules::default());
        run.history.messages = Run::new(&[], 1).history.messages;
        run.disturb(DisturbanceKind::Other, 1);
        run.enqueue(100, 0, 0);
        run.event(400, 0, Event::Delivered(1));
        (run.history.empty_gets).push(period(Stage::Queue(0), from_ms, until_ms));
        assert_eq!(run.checker().check_empty_gets().is_ok(), is_allowed);
    }
}

#[test]
fn message_keeps_the_ttl_of_its_arrival() {
    let mut run = Run::filled(&[], 1, Rules::default());
    run.topology.queues[0].policies = vec![ttl(5000), ttl(100)];
    let change = |policy, requested_ms| PolicyChange {
        queue: 0,
        policy,
        requested_ms,
        reply: Some((requested_ms, true)),
    };
    run.history.policy_changes = vec![change(0, 0), change(1, 500)];
    run.discard(1000, 0, Reason::Expired);
    run.fails("expires early");
    run.history.policy_changes[1] = change(1, 0);
    run.passes();
}

#[test]
fn length_limit_drops_the_oldest_message_of_a_queue_over_its_limit() {
    let dropped = |id, max| {
        let mut run = Run::filled(&[], 2, limit(max, Overflow::DropHead));
        run.discard(1000, id, Reason::MaxLen);
        run.ack(1 - id);
        run
    };
    dropped(0, 1).passes();
    dropped(0, 2).fails("within its limit");
    dropped(1, 1).fails("before an older one");
}

#[test]
fn ready_consumer_protects_a_message_unless_its_own_node_fails() {
    for (rules, reason) in [
        (limit(0, Overflow::DropHead), Reason::MaxLen),
        (ttl(0), Reason::Expired),
    ] {
        let mut run = Run::filled(&[], 0, rules);
        run.history.messages = Run::new(&[], 1).history.messages;
        run.history.messages[0].publishes[0].at_ms = 1000;
        run.enqueue(1000, 0, 0);
        run.discard(1000, 0, reason);
        run.subscribe(900);
        run.passes();
        run.subscribe(500);
        run.fails("beside a ready consumer");
        run.disturb(DisturbanceKind::Planned, 3);
        run.fails("beside a ready consumer");
        run.disturb(DisturbanceKind::Exit, 2);
        run.passes();
    }
}

#[test]
fn refusal_needs_a_full_queue() {
    let mut run = Run::filled(&[], 1, limit(1, Overflow::Reject));
    run.history
        .messages
        .extend(Run::new(&[], 1).history.messages);
    run.reply(1, Some(Outcome::Refused));
    run.event(1, 0, Event::Refused(Reason::MaxLen, &stored(1)));
    run.ack(0);
    run.passes();
    run.topology.queues[0].arguments = limit(2, Overflow::Reject);
    run.fails("refused by a queue within its limit");
    let queue = &mut run.topology.queues[0];
    (queue.kind, queue.policies) = (Kind::Quorum, vec![limit(1, Overflow::DropHead)]);
    run.passes();
    run.topology.queues[0].precedence = Precedence::Policy;
    run.fails("refused by a queue within its limit");
}

#[test]
fn delivery_limit_is_used_up_only_by_deliveries_that_a_client_saw() {
    let rules = Rules {
        delivery_limit: Some(0),
        ..Rules::default()
    };
    let mut run = Run::filled(&[], 1, rules);
    run.discard(1000, 0, Reason::DeliveryLimit);
    run.fails("before its delivery limit");
    let mut run = Run::filled(&[], 1, rules);
    run.event(400, 0, Event::Delivered(1));
    run.discard(1000, 0, Reason::DeliveryLimit);
    run.fails("broker itself uses up");
    run.deliver(0, 1, Some(Verdict::Requeue));
    run.passes();
}

#[test]
fn ack_needs_a_client_whose_transaction_was_not_refused() {
    let mut run = Run::filled(&[Outlet::Worker], 1, Rules::default());
    run.event(400, 0, Event::Delivered(1));
    run.leave(600, 0, Reason::Acknowledged);
    run.fails("without an ack");
    run.deliver(0, 2, Some(Verdict::Forward)).queue = 0;
    run.ack(0);
    run.passes();
    run.history.deliveries[0].is_refused = true;
    run.fails("refused transaction");
    // An automatic ack takes effect before the client has the delivery.
    run.deliver(0, 2, None).queue = 0;
    run.history.connections[2].has_automatic_acks = true;
    run.checker().check_removals().unwrap();
}

#[test]
fn deposed_leader_may_apply_the_ack_of_a_refused_transaction() {
    let mut run = Run::filled(&[], 1, Rules::default());
    run.event(400, 0, Event::Delivered(1));
    run.ack(0).is_refused = true;
    run.leave(600, 0, Reason::Acknowledged);
    run.fails("refused transaction");
    run.ledger.record(700, 2, 0, Event::Began);
    run.ledger.record(700, 2, 0, Event::Restored(1..2));
    run.checker().check_removals().unwrap();
}

#[test]
fn copy_is_deleted_with_its_queue_if_only_a_deposed_leader_has_removed_it() {
    for (remover, left_ms) in [(1, None), (2, Some(200))] {
        let mut ledger = Run::filled(&[], 1, Rules::default()).ledger;
        ledger.record(100, 2, 0, Event::Began);
        ledger.record(100, 2, 0, Event::Restored(1..2));
        ledger.record(200, remover, 0, Event::Left(1..2, Reason::Acknowledged));
        for node in [1, 2] {
            ledger.record(300, node, 0, Event::Deleted);
        }
        assert_eq!(ledger.copies[0].left_ms, left_ms);
    }
}

#[test]
fn message_that_only_a_lone_copy_brought_back_is_not_stored() {
    let mut run = Run::filled(&[], 1, Rules::default());
    run.leave(50, 0, Reason::Acknowledged);
    crate::checks::raft::set_lone_copy(Some(1));
    run.event(100, 0, Event::Began);
    run.event(100, 0, Event::Restored(1..2));
    assert!(run.ledger.is_stored(&run.ledger.copies[0]));
    run.ledger.set_lone_copy_aside(1);
    crate::checks::raft::set_lone_copy(None);
    assert_eq!(run.ledger.copies[0].left_ms, Some(50));
}

#[test]
fn removal_on_a_lone_copy_is_undone_if_no_other_node_has_led() {
    let mut run = Run::filled(&[], 1, Rules::default());
    crate::checks::raft::set_lone_copy(Some(1));
    run.leave(100, 0, Reason::Moved);
    run.ledger.set_lone_copy_aside(1);
    crate::checks::raft::set_lone_copy(None);
    assert!(run.ledger.is_stored(&run.ledger.copies[0]));
    run.event(200, 0, Event::Began);
    assert!(run.ledger.has_vanished(&run.ledger.copies[0]));
}

#[test]
fn leader_of_an_old_term_that_never_serves_replaces_no_message() {
    for has_served in [false, true] {
        let mut run = Run::filled(&[], 1, Rules::default());
        let ledger = &mut run.ledger;
        ledger.record(100, 2, 0, Event::Began);
        ledger.record(100, 2, 0, Event::Admitted(1, &stored(0)));
        if has_served {
            ledger.record_hold(100, 2, 0, Hold::Resumed);
        }
        ledger.record_hold(100, 2, 0, Hold::Paused);
        assert_eq!(ledger.is_stored(&ledger.copies[0]), !has_served);
        ledger.record(200, 3, 0, Event::Began);
        ledger.record(200, 3, 0, Event::Restored(1..2));
        assert_eq!(ledger.is_stored(&ledger.copies[0]), !has_served);
    }
}

#[test]
fn number_that_a_lone_copy_used_again_names_the_message_of_the_cluster() {
    let mut run = Run::filled(&[], 1, Rules::default());
    crate::checks::raft::set_lone_copy(Some(1));
    run.event(100, 0, Event::Began);
    run.event(100, 0, Event::Admitted(1, &stored(7)));
    run.ledger.set_lone_copy_aside(1);
    crate::checks::raft::set_lone_copy(None);
    run.event(200, 0, Event::Began);
    run.event(200, 0, Event::Restored(1..2));
    run.leave(300, 0, Reason::Acknowledged);
    assert_eq!(run.ledger.removals[0].message, Some(0));
}

#[test]
fn purge_needs_a_request_in_flight() {
    let mut run = Run::filled(&[], 1, Rules::default());
    run.history.purges.push(period(Stage::Queue(0), 0, 10));
    run.fails("lost");
    run.leave(11, 0, Reason::Purged);
    run.fails("without a request");
    run.history.purges[0].until_ms = 11;
    run.passes();
}

#[test]
fn purge_with_a_plan_takes_no_later_message() {
    let mut run = Run::filled(&[], 1, Rules::default());
    run.history.purges.push(period(Stage::Queue(0), 0, 20));
    run.leave(11, 0, Reason::Purged);
    run.ledger.copies[0].admitted_ms = 5;
    run.history.plans.insert(0, 3..=4);
    run.fails("after its plan");
    run.history.plans.insert(0, 3..=5);
    run.passes();
}

/// Simulation seed 1025566.
#[test]
fn retry_of_a_link_can_be_unroutable_after_its_refused_copy_was_dead_lettered() {
    const LINK: QueueIndex = 8;
    for is_refused in [true, false] {
        let mut run = Run::new(&[DEAD_LETTERS], 1);
        run.topology.routes[0].entry = Entry::Federated;
        run.declare(0, "q0");
        let vhost = crate::workload::topology::UPSTREAM_VHOST;
        let name = "federation: route0 -> node";
        run.event(0, LINK, Event::Declared { vhost, name });
        run.event(0, LINK, Event::Began);
        run.enqueue(0, LINK, 0);
        run.event(100, LINK, Event::Delivered(1));
        if is_refused {
            run.event(200, 0, Event::PassedOn(1, &stored(0)));
        } else {
            run.event(200, 0, Event::Admitted(1, &stored(0)));
        }
        run.event(200, 0, Event::Enqueued(1..2));
        (run.history.absences).push(period(Stage::Queue(0), 900, 1100));
        let is_dropped = run.checker().ends_unroutable(0, Stage::Queue(0));
        assert_eq!(is_dropped.is_some(), is_refused);
    }
}

#[test]
fn queue_that_expires_still_owes_its_dead_letters() {
    let rules = Rules {
        expires_ms: Some(2000),
        ..with_dead_letters(ttl(1000))
    };
    let mut run = Run::filled(&[DEAD_LETTERS], 2, rules);
    run.event(1000, 0, Event::Discarded(1, Reason::Expired));
    run.event(2000, 0, Event::Deleted);
    run.fails("lost");
    run.ack(0);
    run.passes();
    run.subscribe(500);
    run.fails("queue expires early");
    run.topology.queues[0].arguments.expires_ms = None;
    run.fails("deleted without a cause");
    run.history.deletes.push(period(Stage::Queue(0), 0, 2000));
    run.passes();
}

#[test]
fn lost_storage_excuses_only_messages_that_a_later_leader_lacks() {
    let mut run = Run::filled(&[], 1, Rules::default());
    run.faults.may_have_lost = Box::new(|stored, _| !stored.durable);
    run.topology.queues[0].kind = Kind::NonDurable;
    run.fails("lost");
    run.event(1000, 0, Event::Began);
    run.passes();
    run.topology.queues[0].kind = Kind::Classic;
    run.fails("lost");
    run.topology.queues[0].kind = Kind::NonDurable;
    run.event(1000, 0, Event::Restored(1..2));
    run.fails("lost");
}

#[test]
fn delayed_message_waits_until_it_is_due() {
    let mut run = Run::new(&[], 1);
    run.topology.queues[0].inlet = Inlet::Delayed;
    run.history.messages[0].delay_ms = Some(LONG_MS);
    run.fails("lost");
    run.declare(DELAY_QUEUE, "amq.delayed.x0");
    run.enqueue(0, DELAY_QUEUE, 0);
    run.passes();
    let lengths = |count| BTreeMap::from([("amq.delayed.x0".to_owned(), count)]);
    assert!(run.checker().check_delay_queues(&lengths(1)).is_ok());
    assert!(run.checker().check_delay_queues(&lengths(0)).is_err());
    run.ack(0);
    run.fails("delayed message is early");
}

#[test]
fn death_header_names_a_removal() {
    let mut run = Run::filled(&[DEAD_LETTERS], 1, with_dead_letters(ttl(100)));
    run.discard(100, 0, Reason::Expired);
    run.ack(0).deaths = vec![(0, "maxlen".to_owned())];
    run.fails("did not happen");
    run.history.deliveries[0].deaths = vec![(0, "expired".to_owned())];
    run.passes();
}

#[test]
fn shovel_makes_progress_once_for_each_delivery() {
    let mut run = Run::filled(&[Outlet::Shovel { from_first: true }], 2, Rules::default());
    run.event(100, 0, Event::Delivered(1));
    assert_eq!(run.checker().moved(&[(1, 0)]), 0);
    for at_ms in [1000, 2000] {
        run.enqueue(at_ms, 1, 0);
        assert_eq!(run.checker().moved(&[(1, 0)]), 1);
    }
}

#[test]
fn deletion_cancels_consumers_only_until_the_last_node_applies_it() {
    let mut run = Run::filled(&[], 0, Rules::default());
    run.history.deletes.push(period(Stage::Queue(0), 0, 2000));
    run.event(1000, 0, Event::Deleted);
    let consumer = &mut run.history.connections[1];
    (consumer.opened_ms, consumer.reads, consumer.is_cancelled) = (1010, Some(0), true);
    consumer.failure = Some((1020, "cancelled".to_owned()));
    run.fails("without a fault");
    run.event(1019, 0, Event::Deleted);
    run.passes();
}

#[test]
fn reader_skips_a_message_only_until_a_crash_undoes_its_removal() {
    let mut run = Run::filled(&[], 2, Rules::default());
    run.topology.queues[0].kind = Kind::Stream;
    run.deliver(1, 2, None).offset = Some(1);
    for id in 0..2 {
        let last = run.ack(id);
        (last.offset, last.is_drained) = (Some(id as u64), true);
    }
    assert!(run.checker().check_streams().is_err());
    run.leave(10, 0, Reason::MaxLen);
    assert!(run.checker().check_streams().is_err());
    run.event(20, 0, Event::Began);
    assert!(run.checker().check_streams().is_ok());
    run.history.connections[2].opened_ms = 30;
    assert!(run.checker().check_streams().is_err());
}
