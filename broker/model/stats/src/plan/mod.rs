//! Plans: what a request would remove, drop, start and grant. See `docs/internals/plans.md`.
//!
//! A request's own handler runs against a [`Rehearsal`], from which the node makes the [`Plan`].
//! The field names are those of the HTTP API.

mod harm;
mod policies;
mod summary;

use std::sync::Arc;

use leveret_topology::{Command, Name, QueueInfo, Refusal, Topology};
use parking_lot::RwLockReadGuard;
use serde::{Serialize, Serializer};
use serde_json::json;

pub use self::harm::{Harm, OUTDATED, Selection};
pub use self::policies::{PlannedDrop, PlannedMove, PlannedNode, PolicyChange, Totals};
pub use self::summary::{Level, Sentence, counted, some_of};

/// The most entries of each list in a reply.
pub const LISTED_MAX: usize = 1000;

/// Stands in for the node while a request is planned. Nothing that it takes changes any state.
pub trait Rehearsal: Send + Sync {
    /// The metadata as the commands so far would leave them.
    fn topology(&self) -> RwLockReadGuard<'_, Topology>;
    /// Checks a command as a proposal, and applies it to a copy of the metadata. Returns whether it
    /// has changed them.
    fn apply(&self, command: &Command) -> Result<bool, Refusal>;
    /// Plans the removal of a queue's waiting messages.
    fn purge(&self, queue: Arc<QueueInfo>);
    /// Plans the deletion of a queue whose clients the request disconnects.
    fn abandon(&self, queue: &QueueInfo);
    /// Adds an effect that only the handler knows.
    fn note(&self, add: &mut dyn FnMut(&mut Plan));
}

/// What a request does to an object. Plans list the changes in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Change {
    /// The object is deleted.
    Deletes,
    /// The object is deleted by itself, once it is unused or has handed on its messages.
    Ends,
    /// The link stays defined, and can no longer run.
    Breaks,
    /// The link begins to move messages.
    Starts,
    /// A user gets a login or a permission.
    Grants,
    /// The object gets another value.
    Replaces,
    /// The object is created.
    Adds,
}

/// One object that a request changes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Effect {
    /// The change.
    pub change: Change,
    /// The kind of the object, such as `queue` or `shovel`.
    pub kind: &'static str,
    /// Its virtual host, if it is in one.
    pub vhost: Option<Name>,
    /// Its name.
    pub name: String,
    /// What else an operator must know, without secrets. It may be empty.
    pub detail: String,
}

/// The messages of a queue that a request would lose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Extent {
    /// Every message.
    All,
    /// The messages that are ready or wait for a retry.
    Waiting,
    /// The messages that a standalone node has not stored.
    Transient,
    /// The messages that no surviving replica has received.
    Unreplicated,
}

/// A queue that would lose messages.
#[derive(Debug)]
pub struct QueueLoss {
    /// The queue.
    pub queue: Arc<QueueInfo>,
    /// The messages that it would lose.
    pub extent: Extent,
    /// The number of those messages, or of all its messages for [`Extent::Unreplicated`].
    /// `None` if no replica is reachable.
    pub messages: Option<u64>,
    /// The loss occurs only if these other unreachable nodes are forgotten too.
    pub unless_started: Vec<String>,
}

impl QueueLoss {
    /// Whether `forget_cluster_node` accepts this loss only with `--force`.
    pub fn needs_force(&self) -> bool {
        // A surviving replica may lack the latest messages, so its count proves nothing.
        let has_messages = self.extent == Extent::Unreplicated || self.messages != Some(0);
        // An exclusive queue ends with its client in any case.
        has_messages && !self.queue.is_exclusive()
    }
}

impl Serialize for QueueLoss {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let fields = json!({
            "name": self.queue.name, "virtual_host": self.queue.vhost, "messages": self.messages,
            "loses": self.extent, "unless_started": self.unless_started,
        });
        fields.serialize(out)
    }
}

/// What a whole request would do.
#[derive(Debug, Default, Serialize)]
pub struct Plan {
    /// The plan in words, worst first. The page and the CLI show these sentences.
    pub summary: Vec<Sentence>,
    /// Sentences on the messages that stay, although the request might seem to remove them.
    pub kept: Vec<String>,
    /// The objects that change.
    pub effects: Vec<Effect>,
    /// The number of `effects` before [`Plan::shorten`].
    pub effect_count: usize,
    /// The queues that are deleted or purged, with their messages.
    pub losses: Vec<QueueLoss>,
    /// The queues to which a changed policy applies, before or afterwards.
    pub queues: Vec<PolicyChange>,
    /// The same for exchanges.
    pub exchanges: Vec<PolicyChange>,
    /// The names in `ha-params` that no member of the cluster has.
    pub unknown_nodes: Vec<Name>,
    /// The queues that would move to another group.
    pub moves: Vec<PlannedMove>,
    /// The space that those moves need on each node. It is empty without moves.
    pub nodes: Vec<PlannedNode>,
    /// The messages that a lower limit would take from their queues.
    pub drops: Vec<PlannedDrop>,
    /// The sums, which also count what the lists omit.
    pub totals: Totals,
    /// The token that the confirmed request carries.
    #[serde(rename = "plan")]
    pub harm: Harm,
}

impl Plan {
    /// The messages that leave their queues at once, as far as they could be counted.
    pub fn dropped_at_once(&self) -> u64 {
        let later = self.drops.iter().filter(|dropped| dropped.is_expiry());
        self.totals.dropped_messages - later.map(|dropped| dropped.messages).sum::<u64>()
    }

    /// Keeps the first [`LISTED_MAX`] entries of each list.
    pub fn shorten(&mut self) {
        self.kept.truncate(LISTED_MAX);
        self.effects.truncate(LISTED_MAX);
        self.losses.truncate(LISTED_MAX);
        self.queues.truncate(LISTED_MAX);
        self.exchanges.truncate(LISTED_MAX);
        self.unknown_nodes.truncate(LISTED_MAX);
        self.moves.truncate(LISTED_MAX);
        self.drops.truncate(LISTED_MAX);
    }
}
