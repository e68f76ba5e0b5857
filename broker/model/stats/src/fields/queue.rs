//! The fields of a queue.

use leveret_topology::{
    Compatibility, QueueInfo, QueueType, Topology, belongs_to_exchange, setting,
};
use serde_json::{Map, Value, json};

use super::{Cell, pid};
use crate::{Place, QueueReport, SoleConsumer};

/// A queue.
pub struct ListedQueue<'a> {
    /// Its declaration.
    pub info: &'a QueueInfo,
    /// The name of the node that shows the queue.
    pub node: &'a str,
    /// An event has no context.
    pub context: Option<QueueContext<'a>>,
    /// Its statistics, if they were asked for and its leader has answered.
    pub report: Option<&'a QueueReport>,
}

/// The facts about a queue that a node has without asking the leader.
#[derive(Clone, Copy)]
pub struct QueueContext<'a> {
    /// The metadata.
    pub topology: &'a Topology,
    /// The queue's leader and replicas.
    pub place: &'a Place,
    /// The mode of the RabbitMQ version that tools see.
    pub mode: &'a Compatibility,
    /// Whether the queue has the fields of a mirrored queue.
    pub shows_followers: bool,
}

fields! { ListedQueue<'_>, |q| {
    // RabbitMQ 4 shows the type of every queue.
    "arguments" [Cli, Http, Brief] => q.arguments(q.context?.mode.shows_queue_types),
    "arguments" [Created] => q.arguments(true),
    "auto_delete" [Cli, Http, Brief, Created] => q.info.auto_delete,
    "consumer_capacity" [Cli, Stats] => capacity(q.report?),
    "consumer_utilisation" [Cli, Stats] => capacity(q.report?),
    "consumers" [Cli, Stats] => q.report?.consumers,
    "delayed_retry" [Stats] => q.context?.topology.delayed_retry(q.info)?.to_string(),
    "delivery_limit" [Http] => q.delivery_limit()?,
    "disk_reads" [Cli, Stats] => q.measured()?.disk_reads,
    "disk_writes" [Cli, Stats] => q.measured()?.disk_writes,
    "durable" [Cli, Http, Brief, Created] => q.info.durable,
    "effective_policy_definition" [Cli] => Cell::json_text(q.policy_definition()?),
    "effective_policy_definition" [Http] => Cell::Json(q.policy_definition()?),
    "exclusive" [Cli, Http, Brief, Created] => q.info.is_exclusive(),
    "exclusive_consumer_pid" [Cli] => &sole(q.report?, true)?.channel_pid,
    "exclusive_consumer_tag" [Cli, Stats] => sole(q.report?, true).map(|consumer| &consumer.tag),
    "head_message_timestamp" [Cli, Stats] => q.report?.head_timestamp,
    "idle_since" [Stats] => Cell::Time(q.report?.idle_since_ms?),
    "internal" [Http] => belongs_to_exchange(&q.info.name),
    "last_delayed_at" [Stats] => q.report?.retries?.last_ms,
    "leader" [Cli, Http] => q.leader(),
    "members" [Cli, Http] => &q.context?.place.members,
    "memory" [Cli, Stats] => q.report?.memory,
    "message_bytes" [Cli, Stats] => q.report?.ready_bytes + q.report?.unacked_bytes,
    "message_bytes_dlx" [Stats] => q.measured().filter(|_| q.shows_letters())?.dead_letter_bytes,
    "message_bytes_paged_out" [Stats] => q.report?.paged_out().1,
    "message_bytes_persistent" [Cli, Stats] => q.persistent(q.measured()?.persistent_bytes),
    "message_bytes_ram" [Cli, Stats] => q.report?.in_memory().1,
    "message_bytes_ready" [Cli, Stats] => q.report?.ready_bytes,
    "message_bytes_unacknowledged" [Cli, Stats] => q.report?.unacked_bytes,
    "messages" [Cli, Stats] => q.messages()?,
    "messages_active_priorities" [Stats] => by_priority(q.report?)?.len(),
    "messages_by_priority" [Stats] => by_priority(q.report?)?,
    "messages_delayed" [Cli] => retrying(q.report?).unwrap_or(0),
    "messages_delayed" [Stats] => retrying(q.report?).or_else(|| q.has_retry().then_some(0))?,
    "messages_dlx" [Cli] => stuck(q.report?).unwrap_or(0),
    "messages_dlx" [Stats] => stuck(q.report?).or(q.shows_letters().then_some(0))?,
    "messages_dlx_cause" [Cli] => q.report?.stuck.as_ref().map_or("", |stuck| stuck.cause.as_str()),
    "messages_dlx_cause" [Stats] => &q.report?.stuck.as_ref()?.cause,
    "oldest_message_age_ms" [Cli, Stats] => q.report?.oldest_age_ms?,
    "paused" [Cli, Http] => q.info.is_paused(),
    "messages_paged_out" [Stats] => q.report?.paged_out().0,
    "messages_persistent" [Cli, Stats] => q.persistent(q.report?.journaled),
    "messages_ram" [Cli, Stats] => q.report?.in_memory().0,
    "messages_ready" [Cli, Stats] => q.report?.ready,
    "messages_ready_high" [Stats] => q.report?.high_and_returned?.0,
    "messages_ready_normal" [Stats] => {
        let (high, returned) = q.report?.high_and_returned?;
        q.report?.ready.saturating_sub(high + returned)
    },
    "messages_ready_ram" [Cli, Stats] => q.report?.ready_in_memory.0,
    "messages_ready_returned" [Stats] => returned(q.report?)?,
    "messages_unacknowledged" [Cli, Stats] => q.report?.unacked,
    "messages_unacknowledged_ram" [Cli, Stats] => q.report?.unacked_in_memory.0,
    "name" [Cli, Http, Brief, Created, Event] => &q.info.name,
    "next_delayed_at" [Stats] => q.report?.retries?.next_ms,
    "node" [Http, Brief] => q.leader(),
    "online" [Cli, Http] => &q.context?.place.online,
    "operator_policy" [Cli, Http] => q.info.listed_policy(true),
    "owner_pid" [Cli, Created] =>
        q.info.exclusive_owner.map_or_else(String::new, |owner| pid(q.node, owner, 0)),
    "pid" [Cli] => q.pid_on(q.leader().unwrap_or("")),
    "policy" [Cli, Http, Brief] => q.info.listed_policy(false),
    // The leader reads for the consumers of all nodes.
    "readers" [Stats] => {
        let leader = q.leader().filter(|_| q.info.kind == QueueType::Stream)?;
        let consumers = q.report?.consumers;
        json!({leader: consumers})
    },
    "recoverable_slaves" [Http] => q.followers(&q.context?.place.online),
    "replica_move" [Cli, Http] => q.context?.topology.moves().status(q.info.id)?,
    "requested_replicas" [Cli, Http] => q.context?.topology.requested_replicas(q.info)?.to_json(),
    "single_active_consumer_tag" [Stats] => sole(q.report?, false).map(|consumer| &consumer.tag),
    "slave_nodes" [Http] => q.followers(&q.context?.place.members)?,
    "slave_pids" [Cli] => q.follower_pids(&q.context?.place.members)?,
    // A queue that is being created has a leader, but briefly no statistics.
    "state" [Cli, Http] => if q.leader().is_some() { "running" } else { "down" },
    "state" [Stats] => if q.report.is_some() { "running" } else { "down" },
    "stored_bytes" [Cli, Stats] => q.report?.stored_bytes?,
    "synchronised_slave_nodes" [Http] => q.followers(&q.context?.place.synchronised)?,
    "synchronised_slave_pids" [Cli] => q.follower_pids(&q.context?.place.synchronised)?,
    "type" [Cli, Http, Brief] => q.info.kind.as_str(),
    "type" [Created, Event] => q.info.kind.module(),
    "vhost" [Cli, Http, Brief, Created, Event] => &q.info.vhost,
}}

impl ListedQueue<'_> {
    /// The columns that need [`QueueParts::measurements`](crate::QueueParts::measurements).
    pub const MEASURED_COLUMNS: &'static [&'static str] = &[
        "consumer_capacity",
        "consumer_utilisation",
        "disk_reads",
        "disk_writes",
        "exclusive_consumer_pid",
        "exclusive_consumer_tag",
        "head_message_timestamp",
        "memory",
        "message_bytes_persistent",
        "message_bytes_ram",
        "messages_ram",
        "messages_ready_ram",
        "messages_unacknowledged_ram",
        "stored_bytes",
    ];

    fn arguments(&self, shows_type: bool) -> Cell {
        let mut arguments = self.info.arguments.clone();
        if shows_type && !arguments.contains(setting::QUEUE_TYPE.argument) {
            arguments.insert(setting::QUEUE_TYPE.argument, self.info.kind.as_str());
        }
        Cell::Table(arguments)
    }

    fn policy_definition(&self) -> Option<Value> {
        let vhost = self.context?.topology.vhost(&self.info.vhost);
        let definition = vhost.map(|vhost| vhost.queue_policy_definition(self.info));
        Some(Value::Object(definition.unwrap_or_default()))
    }

    /// NServiceBus requires this field of RabbitMQ 4, and fails if version 3 has it.
    fn delivery_limit(&self) -> Option<Value> {
        let is_quorum = self.info.kind == QueueType::Quorum;
        let limit = self.info.settings.delivery_limit;
        (is_quorum && self.context?.mode.shows_delivery_limit)
            .then(|| limit.map_or_else(|| json!("unlimited"), Value::from))
    }

    fn has_retry(&self) -> bool {
        self.context
            .is_some_and(|context| context.topology.delayed_retry(self.info).is_some())
    }

    /// Whether the queue shows its dead letters, as every quorum queue of RabbitMQ does.
    fn shows_letters(&self) -> bool {
        self.info.passes_messages_on() || self.info.kind == QueueType::Quorum
    }

    fn leader(&self) -> Option<&str> {
        self.context?.place.leader.as_deref()
    }

    /// These members without the leader, if the queue shows its followers.
    fn followers(&self, members: &[String]) -> Option<Vec<String>> {
        let mut followers = self.context?.shows_followers.then(|| members.to_vec())?;
        followers.retain(|member| Some(member.as_str()) != self.leader());
        Some(followers)
    }

    fn follower_pids(&self, members: &[String]) -> Option<Vec<String>> {
        let followers = self.followers(members)?;
        Some(followers.iter().map(|node| self.pid_on(node)).collect())
    }

    fn pid_on(&self, node: &str) -> String {
        format!("<{node}.0.{}.0>", self.info.id.0)
    }

    /// The report, unless its measurements are estimates.
    fn measured(&self) -> Option<&QueueReport> {
        self.report.filter(|report| !report.is_estimated)
    }

    /// A cluster journals the messages of a queue that is not durable, but they are not persistent.
    fn persistent(&self, journaled: u64) -> u64 {
        if self.info.durable { journaled } else { 0 }
    }

    /// The messages in any state. The stuck ones of a delay queue count as ready.
    fn messages(&self) -> Option<u64> {
        let report = self.report?;
        let stuck = stuck(report).filter(|_| self.info.delayed_exchange().is_none());
        let held_back = retrying(report).unwrap_or(0) + stuck.unwrap_or(0);
        Some(report.ready + report.unacked + held_back)
    }
}

/// RabbitMQ has the integer 0 for a queue without consumers.
fn capacity(report: &QueueReport) -> Value {
    match report.consumers {
        0 => json!(0),
        _ => json!(report.consumer_capacity),
    }
}

/// The exclusive consumer, or else the single active one.
fn sole(report: &QueueReport, is_exclusive: bool) -> Option<&SoleConsumer> {
    let consumer = report.sole_consumer.as_ref();
    consumer.filter(|consumer| consumer.is_exclusive == is_exclusive)
}

fn retrying(report: &QueueReport) -> Option<u64> {
    Some(report.retries?.messages)
}

fn stuck(report: &QueueReport) -> Option<u64> {
    Some(report.stuck.as_ref()?.messages)
}

/// The ready messages of each priority that has any.
fn by_priority(report: &QueueReport) -> Option<Map<String, Value>> {
    let counts = report.by_priority.as_ref()?.iter().enumerate();
    let active = counts.filter(|(_, count)| **count > 0);
    let entries = active.map(|(priority, count)| (priority.to_string(), json!(count)));
    Some(entries.collect())
}

/// The ready messages that were requeued, if the queue counts them.
fn returned(report: &QueueReport) -> Option<u64> {
    if let Some((_, returned)) = report.high_and_returned {
        return Some(returned);
    }
    let never_requeued: u64 = report.by_priority.as_ref()?.iter().sum();
    Some(report.ready.saturating_sub(never_requeued))
}
