//! The facts that the released `MoreFacts` has no public fields for.

use std::collections::{BTreeMap, BTreeSet};

use leveret_calls::ServiceTrouble;
use leveret_topology::Name;
use serde::{Deserialize, Serialize};

/// Further facts. Queues are identified by their ids.
#[derive(Debug, Clone, Default)]
pub struct LaterFacts {
    /// Why the node that gathered the facts does not start without an operator.
    pub start_obstacle: Option<StartObstacle>,
    /// The members that run with another disk than the cluster knows.
    pub wiped_nodes: Vec<String>,
    /// The services whose calls went wrong within the window, with their virtual hosts.
    pub troubled_services: Vec<(Name, ServiceTrouble)>,
    /// For how long each absent node has been seen to be absent. This can be 5 s too short.
    pub absent_ms: BTreeMap<String, u64>,
    /// The nodes whose journals lack the space to go on, with the size of their segments.
    pub starved_journals: BTreeMap<String, u64>,
    /// By virtual host: whether only OpenStack's fanout exchanges dropped messages in the window.
    pub drops_only_broadcasts: BTreeMap<String, bool>,
    /// The misspelled arguments of queues and exchanges.
    pub unknown_arguments: Vec<UnknownArgument>,
    /// The queues that have any symptom.
    pub symptoms: BTreeMap<u64, Symptoms>,
    /// The queues whose dead-letter exchange exists.
    pub dead_lettering_queues: BTreeSet<u64>,
    /// The queues with a single active consumer.
    pub single_consumer_queues: BTreeSet<u64>,
    /// The topics of oslo.messaging's RPC servers, by virtual host.
    pub rpc_topics: BTreeMap<String, BTreeSet<String>>,
    /// The busiest publisher of each queue that grows, is full or discards messages.
    pub top_publishers: BTreeMap<u64, TopPublisher>,
    /// The queues that have other replicas than they ask for, and are not about to move.
    pub misplaced_queues: BTreeSet<u64>,
    /// Those of them that a move would leave with fewer replicas.
    pub oversized_queues: BTreeSet<u64>,
    /// The queues whose move was aborted, with the reason.
    pub move_obstacles: BTreeMap<u64, String>,
}

/// An argument that has no effect, and that resembles one which has.
#[derive(Debug, Clone)]
pub struct UnknownArgument {
    /// The virtual host.
    pub vhost: String,
    /// The argument's name.
    pub name: String,
    /// The name that was probably meant.
    pub meant: &'static str,
    /// Whether `objects` are exchanges and not queues.
    pub is_of_exchanges: bool,
    /// The names of the queues or exchanges that were declared with it.
    pub objects: Vec<String>,
}

/// A reason for not starting that other nodes' starts do not remove.
#[derive(Debug, Clone)]
pub enum StartObstacle {
    /// The cluster knows the node, which has this name, with another disk.
    Wiped(String),
    /// `stop_app` keeps the node from joining.
    Stopped,
    /// The node's settings or data do not fit the cluster. Its reason has the steps.
    Mismatch,
}

/// The signs of trouble that only a queue's leader sees. Nodes exchange this as JSON, so the field
/// names are part of the cluster protocol.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Symptoms {
    /// The time since the queue last had a consumer, a get or a declare.
    pub unused_ms: Option<u64>,
    /// Its run of discards, if that reaches into the window.
    pub discards: Option<Discards>,
}

/// Messages that left a queue without a consumer's decision.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Discards {
    /// Messages that expired.
    pub expired: u64,
    /// Messages that a length limit dropped.
    pub dropped: u64,
    /// The time since the first.
    pub age_ms: u64,
}

/// The connection that publishes most to a queue.
#[derive(Debug, Clone)]
pub struct TopPublisher {
    /// `peer -> local`.
    pub connection: String,
    /// The name that the client gave to itself.
    pub client: Option<String>,
    /// Its user.
    pub user: String,
    /// Its messages.
    pub messages: u64,
}
