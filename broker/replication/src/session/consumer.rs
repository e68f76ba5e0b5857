//! A consumer, as its session knows it: what it holds, and the places that it takes.

use leveret_queue::{ConsumerSpec, QueueId, Seq, Standing, Start, Tags};

use super::CONSUMER_CREDIT_BYTES;
use crate::message::{Attach, ConsumerKey};

/// A message that a consumer of this session holds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Held {
    /// The leader's number; 0 when the message went elsewhere.
    pub(super) number: u64,
    pub(super) seq: Seq,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The leader has not answered.
    Attaching,
    /// It gets deliveries.
    Attached,
    /// It only holds.
    Cancelled,
}

#[derive(Debug)]
pub(super) struct Consumer {
    pub(super) generation: u32,
    pub(super) queue: QueueId,
    pub(super) spec: ConsumerSpec,
    pub(super) cancel_on_failover: bool,
    pub(super) state: State,
    /// By the numbers that the connection knows them by.
    pub(super) held: Tags<Held>,
    /// Bytes that were delivered and for which no new credit was given yet.
    pub(super) owed: u32,
    /// Messages whose acknowledgements were to leave a little later, and are not known to be committed.
    pub(super) later: usize,
    /// Number of the last batch with some of them.
    pub(super) later_in: u64,
    /// Places of its channel's window that the leader has for it.
    pub(super) granted: u32,
    /// The leader has something for it and waits for a place.
    pub(super) wanted: bool,
    /// What the leader says of it, for the next one.
    pub(super) standing: Option<Standing>,
    /// The leader's number for the next delivery of a stream.
    pub(super) next: u64,
}

impl Consumer {
    pub(super) fn hold(&mut self, number: u64, seq: Seq) -> u64 {
        self.held.add(Held { number, seq })
    }

    /// Places of its channel's window that it takes.
    pub(super) fn places(&self) -> u32 {
        u32::try_from(self.held.len()).unwrap_or(u32::MAX) + self.granted
    }

    pub(super) fn attach(&self, key: ConsumerKey) -> Attach {
        Attach {
            key,
            queue: self.queue,
            no_ack: self.spec.no_ack,
            exclusive: self.spec.exclusive,
            passive: self.spec.passive,
            cancelled: self.state == State::Cancelled,
            priority: self.spec.priority,
            prefetch: self.spec.prefetch,
            shared: self.spec.limiter.is_some() && !self.spec.no_ack,
            before: self.standing,
            credit: CONSUMER_CREDIT_BYTES.saturating_sub(self.owed),
            start: self.spec.start,
        }
    }

    /// Whether a delivery follows the last one. One of a stream that went with a link comes again behind the last message that was had, once the leader has
    /// heard the claim. Until then he goes on behind what is missing.
    pub(super) fn follows(&mut self, number: u64) -> bool {
        let follows = self.spec.start.is_none() || number == self.next;
        self.next += u64::from(follows);
        follows
    }

    /// It has had a message of its stream: whoever leads next begins behind it.
    pub(super) fn read(&mut self, seq: Seq) {
        if let Some(start) = &mut self.spec.start {
            *start = Start::After(seq);
        }
    }
}
