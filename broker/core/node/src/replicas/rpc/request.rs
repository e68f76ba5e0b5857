//! The requests between nodes, with one variant for each meaning. `codec` has their bytes.

use std::borrow::Cow;
use std::collections::BTreeMap;

use leveret_audit::Entry;
use leveret_calls::Cursor;
use leveret_cluster::GroupId;
use leveret_queue::{Message, QueueId};
use leveret_replication::digests::CheckId;
use leveret_topology::{Name, OwnerId};
use serde::{Deserialize, Serialize};

/// A request to a peer. The response to a yes-or-no question is one byte, which is 1 for yes.
#[cfg_attr(test, derive(Debug))]
pub(crate) enum PeerRequest<'a> {
    /// Polls for the metadata lease and the clock, and has the lease offers of idle groups.
    Beat { offers: &'a [u8] },
    /// Asks for the node's clocks.
    Clock,
    /// Asks what the node has open for a user and in a virtual host. Returns an `InUse` in JSON.
    InUse {
        user: Cow<'a, str>,
        vhost: Cow<'a, str>,
    },
    /// Asks whether a connection is open.
    IsOpen(OwnerId),
    /// Asks whether a direct reply-to consumer exists.
    HasReplyConsumer { token: &'a str },
    /// A direct reply whose publisher needs the outcome. Returns one byte, a `Taken`.
    DeliverReply {
        token: &'a str,
        message: Cow<'a, Message>,
    },
    /// Holds back the node's publishes to a history queue. The response follows the commit of
    /// those in flight.
    PauseHistory { queue: QueueId, bind: OwnerId },
    /// Ends that pause.
    ResumeHistory { queue: QueueId, bind: OwnerId },
    /// Announces that the sender is being forced standalone, and asks whether the receiver is too.
    ForcedStandalone,
    /// Asks the node to transfer one leadership if it has too many.
    BalanceLeaders,
    /// A request of a move's driver, which `membership/moves/requests.rs` encodes.
    Move(&'a [u8]),
    /// Asks for the digests of the node's replicas. Returns them in JSON.
    CheckMirrors(CheckRequest),
    /// Asks how far the node's replicas have applied their logs. Returns JSON.
    Survey,
    /// Asks for statistics of the node's queues.
    Queues(QueueQuery),
    /// A request for the node's admin handler.
    Admin(AdminRequest<'a>),
}

/// A request to run one check of `check_mirrors` on the given groups.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct CheckRequest {
    pub id: CheckId,
    pub groups: Vec<GroupId>,
    pub within_ms: u64,
}

/// A query about the queues that a node leads. `queues/reports/codec.rs` encodes the answers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum QueueQuery {
    /// The stats snapshots of all queues.
    Views,
    /// The stats snapshot of one queue.
    View { group: GroupId, queue: QueueId },
    /// The length that counts towards a queue's limits.
    Length { group: GroupId, queue: QueueId },
    /// The messages that wait for a delayed retry.
    Retries,
    /// The dead letters and due messages that cannot enter their targets.
    Stuck,
    /// The age of the oldest message of each queue, or of `only` one.
    OldestAges { only: Option<QueueId> },
    /// The `limit` largest and the `limit` longest blocked message keys of a queue.
    KeyListing { queue: QueueId, limit: usize },
    /// The queues that have a full key index, or a key that has been failing for `held_ms`.
    KeyProblems { held_ms: u64 },
    /// The number of messages in each of the node's replicas, including its followers.
    ReplicaLengths,
}

/// An operator's request to a peer. Each holds JSON, which may be long and whose type belongs to a
/// higher layer. The handler therefore parses it, on a blocking thread.
#[derive(Clone, Copy)]
#[cfg_attr(test, derive(Debug))]
pub enum AdminRequest<'a> {
    /// A CLI command addressed to the node, as if it had arrived on the node's control socket.
    Command(&'a [u8]),
    /// The node's part of a CLI command that runs on all nodes.
    CommandPart(&'a [u8]),
    /// A [`NodeQuery`], or a query of the binary or of federation.
    Query(&'a [u8]),
    /// A step of a search, for the queue's leader.
    SearchStep(&'a [u8]),
    /// A query of the message tools that every node answers for itself.
    ToolQuery(&'a [u8]),
}

/// An operator's query that this crate answers. The names are part of the wire format.
#[derive(Serialize, Deserialize)]
pub enum NodeQuery {
    /// Returns the node's `DamageReport`.
    Damage {
        /// The node then acknowledges its losses.
        acknowledge: bool,
    },
    /// Returns a list of `DedupReport`.
    Deduplication {
        /// The virtual host of the queues.
        vhost: String,
    },
    /// A query of the view of calls.
    Calls(CallQuery),
    /// Returns the node's `AccountReport`.
    TotalAccount,
    /// Returns the node's `AccountReport` of one queue.
    QueueAccount(GroupId, QueueId),
    /// Returns the matching entries of the node's audit trail.
    AuditList(leveret_audit::Query),
    /// Adds the sender's entries to the node's audit trail. Returns an empty list.
    AuditCopy(Vec<Entry>),
    /// Returns the queues that have stalled parts of transactions, each with its `WaitingParts`.
    /// From cluster version 10 on.
    WaitingParts,
    /// Returns the node's `OldPasswordClient`s of one user, or of all. From cluster version 10 on.
    OldPasswordClients(Option<String>),
}

/// A query of the view of calls. A node gives no answer about a view that is off.
#[derive(Serialize, Deserialize)]
pub enum CallQuery {
    /// Returns the `Feed` of each of these virtual hosts, by name.
    Feeds(BTreeMap<Name, Cursor>),
    /// Returns the node's `NodeReport`.
    Report {
        /// The virtual host.
        vhost: Name,
        /// The message id or request id to look up.
        id: Option<String>,
    },
    /// Returns the node's `NodeTroubles`.
    Stalls {
        /// The virtual host.
        vhost: Name,
        /// The age of the oldest timeout that counts.
        window_s: u64,
        /// Always true. A node at version 9 needs it to answer in this form.
        lists_calls: bool,
    },
}

/// A notice about quiet clients, which has no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QuietClients {
    /// The sender has bulk publishers. A receiver that has a quiet client says so.
    Poll,
    /// The sender has a quiet client.
    Present,
}
