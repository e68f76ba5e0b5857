//! The input of a diagnosis.

use std::collections::{BTreeMap, BTreeSet};

use leveret_bytes::{GroupId, QueueId};
use leveret_calls::ServiceProblem;
use leveret_topology::{AccessChange, Name};
use serde::{Deserialize, Serialize};

use crate::deployment::Deployment;
use crate::service::{Limit, Policy, Service, SessionFacts, Tier};

/// The part of a cluster that a diagnosis may reveal.
#[derive(Debug, Clone, Deserialize)]
pub struct Scope {
    /// The visible virtual hosts; `None` means all.
    pub vhosts: Option<BTreeSet<String>>,
    /// Whether findings about nodes and the cluster are visible.
    pub nodes: bool,
    /// The only user whose connections are visible; `None` means all users.
    pub user: Option<String>,
}

impl Scope {
    /// The whole cluster.
    pub const ALL: Scope = Scope {
        vhosts: None,
        nodes: true,
        user: None,
    };

    /// Whether a virtual host is visible.
    pub fn has(&self, vhost: &str) -> bool {
        self.vhosts.as_ref().is_none_or(|all| all.contains(vhost))
    }
}

/// What is known about a cluster at one moment. Queues are identified by their ids.
#[derive(Debug, Clone, Default)]
pub struct Facts {
    /// The time, in milliseconds since 1970.
    pub now_ms: u64,
    /// The length of the window.
    pub window_s: u64,
    /// The age of the samples in [`Queue::past`]; `None` if there are none that old.
    pub past_age_ms: Option<u64>,
    /// Why the node that gathered the facts has not finished starting.
    pub not_started: Option<String>,
    /// Whether all nodes support a newer cluster version than the one in use.
    pub finalize_due: bool,
    /// The `guest` user; `None` if it does not exist.
    pub guest: Option<Guest>,
    /// All members, running or not.
    pub nodes: Vec<Node>,
    /// All queues.
    pub queues: Vec<Queue>,
    /// The open connections on the nodes that answered.
    pub connections: Vec<Connection>,
    /// The unroutable publishes within the window, for each virtual host.
    pub unroutable: Vec<Unroutable>,
    /// Whether some channels with unacknowledged messages were not examined.
    pub channels_skipped: bool,
    /// The damage that each node that answered has found.
    pub damage: Vec<Damage>,
    /// The placed groups, by id. Every node has a replica of any other group.
    pub groups: BTreeMap<GroupId, Group>,
    /// The number of different zones that the nodes are in.
    pub zones: usize,
    /// The federation links that have failed.
    pub failed_links: Vec<FailedLink>,
    /// The virtual host, component and name of each link into which an earlier upgrade has written
    /// `verify_none`.
    pub unverified_links: Vec<(String, String, String)>,
    /// By queue id: the number of committed transactions whose messages the queue has not stored
    /// yet, and the seconds for which the oldest has waited.
    pub waiting_transactions: BTreeMap<QueueId, (u64, u64)>,
    /// The users whose access changes, until the upgrade is finalized.
    pub access_changes: Vec<AccessChange>,
    /// By queue id: the number of stuck dead letters or due messages, and the cause.
    pub stuck_dead_letters: BTreeMap<QueueId, (u64, String)>,
    /// The queues of the MQTT sessions whose clients are away.
    pub absent_session_queues: BTreeSet<QueueId>,
    /// The queues whose stuck letters release 0.7.0 drops, until the upgrade is finalized.
    pub will_keep: BTreeSet<QueueId>,
    /// The keys that failing messages block, by queue id.
    pub failing_keys: BTreeMap<QueueId, FailingKey>,
    /// By queue id: the keys in a full index, and the messages that it lacks.
    pub full_key_indexes: BTreeMap<QueueId, (u64, u64)>,
    /// By queue id: the lower of `delivery-rate` and `key-delivery-rate`.
    pub delivery_rates: BTreeMap<QueueId, f64>,
    /// How each node that answered serves its clients, by node name.
    pub services: BTreeMap<String, Service>,
    /// The limits of virtual hosts and users.
    pub limits: Vec<Limit>,
    /// The virtual hosts that an unfinished restore holds.
    pub held_vhosts: Vec<String>,
    /// The policies, by tier, virtual host and name.
    pub policies: BTreeMap<(Tier, String, String), Policy>,
    /// The queues that reject publishes at a length limit, with the name of their regular policy.
    pub rejecting_queues: BTreeMap<QueueId, Option<String>>,
    /// The queues whose deliveries an operator has paused.
    pub paused_queues: BTreeSet<QueueId>,
    /// The shovels that have failed.
    pub failed_shovels: Vec<FailedShovel>,
    /// The shovels that keep messages at their source.
    pub blocked_shovels: Vec<BlockedShovel>,
    /// The nodes that run, and do not answer before they have finished starting.
    pub starting_nodes: Vec<String>,
    /// Where the node that gathered the facts runs.
    pub deployment: Deployment,
    /// Why the node that gathered the facts does not start without an operator.
    pub start_obstacle: Option<StartObstacle>,
    /// The members that run with another disk than the cluster knows.
    pub wiped_nodes: Vec<String>,
    /// The services whose calls went wrong within the window, with their virtual hosts.
    pub service_problems: Vec<(Name, ServiceProblem)>,
    /// For how long each absent node has been seen to be absent. This can be 5 s too short.
    pub absent_ms: BTreeMap<String, u64>,
    /// By absent node: the last earlier sample of each queue that has no consumer now.
    pub before_absence: BTreeMap<String, BTreeMap<QueueId, Sample>>,
    /// The misspelled arguments of queues and exchanges.
    pub unknown_arguments: Vec<UnknownArgument>,
    /// The queues that have any symptom.
    pub symptoms: BTreeMap<QueueId, Symptoms>,
    /// The queues whose dead-letter exchange exists.
    pub dead_lettering_queues: BTreeSet<QueueId>,
    /// Those of them that keep a dead letter until it has arrived.
    pub keeping_queues: BTreeSet<QueueId>,
    /// The queues with a single active consumer.
    pub single_consumer_queues: BTreeSet<QueueId>,
    /// The topics of oslo.messaging's RPC servers, by virtual host.
    pub rpc_topics: BTreeMap<String, BTreeSet<String>>,
    /// The busiest publisher of each queue that grows, is full or discards messages.
    pub top_publishers: BTreeMap<QueueId, TopPublisher>,
    /// The queues that have other replicas than they ask for, and are not about to move.
    pub misplaced_queues: BTreeSet<QueueId>,
    /// Those of them that a move would leave with fewer replicas.
    pub oversized_queues: BTreeSet<QueueId>,
    /// The queues whose move was aborted, with the reason.
    pub move_obstacles: BTreeMap<QueueId, String>,
}

/// A federation link that has failed.
#[derive(Debug, Clone, Default)]
pub struct FailedLink {
    /// The virtual host.
    pub vhost: String,
    /// The name of the upstream's parameter.
    pub upstream: String,
    /// The local exchange or queue.
    pub name: String,
    /// The latest failure. It has no password.
    pub error: String,
    /// The absent member to which its URI leads.
    pub absent_node: Option<String>,
}

/// A shovel that has failed.
#[derive(Debug, Clone, Default)]
pub struct FailedShovel {
    /// The virtual host.
    pub vhost: String,
    /// The shovel's name.
    pub name: String,
    /// The latest failure. It has no password.
    pub error: String,
    /// The absent member to which a URI of the failed end leads.
    pub absent_node: Option<String>,
    /// The queue of the failed end, if it is one of this cluster.
    pub queue: Option<QueueId>,
}

/// A shovel whose destination does not take its messages.
#[derive(Clone, Debug, Default)]
pub struct BlockedShovel {
    /// Its virtual host.
    pub vhost: String,
    /// Its name.
    pub name: String,
    /// Why the messages wait.
    pub reason: String,
    /// Their number.
    pub waiting: u64,
    /// Its destination is a URL.
    pub posts: bool,
}

/// A queue group with its own members.
#[derive(Debug, Clone, Default)]
pub struct Group {
    /// The replicas that its queues ask for.
    pub replicas_asked: usize,
    /// The names of the nodes that vote.
    pub voters: Vec<String>,
    /// Whether a replica is being added or removed.
    pub is_moving: bool,
    /// Whether its majority needs a node that has a resource alarm.
    pub publishers_blocked: bool,
    /// A zone whose loss would cost it its majority.
    pub critical_zone: Option<String>,
}

/// The damaged data of one node.
#[derive(Debug, Clone, Default)]
pub struct Damage {
    /// The node's name.
    pub node: String,
    /// Damaged places found since the node started.
    pub found: u64,
    /// Messages repaired since the node started.
    pub repaired_messages: u64,
    /// Messages that cannot be read now.
    pub waiting_messages: u64,
    /// The latest findings and repairs, oldest first.
    pub recent: Vec<String>,
    /// The unacknowledged losses: the virtual host, which may be empty, and a description.
    pub losses: Vec<(String, String)>,
}

impl Facts {
    /// The notable sessions of all nodes, by [`Connection::pid`].
    pub fn sessions(&self) -> BTreeMap<&str, &SessionFacts> {
        let all = self.services.values().flat_map(|service| &service.sessions);
        all.map(|session| (&*session.pid, session)).collect()
    }

    /// The latest routing keys of a virtual host's unroutable publishes, by exchange.
    pub(crate) fn unroutable_keys(&self, vhost: &str) -> BTreeMap<&str, BTreeSet<&str>> {
        let mut found = BTreeMap::<_, BTreeSet<_>>::new();
        let all = self.services.values().flat_map(|it| &it.unroutable_keys);
        for (_, exchange, keys) in all.filter(|(own, _, keys)| own == vhost && !keys.is_empty()) {
            let known = found.entry(exchange.as_str()).or_default();
            known.extend(keys.iter().map(String::as_str));
        }
        found
    }

    /// Removes the queues and clients outside `scope`.
    pub(crate) fn restrict(&mut self, scope: &Scope) {
        self.queues.retain(|queue| scope.has(&queue.vhost));
        self.connections.retain(|client| scope.has(&client.vhost));
        if let Some(user) = &scope.user {
            self.connections.retain(|client| client.user == *user);
        }
        self.unroutable.retain(|sum| scope.has(&sum.vhost));
    }
}

/// The password of the `guest` user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guest {
    /// The password is `guest`.
    DefaultPassword,
    /// The password was changed.
    OtherPassword,
}

/// Whether a node answers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Presence {
    /// The node answered.
    #[default]
    Running,
    /// The node did not answer, and its process may still run.
    Unreachable,
    /// The node's process is known not to run.
    Down,
}

/// An amount and its limit.
#[derive(Debug, Clone, Copy, Default)]
pub struct Level {
    /// The current amount.
    pub now: u64,
    /// The limit.
    pub limit: u64,
    /// Whether the limit's alarm is raised.
    pub alarm: bool,
}

/// A member of the cluster. Only `name`, `presence` and `drained` are known unless it is running.
#[derive(Debug, Clone, Default)]
pub struct Node {
    /// The node's name.
    pub name: String,
    /// Whether the node answered.
    pub presence: Presence,
    /// Whether an operator has drained or stopped the node.
    pub drained: bool,
    /// Whether the node cannot reach a majority.
    pub minority: bool,
    /// Whether the node has an alarm, and the other nodes go on without it.
    pub replicas_paused: bool,
    /// Whether the node accepts no leadership because its disk is slower than its peers' disks.
    pub slow_disk: bool,
    /// Whether the node accepts no leadership because its link is slower than its peers' links.
    pub slow_link: bool,
    /// Bytes of memory in use, and the high watermark.
    pub memory: Level,
    /// Bytes of free disk space, and the amount below which publishers are blocked.
    pub disk_free: Level,
    /// Open file descriptors, and their limit.
    pub descriptors: Level,
    /// The most log entries by which the node lags in any group: at the start of the window, and
    /// now.
    pub entries_behind: Option<(u64, u64)>,
    /// The node's clock against that of the node that gathered the facts.
    pub clock: Option<ClockOffset>,
    /// What only the node itself knows; `None` if it did not say.
    pub probe: Option<Probe>,
}

/// A measured difference between two clocks.
#[derive(Debug, Clone, Copy)]
pub struct ClockOffset {
    /// How far the other clock is ahead.
    pub ahead_ms: i64,
    /// The uncertainty of the measurement: half of the round trip.
    pub error_ms: u64,
}

/// A node's own findings about its disk and its settings. Nodes exchange this as JSON, so the field
/// names are part of the cluster protocol.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Probe {
    /// Journal syncs within the window.
    pub syncs: u64,
    /// The total duration of those syncs.
    pub sync_us: u64,
    /// For how long a sync has been overdue.
    pub stalled_ms: u64,
    /// The certificate and CA files of the node, and when each expires in milliseconds since
    /// 1970. The time is `None` if the file is unreadable.
    pub certificates: Vec<(String, Option<u64>)>,
    /// The listeners at which `guest` may log in from another host.
    pub guest_listeners: Vec<String>,
    /// The authentication backends whose latest request failed, with the reason.
    pub failing_backends: Vec<(String, String)>,
    /// What is wrong with the node's certificate and cookie files.
    pub file_problems: Vec<String>,
    /// How the node is set up; `None` from a release that does not report it.
    pub setup: Option<crate::production::Setup>,
    /// The size of a segment, while the journal lacks the space for one or is on its reserve.
    pub starved_of_bytes: Option<u64>,
    /// Why one of the node's cookies can be guessed.
    pub weak_cookie: Option<WeakCookie>,
}

/// Why a cookie can be guessed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WeakCookie {
    /// It is published, or repeats a few characters.
    WellKnown,
    /// It has fewer than 20 bytes.
    Short,
}

/// A queue.
#[derive(Debug, Clone, Default)]
pub struct Queue {
    /// The queue's id.
    pub id: QueueId,
    /// The id of its group.
    pub group: GroupId,
    /// The virtual host.
    pub vhost: String,
    /// The queue's name.
    pub name: String,
    /// Whether the queue is a stream, which keeps messages after they are read.
    pub stream: bool,
    /// Whether the queue is a quorum queue, the only type to which a policy gives a delivery limit.
    pub quorum: bool,
    /// Whether a length limit, a TTL, a retention time or the queue's expiry removes messages.
    pub bounded: bool,
    /// The limits on ready messages and on their bytes, if a full queue rejects publishes.
    pub rejects_at: (Option<u64>, Option<u64>),
    /// The operator policy that applies to the queue.
    pub operator_policy: Option<String>,
    /// Whether the queue's group has a leader.
    pub has_leader: bool,
    /// The queue's state; `None` if no leader reported it.
    pub now: Option<Sample>,
    /// The state at the start and in the middle of the window.
    pub past: Option<[Sample; 2]>,
    /// Body bytes of the ready messages.
    pub ready_bytes: u64,
    /// Body bytes of the unacknowledged messages.
    pub unacked_bytes: u64,
    /// Consumers.
    pub consumers: u32,
    /// Open connections that have polled the queue with basic.get.
    pub pollers: u32,
    /// Whether any client has polled the queue since it got its leader.
    pub was_polled: bool,
}

impl Queue {
    /// Whether no leader serves the queue.
    pub(crate) fn is_unavailable(&self) -> bool {
        !self.has_leader && self.now.is_none()
    }

    /// The consumers and the connections that poll.
    pub(crate) fn readers(&self) -> u32 {
        self.consumers.saturating_add(self.pollers)
    }
}

/// A queue's length and counters at one time. The counters may restart when the leader changes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sample {
    /// Messages ready for delivery.
    pub ready: u64,
    /// Messages delivered and not acknowledged.
    pub unacked: u64,
    /// Messages enqueued.
    pub published: u64,
    /// Messages delivered to consumers or fetched with basic.get.
    pub delivered: u64,
    /// Deliveries of messages that had been delivered before.
    pub redelivered: u64,
    /// Messages acknowledged, or delivered in automatic acknowledgement mode.
    pub consumed: u64,
}

impl Sample {
    /// The messages in the queue.
    pub fn length(&self) -> u64 {
        self.ready + self.unacked
    }
}

/// Why a connection's publishes wait.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Publishing {
    /// They do not wait.
    #[default]
    Free,
    /// Backpressure slows them down.
    Throttled,
    /// An alarm blocks them.
    Blocked,
}

/// A client's connection.
#[derive(Debug, Clone, Default)]
pub struct Connection {
    /// The connection's name: `peer -> local`.
    pub name: String,
    /// The name that the client gave to itself.
    pub client_name: Option<String>,
    /// The identifier that `close_connection` takes.
    pub pid: String,
    /// The user.
    pub user: String,
    /// The virtual host.
    pub vhost: String,
    /// The node that the client is connected to.
    pub node: String,
    /// Whether its publishes wait.
    pub publishing: Publishing,
    /// Its channels that have unacknowledged messages.
    pub channels: Vec<Channel>,
    /// The exchanges at which its publishes were unroutable, with their number since it connected.
    pub unroutable: Vec<(String, u64)>,
}

/// A channel that has unacknowledged messages.
#[derive(Debug, Clone, Default)]
pub struct Channel {
    /// Its unacknowledged messages.
    pub unacked: u64,
    /// The messages that it received within the window and has to acknowledge.
    pub delivered: u64,
    /// The messages that it acknowledged within the window.
    pub acked: u64,
    /// The ids of the queues that it received messages from.
    pub queues: Vec<QueueId>,
}

/// The publishes of a virtual host that reached no queue.
#[derive(Debug, Clone, Default)]
pub struct Unroutable {
    /// The virtual host.
    pub vhost: String,
    /// Messages that were dropped.
    pub dropped: u64,
    /// Mandatory messages, which were returned to their publishers.
    pub returned: u64,
    /// The dropped and the returned messages of each exchange, as far as the exchange is known.
    pub exchanges: BTreeMap<String, [u64; 2]>,
}

/// The key of a queue that a failing message has blocked for the longest time.
#[derive(Debug, Clone, Default)]
pub struct FailingKey {
    /// The key, unless the user may not see it.
    pub name: Option<String>,
    /// Its ready messages.
    pub ready: u64,
    /// The requeues since its last settle.
    pub requeues: u64,
    /// The seconds for which it has been blocked.
    pub held_s: u64,
    /// The number of such keys in the queue.
    pub count: u64,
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

/// The symptoms that only a queue's leader sees. Nodes exchange this as JSON, so the field
/// names are part of the cluster protocol.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Symptoms {
    /// The time since the queue last had a consumer, a get or a declare.
    pub unused_ms: Option<u64>,
    /// Whether its leader knows that it has had a consumer.
    pub has_had_consumer: bool,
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
