//! Publisher confirms that wait for the journal (RabbitMQ extension, confirm.select).
//!
//! In order of submission: the front is the first to become durable, because the journal has one order. So a connection
//! waits for one place at a time, and answers everything up to the durable location with one basic.ack a channel.

use std::collections::VecDeque;

use leveret_cluster::GroupId;
use leveret_storage::Location;

use super::batch::InSession;
use super::replies::SentReply;
use leveret_node::Sharers;

/// Confirms of one batch and one channel.
#[derive(Debug)]
pub struct Pending {
    /// Wait for this record; `Location::ZERO`: for none.
    pub at: Location,
    /// Wait for these sessions.
    pub sessions: Vec<InSession>,
    /// Wait for what other nodes say of these.
    pub replies: Vec<SentReply>,
    /// The channel.
    pub channel: u16,
    /// The incarnation of the channel: a number that was closed and opened again is another channel.
    pub generation: u32,
    /// The first tag.
    pub first: u64,
    /// The last tag.
    pub tag: u64,
    /// Tags among them that were refused, ascending.
    pub nacks: Vec<u64>,
    /// Bytes that the batch appended, for back-pressure.
    pub bytes: usize,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Confirms {
    queue: VecDeque<Pending>,
    bytes: usize,
    sharers: Sharers,
    /// `bytes` were its share or more when they last changed.
    is_full: bool,
}

impl Drop for Confirms {
    fn drop(&mut self) {
        self.set_bytes(0);
    }
}

impl Confirms {
    /// Of a connection that shares with these.
    pub fn new(sharers: Sharers) -> Confirms {
        Confirms {
            queue: VecDeque::new(),
            bytes: 0,
            sharers,
            is_full: false,
        }
    }

    fn set_bytes(&mut self, bytes: usize) {
        self.is_full = self.sharers.update(self.bytes, bytes);
        self.bytes = bytes;
    }

    /// Adds what a batch left to be confirmed.
    pub fn push(&mut self, pending: Pending) {
        self.set_bytes(self.bytes + pending.bytes);
        self.queue.push_back(pending);
    }

    /// Takes the front if it need not wait any longer. `committed`: up to which number a group's session is committed.
    pub fn pop(
        &mut self,
        durable: Location,
        committed: impl Fn(GroupId) -> u64,
    ) -> Option<Pending> {
        let front = self.queue.front_mut()?;
        if front.at >= durable && front.at != Location::ZERO {
            return None;
        }
        // What else it waits for wakes the connection by itself.
        front.at = Location::ZERO;
        if front.sessions.iter().any(|s| committed(s.group) < s.number) {
            return None;
        }
        // The last is answered last, as a rule.
        if front.replies.iter().rev().any(|r| !r.ticket.is_answered()) {
            return None;
        }
        let pending = self.queue.pop_front()?;
        self.set_bytes(self.bytes - pending.bytes);
        if self.queue.is_empty() && self.queue.capacity() > 256 {
            self.queue = VecDeque::new();
        }
        Some(pending)
    }

    /// The record that the front waits for, as far as [`Confirms::pop`] knows.
    pub fn waits_for(&self) -> Option<Location> {
        let at = self.queue.front()?.at;
        (at != Location::ZERO).then_some(at)
    }

    /// Whether the connection has to wait until some of what it published is safe. Others' coming and going does not change that: nobody would wake it.
    pub fn is_full(&self) -> bool {
        self.is_full
    }

    /// Publishes of a channel that are not confirmed yet.
    pub fn of(&self, channel: u16, generation: u32) -> u64 {
        let mine = self.queue.iter();
        let mine = mine.filter(|p| p.channel == channel && p.generation == generation);
        mine.map(|p| p.tag - p.first + 1).sum()
    }

    /// Nothing waits.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use leveret_node::Taken;
    use leveret_node::pending_reply::{Answer, Question, Ticket};
    use leveret_replication::session::Refused;

    fn pending(at: Location, tag: u64) -> Pending {
        Pending {
            at,
            sessions: Vec::new(),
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
    fn nothing_overtakes_what_is_not_durable() {
        let (early, late) = (Location::new(1, 64), Location::new(1, 128));
        let mut confirms = Confirms::default();
        confirms.push(pending(early, 1));
        // A transient message waits for nothing itself.
        confirms.push(pending(Location::ZERO, 2));
        confirms.push(pending(late, 3));
        assert_eq!((confirms.waits_for(), confirms.bytes), (Some(early), 30));
        // The durable location is where the next record would be: a record at it is not safe.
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

    /// A hundred publishers without confirms could have 800 MiB on their way, and leaders changed all the time.
    #[test]
    fn connections_share_what_may_be_on_its_way() {
        let (at, durable) = (Location::new(1, 64), Location::new(1, 128));
        let sharers = Sharers::default();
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
        let mut all = [(); 200].map(|()| Confirms::new(sharers.clone()));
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
    fn a_direct_reply_waits_for_its_answer_and_no_longer_for_the_journal() {
        let at = Location::new(1, 64);
        let tickets = [1, 2].map(|_| Ticket::new(Question::Reply, Arc::default()));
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
            // The connection would ask for it again and again.
            assert_eq!(confirms.waits_for(), None);
            ticket.answer(Answer::Replied(Taken::Yes));
        }
        assert!(confirms.pop(durable, |_| 0).is_some());
    }

    #[test]
    fn what_is_in_sessions_waits_for_all_of_them() {
        let mut confirms = Confirms::default();
        let sessions = [(3, 7), (4, 2)].map(|(group, number)| InSession {
            group,
            number,
            marks: Arc::default(),
            refused: Refused::default(),
        });
        confirms.push(Pending {
            sessions: sessions.to_vec(),
            ..pending(Location::ZERO, 1)
        });
        assert_eq!(confirms.waits_for(), None);
        let at = Location::new(1, 64);
        assert!(
            confirms
                .pop(at, |group| u64::from(group == 3) * 7)
                .is_none()
        );
        assert!(
            confirms
                .pop(at, |group| u64::from(group == 4) * 2)
                .is_none()
        );
        assert!(confirms.pop(at, |_| 7).is_some());
    }
}
