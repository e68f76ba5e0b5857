//! The states that refuse or hold clients. Nodes exchange a [`Service`] as JSON, so its names are
//! part of the cluster protocol.

use std::collections::{BTreeMap, BTreeSet};

use leveret_bytes::QueueId;
use serde::{Deserialize, Serialize};

/// A wait or a run of refusals is serious from this length on. A failover is much shorter.
pub(crate) const LONG_MS: u64 = 5_000;

/// How one node serves its clients.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    /// Why it refuses new clients.
    pub barriers: Vec<Barrier>,
    /// The runs of refusals that reach into the window.
    pub refusals: Vec<Refusal>,
    /// Its [notable](SessionFacts::is_notable) sessions.
    pub sessions: Vec<SessionFacts>,
    /// Whether it has more of them.
    pub is_truncated: bool,
    /// By queue id: its open connections that have polled the queue with basic.get.
    pub pollers: BTreeMap<QueueId, u32>,
    /// The virtual host and the name of the exchanges at which messages were unroutable within the
    /// window, with the numbers of the dropped and the returned ones.
    pub unroutable: Vec<(String, String, [u64; 2])>,
    /// The virtual host and the name of those exchanges, with the latest routing keys.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unroutable_keys: Vec<(String, String, Vec<String>)>,
    /// By queue id: the number of dead letters or due messages that the queue has lately dropped
    /// for lack of a route, and the cause.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub dropped_letters: BTreeMap<QueueId, (u64, String)>,
    /// The running peers with which its handshakes fail, and the reason.
    pub rejected_peers: BTreeMap<String, String>,
    /// The id of its process.
    pub os_pid: u32,
    /// The number of open file descriptors at which it refuses clients; 0 if unknown.
    pub client_descriptors: u64,
    /// The memory of its machine or container.
    pub machine_bytes: u64,
    /// The bytes a second that it wrote to its disk within the window; `None` if unknown.
    pub written_bytes_per_s: Option<u64>,
    /// The WebSocket listeners at which a page of any site can log in as `guest`: the prefix of
    /// their configuration keys, and their address.
    pub open_websockets: Vec<(String, String)>,
}

/// A state in which a node refuses new clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Barrier {
    /// An operator has suspended the listeners.
    Suspended,
    /// A listener did not open, for this reason.
    CannotListen(String),
    /// `leveret.await_restore` keeps the listeners closed.
    AwaitsRestore,
    /// The listeners are closed for another reason.
    NotListening,
    /// This limit on connections is reached.
    Connections(u64),
    /// `channel_max_per_node` is reached.
    Channels,
    /// No file descriptor is left for clients.
    Descriptors,
}

/// The step at which a client was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Step {
    /// The TLS or PROXY handshake.
    Handshake,
    /// The login.
    Login,
    /// The opening of a virtual host.
    Open,
    /// A request, with this reply code.
    Request(u16),
    /// A publish.
    Publish,
}

/// Refusals in a row. The names are empty if the step comes before they are known.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Refusal {
    /// The refused step.
    pub step: Step,
    /// Their number.
    pub count: u64,
    /// The time from the first to the latest.
    pub lasted_ms: u64,
    /// The reason for the latest.
    pub reason: String,
    /// The client's address.
    pub host: String,
    /// The user.
    pub user: String,
    /// The virtual host.
    pub vhost: String,
}

impl Refusal {
    /// A run without names.
    pub fn new(step: Step, count: u64, lasted_ms: u64, reason: String) -> Refusal {
        let (host, user, vhost) = Default::default();
        Refusal {
            step,
            count,
            lasted_ms,
            reason,
            host,
            user,
            vhost,
        }
    }
}

/// What a connection waits for and what it holds.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SessionFacts {
    /// The connection's [identifier](crate::facts::Connection::pid).
    pub pid: String,
    /// The milliseconds for which it has waited for its node without progress, and for what.
    pub wait: Option<(u64, String)>,
    /// The queues of which it acknowledged nothing in the window, with the older messages it holds.
    pub held: Vec<(QueueId, u64)>,
    /// The queues of its consumers, if deliveries wait to be written to it.
    pub unsent: BTreeSet<QueueId>,
    /// Whether closing it can delete a queue, or lose automatically acknowledged messages.
    pub closing_discards: bool,
}

impl SessionFacts {
    /// Whether a rule can have a finding about the session.
    pub fn is_notable(&self) -> bool {
        self.wait.as_ref().is_some_and(|(ms, _)| *ms >= LONG_MS)
            || !self.held.is_empty()
            || !self.unsent.is_empty()
    }
}

/// What a limit counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Limited {
    /// The connections to a virtual host.
    VhostConnections,
    /// The queues of a virtual host.
    VhostQueues,
    /// The connections of a user.
    UserConnections,
    /// The channels of a user.
    UserChannels,
    /// The body bytes in the queues of a virtual host.
    VhostBytes,
}

/// A limit of a virtual host or a user.
#[derive(Debug, Clone)]
pub struct Limit {
    /// What it counts.
    pub what: Limited,
    /// The name of the virtual host or user.
    pub owner: String,
    /// The amount in use.
    pub used: u64,
    /// The limit.
    pub max: u64,
}

/// The two sets of policies. One of each applies to a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tier {
    /// Those of `set_policy`.
    Regular,
    /// Those of `set_operator_policy`.
    Operator,
}

/// A policy.
#[derive(Debug, Clone, Default)]
pub struct Policy {
    /// Its priority.
    pub priority: i64,
    /// Its keys, with their values in JSON.
    pub definition: BTreeMap<String, String>,
}
