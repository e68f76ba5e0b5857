//! The steps of a transaction, which a session sends in batches. Needs cluster version 10.

use bytes::Bytes;
use leveret_bytes::{GroupId, QueueId};
use leveret_queue::transaction::{OutboxItem, TransactionId};

use super::Malformed;
use super::codec::{Reader, Writer};

/// One step of a transaction in one group. A step that fails changes nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionStep {
    /// The transaction.
    pub id: TransactionId,
    /// The session knows the outcomes of its batches below this number.
    pub oldest_open: u64,
    /// What the group does.
    pub action: StepAction,
}

/// The work of a step. The settles of its batch belong to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepAction {
    /// Checks that the queues would take the publishes, and holds the settles.
    Prepare {
        /// The group that gets the commit.
        home: GroupId,
        /// The publishes, which are not stored. It is empty if there are none.
        entry: Bytes,
    },
    /// The commit point. Stores the publishes, and applies the settles.
    Commit {
        /// The publishes for this group. It is empty if there are none.
        entry: Bytes,
        /// The work for other groups.
        outgoing: Option<OutboxItem>,
        /// One of those groups lacks a majority.
        is_delayed: bool,
        /// The index of the metadata by which the commit was planned. Needs cluster version 11.
        planned_at: Option<u64>,
    },
    /// Ends a hold. This step follows its queue to another group, and cannot fail.
    Decide {
        /// The queue with the hold.
        queue: QueueId,
        /// Whether the settles apply. An abort does nothing after a commit.
        is_committed: bool,
    },
    /// Keeps the transaction from committing in its home, unless it has done so already.
    Fence,
    /// Pauses the group's commits for a backup. It fails as busy until the outbox is empty, and
    /// the pause begins even then.
    Pause {
        /// The groups without a majority. The items for them may stay.
        unavailable: Vec<GroupId>,
    },
    /// Pauses the commits that would put a publish for one queue into the group's outbox. It fails
    /// as busy while the outbox has such a publish. Needs cluster version 11.
    PauseQueue {
        /// The queue, which a client wants to delete with a condition.
        queue: QueueId,
    },
    /// Ends a pause.
    Resume,
}

impl TransactionStep {
    /// The entry with the publishes for the step's own group, if there are any.
    pub(crate) fn entry(&self) -> Option<&Bytes> {
        match &self.action {
            StepAction::Prepare { entry, .. } | StepAction::Commit { entry, .. } => {
                Some(entry).filter(|entry| !entry.is_empty())
            }
            _ => None,
        }
    }

    /// The size of all its publishes.
    pub(crate) fn bytes(&self) -> usize {
        let outgoing = match &self.action {
            StepAction::Commit { outgoing, .. } => outgoing.as_ref(),
            _ => None,
        };
        self.entry().map_or(0, Bytes::len) + outgoing.map_or(0, |item| item.entry.len())
    }
}

impl Writer<'_> {
    /// Writes a step up to its [entry](TransactionStep::entry).
    pub(super) fn step(&mut self, step: &TransactionStep) {
        step.id.encode(self.0);
        self.u64(step.oldest_open);
        match &step.action {
            StepAction::Prepare { home, .. } => _ = self.u8(1).u32(home.0),
            StepAction::Commit {
                outgoing,
                is_delayed,
                planned_at,
                ..
            } => {
                match planned_at {
                    Some(index) => self.u8(7).u64(*index),
                    None => self.u8(2),
                };
                self.u8((*is_delayed).into());
                self.u8(outgoing.is_some().into());
                if let Some(item) = outgoing {
                    item.encode(self.0);
                }
            }
            StepAction::Decide {
                queue,
                is_committed,
            } => _ = self.u8(3).u64(queue.0).u8((*is_committed).into()),
            StepAction::Fence => _ = self.u8(4),
            StepAction::Pause { unavailable } => {
                self.u8(5).count(unavailable.len());
                unavailable.iter().for_each(|group| _ = self.u32(group.0));
            }
            StepAction::Resume => _ = self.u8(6),
            StepAction::PauseQueue { queue } => _ = self.u8(8).u64(queue.0),
        }
    }
}

impl Reader<'_> {
    /// Reads a step, which ends the message.
    pub(super) fn step(&mut self) -> Result<TransactionStep, Malformed> {
        let id = TransactionId::decode(self)?;
        let oldest_open = self.u64()?;
        let action = match self.u8()? {
            1 => StepAction::Prepare {
                home: GroupId(self.u32()?),
                entry: self.tail()?,
            },
            tag @ (2 | 7) => StepAction::Commit {
                planned_at: (tag == 7).then(|| self.u64()).transpose()?,
                is_delayed: self.flag()?,
                outgoing: self.flag()?.then(|| OutboxItem::decode(self)).transpose()?,
                entry: self.tail()?,
            },
            3 => StepAction::Decide {
                queue: QueueId(self.u64()?),
                is_committed: self.flag()?,
            },
            4 => StepAction::Fence,
            5 => StepAction::Pause {
                unavailable: self.many(4, |reader| Ok(GroupId(reader.u32()?)))?,
            },
            6 => StepAction::Resume,
            8 => StepAction::PauseQueue {
                queue: QueueId(self.u64()?),
            },
            _ => return Err(Malformed(self.offset() - 1)),
        };
        Ok(TransactionStep {
            id,
            oldest_open,
            action,
        })
    }
}
