//! Receipts: keys by which a queue recognises the messages that an interrupted task sends again.
//!
//! Each task has its own scope. A receipt is stored in the entry of its message, like any key.
//! Needs cluster version 8.

use super::{Key, KeyCheck, Scope};

/// The bits of a scope below its kind. They hold the id of the task.
const TASK_BITS: u32 = 61;
const KIND_JOB: u64 = 2;
const KIND_APPEND: u64 = 3;
/// The receipts that a queue keeps of one job: several of its largest batches.
const JOB_RECEIPTS: u32 = 4000;
/// The last receipt of a restore outlives it, because a node that was cut off resends its batches.
const APPEND_TTL_MS: u64 = 7 * 24 * 3_600_000;

/// Identifies a message within a task.
#[derive(Clone, Copy, Debug)]
pub enum Receipt {
    /// The queue drops the message if it has the receipt of the same number.
    Job {
        /// The task's id.
        task: u64,
        /// The message's number in its source queue.
        seq: u64,
    },
    /// The queue drops the message if it has had this position or a later one. The sender must
    /// leave no gaps. A restored message with this receipt may enter a queue that is not held.
    Append {
        /// The task's id.
        task: u64,
        /// The message's position in the backup.
        position: u64,
    },
}

impl Receipt {
    /// The argument for [`crate::EntryBuilder::check_key`].
    pub fn check(self) -> KeyCheck {
        let (kind, task, number, capacity, ttl_ms) = match self {
            Receipt::Job { task, seq } => (KIND_JOB, task, seq, JOB_RECEIPTS, None),
            Receipt::Append { task, position } => {
                (KIND_APPEND, task, position, 1, Some(APPEND_TTL_MS))
            }
        };
        KeyCheck {
            scope: Scope(kind << TASK_BITS | task),
            key: Key([number, 0]),
            capacity,
            ttl_ms,
        }
    }
}

impl Scope {
    pub(crate) fn has_receipts(self) -> bool {
        matches!(self.0 >> TASK_BITS, KIND_JOB | KIND_APPEND)
    }

    /// Whether the set holds the latest [`Receipt::Append`] of a task.
    pub(crate) fn is_of_append(self) -> bool {
        self.0 >> TASK_BITS == KIND_APPEND
    }

    /// The id of the exchange or the job with which the keys end.
    pub(super) fn owner(self) -> Option<u64> {
        match self.0 >> TASK_BITS {
            KIND_JOB => Some(self.0 & ((1 << TASK_BITS) - 1)),
            KIND_APPEND => None,
            _ => self.exchange(),
        }
    }
}
