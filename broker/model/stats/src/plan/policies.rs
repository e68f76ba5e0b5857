//! The part of a plan that follows from changed policies.

use leveret_topology::Name;
use leveret_topology::setting::EXPIRES;
use serde::Serialize;

/// A queue or an exchange to which a changed policy applies.
#[derive(Debug, Serialize)]
pub struct PolicyChange {
    /// Its virtual host, if the request changes the policies of several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vhost: Option<Name>,
    /// Its name.
    pub name: Name,
    /// Its policy now.
    pub policy_before: Option<Name>,
    /// Its policy afterwards.
    pub policy_after: Option<Name>,
}

/// A queue that moves to another group.
#[derive(Debug, Serialize)]
pub struct PlannedMove {
    /// Its virtual host, if the request changes the policies of several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vhost: Option<Name>,
    /// Its name.
    pub queue: Name,
    /// The nodes that have it now.
    pub from: Vec<Name>,
    /// The nodes that have it afterwards.
    pub to: Vec<Name>,
    /// The queue's part of the copy. Queues divide the messages that they share. `None` if its
    /// leader does not answer.
    pub bytes: Option<u64>,
    /// Why it cannot start at once.
    pub waits_for: Option<String>,
    /// It waits until an operator acts.
    #[serde(skip)]
    pub is_blocked: bool,
}

impl PlannedMove {
    /// Whether the queue gets other nodes, and not only another group on the same ones.
    pub fn changes_nodes(&self) -> bool {
        self.from != self.to
    }
}

/// The space that the moves need on a node.
#[derive(Debug, Serialize)]
pub struct PlannedNode {
    /// The node.
    pub name: Name,
    /// The size of the copies.
    pub bytes_needed: u64,
    /// It is 0 for a node that has an alarm or does not answer.
    pub bytes_available: u64,
    /// Whether it answers.
    pub reachable: bool,
}

/// The messages that one limit takes from one queue.
#[derive(Debug, Serialize)]
pub struct PlannedDrop {
    /// The queue's virtual host, if the request changes the policies of several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vhost: Option<Name>,
    /// The queue.
    pub queue: Name,
    /// The number of the messages.
    pub messages: u64,
    /// The size of their bodies.
    pub bytes: u64,
    /// The policy key that removes them.
    pub reason: &'static str,
    /// They go to the queue's dead-letter exchange.
    pub dead_lettered: bool,
    /// The figures assume messages of the average size.
    pub estimated: bool,
}

impl PlannedDrop {
    /// Whether the messages go only when their unused queue expires.
    pub fn is_expiry(&self) -> bool {
        self.reason == EXPIRES.key
    }
}

/// The sums of a plan.
#[derive(Debug, Default, Serialize)]
pub struct Totals {
    /// The queues to which a changed policy applies.
    pub queues: usize,
    /// The same for exchanges.
    pub exchanges: usize,
    /// The queues that get other nodes.
    pub moves: usize,
    /// The messages that are deleted, dropped or dead-lettered.
    pub dropped_messages: u64,
    /// The queues whose messages are missing from the figures, because they have no leader, or are
    /// streams beyond the limit of reads.
    pub uncounted_queues: usize,
}
