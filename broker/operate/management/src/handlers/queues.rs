//! Queues.

use std::sync::Arc;

use leveret_protocol::FieldTable;
use leveret_protocol::method::{QueueDeclare, QueueDelete, QueuePurge};
use leveret_stats::{
    MessageStats, Place, QueueDetails, QueueReport, Ranges, RetryReport, SoleConsumer, StuckReport,
};
use leveret_topology::{Compatibility, QueueInfo, QueueType, Topology, arguments_to_json, setting};
use rustc_hash::FxHashMap;
use serde_json::{Map, Value, json};

use super::amqp::{expect_node, refused, short};
use super::{connections, dedup, exchanges};
use crate::api::Api;
use crate::call::Call;
use crate::json;
use crate::rates::{self, Samples};
use crate::reply::{Failure, Reply, Result};
use crate::subjects::Reach;
use crate::text::timestamp;

/// The columns that are available without querying the queue.
const BASIC: &[&str] = &[
    "vhost",
    "name",
    "node",
    "durable",
    "auto_delete",
    "exclusive",
    "owner_pid_details",
    "arguments",
    "type",
    "policy",
];

fn set(out: &mut Map<String, Value>, name: &str, value: impl Into<Value>) {
    out.insert(name.to_owned(), value.into());
}

/// The argument that listings add to those of a queue: RabbitMQ 4 shows the type of every queue.
pub fn implied_arguments(queue: &QueueInfo, version: &str) -> FieldTable {
    let mut implied = FieldTable::new();
    if Compatibility::of_version(version).shows_queue_types
        && !queue.arguments.contains(setting::QUEUE_TYPE.argument)
    {
        implied.insert(setting::QUEUE_TYPE.argument, queue.kind.as_str());
    }
    implied
}

fn basic(queue: &QueueInfo, place: &Place, version: &str) -> Map<String, Value> {
    let mut out = Map::new();
    set(&mut out, "name", queue.name.as_str());
    set(&mut out, "vhost", queue.vhost.as_str());
    set(&mut out, "durable", queue.durable);
    set(&mut out, "auto_delete", queue.auto_delete);
    set(&mut out, "exclusive", queue.is_exclusive());
    let mut arguments = arguments_to_json(&queue.arguments);
    if !implied_arguments(queue, version).is_empty() {
        arguments[setting::QUEUE_TYPE.argument] = json!(queue.kind.as_str());
    }
    set(&mut out, "arguments", arguments);
    set(&mut out, "type", queue.kind.as_str());
    set(&mut out, "node", place.leader.clone());
    set(
        &mut out,
        "policy",
        queue.listed_policy(false).map(|name| name.as_str()),
    );
    out
}

/// Adds the remaining fields that need no answer of the queue's leader.
fn put_settings(out: &mut Map<String, Value>, api: &Api, queue: &QueueInfo, place: &Place) {
    let definition = definition(&api.metadata.topology(), queue);
    set(out, "effective_policy_definition", definition);
    put_delivery_limit(out, queue, api.settings.rabbitmq_version());
    set(
        out,
        "internal",
        leveret_topology::belongs_to_exchange(&queue.name),
    );
    set(
        out,
        "state",
        if place.leader.is_some() {
            "running"
        } else {
            "down"
        },
    );
    set(
        out,
        "operator_policy",
        queue.listed_policy(true).map(|name| name.as_str()),
    );
    set(out, "leader", place.leader.clone());
    set(out, "paused", queue.is_paused());
    if let Some(status) = api.metadata.topology().moves().status(queue.id) {
        set(out, "replica_move", status);
    }
    if let Some(requested) = api.metadata.topology().requested_replicas(queue) {
        set(out, "requested_replicas", requested.to_json());
    }
    set(out, "members", place.members.clone());
    set(out, "online", place.online.clone());
    if queue.mirrored || place.members.len() > 1 {
        let followers = |names: &[String]| -> Value {
            let others = names
                .iter()
                .filter(|name| Some(*name) != place.leader.as_ref());
            others.cloned().collect()
        };
        set(out, "slave_nodes", followers(&place.members));
        set(
            out,
            "synchronised_slave_nodes",
            followers(&place.synchronised),
        );
        set(out, "recoverable_slaves", followers(&place.online));
    } else {
        set(out, "recoverable_slaves", Value::Null);
    }
}

/// The details of queues, and their exclusive or single active consumers.
#[derive(Default)]
struct Details {
    queues: FxHashMap<u64, QueueDetails>,
    consumers: FxHashMap<u64, SoleConsumer>,
}

impl Details {
    fn of(api: &Api, only: Option<u64>) -> Details {
        let queues = api.queues.details(Reach::Everywhere, only);
        let consumers = api.queues.sole_consumers(&queues);
        Details { queues, consumers }
    }

    fn put(&self, out: &mut Map<String, Value>, queue: &QueueInfo, report: &QueueReport) {
        let details = self.queues.get(&report.id).cloned();
        let details = details.unwrap_or_else(|| QueueDetails::estimated(report));
        for (name, value) in details.figures(report, queue.durable) {
            set(out, name, value);
        }
        let tag = |is_exclusive| {
            let consumer = self.consumers.get(&report.id)?;
            (consumer.is_exclusive == is_exclusive).then_some(consumer.tag.as_str())
        };
        set(out, "exclusive_consumer_tag", tag(true));
        set(out, "single_active_consumer_tag", tag(false));
        if let Some(ms) = details.idle_since_ms {
            set(out, "idle_since", timestamp(ms));
        }
        if has_dead_letters(queue) && !details.is_estimated {
            set(out, "message_bytes_dlx", details.dead_letter_bytes);
        }
        for (name, figure) in details.priority_figures(report.ready) {
            set(out, name, figure);
        }
        if let Some((high, returned)) = details.high_and_returned {
            let normal = report.ready.saturating_sub(high + returned);
            set(out, "messages_ready_high", high);
            set(out, "messages_ready_normal", normal);
            set(out, "messages_ready_returned", returned);
        }
    }
}

/// Whether the queue shows its dead letters, as every quorum queue of RabbitMQ does.
fn has_dead_letters(queue: &QueueInfo) -> bool {
    queue.passes_messages_on() || queue.kind == QueueType::Quorum
}

/// Adds the figures of the queue's leader.
fn put_figures(
    out: &mut Map<String, Value>,
    queue: &QueueInfo,
    report: Option<&QueueReport>,
    details: &Details,
    samples: &mut Samples,
    ranges: Ranges,
) {
    let Some(report) = report else {
        // The queue has no leader, or its leader does not respond.
        set(out, "state", "down");
        return;
    };
    let series = samples.queue(report.id);
    set(out, "state", "running");
    rates::put_depths(out, (report.ready, report.unacked), series, ranges.lengths);
    details.put(out, queue, report);
    if queue.kind == QueueType::Stream
        && let Some(leader) = out.get("node").and_then(Value::as_str).map(str::to_owned)
    {
        // The leader reads for the consumers of all nodes.
        set(out, "readers", json!({ leader: report.consumers }));
    }
    let stats = &report.stats;
    if *stats != MessageStats::default() {
        let mut all = Map::new();
        rates::put_stats(
            &mut all,
            stats,
            series,
            ranges.messages,
            MessageStats::OF_QUEUE,
        );
        set(out, "message_stats", Value::Object(all));
    }
}

/// Adds a quorum queue's delivery limit. NServiceBus requires the field of version 4, and fails if
/// version 3 has it.
fn put_delivery_limit(out: &mut Map<String, Value>, queue: &QueueInfo, version: &str) {
    if queue.kind == leveret_topology::QueueType::Quorum
        && Compatibility::of_version(version).shows_delivery_limit
    {
        let limit = queue.settings.delivery_limit;
        set(
            out,
            "delivery_limit",
            limit.map_or("unlimited".into(), Value::from),
        );
    }
}

/// Adds a queue's delayed retry, and the messages that wait for one. They count in `messages`.
fn put_retry(
    out: &mut Map<String, Value>,
    topology: &Topology,
    queue: &QueueInfo,
    reports: &FxHashMap<u64, RetryReport>,
) {
    let (retry, report) = (topology.delayed_retry(queue), reports.get(&queue.id.0));
    if let Some(retry) = retry {
        set(out, "delayed_retry", retry.to_string());
    }
    if let Some(report) = report {
        set(out, "next_delayed_at", report.next_ms);
        set(out, "last_delayed_at", report.last_ms);
    }
    let messages = out.get("messages").and_then(Value::as_u64);
    if let Some(messages) = messages.filter(|_| retry.is_some() || report.is_some()) {
        let count = report.map_or(0, |report| report.messages);
        set(out, "messages_delayed", count);
        set(out, "messages", messages + count);
    }
}

/// Adds a queue's stuck dead letters. They count in `messages`; a delay queue counts its own as
/// ready.
fn put_stuck(
    out: &mut Map<String, Value>,
    queue: &QueueInfo,
    reports: &FxHashMap<u64, StuckReport>,
) {
    let report = reports.get(&queue.id.0);
    let messages = out.get("messages").and_then(Value::as_u64);
    let Some(messages) = messages.filter(|_| report.is_some() || has_dead_letters(queue)) else {
        return;
    };
    set(
        out,
        "messages_dlx",
        report.map_or(0, |report| report.messages),
    );
    if let Some(report) = report {
        set(out, "messages_dlx_cause", report.cause.as_str());
        if queue.delayed_exchange().is_none() {
            set(out, "messages", messages + report.messages);
        }
    }
}

fn put_age(out: &mut Map<String, Value>, queue: &QueueInfo, ages: &FxHashMap<u64, u64>) {
    if let Some(age_ms) = ages.get(&queue.id.0) {
        set(out, "oldest_message_age_ms", *age_ms);
    }
}

/// The queue's effective policy definition.
fn definition(topology: &Topology, queue: &QueueInfo) -> Map<String, Value> {
    let vhost = topology.vhost(&queue.vhost);
    vhost.map_or_else(Map::new, |vhost| vhost.queue_policy_definition(queue))
}

/// Caches placement by group, since all queues of a group share it.
#[derive(Default)]
struct Places(FxHashMap<u32, Place>);

impl Places {
    fn of(&mut self, api: &Api, queue: &QueueInfo) -> &Place {
        self.0
            .entry(queue.group)
            .or_insert_with(|| api.queues.place(queue))
    }
}

pub fn list(call: &Call) -> Result {
    let (view, ranges) = (call.view()?, call.ranges()?);
    let user = call.optional("user");
    let queues: Vec<Arc<QueueInfo>> = {
        let topology = call.topology();
        let vhosts = call.visible(&topology)?;
        vhosts
            .into_iter()
            .flat_map(|vhost| vhost.unsorted_queues().cloned())
            .filter(|queue| {
                let declared_by = queue.declared_by.as_deref();
                user.is_none() || user == declared_by
            })
            .collect()
    };
    let has_stats = !call.omits_stats() || call.has_queue_totals();
    let sorts_by_stats = has_stats && !view.sorts_within(BASIC);
    let shows_stats = has_stats && !view.shows_within(BASIC);
    let mut items = Items {
        shows_settings: !view.shows_within(BASIC) || !view.sorts_within(BASIC),
        details: Details::default(),
        api: Arc::clone(&call.api),
        places: Places::default(),
        reports: FxHashMap::default(),
        stuck: FxHashMap::default(),
        ages: FxHashMap::default(),
        retrying: FxHashMap::default(),
    };
    if sorts_by_stats {
        items.fetch_figures(None);
    }
    let (for_sorting, is_paged) = (
        sorts_by_stats.then(|| ranges.for_each(queues.len())),
        view.is_paged(),
    );
    let selection = view.select_named(
        queues,
        |queue| (queue.vhost.as_str(), queue.name.as_str()),
        |queue| items.of(queue, for_sorting),
    )?;
    if shows_stats && !sorts_by_stats {
        items.fetch_figures(is_paged.then_some(&selection.rows));
    }
    let ranges = shows_stats.then(|| ranges.for_each(selection.rows.len()));
    Ok(selection.reply(move |queue| items.of(&queue, ranges)))
}

/// Renders the items of a list.
struct Items {
    api: Arc<Api>,
    shows_settings: bool,
    details: Details,
    places: Places,
    reports: FxHashMap<u64, QueueReport>,
    stuck: FxHashMap<u64, StuckReport>,
    ages: FxHashMap<u64, u64>,
    retrying: FxHashMap<u64, RetryReport>,
}

impl Items {
    /// Asks the leaders for the figures of the queues on a `page`, or of all queues.
    fn fetch_figures(&mut self, page: Option<&[Arc<QueueInfo>]>) {
        let is_fetched = page.is_some_and(|page| self.fetch_page(page));
        let api = &self.api;
        if !is_fetched {
            self.details = Details::of(api, None);
            self.reports = api.queues.reports(Reach::Everywhere);
            self.ages = api.queues.oldest_ages(Reach::Everywhere, None);
        }
        self.stuck = api.queues.stuck_reports(Reach::Everywhere);
        self.retrying = api.queues.retry_reports(Reach::Everywhere);
    }

    /// Returns `false` if a queue that still exists has no figures. The query for all queues then
    /// waits for its next leader.
    fn fetch_page(&mut self, page: &[Arc<QueueInfo>]) -> bool {
        let ids = Vec::from_iter(page.iter().map(|queue| queue.id.0));
        for row in self.api.queues.rows(&ids) {
            let id = row.report.id;
            self.reports.insert(id, row.report);
            self.details.queues.insert(id, row.details);
            self.ages.extend(row.age_ms.map(|age_ms| (id, age_ms)));
        }
        let api = &self.api;
        self.details.consumers = api.queues.sole_consumers(&self.details.queues);
        let topology = api.metadata.topology();
        page.iter().all(|queue| {
            self.reports.contains_key(&queue.id.0) || topology.queue_by_id(queue.id).is_none()
        })
    }

    /// The item of a queue; with its statistics if there are `ranges`.
    fn of(&mut self, queue: &QueueInfo, ranges: Option<Ranges>) -> Value {
        let api = &self.api;
        let place = self.places.of(api, queue);
        let mut item = basic(queue, place, api.settings.rabbitmq_version());
        if self.shows_settings {
            put_settings(&mut item, api, queue, place);
        }
        if let Some(ranges) = ranges {
            let report = self.reports.get(&queue.id.0);
            put_figures(
                &mut item,
                queue,
                report,
                &self.details,
                &mut self.api.samples(),
                ranges,
            );
            put_retry(&mut item, &api.metadata.topology(), queue, &self.retrying);
            put_stuck(&mut item, queue, &self.stuck);
            put_age(&mut item, queue, &self.ages);
        }
        Value::Object(item)
    }
}

fn find(call: &Call) -> Option<Arc<QueueInfo>> {
    let topology = call.topology();
    topology.queue(call.vhost(), call.param("queue")).cloned()
}

pub fn get(call: &Call) -> Result {
    let ranges = call.ranges()?;
    let queue = find(call).ok_or_else(Failure::missing)?;
    let place = call.api.queues.place(&queue);
    let mut item = basic(&queue, &place, call.api.settings.rabbitmq_version());
    put_settings(&mut item, &call.api, &queue, &place);
    if !call.omits_stats() || call.has_queue_totals() {
        let report = call.api.queues.report(&queue);
        let details = match report {
            Some(_) => Details::of(&call.api, Some(queue.id.0)),
            None => Details::default(),
        };
        put_figures(
            &mut item,
            &queue,
            report.as_ref(),
            &details,
            &mut call.api.samples(),
            ranges,
        );
        // A durable queue keeps its stuck letters when it loses its dead-letter exchange.
        let stuck = if queue.durable || queue.passes_messages_on() {
            call.api.queues.stuck_reports(Reach::Everywhere)
        } else {
            FxHashMap::default()
        };
        put_stuck(&mut item, &queue, &stuck);
        let retrying = call.api.queues.retry_reports(Reach::Everywhere);
        put_retry(&mut item, &call.topology(), &queue, &retrying);
        if item.get("messages").is_some_and(|count| count != 0) {
            let ages = call
                .api
                .queues
                .oldest_ages(Reach::Everywhere, Some(queue.id.0));
            put_age(&mut item, &queue, &ages);
        }
        let window = call.window()?;
        let (consumers, deliveries) = connections::of_queue(call, queue.id.0, window);
        set(&mut item, "consumer_details", consumers);
        let incoming = exchanges::incoming(call, &queue.vhost, queue.id.0, window);
        set(&mut item, "incoming", incoming);
        set(&mut item, "deliveries", deliveries);
        dedup::put(&mut item, call, |set| set.queue == *queue.name);
        // Without the leader's part, the queue would seem to be empty.
        if let Some(account) = report.map(|_| call.api.messages.account(Some(&queue))) {
            set(&mut item, "message_account", json!(account));
        }
    }
    if let Some(owner) = queue.exclusive_owner {
        let all = call.api.connections.list(Reach::Everywhere, None);
        if let Some(connection) = all.iter().find(|c| c.id == owner) {
            let details = json!({
                "name": connection.name, "peer_host": connection.peer.ip(),
                "peer_port": connection.peer.port(),
            });
            set(&mut item, "owner_pid_details", details);
        }
    }
    call.one(Value::Object(item))
}

/// A queue's waits and publishers. As in the list of connections, only a monitor sees other users.
pub fn activity(call: &Call) -> Result {
    let activity = find(call).and_then(|queue| call.api.queues.activity(queue.id.0));
    let mut activity = activity.ok_or_else(Failure::missing)?;
    let is_visible = |user: &str| call.caller.is_monitor() || call.caller.name == user;
    activity
        .connections
        .retain(|client| is_visible(&client.publishes.user));
    activity
        .users
        .retain(|publishes| is_visible(&publishes.user));
    call.one(activity.to_json())
}

pub fn put(call: &Call) -> Result {
    if call.topology().vhost(call.vhost()).is_none() {
        return Err(Failure::not_found("vhost_not_found"));
    }
    let known = find(call).is_some();
    let body = call.json()?;
    let mut arguments = json::arguments(&body)?;
    // Newer API versions also accept the type outside the arguments.
    if let Some(kind) = json::optional_text(&body, "type")?.filter(|kind| !kind.is_empty())
        && !arguments.contains(setting::QUEUE_TYPE.argument)
    {
        arguments.insert(setting::QUEUE_TYPE.argument, kind);
    }
    if json::flag(&body, "exclusive")? {
        let reason = "an exclusive queue needs a connection, so the HTTP API cannot declare one";
        return Err(Failure::bad_request(reason));
    }
    let declare = QueueDeclare {
        queue: short(call.param("queue"))?,
        passive: json::flag(&body, "passive")?,
        durable: json::flag(&body, "durable")?,
        auto_delete: json::flag(&body, "auto_delete")?,
        arguments,
        ..Default::default()
    };
    expect_node(call, &body)?;
    call.channel(async |channel| channel.call(declare).await.map_err(|c| refused(&c)))?;
    Ok(Reply::Put { made: !known })
}

pub fn delete(call: &Call) -> Result {
    find(call).ok_or_else(Failure::missing)?;
    let delete = QueueDelete {
        queue: short(call.param("queue"))?,
        if_unused: call.guard("if-unused")?,
        if_empty: call.guard("if-empty")?,
        ..Default::default()
    };
    call.channel(async |channel| channel.call(delete).await.map_err(|c| refused(&c)))?;
    Ok(Reply::Done)
}

pub fn purge(call: &Call) -> Result {
    find(call).ok_or_else(Failure::missing)?;
    let purge = QueuePurge {
        queue: short(call.param("queue"))?,
        ..Default::default()
    };
    let (reply, _) =
        call.channel(async |channel| channel.call(purge).await.map_err(|c| refused(&c)))?;
    if let leveret_protocol::Method::QueuePurgeOk(purged) = reply {
        leveret_audit::note(&format!("messages={}", purged.message_count));
    }
    Ok(Reply::Done)
}

/// Accepts `sync` and `cancel_sync` as no-ops: replicas catch up automatically while the queue
/// runs.
pub fn action(call: &Call) -> Result {
    let missing = || match call.topology().vhost(call.vhost()) {
        None => Failure::not_found("vhost_not_found"),
        Some(_) => Failure::not_found("queue_not_found"),
    };
    find(call).ok_or_else(missing)?;
    let body = call.json()?;
    let [action] = json::fields(&body, ["action"])?;
    match action.as_str() {
        Some("sync" | "cancel_sync") => Ok(Reply::Done),
        _ => Err(Failure::bad_request(json!(["unknown", action]))),
    }
}
