//! The queue of a connection's publishes that are not yet durable or committed, and the
//! backpressure that follows from it.
//!
//! Batches leave the queue in submission order. The journal has a single order, so the front always
//! becomes durable first. A connection therefore waits for one journal location at a time, and
//! confirms everything up to the durable location with one acknowledgement per channel.

mod by_group;

use std::collections::VecDeque;
use std::sync::Arc;

use leveret_bytes::{GroupId, Location};
use leveret_queue::Message;

pub(in crate::session) use self::by_group::GroupScan;
use super::{Mark, Parts};
use crate::InFlightBudget;
use crate::clients::pending_reply::PendingReply;
use crate::session::flow::bulk_window::InFlight;

/// A direct reply in flight to another node.
#[derive(Debug)]
pub struct SentReply {
    /// The publisher's channel.
    pub channel: u16,
    /// The confirm tag of the publish.
    pub tag: u64,
    /// The message to return if it is not accepted; set only for a mandatory publish.
    pub mandatory: Option<Message>,
    /// Completed with the answer of the consumer's node.
    pub ticket: Arc<PendingReply>,
}

/// The publishes of one channel in one batch, and what their confirms wait for.
#[derive(Debug)]
pub struct Pending {
    /// The journal record that must be durable; `Location::ZERO` if there is none.
    pub at: Location,
    /// The replicated parts of the batch that must be committed.
    pub sessions: Parts,
    /// The direct replies that other nodes must answer.
    pub replies: Vec<SentReply>,
    /// The channel number.
    pub channel: u16,
    /// The channel's generation, which distinguishes it from later channels with the same number.
    pub generation: u32,
    /// The first confirm tag.
    pub first: u64,
    /// The last confirm tag.
    pub tag: u64,
    /// The tags in that range that were rejected, in ascending order.
    pub nacks: Vec<u64>,
    /// The bytes that count against the connection's in-flight limit.
    pub bytes: usize,
}

impl Pending {
    /// Adds to `nacks` the channel's publishes that queues rejected at commit. Call this after
    /// [`Confirms::pop`] has returned the batch.
    #[inline]
    pub(crate) fn collect_rejections(&mut self) {
        if self.sessions.is_empty() {
            return;
        }
        for part in &self.sessions {
            for op in part.refused.lock().iter() {
                let mark = Mark::find(&part.marks, *op).filter(|m| m.channel == self.channel);
                self.nacks.extend(mark.map(|m| m.tag));
            }
        }
        self.nacks.sort_unstable();
        self.nacks.dedup();
    }
}

/// A connection's unconfirmed batches, in submission order.
#[derive(Debug, Default)]
pub struct Confirms {
    queue: VecDeque<Pending>,
    bytes: usize,
    budget: InFlightBudget,
    /// Whether `bytes` had reached the connection's share when it last changed.
    is_full: bool,
}

impl Drop for Confirms {
    fn drop(&mut self) {
        self.set_bytes(0);
    }
}

impl Confirms {
    /// Creates an empty queue that draws on the node's in-flight budget.
    pub fn new(budget: InFlightBudget) -> Confirms {
        Confirms {
            queue: VecDeque::new(),
            bytes: 0,
            budget,
            is_full: false,
        }
    }

    fn set_bytes(&mut self, bytes: usize) {
        self.is_full = self.budget.update(self.bytes, bytes);
        self.bytes = bytes;
    }

    /// Appends the unconfirmed publishes of a batch.
    #[inline]
    pub fn push(&mut self, pending: Pending) {
        self.set_bytes(self.bytes + pending.bytes);
        self.queue.push_back(pending);
    }

    /// Removes the front if it is durable and committed. `committed` returns the number of the last
    /// committed submission to a group.
    pub fn pop(
        &mut self,
        durable: Location,
        committed: impl Fn(GroupId) -> u64,
    ) -> Option<Pending> {
        let front = self.queue.front_mut()?;
        if front.at >= durable && front.at != Location::ZERO {
            return None;
        }
        // The journal wait is over. Commits and replies wake the connection themselves.
        front.at = Location::ZERO;
        if front.sessions.iter().any(|s| committed(s.group) < s.number) {
            return None;
        }
        // Check from the back: the last reply is usually answered last.
        if front.replies.iter().rev().any(|r| !r.ticket.is_answered()) {
            return None;
        }
        self.remove(0)
    }

    #[inline]
    fn remove(&mut self, at: usize) -> Option<Pending> {
        let pending = self.queue.remove(at)?;
        self.set_bytes(self.bytes - pending.bytes);
        if self.queue.is_empty() && self.queue.capacity() > 256 {
            self.queue = VecDeque::new();
        }
        Some(pending)
    }

    /// The journal record that the front waits for, as of the last [`Confirms::pop`].
    #[inline]
    pub(crate) fn waits_for(&self) -> Option<Location> {
        let at = self.queue.front()?.at;
        (at != Location::ZERO).then_some(at)
    }

    /// Whether the connection has used its share of the in-flight limit. Only its own pushes and
    /// pops change this, because nothing would wake it when other connections come or go.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.is_full
    }

    /// Whether `window` bytes are in flight. One large batch does not count, so that the next is read
    /// while it commits.
    #[inline]
    pub(in crate::session) fn fills(&self, window: usize) -> bool {
        self.bytes >= window && self.queue.len() > 1
    }

    /// Returns the number of unconfirmed publishes of a channel.
    pub(crate) fn unconfirmed(&self, channel: u16, generation: u32) -> u64 {
        let mine = self.queue.iter();
        let mine = mine.filter(|p| p.channel == channel && p.generation == generation);
        mine.map(|p| p.tag - p.first + 1).sum()
    }

    /// The bytes and batches in flight.
    pub(in crate::session) fn in_flight(&self) -> InFlight {
        InFlight {
            bytes: self.bytes,
            batches: self.queue.len(),
        }
    }

    /// Whether nothing is in flight.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use leveret_replication::session::Refused;

    use super::super::InSession;
    use super::*;
    use crate::Taken;
    use crate::clients::pending_reply::{Answer, Question};

    fn pending(at: Location, tag: u64) -> Pending {
        Pending {
            at,
            sessions: Parts::new(),
            replies: Vec::new(),
            channel: 1,
            generation: 1,
            first: tag,
            tag,
            nacks: Vec::new(),
            bytes: 10,
        }
    }

    #[test]
    fn confirms_do_not_overtake_a_record_that_is_not_durable() {
        let (early, late) = (Location::new(1, 64), Location::new(1, 128));
        let mut confirms = Confirms::default();
        confirms.push(pending(early, 1));
        // A transient message has no record of its own to wait for.
        confirms.push(pending(Location::ZERO, 2));
        confirms.push(pending(late, 3));
        assert_eq!((confirms.waits_for(), confirms.bytes), (Some(early), 30));
        // The durable location is the start of the next record, so a record there is not durable.
        assert!(confirms.pop(early, |_| 0).is_none());
        let mut popped = || confirms.pop(late, |_| 0).map(|p| p.tag);
        assert_eq!([popped(), popped(), popped()], [Some(1), Some(2), None]);
        assert_eq!((confirms.waits_for(), confirms.bytes), (Some(late), 10));
        assert_eq!(
            confirms.pop(Location::new(2, 0), |_| 0).map(|p| p.tag),
            Some(3)
        );
        assert!(confirms.is_empty());
        assert_eq!((confirms.waits_for(), confirms.bytes), (None, 0));
    }

    /// Without a shared limit, 100 publishers without confirms could have 800 MiB in flight, which
    /// causes constant leader changes.
    #[test]
    fn connections_split_the_in_flight_limit() {
        let (at, durable) = (Location::new(1, 64), Location::new(1, 128));
        let budget = InFlightBudget::default();
        let fill = |confirms: &mut Confirms| {
            while !confirms.is_full() {
                let bytes = 1 << 10;
                confirms.push(Pending {
                    bytes,
                    ..pending(at, 1)
                });
            }
            confirms.bytes
        };
        let mut all = [(); 200].map(|()| Confirms::new(budget.clone()));
        let filled = all.each_mut().map(fill);
        assert_eq!(
            [0, 1, 7, 199].map(|nth| filled[nth]),
            [8 << 20, 4 << 20, 1 << 20, 64 << 10]
        );
        let [mut first, others @ ..] = all;
        while first.is_full() {
            first.pop(durable, |_| 0);
        }
        assert_eq!(fill(&mut first), 64 << 10);
        drop(others);
        first.pop(durable, |_| 0);
        assert_eq!(fill(&mut first), 8 << 20);
    }

    #[test]
    fn direct_reply_waits_for_its_answer_without_polling_the_journal() {
        let at = Location::new(1, 64);
        let tickets = [1, 2].map(|_| PendingReply::new(Question::Reply, Arc::default()));
        let replies = tickets.iter().map(|ticket| SentReply {
            channel: 1,
            tag: 1,
            mandatory: None,
            ticket: Arc::clone(ticket),
        });
        let mut confirms = Confirms::default();
        confirms.push(Pending {
            replies: replies.collect(),
            ..pending(at, 1)
        });
        let durable = Location::new(1, 128);
        for ticket in &tickets {
            assert!(confirms.pop(durable, |_| 0).is_none());
            // Otherwise the connection would poll the journal in a loop.
            assert_eq!(confirms.waits_for(), None);
            ticket.answer(Answer::Replied(Taken::Yes));
        }
        assert!(confirms.pop(durable, |_| 0).is_some());
    }

    #[test]
    fn batch_waits_for_every_replicated_group() {
        let mut confirms = Confirms::default();
        let sessions = [(3, 7), (4, 2)].map(|(group, number)| InSession {
            group: GroupId(group),
            number,
            marks: Arc::default(),
            refused: Refused::default(),
        });
        confirms.push(Pending {
            sessions: sessions.into(),
            ..pending(Location::ZERO, 1)
        });
        assert_eq!(confirms.waits_for(), None);
        let at = Location::new(1, 64);
        assert!(
            confirms
                .pop(at, |group| u64::from(group == GroupId(3)) * 7)
                .is_none()
        );
        assert!(
            confirms
                .pop(at, |group| u64::from(group == GroupId(4)) * 2)
                .is_none()
        );
        assert!(confirms.pop(at, |_| 7).is_some());
    }

    #[test]
    fn rejections_at_commit_become_nacks_of_their_own_channel() {
        let marks = [(0, 1, 5), (1, 2, 9), (3, 1, 6), (4, 1, 7)];
        let part = InSession {
            group: GroupId(3),
            number: 1,
            marks: marks
                .map(|(op, channel, tag)| Mark { op, channel, tag })
                .into(),
            refused: Refused::default(),
        };
        // Operation 1 is another channel's, and operation 2 needs no confirm.
        part.refused.lock().extend([4, 0, 1, 2]);
        let mut pending = Pending {
            sessions: [part].into(),
            nacks: vec![7],
            ..pending(Location::ZERO, 7)
        };
        pending.collect_rejections();
        assert_eq!(pending.nacks, [5, 7]);
    }
}
