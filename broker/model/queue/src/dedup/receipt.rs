//! Receipts: keys by which a queue recognises the messages that an interrupted task sends again.
//!
//! Each task has its own scopes. A receipt is stored in the entry of its message, like any key. Its
//! first word is the message's number in the task. The second is 0 or a *floor*: the queue keeps
//! only the latest floor, and drops every number below it. Needs cluster version 8.

use leveret_bytes::QueueId;

use super::{Key, KeyCheck, Scope};
use crate::EntryBuilder;
use crate::transaction::OutboxPosition;

/// The bits of a scope below its kind. They hold the id of the task.
const TASK_BITS: u32 = 61;
const KIND_JOB: u64 = 2;
const KIND_APPEND_FLOOR: u64 = 3;
const KIND_JOB_FLOOR: u64 = 4;
// The commands of streams have kind 5.
const KIND_OUTBOX_FLOOR: u64 = 6;
/// The receipts that a queue keeps of one job: several of its largest batches.
const JOB_RECEIPTS: u32 = 4000;

/// Identifies a message within a task.
#[derive(Clone, Copy, Debug)]
pub enum Receipt {
    /// The queue drops the message if it has had it, or if the job's cursor has passed it.
    Job {
        /// The task's id.
        task: u64,
        /// The message's number in its source queue.
        seq: u64,
        /// The saved cursor. Only a node that has lost the job still sends lower numbers.
        cursor: u64,
    },
    /// The queue drops the message if it has had this position or a later one. The sender must
    /// leave no gaps. A restored message with this receipt may enter a queue that is not held.
    Append {
        /// The task's id.
        task: u64,
        /// The message's position in the backup.
        position: u64,
    },
    /// Like [`Receipt::Append`], for the copies that a new binding gets of a recent history.
    History {
        /// The task's id.
        task: u64,
        /// The message's number in the history.
        seq: u64,
    },
}

impl Receipt {
    /// How long receipts outlive a task of which a node that was cut off may resend a batch.
    pub const KEPT_MS: u64 = 7 * 24 * 3_600_000;
    /// How long a queue recognises the copies of a bind that is repeated.
    pub const HISTORY_KEPT_MS: u64 = 600_000;

    /// Adds the receipt to the last message of `entry`, which must be for `queue`.
    pub fn add_to(self, entry: &mut EntryBuilder, queue: QueueId, is_persistent: bool) {
        let (Receipt::Job { task, .. }
        | Receipt::Append { task, .. }
        | Receipt::History { task, .. }) = self;
        let mut add = |kind: u64, key: [u64; 2], capacity: u32, ttl_ms: Option<u64>| {
            let (scope, key) = (Scope(kind << TASK_BITS | task), Key(key));
            entry.check_key(
                queue,
                &KeyCheck {
                    scope,
                    key,
                    capacity,
                    ttl_ms,
                },
                is_persistent,
            );
        };
        match self {
            Receipt::Job { seq, cursor, .. } => {
                add(KIND_JOB, [seq, 0], JOB_RECEIPTS, None);
                add(KIND_JOB_FLOOR, [seq, cursor], 1, None);
            }
            Receipt::Append { position, .. } => {
                let key = [position, position.saturating_add(1)];
                add(KIND_APPEND_FLOOR, key, 1, Some(Self::KEPT_MS));
            }
            Receipt::History { seq, .. } => {
                let key = [seq, seq.saturating_add(1)];
                add(KIND_APPEND_FLOOR, key, 1, Some(Self::HISTORY_KEPT_MS));
            }
        }
    }
}

impl OutboxPosition {
    /// Adds one receipt for each queue of `entry`. A queue drops the entry's messages if it has had
    /// this position or a later one, and never refuses them. It keeps the latest receipt of each
    /// outbox for good. Needs cluster version 10.
    pub fn add_receipts(self, entry: &mut EntryBuilder) {
        let check = KeyCheck {
            scope: Scope(KIND_OUTBOX_FLOOR << TASK_BITS | self.outbox & ((1 << TASK_BITS) - 1)),
            key: Key([self.number, self.number.saturating_add(1)]),
            capacity: 1,
            ttl_ms: None,
        };
        for queue in Vec::from_iter(entry.queues()) {
            entry.check_key(queue, &check, true);
        }
    }
}

impl Key {
    /// Whether this receipt's number is below the floor of `latest`.
    pub(super) fn is_below(self, latest: Key) -> bool {
        self.0[0] < latest.0[1]
    }
}

impl Scope {
    pub(crate) fn has_receipts(self) -> bool {
        self.0 >> TASK_BITS == KIND_JOB || self.has_floor()
    }

    pub(super) fn has_floor(self) -> bool {
        matches!(self.0 >> TASK_BITS, KIND_APPEND_FLOOR | KIND_JOB_FLOOR) || self.is_of_outbox()
    }

    /// Whether the set holds the latest position of an outbox.
    pub(crate) fn is_of_outbox(self) -> bool {
        self.0 >> TASK_BITS == KIND_OUTBOX_FLOOR
    }

    /// Whether the set holds the latest [`Receipt::Append`] of a task.
    pub(crate) fn is_of_append(self) -> bool {
        self.0 >> TASK_BITS == KIND_APPEND_FLOOR
    }

    /// The id of the exchange or the task with which the keys end.
    pub(super) fn owner(self) -> Option<u64> {
        match self.0 >> TASK_BITS {
            KIND_JOB | KIND_JOB_FLOOR => Some(self.0 & ((1 << TASK_BITS) - 1)),
            KIND_APPEND_FLOOR | KIND_OUTBOX_FLOOR => None,
            _ => self.exchange(),
        }
    }
}
