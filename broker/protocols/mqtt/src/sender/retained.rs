//! Holds the retained messages that are sent past the session's queue.
//!
//! In a queue with a length limit or a TTL, retained copies would displace the backlog, or be
//! dropped themselves. They wait here instead, and share the client's window with the queue.
//!
//! A copy with QoS 2 is stored as a released packet id. A resumed session therefore sends PUBREL
//! for it, and then sends the retained messages again.

use std::collections::VecDeque;
use std::sync::Arc;

use leveret_topology::{Name, StoredMessage};

use crate::{note, topic};

/// Limit on the size of the waiting messages: twice the largest retained store. They are shared
/// with the store until they are replaced there.
const BYTES_MAX: u64 = 512 << 20;

/// The retained messages of one SUBSCRIBE filter.
#[derive(Debug)]
pub(super) struct Replay {
    /// The index of the subscription's queue.
    pub queue: usize,
    pub key: Name,
    /// The queue time of the SUBSCRIBE.
    since_ms: u64,
    /// Never empty.
    messages: VecDeque<Arc<StoredMessage>>,
}

#[derive(Debug, Default)]
pub(crate) struct Replays {
    waiting: VecDeque<Replay>,
    bytes: u64,
    /// The number of sent messages that await a PUBACK or a PUBREC.
    pub(super) in_flight: usize,
    /// The hashes of the keys with QoS 1 or 2, until all of their messages are acknowledged.
    unfinished: Vec<u64>,
}

impl Replays {
    /// Adds a message for the subscription `key`. Returns `false` at the limit.
    pub fn push(
        &mut self,
        queue: usize,
        key: &Name,
        message: &Arc<StoredMessage>,
        now_ms: u64,
    ) -> bool {
        if self.bytes + message.bytes() > BYTES_MAX {
            return false;
        }
        self.bytes += message.bytes();
        match self.waiting.back_mut() {
            Some(last) if last.queue == queue && last.key == *key => {
                last.messages.push_back(Arc::clone(message));
            }
            _ => {
                let hash = note::hash(key);
                if queue == 1 && !self.unfinished.contains(&hash) {
                    self.unfinished.push(hash);
                }
                self.waiting.push_back(Replay {
                    queue,
                    key: key.clone(),
                    since_ms: now_ms,
                    messages: [Arc::clone(message)].into(),
                });
            }
        }
        true
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// The number of filters whose messages wait.
    #[inline]
    pub(super) fn filter_count(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn front(&self) -> Option<(&Replay, &Arc<StoredMessage>)> {
        let replay = self.waiting.front()?;
        Some((replay, replay.messages.front()?))
    }

    pub(super) fn pop_front(&mut self) {
        let sent = self
            .waiting
            .front_mut()
            .and_then(|it| it.messages.pop_front());
        self.bytes -= sent.map_or(0, |it| it.bytes());
        if self
            .waiting
            .front()
            .is_some_and(|it| it.messages.is_empty())
        {
            self.waiting.pop_front();
        }
    }

    /// Whether a message from a queue was published after a SUBSCRIBE that matches it, and must
    /// follow the retained messages of that SUBSCRIBE. The older backlog never waits for them.
    pub(super) fn precede(&self, key: &[u8], published_ms: u64) -> bool {
        let is_older = |it: &&Replay| it.since_ms <= published_ms;
        let mut older = self.waiting.iter().filter(is_older);
        let levels = topic::Levels::of(key);
        older.any(|replay| levels.match_binding(replay.key.as_bytes()))
    }

    /// The hashes of the keys whose messages a resumed session must get again.
    pub fn unfinished(&self) -> &[u64] {
        if self.is_done() {
            &[]
        } else {
            &self.unfinished
        }
    }

    /// Returns `true` once after the client has acknowledged the last message.
    #[inline]
    pub fn take_finished(&mut self) -> bool {
        let is_finished = !self.unfinished.is_empty() && self.is_done();
        if is_finished {
            *self = Replays::default();
        }
        is_finished
    }

    #[inline]
    fn is_done(&self) -> bool {
        self.waiting.is_empty() && self.in_flight == 0
    }
}
