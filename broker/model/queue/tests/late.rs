//! Late consumers get no messages.

use std::sync::Arc;

use leveret_bytes::QueueId;
use leveret_queue::{ConsumerSlot, ConsumerSpec, Seq, Settings, Settle, UnackedRange};

use crate::common::{FakeLink, Node, durable, message, spec};

const Q: QueueId = QueueId(1);
const TIMEOUT_MS: u64 = 60_000;

/// A queue with five messages. Consumer 0 holds the first two, and has the highest priority.
struct Workers {
    node: Node,
    link: Arc<FakeLink>,
    slots: Vec<ConsumerSlot>,
}

impl Workers {
    fn new(single_active_consumer: bool) -> Workers {
        let mut node = Node::default();
        node.create(
            Q,
            Settings {
                single_active_consumer,
                ..durable()
            },
        );
        for _ in 0..5 {
            node.publish(&[Q], &message(&[]));
        }
        let mut workers = Workers {
            node,
            link: FakeLink::new(1 << 60),
            slots: Vec::new(),
        };
        assert_eq!(workers.consume(), [(0, 1), (0, 2)]);
        workers
    }

    /// Lets `ms` pass, and returns the consumer and message of each new delivery.
    fn after(&mut self, ms: u64) -> Vec<(u64, Seq)> {
        self.node.now += ms;
        self.node.call(|m, now, s, e| m.tick(now, 9, s, e));
        assert_eq!(self.node.machine.check(), Ok(()));
        self.link
            .take()
            .iter()
            .map(|sent| (sent.handle, sent.seq))
            .collect()
    }

    fn consume(&mut self) -> Vec<(u64, Seq)> {
        let spec = ConsumerSpec {
            prefetch: 2,
            priority: self.slots.is_empty().into(),
            ..spec(&self.link, self.slots.len() as u64)
        };
        self.slots
            .extend(self.node.machine.consume(Q, spec, self.node.now));
        self.node.call(|m, now, s, e| m.run(Q, now, s, e));
        self.after(0)
    }

    fn time_out(&mut self, consumer: usize, first: u64) -> Vec<(u64, Seq)> {
        let slot = self.slots[consumer];
        self.node.call(|m, now, s, e| {
            m.set_late(Q, slot, Some(TIMEOUT_MS), now, s, e);
            m.settle(
                Q,
                &[UnackedRange {
                    slot,
                    first,
                    count: 1,
                }],
                Settle::Requeue,
                now,
                s,
                e,
            );
        });
        self.after(0)
    }

    fn respond(&mut self, consumer: usize) -> Vec<(u64, Seq)> {
        let slot = self.slots[consumer];
        self.node
            .call(|m, now, s, e| m.set_late(Q, slot, None, now, s, e));
        self.after(0)
    }

    fn cancel(&mut self, consumer: usize) -> Vec<(u64, Seq)> {
        let slot = self.slots[consumer];
        self.node.call(|m, now, s, e| m.cancel(Q, slot, now, s, e));
        self.after(0)
    }
}

#[test]
fn sole_late_consumer_gets_nothing_until_it_responds() {
    for single_active_consumer in [false, true] {
        let mut workers = Workers::new(single_active_consumer);
        assert_eq!(workers.time_out(0, 1), []);
        assert_eq!(workers.time_out(0, 2), []);
        assert_eq!(workers.after(10 * TIMEOUT_MS), []);
        assert_eq!(workers.respond(0), [(0, 1), (0, 2)]);
    }
}

#[test]
fn late_consumer_gets_nothing_when_the_others_leave() {
    let mut workers = Workers::new(false);
    workers.consume();
    assert_eq!(workers.time_out(0, 2), []);
    assert_eq!(workers.cancel(1), []);
}

#[test]
fn several_late_consumers_get_nothing() {
    let mut workers = Workers::new(false);
    workers.consume();
    assert_eq!(workers.time_out(1, 1), []);
    assert_eq!(workers.time_out(0, 1), []);
    assert_eq!(workers.respond(1), [(1, 1)]);
}

#[test]
fn single_active_role_serves_no_late_consumer() {
    let mut workers = Workers::new(true);
    workers.consume();
    workers.time_out(0, 1);
    assert_eq!(workers.time_out(0, 2), [(1, 1), (1, 2)]);
    assert_eq!(workers.time_out(1, 1), []);
    assert_eq!(workers.time_out(1, 2), []);
    assert_eq!(workers.cancel(1), []);
    assert_eq!(workers.consume(), [(2, 1), (2, 2)]);
}

#[test]
fn successor_waits_for_all_messages_of_a_late_single_active_consumer() {
    for is_cancelled in [false, true] {
        let mut workers = Workers::new(true);
        workers.consume();
        assert_eq!(workers.time_out(0, 1), []);
        if is_cancelled {
            assert_eq!(workers.cancel(0), []);
        }
        assert_eq!(workers.time_out(0, 2), [(1, 1), (1, 2)]);
    }
}

#[test]
fn successor_stops_waiting_for_a_message_that_never_times_out() {
    let mut workers = Workers::new(true);
    workers.consume();
    workers.time_out(0, 2);
    assert_eq!(workers.after(TIMEOUT_MS), []);
    assert_eq!(workers.after(5000), [(1, 2), (1, 3)]);
}
