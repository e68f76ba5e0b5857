//! The control requests of `leveret backup` and `leveret restore`.
//!
//! A request carries a [`Step`] as JSON in its option `step`, and bytes as base64 in `data`. The
//! reply is a report whose value is a [`Done`] and whose text is base64.

use std::ops::Range;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leveret_bytes::{GroupId, QueueId};
use leveret_ctl::protocol::{Failure, Output, Request, VERSION, exit};
use leveret_topology::{ChangeBinding, Command};
use serde::{Deserialize, Serialize};

use crate::format::SourceQueues;

/// The control commands that [`crate::handle`] answers. The second and fourth move data, and come
/// too often to be logged.
pub const VERBS: [&str; 4] = ["backup", "backup_read", "restore", "restore_write"];

/// A queue's virtual host and name.
pub(crate) type QueueName = (String, String);

/// Identifies a restore: the backup's id, and the one virtual host to restore, if any.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RestoreId {
    pub(crate) backup: String,
    pub(crate) vhost: Option<String>,
}

/// Identifies the restore of one queue.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct QueueRestoreId {
    pub(crate) backup: String,
    pub(crate) vhost: String,
    /// The queue's name in the backup.
    pub(crate) source: String,
    /// The queue that gets its messages.
    pub(crate) target: String,
}

/// The messages of one queue in a backup.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Totals {
    pub(crate) messages: u64,
    /// The messages that the queue owes to its dead-letter exchange.
    pub(crate) dead_letters: u64,
    pub(crate) body_bytes: u64,
    pub(crate) body_bytes_max: u64,
}

/// How a restore of one queue treats an unfinished earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum IfUnfinished {
    /// It resumes, but refuses if restored messages may have been purged.
    Check,
    Resume,
    StartOver,
}

/// A step of the restore of one queue. Each may be repeated.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum QueueStep {
    /// Starts or resumes the restore, and answers with the number of messages that are restored.
    Begin {
        /// Creates the queue if it is missing.
        declare: Box<Command>,
        is_paused: bool,
        totals: Totals,
        /// The queue may have messages.
        appends: bool,
        /// The queue may drop messages for its length limit.
        #[serde(default)]
        allows_drops: bool,
        if_unfinished: IfUnfinished,
    },
    /// As [`RestoreStep::Stage`].
    Stage { token: Option<String> },
    /// As [`RestoreStep::Write`]. The batch has these of the queue's messages, counted from 0.
    Write {
        token: Option<String>,
        messages: Range<u64>,
        #[serde(default)]
        overhead_from: Vec<Option<u64>>,
    },
    /// As [`RestoreStep::Note`]. These named publishers are connected to the target.
    Note { publishers: Vec<String> },
    /// Follows the last message of a stream, with each note that has stored offsets. Removes those
    /// that could skip a message that a client has published meanwhile.
    CheckOffsets,
    /// Ends the restore. A queue that it has created gets these bindings.
    Finish(Vec<ChangeBinding>),
}

/// Set in the length of a payload of [`PartStep::Read`] that is a note.
pub(crate) const IS_NOTE: u32 = 1 << 31;

/// A request to a node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Captures the queues, and answers with a token. The node drops the capture after `lease_s`
    /// seconds without a request for that token.
    Open {
        vhost: Option<String>,
        lease_s: u64,
        /// The newest version of the file that the command reads. `None` stands for 1.
        format: Option<u32>,
    },
    /// Reads the next bytes of the backup file. There are none at its end.
    Read { token: String },
    /// Extends the lease.
    Renew { token: String },
    /// Drops the capture.
    Close { token: String },
    /// From another node: starts to capture this node's replicas of `groups`, and answers with a
    /// token that is leased like that of `Open`.
    OpenPart { groups: Vec<GroupId>, lease_s: u64 },
    /// From another node: continues with such a part of a backup.
    Part { token: String, step: PartStep },
    /// Runs a step of a restore.
    Restore(RestoreId, RestoreStep),
    /// Fails unless the target can restore states, notes, pauses and single queues.
    CheckVersion,
    /// Runs a step of the restore of one queue.
    RestoreQueue(QueueRestoreId, QueueStep),
}

/// A step of the part of a backup that one node's replicas supply. The first three come in this order.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum PartStep {
    /// Ends the captures, and answers with the queues.
    Finish { vhost: Option<String> },
    /// Selects the queues to read. Each comes with its number in the file, and whether it is a stream.
    Select {
        queues: Vec<(QueueId, u32, bool)>,
        /// The queue time of the capture.
        created_ms: u64,
        /// Wall time minus queue time. The file has wall times.
        #[serde(default)]
        wall_offset_ms: i64,
        /// The file has states and notes.
        #[serde(default)]
        with_state: bool,
        /// The file has the chunks of streams as they are stored.
        #[serde(default)]
        with_chunks: bool,
    },
    /// Reads the next bytes of a sequence of message payloads, each after its length as `u32`. A
    /// length is never split between two reads. There are no bytes at the end.
    Read,
    /// Extends the lease.
    Renew,
    /// Drops the part.
    Close,
}

/// A captured queue.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CapturedQueue {
    pub(crate) id: QueueId,
    pub(crate) messages: u64,
    pub(crate) next_seq: u64,
    /// As in the queue's record.
    #[serde(default)]
    pub(crate) overhead_from: Option<u64>,
}

/// See [`RestoreStep::Begin`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Begin {
    /// The size of the largest message.
    pub(crate) body_bytes_max: u64,
    /// The virtual hosts to restore.
    pub(crate) vhosts: Vec<String>,
    pub(crate) source: Option<SourceQueues>,
    /// The command has checked the backup against [`Done::existing`].
    pub(crate) is_compared: bool,
    /// The command restores only one virtual host of the backup.
    #[serde(default)]
    pub(crate) is_partial: bool,
}

/// The contents of a restore's virtual hosts before the restore.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Existing {
    /// Their early definitions, without the bindings.
    pub(crate) definitions: Vec<Command>,
    pub(crate) totals: Vec<(QueueName, Totals)>,
}

/// A step of a restore. Each may be repeated.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RestoreStep {
    /// Starts or resumes the restore, and holds those of its virtual hosts that exist.
    Begin(Begin),
    /// Runs early definitions, and holds each virtual host that they create.
    Define(Vec<Command>),
    /// Counts the messages of queues, except those that are merged.
    Count(Vec<QueueName>),
    /// Stores a part of a batch that is too large for one request, and answers with a token.
    Stage { token: Option<String> },
    /// Enqueues the batch that consists of the staged parts and the data. A batch is a sequence of
    /// message payloads, each after its length as `u32`. Their places refer to `queues`.
    Write {
        token: Option<String>,
        queues: Vec<QueueName>,
        /// The value in the record of each of these queues.
        #[serde(default)]
        overhead_from: Vec<Option<u64>>,
    },
    /// Sets the next offset of an empty stream.
    SetOffset(QueueName, u64),
    /// Gives a queue the note in the data.
    Note(QueueName),
    /// Pauses a queue's deliveries.
    Pause(QueueName),
    /// Runs the late definitions and releases the virtual hosts.
    Finish(Vec<Command>),
}

/// A node's answer to a [`Step`].
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Done {
    pub(crate) token: Option<String>,
    /// After `Read`: clients have published since the last one.
    pub(crate) is_busy: bool,
    /// After `Begin`: all messages are restored, and only `Finish` is left.
    pub(crate) is_filled: bool,
    /// After `Begin`: nothing has begun, because the backup must first be compared with this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) existing: Option<Existing>,
    /// After `Count`: the positions of the merged queues, whose counts mean nothing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) merged: Vec<usize>,
    pub(crate) counts: Vec<u64>,
    /// After [`QueueStep::Finish`]: the exchanges whose bindings were left out.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) missing_exchanges: Vec<String>,
    /// After [`QueueStep::Note`]: a line for each part of the note that was left out. After
    /// [`RestoreStep::Finish`]: a line for each user who has got the default password.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) remarks: Vec<String>,
    /// After [`PartStep::Finish`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) queues: Vec<CapturedQueue>,
    #[serde(skip)]
    pub(crate) data: Vec<u8>,
}

/// The parser's error is left out, because it may quote a password hash.
pub(crate) fn malformed<E>(_: E) -> Failure {
    let text = "the node and the command do not understand each other. Use the same release";
    Failure::new(exit::SOFTWARE, text)
}

impl Step {
    fn verb(&self) -> &'static str {
        let [backup, backup_read, restore, restore_write] = VERBS;
        match self {
            Step::Open { .. } => backup,
            Step::Read { .. } | Step::Renew { .. } | Step::Close { .. } => backup_read,
            Step::OpenPart { .. } | Step::Part { .. } => backup_read,
            Step::Restore(_, RestoreStep::Begin(_) | RestoreStep::Finish(_)) => restore,
            Step::RestoreQueue(_, QueueStep::Begin { .. } | QueueStep::Finish(_)) => restore,
            Step::Restore(..) | Step::RestoreQueue(..) | Step::CheckVersion => restore_write,
        }
    }

    pub(crate) fn encode(&self, data: &[u8]) -> Result<Request, Failure> {
        let step = serde_json::to_string(self).map_err(malformed)?;
        let options = [("step", step), ("data", STANDARD.encode(data))];
        Ok(Request {
            v: VERSION,
            verb: self.verb().to_owned(),
            args: Vec::new(),
            options: options.map(|(name, text)| (name.to_owned(), text)).into(),
        })
    }

    pub(crate) fn decode(request: &Request) -> Result<(Step, Vec<u8>), Failure> {
        let option = |name| request.option(name).unwrap_or_default();
        let step: Step = serde_json::from_str(option("step")).map_err(malformed)?;
        // The log and the restrictions of the HTTP API go by the verb.
        if step.verb() != request.verb {
            return Err(malformed(()));
        }
        Ok((step, STANDARD.decode(option("data")).map_err(malformed)?))
    }
}

impl Done {
    pub(crate) fn encode(&self) -> Result<Output, Failure> {
        Ok(Output::Report {
            text: STANDARD.encode(&self.data),
            value: serde_json::to_value(self).map_err(malformed)?,
        })
    }

    pub(crate) fn decode(output: Output) -> Result<Done, Failure> {
        let Output::Report { text, value } = output else {
            return Err(malformed(()));
        };
        Ok(Done {
            data: STANDARD.decode(text).map_err(malformed)?,
            ..serde_json::from_value(value).map_err(malformed)?
        })
    }
}
