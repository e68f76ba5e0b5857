//! A node's session: its consumers and unconfirmed batches.

use std::collections::{BTreeMap, VecDeque};

use leveret_bytes::{NodeId, QueueId};
use leveret_queue::{Delivery, Seq, SessionId, Settle, SettleCause, SettledRange};

use super::Key;
use crate::failover::oracle::Oracle;

pub struct Consumer {
    pub queue: QueueId,
    pub no_ack: bool,
    pub prefetch: u32,
    /// The sequence number and the current leader's delivery number of each unacked message.
    pub held: Vec<(Seq, u64)>,
}

/// A batch whose commit the session has not seen yet.
pub struct Sent {
    pub number: u64,
    pub entry: Option<Vec<u8>>,
    pub messages: Vec<(QueueId, u64)>,
    pub settles: Vec<(Key, QueueId, SettledRange, Settle)>,
}

pub struct Session {
    pub id: SessionId,
    pub next_number: u64,
    pub sent: VecDeque<Sent>,
    pub consumers: BTreeMap<Key, Consumer>,
    /// The session has reattached to the current leader.
    pub attached: bool,
}

impl Session {
    pub fn new(node: usize, boot: u64) -> Self {
        Session {
            id: SessionId {
                node: NodeId(node as u64 + 1),
                boot,
            },
            next_number: 1,
            sent: VecDeque::new(),
            consumers: BTreeMap::new(),
            attached: false,
        }
    }

    /// Starts the next batch.
    pub fn next(&mut self) -> Sent {
        self.next_number += 1;
        Sent {
            number: self.next_number - 1,
            entry: None,
            messages: Vec::new(),
            settles: Vec::new(),
        }
    }

    /// Acks one delivery in its own batch.
    pub fn settle(&mut self, key: Key, queue: QueueId, delivery: &Delivery) {
        let mut sent = self.next();
        let range = SettledRange {
            number: delivery.number,
            first: delivery.seq,
            count: 1,
            cause: SettleCause::Plain,
        };
        sent.settles.push((key, queue, range, Settle::Ack));
        self.sent.push_back(sent);
    }

    /// Whether a consumer holds a message, or has an unconfirmed ack or drop for it.
    pub fn has(&self, (queue, seq): (QueueId, Seq)) -> bool {
        let settled = |(_, q, r, how): &(Key, QueueId, SettledRange, Settle)| {
            let range = r.first..r.first + u64::from(r.count);
            *q == queue && *how != Settle::Requeue && range.contains(&seq)
        };
        let mut mine = self.consumers.values().filter(|c| c.queue == queue);
        mine.any(|c| c.held.iter().any(|held| held.0 == seq))
            || self
                .sent
                .iter()
                .any(|sent| sent.settles.iter().any(settled))
    }

    /// Drops pending requeues of messages that the consumer has since received again from the
    /// previous leader.
    pub fn drop_old_requeues(&mut self) {
        for sent in &mut self.sent {
            let mut kept = Vec::new();
            for (key, queue, range, how) in sent.settles.drain(..) {
                let consumer = self.consumers.get(&key);
                let again = |seq| consumer.is_some_and(|c| c.held.iter().any(|(s, _)| *s == seq));
                for at in 0..range.count {
                    let one = SettledRange {
                        number: range.number + u64::from(at),
                        first: range.first + u64::from(at),
                        count: 1,
                        cause: range.cause,
                    };
                    if how != Settle::Requeue || !again(one.first) {
                        kept.push((key, queue, one, how));
                    }
                }
            }
            sent.settles = kept;
        }
    }

    pub fn committed(&mut self, number: u64, oracle: &mut Oracle) {
        let done = self.sent.partition_point(|sent| sent.number <= number);
        let done = self.sent.drain(..done);
        oracle.confirmed.extend(done.flat_map(|sent| sent.messages));
    }
}
