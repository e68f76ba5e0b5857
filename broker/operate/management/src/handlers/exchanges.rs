//! Exchanges.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_amqp_codec::method::{ExchangeDeclare, ExchangeDelete};
use leveret_bytes::QueueId;
use leveret_stats::{
    Channels, Counted, ExchangeReport, Exchanges, Form, ListedExchange, QueueSelection,
    ReportsByQueue, Window,
};
use leveret_topology::{Command, DeleteExchange, ExchangeInfo, Topology};
use rustc_hash::FxHashMap;
use serde_json::{Map, Value, json};

use super::amqp::{expect_node, refused, short};
use super::dedup;
use crate::call::Call;
use crate::reply::{Failure, Reply, Result};
use crate::subjects::Reach;
use crate::{json, listed, rates};

/// The id of a delayed exchange's queue, which has the identity of its exchange.
fn delay_queue_id(exchange: &ExchangeInfo) -> Option<QueueId> {
    exchange
        .delay_queue()
        .and(exchange.plugin_id().map(QueueId))
}

fn value(info: &ExchangeInfo, queues: &ReportsByQueue) -> Map<String, Value> {
    let delayed = delay_queue_id(info).and_then(|id| Some(queues.get(&id)?.ready));
    listed::fields(&ListedExchange { info, delayed }, Form::Http)
}

/// The traffic of exchanges, by virtual host and name.
type Flows = FxHashMap<(String, String), ExchangeReport>;

/// The message counts of exchanges on all nodes.
fn flows(call: &Call, which: Exchanges, window: Option<Window>) -> Flows {
    let mut all = Flows::default();
    for report in call.api.traffic.exchanges(which, window) {
        let sum = all.entry((report.vhost, report.name)).or_default();
        sum.incoming += report.incoming;
        sum.outgoing += report.outgoing;
        // The per-queue counters are summed when they are rendered.
        sum.queues.extend(report.queues);
    }
    all
}

fn put_stats(out: &mut Map<String, Value>, flow: &ExchangeReport, window: Option<Window>) {
    let mut stats = Map::new();
    rates::put_counted(&mut stats, "publish_in", &flow.incoming, window);
    rates::put_counted(&mut stats, "publish_out", &flow.outgoing, window);
    out.insert("message_stats".to_owned(), Value::Object(stats));
}

/// Publish statistics for one source and destination.
fn published(counted: &Counted, window: Option<Window>) -> Value {
    let mut stats = Map::new();
    rates::put_counted(&mut stats, "publish", counted, window);
    Value::Object(stats)
}

/// A queue's incoming messages by exchange.
pub(super) fn incoming(call: &Call, vhost: &str, queue: QueueId, window: Option<Window>) -> Value {
    let mut by_exchange: BTreeMap<String, Counted> = BTreeMap::new();
    let which = Exchanges::ToQueue(queue);
    for report in call.api.traffic.exchanges(which, window) {
        for (_, counted) in report.queues {
            *by_exchange.entry(report.name.clone()).or_default() += counted;
        }
    }
    let window = window.and_then(|window| window.for_each(by_exchange.len()));
    let one = |(name, counted): (String, Counted)| {
        let stats = published(&counted, window);
        json!({"exchange": {"name": name, "vhost": vhost}, "stats": stats})
    };
    by_exchange.into_iter().map(one).collect()
}

/// The reports of at least the delay queues of these exchanges.
fn delay_queues(call: &Call, exchanges: &[Arc<ExchangeInfo>]) -> ReportsByQueue {
    let ids = Vec::from_iter(exchanges.iter().map(Arc::as_ref).filter_map(delay_queue_id));
    if ids.is_empty() {
        return ReportsByQueue::default();
    }
    call.api.queue_counts(QueueSelection::Page(&ids))
}

pub fn list(call: &Call) -> Result {
    let window = call.window()?;
    let with_stats = !call.omits_stats();
    let known = if with_stats {
        flows(call, Exchanges::All, None)
    } else {
        FxHashMap::default()
    };
    let topology = call.topology();
    let vhosts = call.visible(&topology)?;
    let exchanges: Vec<_> = vhosts.into_iter().flat_map(|v| v.exchanges()).collect();
    drop(topology);
    let queues = if with_stats {
        delay_queues(call, &exchanges)
    } else {
        FxHashMap::default()
    };
    let item = move |exchange: &ExchangeInfo, known: &Flows, window: Option<Window>| {
        let mut item = value(exchange, &queues);
        let key = (exchange.vhost.to_string(), exchange.name.to_string());
        if let Some(flow) = known.get(&key) {
            put_stats(&mut item, flow, window);
        }
        Value::Object(item)
    };
    let view = call.view()?;
    let selection = view.select_named(
        exchanges,
        |exchange| (exchange.vhost.as_str(), exchange.name.as_str()),
        |e| item(e, &known, None),
    )?;
    let window = window.filter(|_| with_stats);
    let window = window.and_then(|window| window.for_each(selection.rows.len()));
    let known = match window {
        Some(_) => flows(call, Exchanges::All, window),
        None => known,
    };
    Ok(selection.reply(move |exchange| item(&exchange, &known, window)))
}

fn exists(topology: &Topology, call: &Call) -> bool {
    let name = call.exchange("exchange");
    topology.exchange(call.vhost(), name).is_some()
}

pub fn get(call: &Call) -> Result {
    let window = call.window()?;
    let name = call.exchange("exchange");
    let found = call.topology().exchange(call.vhost(), name).cloned();
    let found = found.ok_or_else(Failure::missing)?;
    if call.omits_stats() {
        return call.one(Value::Object(value(&found, &ReportsByQueue::default())));
    }
    let queue = delay_queue_id(&found).and_then(|id| call.topology().queue_by_id(id).cloned());
    let reports = queue.map(|queue| call.api.queue_counts(QueueSelection::One(&queue)));
    let mut item = value(&found, &reports.unwrap_or_default());
    let key = (call.vhost().to_owned(), name.to_owned());
    let which = Exchanges::Named(key.0.clone(), key.1.clone());
    let flow = flows(call, which, window).remove(&key);
    if let Some(flow) = &flow {
        put_stats(&mut item, flow, window);
    }
    let mut by_queue: BTreeMap<QueueId, Counted> = BTreeMap::new();
    for (id, counted) in flow.into_iter().flat_map(|flow| flow.queues) {
        *by_queue.entry(id).or_default() += counted;
    }
    let outgoing: Vec<Value> = {
        let window = window.and_then(|window| window.for_each(by_queue.len()));
        let topology = call.topology();
        let one = |(id, counted): (QueueId, Counted)| {
            let queue = topology.queue_by_id(id)?;
            let queue = json!({"name": queue.name, "vhost": queue.vhost});
            Some(json!({"queue": queue, "stats": published(&counted, window)}))
        };
        by_queue.into_iter().filter_map(one).collect()
    };
    item.insert("outgoing".to_owned(), json!(outgoing));
    let mut incoming = Vec::new();
    let which = Channels::ToExchange(key.0, key.1);
    let connections = &call.api.connections;
    let channels = connections.channels(Reach::Everywhere, which, window);
    let window = window.and_then(|window| window.for_each(channels.len()));
    for channel in channels {
        let mut publishes = channel.publishes.iter();
        if let Some((_, numbers)) = publishes.find(|(exchange, _)| exchange == name) {
            let details = listed::value(&channel, Form::Brief);
            let stats = rates::flow(numbers, window);
            incoming.push(json!({"channel_details": details, "stats": stats}));
        }
    }
    item.insert("incoming".to_owned(), json!(incoming));
    dedup::put(&mut item, call, |set| set.exchange.as_deref() == Some(name));
    call.one(Value::Object(item))
}

pub fn put(call: &Call) -> Result {
    let known = {
        let topology = call.topology();
        if topology.vhost(call.vhost()).is_none() {
            return Err(Failure::not_found("vhost_not_found"));
        }
        exists(&topology, call)
    };
    let body = call.json()?;
    let kind = match body.get("type") {
        None | Some(Value::Null) => "direct",
        Some(value) => json::text(value, "type")?,
    };
    let declare = ExchangeDeclare {
        exchange: short(call.exchange("exchange"))?,
        kind: short(kind)?,
        passive: json::flag(&body, "passive")?,
        durable: json::flag(&body, "durable")?,
        auto_delete: json::flag(&body, "auto_delete")?,
        internal: json::flag(&body, "internal")?,
        arguments: json::arguments(&body)?,
        ..Default::default()
    };
    expect_node(call, &body)?;
    call.channel(async |channel| channel.call(declare).await.map_err(|c| refused(&c)))?;
    Ok(Reply::Put { made: !known })
}

pub fn delete(call: &Call) -> Result {
    if !exists(&call.topology(), call) {
        return Err(Failure::missing());
    }
    let delete = ExchangeDelete {
        exchange: short(call.exchange("exchange"))?,
        if_unused: call.guard("if-unused")?,
        ..Default::default()
    };
    let command = DeleteExchange {
        vhost: call.vhost().into(),
        name: call.exchange("exchange").into(),
        if_unused: delete.if_unused,
    };
    if let Some(rehearsal) = &call.rehearsal {
        call.enter(call.vhost())?;
        call.topology()
            .check_delete_exchange(&command, Some(&call.caller.actor()))?;
        rehearsal.apply(&Command::DeleteExchange(command))?;
        return Ok(Reply::Done);
    }
    call.counting_drops(&Command::DeleteExchange(command), || {
        call.channel(async |channel| channel.call(delete).await.map_err(|c| refused(&c)))
    })?;
    Ok(Reply::Done)
}
