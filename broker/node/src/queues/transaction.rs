//! Class tx: entries of several groups that take effect together.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use leveret_cluster::{GroupId, Notify};
use leveret_queue::{EntryBuilder, NewMessage, Settle, SettleRange, UnackedRange};
use leveret_replication::session::Refused;
use leveret_storage::{AppendError, Location};
use leveret_topology::QueueInfo;
use parking_lot::Mutex;

use crate::Node;
use crate::pending_reply::{Answer, Ticket};
use crate::queues::local::QueueGroup;

/// What a transaction does in one group.
#[derive(Debug, Default)]
pub(crate) struct Part {
    pub entry: Option<EntryBuilder>,
    pub settles: Vec<SettleRange>,
}

/// Publishes and settles to be committed together.
#[derive(Debug, Default)]
pub struct Transaction {
    parts: BTreeMap<GroupId, Part>,
}

impl Transaction {
    /// Adds a routed message. `false`: the transaction names more queues than one entry can.
    #[must_use]
    pub fn publish(&mut self, queues: &[Arc<QueueInfo>], message: &NewMessage<'_>) -> bool {
        let mut groups: Vec<GroupId> = queues.iter().map(|q| q.group).collect();
        groups.sort_unstable();
        groups.dedup();
        for group in groups {
            let mine = || queues.iter().filter(|q| q.group == group);
            let ids: Vec<u64> = mine().map(|q| q.id.0).collect();
            let journal = message.persistent && mine().any(|q| q.durable);
            let part = self.parts.entry(group).or_default();
            let entry = part.entry.get_or_insert_default();
            if !entry.has_slots(ids.len()) {
                return false;
            }
            entry.enqueue(&ids, message, journal);
        }
        true
    }

    /// Adds a settled delivery.
    pub fn settle(&mut self, group: GroupId, queue: u64, how: Settle, range: UnackedRange) {
        self.parts
            .entry(group)
            .or_default()
            .settles
            .push(SettleRange { queue, how, range });
    }

    /// Takes out what it settles, if it publishes in other groups: that is to be done once the messages are there. Should this process end in between,
    /// something comes twice and nothing is lost.
    fn take_settles(&mut self) -> Vec<(GroupId, Vec<SettleRange>)> {
        let publishes = self.parts.values().any(|part| part.entry.is_some());
        if self.parts.len() < 2 || !publishes {
            return Vec::new();
        }
        let parts = self.parts.iter_mut();
        let settles = parts.map(|(group, part)| (*group, std::mem::take(&mut part.settles)));
        settles.filter(|(_, settles)| !settles.is_empty()).collect()
    }

    /// Bytes of what it publishes.
    fn bytes(&self) -> u64 {
        let entries = self.parts.values().filter_map(|part| part.entry.as_ref());
        entries.map(|entry| entry.len() as u64).sum()
    }

    /// Its messages come now: RabbitMQ counts their age from the commit on.
    fn date(&mut self, now_ms: u64) {
        for entry in self.parts.values_mut().filter_map(|p| p.entry.as_mut()) {
            entry.date(now_ms);
        }
    }
}

/// What became of a transaction.
#[derive(Clone, Copy, Debug, Default)]
pub struct Committed {
    /// Must be durable before the client is told.
    pub at: Option<Location>,
    /// A full queue refused some of the messages; the rest is committed.
    pub refused: bool,
}

impl Node {
    /// Commits: all groups concerned are locked in ascending order, their records follow each other in the journal as one
    /// unit, then all is applied.
    ///
    /// # Errors
    /// The journal is poisoned; nothing was applied.
    pub fn commit(&self, transaction: Transaction, now_ms: u64) -> Result<Committed, AppendError> {
        let mut parts = Vec::new();
        for (id, part) in transaction.parts {
            if let Some(group) = self.group(id) {
                parts.push((group.as_ref(), part));
            }
        }
        let (committed, after) = QueueGroup::commit(parts, self.store.journal(), now_ms)?;
        self.after(after, now_ms);
        Ok(committed)
    }

    /// [`Node::commit`] for a connection that may have to wait. In a cluster each group takes what is published there as a whole, then what is settled, and the
    /// answer comes when all of them have it: a node that dies before may leave some with their parts and others without, as in RabbitMQ.
    pub fn commit_for(
        self: &Arc<Self>,
        mut transaction: Transaction,
        now_ms: u64,
        ticket: &Arc<Ticket>,
    ) -> Option<Answer> {
        transaction.date(now_ms);
        if self.mirror().is_none() {
            let bytes = transaction.bytes();
            if bytes > 0 && !self.store.journal().has_room(bytes) {
                return Some(Answer::Unavailable(crate::NO_ROOM.to_owned()));
            }
            return Some(match self.commit(transaction, now_ms) {
                Ok(committed) => Answer::Committed(committed),
                Err(error) => Answer::Unavailable(error.to_string()),
            });
        }
        let way = Arc::new_cyclic(|way| CommitWay {
            node: Arc::downgrade(self),
            ticket: Arc::clone(ticket),
            way: way.clone(),
            settles: Mutex::new(transaction.take_settles()),
            parts: Mutex::new(None),
        });
        let mut parts = Vec::with_capacity(transaction.parts.len());
        for (group, part) in transaction.parts {
            if let Some(session) = self.session(group) {
                let who: Arc<dyn Notify> = way.clone();
                let refused = Refused::default();
                let number = session.submit(part.entry, &part.settles, Some(who), Some(&refused));
                parts.push((group, number, refused));
            }
        }
        *way.parts.lock() = Some(parts);
        way.notify();
        None
    }
}

/// A transaction that not all of its groups have committed.
struct CommitWay {
    node: Weak<Node>,
    ticket: Arc<Ticket>,
    /// Itself, to be told of what comes second.
    way: Weak<CommitWay>,
    /// What is done when all `parts` are committed, and belongs to them from then on.
    settles: Mutex<Vec<(GroupId, Vec<SettleRange>)>>,
    /// Groups, the session's numbers there, and what was refused; nothing once it is done.
    parts: Mutex<Option<Vec<(GroupId, u64, Refused)>>>,
}

impl Notify for CommitWay {
    fn notify(&self) {
        let Some(node) = self.node.upgrade() else {
            return;
        };
        let mut parts = self.parts.lock();
        let safe = |(group, number, _): &(GroupId, u64, Refused)| {
            let session = node.session(*group);
            session.is_none_or(|s| s.committed() >= *number)
        };
        let Some(mut done) = parts.take_if(|parts| parts.iter().all(safe)) else {
            return;
        };
        drop(parts);
        let settles = std::mem::take(&mut *self.settles.lock());
        if !settles.is_empty() {
            for (group, settles) in settles {
                if let (Some(session), Some(way)) = (node.session(group), self.way.upgrade()) {
                    let who: Arc<dyn Notify> = way;
                    let number = session.submit(None, &settles, Some(who), None);
                    done.push((group, number, Refused::default()));
                }
            }
            *self.parts.lock() = Some(done);
            return self.notify();
        }
        let refused = done
            .iter()
            .any(|(_, _, refused)| !refused.lock().is_empty());
        self.ticket
            .answer(Answer::Committed(Committed { at: None, refused }));
    }
}

#[cfg(test)]
mod tests {
    use leveret_queue::ConsumerSlot;

    use super::*;

    /// Groups whose settles come second.
    fn second(publishes: &[GroupId], settles: &[GroupId]) -> Vec<GroupId> {
        let mut transaction = Transaction::default();
        for group in publishes {
            let part = transaction.parts.entry(*group).or_default();
            part.entry = Some(EntryBuilder::default());
        }
        for group in settles {
            let range = UnackedRange {
                slot: ConsumerSlot::from_key(1),
                first: 1,
                count: 1,
            };
            transaction.settle(*group, 5, Settle::Ack, range);
        }
        let taken = transaction.take_settles().into_iter();
        taken.map(|(group, _)| group).collect()
    }

    /// The client's node ended: a message was acknowledged, and what was made of it was nowhere.
    #[test]
    fn a_message_goes_once_what_is_made_of_it_is_there() {
        assert_eq!(second(&[512], &[256]), [256]);
        assert_eq!(second(&[256, 512], &[256]), [256]);
        // One group does it all at once.
        assert!(second(&[256], &[256]).is_empty());
        assert!(second(&[], &[256, 512]).is_empty());
    }
}
