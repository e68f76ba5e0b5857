//! The leader's queues, and its entries in flight.

use std::collections::VecDeque;

use rustc_hash::FxHashMap;

use super::op::{Address, Kind, Op};

#[derive(Default)]
struct Queue {
    is_durable: bool,
    consumers: VecDeque<Address>,
    /// The messages that arrived before the first consumer.
    waiting: Vec<Vec<u8>>,
}

#[derive(Default)]
pub struct Leader {
    queues: FxHashMap<Vec<u8>, Queue>,
    /// The entries after the committed one.
    pub in_flight: VecDeque<Vec<u8>>,
    pub committed: u64,
}

impl Leader {
    /// Applies what needs no commit. Returns whether a message goes to a durable queue.
    pub fn admit(&mut self, mut entry: &[u8]) -> bool {
        let mut is_durable = false;
        while let Some(op) = Op::take(&mut entry) {
            match op.kind {
                Kind::Durable => self.queue(op.queue).is_durable = true,
                Kind::Delete => drop(self.queues.remove(op.queue)),
                Kind::Publish => is_durable |= self.queue(op.queue).is_durable,
                _ => {}
            }
        }
        is_durable
    }

    /// Delivers the messages of an entry, in turn to the consumers of their queues.
    pub fn deliver(&mut self, mut entry: &[u8], mut send: impl FnMut(Op<'_>)) {
        let mut deliver = |client, content: &[u8]| {
            send(Op {
                content,
                ..Op::new(Kind::Deliver, client, 0)
            });
        };
        while let Some(op) = Op::take(&mut entry) {
            if op.kind == Kind::Consume {
                let queue = self.queue(op.queue);
                queue.consumers.push_back(op.client);
                queue
                    .waiting
                    .drain(..)
                    .for_each(|content| deliver(op.client, &content));
            } else if op.kind == Kind::Publish {
                let queue = self.queue(op.queue);
                if let Some(&consumer) = queue.consumers.front() {
                    queue.consumers.rotate_left(1);
                    deliver(consumer, op.content);
                } else {
                    queue.waiting.push(op.content.to_vec());
                }
            }
        }
    }

    fn queue(&mut self, name: &[u8]) -> &mut Queue {
        if !self.queues.contains_key(name) {
            self.queues.insert(name.to_vec(), Queue::default());
        }
        self.queues.get_mut(name).expect("inserted above")
    }
}

/// Confirms the publishes of an entry.
pub fn confirm(mut entry: &[u8], mut send: impl FnMut(Op<'_>)) {
    while let Some(op) = Op::take(&mut entry) {
        if op.kind == Kind::Publish {
            send(Op::new(Kind::Confirm, op.client, op.number));
        }
    }
}
