//! Each check rejects a bad history, and accepts it once a fault or a setting explains it.

mod causes;
mod keys;
mod model;

use super::*;
use crate::workload::rules::{Overflow, Rules, Strategy};
use crate::workload::topology::{Outlet, Queue, Route};
use crate::world::{Disturbance, DisturbanceKind, NodeIndex};

/// One chain. Connection 0 publishes at time 0, and connections 1 and 2 consume on nodes 1 and 2.
struct Run {
    topology: Topology,
    history: History,
    faults: Faults,
    ledger: Ledger,
}

impl Run {
    fn new(outlets: &[Outlet], messages: usize) -> Run {
        let outlets = outlets.iter().copied().map(Some).chain([None]);
        let queues = Vec::from_iter(outlets.map(|outlet| Queue {
            outlet,
            ..Queue::default()
        }));
        let route = Route {
            entry: Entry::Inlet,
            chains: Vec::from_iter(Some(0..queues.len())),
        };
        let publish = Publish {
            connection: 0,
            at_ms: 0,
            reply: Some((1, Outcome::Confirmed)),
        };
        let connection = |node| ConnectionRecord {
            node,
            subscription: Some(Subscription {
                queue: 0,
                prefetch: 5,
                from_offset: Some(0),
                ..Subscription::default()
            }),
            ..Default::default()
        };
        Run {
            topology: Topology {
                queues,
                routes: vec![route],
                default_replicas: None,
            },
            history: History {
                connections: [1, 1, 2].map(connection).into(),
                messages: vec![
                    Message {
                        publishes: vec![publish],
                        ..Message::default()
                    };
                    messages
                ],
                ..History::default()
            },
            ledger: Ledger::default(),
            faults: Faults {
                disturbances: Vec::new(),
                may_have_lost: Box::new(|_, _| false),
                may_have_wrong_time: false,
                is_standalone: false,
                standalone_until_ms: 0,
                forwards_at_delete_since_ms: None,
                member_since_ms: 0,
                mover_moves_ms: Vec::new(),
            },
        }
    }

    /// Delivers from the last queue, 500 ms after the previous delivery.
    fn deliver(
        &mut self,
        message: MessageId,
        connection: ConnectionId,
        verdict: Option<Verdict>,
    ) -> &mut Delivery {
        let at_ms = 500 * (self.history.deliveries.len() as u64 + 1);
        let settlement = verdict.map(|verdict| Settlement {
            at_ms,
            verdict,
            committed_ms: None,
        });
        let queue = self.topology.queues.len() - 1;
        let index = self.history.deliver(Delivery {
            message,
            queue,
            connection,
            at_ms,
            settlement,
            ..Delivery::default()
        });
        &mut self.history.deliveries[index]
    }

    fn ack(&mut self, message: MessageId) -> &mut Delivery {
        self.deliver(message, 1, Some(Verdict::Ack))
    }

    fn disturb(&mut self, kind: DisturbanceKind, node: NodeIndex) {
        self.faults.disturbances.push(Disturbance {
            from_ms: 0,
            until_ms: 1000,
            node: Some(node),
            kind,
        });
    }

    fn reply(&mut self, message: MessageId, outcome: Option<Outcome>) {
        self.history.messages[message].publishes[0].reply = outcome.map(|it| (1, it));
    }

    fn checker(&self) -> Checker<'_> {
        Checker {
            topology: &self.topology,
            history: &self.history,
            faults: &self.faults,
            ledger: &self.ledger,
        }
    }

    #[track_caller]
    fn passes(&self) {
        self.checker().check().unwrap();
    }

    #[track_caller]
    fn fails(&self, words: &str) {
        let violation = self.checker().check().unwrap_err();
        assert!(violation.check.contains(words), "{violation:?}");
    }
}

const DEAD_LETTERS: Outlet = Outlet::DeadLetters;
const SHOVEL: Outlet = Outlet::Shovel { from_first: true };

#[test]
fn confirmed_message_must_be_acked_despite_faults() {
    let mut run = Run::new(&[SHOVEL], 1);
    run.disturb(DisturbanceKind::Other, 1);
    run.fails("confirmed message is lost");
    run.deliver(0, 1, Some(Verdict::Requeue));
    run.fails("confirmed message is lost");
    run.ack(0);
    run.passes();
}

#[test]
fn rejected_or_forwarded_message_must_reach_the_next_queue() {
    for (outlet, verdict) in [
        (DEAD_LETTERS, Verdict::Reject),
        (Outlet::Worker, Verdict::Forward),
    ] {
        let mut run = Run::new(&[outlet], 1);
        run.deliver(0, 2, Some(verdict)).queue = 0;
        run.fails("lost");
        run.ack(0);
        run.passes();
    }
}

#[test]
fn transaction_without_a_reply_is_all_or_nothing() {
    let mut run = Run::new(&[], 2);
    for id in 0..2 {
        run.reply(id, None);
        run.history.messages[id].transaction = Some(0);
    }
    run.passes();
    run.ack(0);
    run.fails("applied in part");
    run.ack(1);
    run.passes();
    run.reply(0, Some(Outcome::RolledBack));
    run.fails("rolled-back");
}

#[test]
fn refused_message_is_not_delivered() {
    let mut run = Run::new(&[], 1);
    run.reply(0, Some(Outcome::Refused));
    run.topology.queues[0].has_unique_headers = true;
    run.fails("refused without a cause");
    run.ack(0);
    run.fails("refused message is delivered");
}

#[test]
fn repeat_needs_the_flag_unless_it_was_resent_without_a_window() {
    let mut run = Run::new(&[], 1);
    run.disturb(DisturbanceKind::Other, 1);
    run.ack(0);
    run.ack(0);
    run.fails("repeated without");
    run.history.messages[0].publishes.extend_from_within(..);
    run.passes();
    run.topology.queues[0].has_window = true;
    run.fails("repeated without");
    run.history.deliveries[0].is_redelivered = true;
    run.fails("follows one with it");
}

#[test]
fn consumer_keeps_its_messages_and_acks_when_another_node_exits() {
    for (verdict, words) in [(None, "holds it"), (Some(Verdict::Ack), "settled message")] {
        let mut run = Run::new(&[], 1);
        run.deliver(0, 2, verdict);
        run.ack(0).is_redelivered = true;
        run.disturb(DisturbanceKind::Exit, 3);
        run.fails(words);
        run.disturb(DisturbanceKind::Exit, 2);
        run.passes();
    }
}

#[test]
fn committed_ack_is_final_under_any_fault_until_the_node_grows() {
    let mut run = Run::new(&[], 1);
    run.ack(0).settlement.as_mut().unwrap().committed_ms = Some(600);
    run.ack(0).is_redelivered = true;
    run.disturb(DisturbanceKind::Other, 1);
    run.faults.standalone_until_ms = 700;
    run.fails("settled message");
    run.faults.standalone_until_ms = 100;
    run.passes();
}

#[test]
fn planned_change_repeats_no_dead_letter() {
    let mut run = Run::new(&[DEAD_LETTERS], 1);
    run.ack(0);
    run.ack(0).is_redelivered = true;
    run.disturb(DisturbanceKind::Planned, 3);
    run.fails("settled message");
    run.disturb(DisturbanceKind::Exit, 3);
    run.passes();
}

#[test]
fn shovel_repeats_only_recent_messages() {
    let mut run = Run::new(&[SHOVEL], 1);
    run.ack(0);
    run.ack(0).at_ms = 9000;
    run.disturb(DisturbanceKind::Exit, 3);
    run.passes();
    (
        run.faults.disturbances[0].from_ms,
        run.faults.disturbances[0].until_ms,
    ) = (8000, 8500);
    run.fails("repeated without");
}

#[test]
fn shovel_that_moves_repeats_only_recent_messages() {
    let mut run = Run::new(&[SHOVEL], 1);
    run.ack(0);
    run.ack(0).at_ms = 9000;
    run.faults.mover_moves_ms = vec![8000];
    run.fails("repeated without");
    run.faults.mover_moves_ms = vec![900];
    run.passes();
}

#[test]
fn order_holds_through_dead_letters_within_a_priority() {
    let mut run = Run::new(&[DEAD_LETTERS], 2);
    run.arguments().has_dead_letters = true;
    run.history.messages[1].priority = 1;
    run.ack(1);
    run.ack(0);
    run.fails("out of order");
    run.topology.queues[0].has_priorities = true;
    run.passes();
}

#[test]
fn requeue_obeys_the_retry_delay_and_the_delivery_limit() {
    let mut run = Run::new(&[], 1);
    run.deliver(0, 1, Some(Verdict::Requeue));
    run.ack(0).is_redelivered = true;
    run.passes();
    run.topology.queues[0].arguments.delivery_limit = Some(0);
    run.fails("delivery limit");
    run.topology.queues[0].arguments.retry_ms = Some(600);
    run.fails("retry is early");
}

#[test]
fn delivery_time_replaces_the_retry_delay() {
    let mut run = Run::new(&[], 1);
    run.deliver(0, 1, Some(Verdict::Requeue)).wait_ms = Some(400);
    run.ack(0).is_redelivered = true;
    run.topology.queues[0].arguments.retry_ms = Some(600);
    run.passes();
    run.history.deliveries[0].wait_ms = Some(600);
    run.fails("before its delivery time");
}

#[test]
fn only_a_reject_exceeds_the_delivery_limit_of_rabbitmq_43() {
    let mut run = Run::new(&[], 1);
    run.deliver(0, 1, Some(Verdict::Requeue));
    run.ack(0).is_redelivered = true;
    run.topology.queues[0].arguments.delivery_limit = Some(0);
    run.topology.queues[0].may_spare_nacks = true;
    run.passes();
    run.history.deliveries[0].has_failed = true;
    run.fails("delivery limit");
}

#[test]
fn only_a_failure_excuses_a_delivery_over_the_limit() {
    let mut run = Run::new(&[], 1);
    run.deliver(0, 1, Some(Verdict::Requeue));
    run.ack(0).is_redelivered = true;
    run.topology.queues[0].arguments.delivery_limit = Some(0);
    run.disturb(DisturbanceKind::Planned, 3);
    run.fails("delivery limit");
    run.disturb(DisturbanceKind::Exit, 3);
    run.passes();
}

#[test]
fn stream_readers_agree_and_miss_nothing() {
    let read = |reads: &[(MessageId, u64)]| {
        let mut run = Run::new(&[], 3);
        run.topology.queues[0].kind = Kind::Stream;
        for &(id, offset) in reads {
            run.deliver(id, 2, None).offset = Some(offset);
        }
        for id in 0..3 {
            let delivery = run.ack(id);
            (delivery.offset, delivery.is_drained) = (Some(id as u64), true);
        }
        run
    };
    read(&[(0, 0), (1, 1)]).passes();
    read(&[(0, 0), (2, 2)]).fails("misses");
    read(&[(1, 1)]).fails("misses");
    read(&[(0, 0), (0, 0)]).fails("goes back");
    read(&[(1, 0)]).fails("same offset");
    read(&[(0, 0), (1, 1), (2, 2), (2, 3)]).fails("twice");
}

#[test]
fn consumer_settings_are_honoured() {
    let mut run = Run::new(&[], 3);
    for (id, connection) in [1, 2, 1].into_iter().enumerate() {
        run.deliver(id, connection, Some(Verdict::Ack));
    }
    run.passes();
    run.topology.queues[0].has_single_active_consumer = true;
    run.fails("take turns");
    run.history.deliveries[0].unsettled = 5;
    run.fails("prefetch");
}

#[test]
fn lost_message_keeps_its_prefetch_slot() {
    let mut run = Run::new(&[], 2);
    run.faults.may_have_lost = Box::new(|_, _| true);
    run.deliver(0, 1, None);
    run.ack(1).unsettled = 5;
    run.ack(0);
    run.fails("prefetch");
}

#[test]
fn connection_fails_only_under_a_fault() {
    let mut run = Run::new(&[], 0);
    run.history.connections[1].failure = Some((500, "no reply".to_owned()));
    run.fails("without a fault");
    run.disturb(DisturbanceKind::Exit, 1);
    run.passes();
}
