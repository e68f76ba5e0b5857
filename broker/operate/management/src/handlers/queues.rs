//! Queues.

use std::sync::Arc;

use leveret_amqp_codec::method::QueueDeclare;
use leveret_bytes::GroupId;
use leveret_stats::{
    Form, ListedQueue, MessageStats, Place, QueueContext, QueueParts, QueueReport, QueueSelection,
    Ranges, ReportsByQueue,
};
use leveret_topology::{QueueInfo, setting};
use rustc_hash::FxHashMap;
use serde_json::{Map, Value, json};

use super::amqp::{expect_node, refused, short};
use super::{connections, dedup, exchanges};
use crate::api::Api;
use crate::call::Call;
use crate::reply::{Failure, Reply, Result};
use crate::subjects::Reach;
use crate::{json, listed, rates};

/// The columns of a list that need only [`Form::Brief`].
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

/// Renders queues.
struct Items {
    api: Arc<Api>,
    form: Form,
    /// By group, since all queues of a group share it.
    places: FxHashMap<GroupId, Place>,
    reports: ReportsByQueue,
}

impl Items {
    fn new(call: &Call, form: Form) -> Items {
        Items {
            api: Arc::clone(&call.api),
            form,
            places: FxHashMap::default(),
            reports: ReportsByQueue::default(),
        }
    }

    /// Asks the leaders for the statistics of these queues.
    fn fetch(&mut self, which: QueueSelection<'_>) {
        self.reports = self.api.queues.reports(which, QueueParts::ALL);
    }

    /// The item of a queue; with its statistics if there are `ranges`.
    fn of(&mut self, info: &QueueInfo, ranges: Option<Ranges>) -> Map<String, Value> {
        let api = &self.api;
        let place = self.places.entry(info.group);
        let place: &Place = place.or_insert_with(|| api.queues.place(info));
        let report = self.reports.get(&info.id).map(Box::as_ref);
        let topology = api.metadata.topology();
        let queue = ListedQueue {
            info,
            node: api.node.name(),
            context: Some(QueueContext {
                topology: &topology,
                place,
                mode: api.mode(),
                shows_followers: info.mirrored || place.members.len() > 1,
            }),
            report,
        };
        let mut item = listed::fields(&queue, self.form);
        let Some(ranges) = ranges else {
            return item;
        };
        let stats = listed::fields(&queue, Form::Stats);
        drop(topology);
        if let Some(report) = report {
            put_rates(&mut item, api, report, ranges);
        }
        // The table's `messages` replaces that of the rates, which lacks those that are held back.
        item.extend(stats);
        item
    }
}

/// Adds the lengths and the message counters of a queue, with their histories.
fn put_rates(out: &mut Map<String, Value>, api: &Api, report: &QueueReport, ranges: Ranges) {
    let mut samples = api.samples();
    let series = samples.queue(report.id);
    rates::put_depths(out, (report.ready, report.unacked), series, ranges.lengths);
    if report.stats != MessageStats::default() {
        let mut all = Map::new();
        let names = MessageStats::OF_QUEUE;
        rates::put_stats(&mut all, &report.stats, series, ranges.messages, names);
        set(out, "message_stats", all);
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
    let is_brief = view.shows_within(BASIC) && view.sorts_within(BASIC);
    let mut items = Items::new(call, if is_brief { Form::Brief } else { Form::Http });
    if sorts_by_stats {
        items.fetch(QueueSelection::All);
    }
    let (for_sorting, is_paged) = (
        sorts_by_stats.then(|| ranges.for_each(queues.len())),
        view.is_paged(),
    );
    let selection = view.select_named(
        queues,
        |queue| (queue.vhost.as_str(), queue.name.as_str()),
        |queue| Value::Object(items.of(queue, for_sorting)),
    )?;
    if shows_stats && !sorts_by_stats {
        if is_paged {
            let ids = Vec::from_iter(selection.rows.iter().map(|queue| queue.id));
            items.fetch(QueueSelection::Page(&ids));
        } else {
            items.fetch(QueueSelection::All);
        }
    }
    let ranges = shows_stats.then(|| ranges.for_each(selection.rows.len()));
    Ok(selection.reply(move |queue| Value::Object(items.of(&queue, ranges))))
}

pub(super) fn find(call: &Call) -> Option<Arc<QueueInfo>> {
    let topology = call.topology();
    topology.queue(call.vhost(), call.param("queue")).cloned()
}

pub fn get(call: &Call) -> Result {
    let ranges = call.ranges()?;
    let queue = find(call).ok_or_else(Failure::missing)?;
    let has_stats = !call.omits_stats() || call.has_queue_totals();
    let mut items = Items::new(call, Form::Http);
    if has_stats {
        items.fetch(QueueSelection::One(&queue));
    }
    let mut item = items.of(&queue, has_stats.then_some(ranges));
    if has_stats {
        let window = call.window()?;
        let (consumers, deliveries) = connections::of_queue(call, queue.id, window);
        set(&mut item, "consumer_details", consumers);
        let incoming = exchanges::incoming(call, &queue.vhost, queue.id, window);
        set(&mut item, "incoming", incoming);
        set(&mut item, "deliveries", deliveries);
        dedup::put(&mut item, call, |set| set.queue == *queue.name);
        // Without the leader's part, the queue would seem to be empty.
        if !items.reports.is_empty() {
            let account = call.api.messages.account(Some(&queue));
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
    let activity = find(call).map(|queue| call.api.queues.activity(queue.id));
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
