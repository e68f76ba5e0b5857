//! Connections, channels and consumers.

use std::sync::Arc;

use leveret_bytes::QueueId;
use leveret_stats::{
    ChannelReport, Channels, ConnectionReport, ConsumerReport, Form, ListedConsumer, Samples,
    Window,
};
use rustc_hash::FxHashMap;
use serde_json::{Map, Value, json};

use crate::api::Api;
use crate::call::Call;
use crate::reply::{Failure, Reply, Result};
use crate::subjects::Reach;
use crate::{listed, rates};

fn connection_value(c: &ConnectionReport, window: Option<Window>) -> Value {
    let mut out = listed::value(c, Form::Http);
    out["recv_oct_details"] = c.received_bytes.details(window);
    out["send_oct_details"] = c.sent_bytes.details(window);
    out
}

/// A connection without its statistics.
fn brief(c: &ConnectionReport) -> Value {
    listed::value(c, Form::Brief)
}

/// Users without monitoring rights see only their own objects.
pub(super) fn is_visible(call: &Call, user: &str, vhost: &str) -> bool {
    let in_vhost = call.optional("vhost").is_none_or(|only| only == vhost);
    in_vhost && (call.caller.is_monitor() || call.caller.name == user)
}

pub(super) fn expect_vhost(call: &Call) -> Result<()> {
    match call.optional("vhost") {
        Some(name) if call.topology().vhost(name).is_none() => Err(Failure::missing()),
        _ => Ok(()),
    }
}

pub fn list(call: &Call) -> Result {
    list_where(call, |_| true)
}

pub(super) fn list_where(call: &Call, is_wanted: fn(&ConnectionReport) -> bool) -> Result {
    expect_vhost(call)?;
    let window = call.data_window()?;
    let mut all = call.api.connections.list(Reach::Everywhere, None);
    all.retain(|c| is_wanted(c) && is_visible(call, &c.user, &c.vhost));
    if call.omits_stats() {
        return call.list_rows(all, &["vhost", "name"], brief);
    }
    let view = call.view()?;
    let compare = |a: &ConnectionReport, b: &ConnectionReport| {
        (&a.vhost, &a.name, &a.node, a.id).cmp(&(&b.vhost, &b.name, &b.node, b.id))
    };
    let selection = view.select_ordered(all, &["vhost", "name"], compare, |c| {
        connection_value(c, None)
    })?;
    let window = window.and_then(|window| window.for_each(selection.rows.len()));
    let mut sampled = FxHashMap::default();
    if let Some(window) = window {
        let of = selection.rows.iter().map(|c| c.name.clone()).collect();
        let samples = Some(Samples { window, of });
        let all = call.api.connections.list(Reach::Everywhere, samples);
        sampled.extend(all.into_iter().map(|c| (c.id, c)));
    }
    Ok(selection.reply(move |c| match sampled.get(&c.id) {
        Some(sampled) => connection_value(sampled, window),
        None => connection_value(&c, None),
    }))
}

/// The connection in the path, if the user may access it.
pub(super) fn find(call: &Call) -> Result<ConnectionReport> {
    find_over(call, None)
}

fn find_over(call: &Call, window: Option<Window>) -> Result<ConnectionReport> {
    let name = call.param("connection");
    let samples = window.map(|window| Samples {
        window,
        of: [name.to_owned()].into(),
    });
    let all = call.api.connections.list(Reach::Everywhere, samples);
    let found = all.into_iter().find(|c| c.name == name);
    let found = found.ok_or_else(Failure::missing)?;
    own(call, &found.user)?;
    Ok(found)
}

fn own(call: &Call, user: &str) -> Result<()> {
    let may = match call.method {
        "DELETE" => call.caller.is_admin(),
        _ => call.caller.is_monitor(),
    };
    if may || call.caller.name == user {
        Ok(())
    } else {
        Err(Failure::not_authorised(
            "User not authorised to access object",
        ))
    }
}

pub fn get(call: &Call) -> Result {
    let window = call.data_window()?;
    if call.omits_stats() {
        return call.one(brief(&find(call)?));
    }
    call.one(connection_value(&find_over(call, window)?, window))
}

fn reason(call: &Call) -> &str {
    let reason = call.reason.as_deref();
    reason.unwrap_or("Closed via management plugin")
}

pub fn close(call: &Call) -> Result {
    let found = find(call)?;
    call.api.connections.close(found.id, reason(call));
    Ok(Reply::Done)
}

fn of_user(call: &Call) -> Result<Vec<ConnectionReport>> {
    let user = call.param("username");
    own(call, user)?;
    let mut all = call.api.connections.list(Reach::Everywhere, None);
    all.retain(|c| c.user == user);
    Ok(all)
}

pub fn list_of_user(call: &Call) -> Result {
    call.list_rows(of_user(call)?, &["vhost", "name"], brief)
}

pub fn close_of_user(call: &Call) -> Result {
    for connection in of_user(call)? {
        call.api.connections.close(connection.id, reason(call));
    }
    Ok(Reply::Done)
}

/// The names that clients gave to their connections, by node and connection name. Behind a
/// proxy, connections of two nodes can have the same name.
struct ClientNames(FxHashMap<(String, String), String>);

impl ClientNames {
    /// Asks all nodes, unless there are no `channels` to name.
    fn of(call: &Call, channels: &[ChannelReport]) -> ClientNames {
        let all = if channels.is_empty() {
            Vec::new()
        } else {
            call.api.connections.list(Reach::Everywhere, None)
        };
        let named = all
            .into_iter()
            .filter_map(|c| Some(((c.node, c.name), c.client_name?)));
        ClientNames(named.collect())
    }

    /// Adds the name of the channel's client to an object, if the client has one.
    fn put(&self, object: &mut Map<String, Value>, channel: &ChannelReport) {
        let key = (channel.node.clone(), channel.connection.clone());
        if let Some(name) = self.0.get(&key) {
            object.insert("user_provided_name".to_owned(), json!(name));
        }
    }
}

fn channel_value(
    c: &ChannelReport,
    names: &ClientNames,
    window: Option<Window>,
) -> Map<String, Value> {
    let mut fields = listed::fields(c, Form::Http);
    names.put(&mut fields, c);
    if let Some(Value::Object(session)) = &c.session {
        fields.extend(session.clone());
    }
    // As in RabbitMQ, an unused channel has no `message_stats`.
    if !c.numbers.is_empty() {
        fields.insert("message_stats".to_owned(), rates::flow(&c.numbers, window));
    }
    fields
}

pub fn channels(call: &Call) -> Result {
    expect_vhost(call)?;
    let window = call.window()?;
    let all = visible_channels(call);
    let names = ClientNames::of(call, &all);
    let item = move |c: &ChannelReport, window| Value::Object(channel_value(c, &names, window));
    let view = call.view()?;
    let compare = |a: &ChannelReport, b: &ChannelReport| {
        (&a.vhost, a.name(), &a.node).cmp(&(&b.vhost, b.name(), &b.node))
    };
    let selection = view.select_ordered(all, &["vhost", "name"], compare, |c| item(c, None))?;
    let window = window.and_then(|window| window.for_each(selection.rows.len()));
    let key = |c: &ChannelReport| (c.node.clone(), c.name());
    let mut sampled = FxHashMap::default();
    if window.is_some() {
        let connections = selection.rows.iter().map(|c| c.connection.clone());
        let which = Channels::OfConnections(connections.collect());
        let all = all_channels(call, which, window);
        sampled.extend(all.into_iter().map(|c| (key(&c), c)));
    }
    Ok(selection.reply(move |c| match sampled.get(&key(&c)) {
        Some(sampled) => item(sampled, window),
        None => item(&c, None),
    }))
}

/// Channels of all nodes, without their counters if the response leaves out statistics.
fn all_channels(call: &Call, which: Channels, window: Option<Window>) -> Vec<ChannelReport> {
    let mut all = call
        .api
        .connections
        .channels(Reach::Everywhere, which, window);
    if call.omits_stats() {
        for report in &mut all {
            (report.numbers, report.publishes, report.deliveries) = Default::default();
        }
    }
    all
}

/// The channels of all nodes that the caller may see.
fn visible_channels(call: &Call) -> Vec<ChannelReport> {
    let mut all = all_channels(call, Channels::All, None);
    all.retain(|c| is_visible(call, &c.user, &c.vhost));
    all
}

pub fn channels_of(call: &Call) -> Result {
    let window = call.window()?;
    let connection = find(call)?;
    let key = (connection.node.clone(), connection.name.clone());
    let named = connection.client_name.map(|name| (key, name));
    let names = ClientNames(named.into_iter().collect());
    let which = Channels::OfConnections([connection.name].into());
    let mut all = all_channels(call, which, window);
    all.retain(|c| c.node == connection.node);
    let window = window.and_then(|window| window.for_each(all.len()));
    let items = all
        .iter()
        .map(|c| Value::Object(channel_value(c, &names, window)));
    call.list(items.collect(), &["name"])
}

pub fn sessions(call: &Call) -> Result {
    match &*find(call)?.protocol {
        "AMQP 1-0" | "Web AMQP 1-0" => channels_of(call),
        _ => Err(Failure::bad_request("connection does not use AMQP 1.0")),
    }
}

pub fn channel(call: &Call) -> Result {
    let window = call.window()?;
    let name = call.param("channel");
    // `CONNECTION (NUMBER)`
    let (connection, _) = name.rsplit_once(" (").ok_or_else(Failure::missing)?;
    let which = Channels::OfConnections([connection.to_owned()].into());
    let all = all_channels(call, which, window);
    let found = all.into_iter().find(|c| c.name() == name);
    let found = found.ok_or_else(Failure::missing)?;
    own(call, &found.user)?;
    let names = ClientNames::of(call, std::slice::from_ref(&found));
    let mut item = channel_value(&found, &names, window);
    let consumers = found
        .consumers
        .iter()
        .map(|c| consumer_value(&call.api, &names, &found, c));
    item.insert("consumer_details".to_owned(), consumers.collect());
    let parts = found.publishes.len() + found.deliveries.len();
    let window = window.and_then(|window| window.for_each(parts));
    let publishes = found.publishes.iter().map(|(exchange, numbers)| {
        let exchange = json!({"name": exchange, "vhost": found.vhost});
        json!({"exchange": exchange, "stats": rates::flow(numbers, window)})
    });
    item.insert("publishes".to_owned(), publishes.collect());
    let deliveries = found.deliveries.iter().map(|(_, queue, numbers)| {
        let queue = json!({"name": queue, "vhost": found.vhost});
        json!({"queue": queue, "stats": rates::flow(numbers, window)})
    });
    item.insert("deliveries".to_owned(), deliveries.collect());
    call.one(Value::Object(item))
}

fn consumer_value(
    api: &Api,
    names: &ClientNames,
    channel: &ChannelReport,
    c: &ConsumerReport,
) -> Value {
    let topology = api.metadata.topology();
    let queue = topology.queue_by_id(c.queue_id).map(Arc::as_ref);
    let mut item = listed::value(&ListedConsumer::new(channel, c, queue), Form::Http);
    let own = &item["arguments"]["x-consumer-timeout"];
    let own_ms = own.as_u64().or_else(|| own.as_str()?.parse().ok());
    let own_ms = own_ms.filter(|ms| *ms > 0);
    let timeout_ms = match queue {
        // As for a node without a timeout.
        Some(queue) if api.mode().timeout_action(&topology, queue).is_none() => Some(0),
        _ => own_ms.or(queue.and_then(|queue| queue.settings.consumer_timeout_ms)),
    };
    drop(topology);
    let timeout_ms = timeout_ms.or(api.config().queues.consumer_timeout_ms);
    item["consumer_timeout"] = timeout_ms.unwrap_or(0).into();
    let mut details = listed::fields(channel, Form::Brief);
    names.put(&mut details, channel);
    item["channel_details"] = details.into();
    item
}

pub fn consumers(call: &Call) -> Result {
    expect_vhost(call)?;
    let all = visible_channels(call);
    let names = ClientNames::of(call, &all);
    let mut rows = Vec::new();
    for mut channel in all {
        let consumers = std::mem::take(&mut channel.consumers);
        let channel = Arc::new(channel);
        rows.extend(consumers.into_iter().map(|c| (Arc::clone(&channel), c)));
    }
    let api = Arc::clone(&call.api);
    let order = ["queue.vhost", "queue.name", "consumer_tag"];
    call.list_rows(rows, &order, move |(channel, consumer)| {
        consumer_value(&api, &names, channel, consumer)
    })
}

/// A queue's consumers, and its delivery statistics by channel.
pub(super) fn of_queue(call: &Call, queue: QueueId, window: Option<Window>) -> (Value, Value) {
    let which = Channels::FromQueue(queue);
    let all = all_channels(call, which, window);
    let window = window.and_then(|window| window.for_each(all.len()));
    // The names cost a listing of all connections, and monitoring tools request every queue.
    let wants_names = call.is_set("client_names");
    let names = ClientNames::of(call, if wants_names { &all } else { &[] });
    let (mut consumers, mut deliveries) = (Vec::new(), Vec::new());
    for channel in &all {
        let own = channel.consumers.iter().filter(|c| c.queue_id == queue);
        consumers.extend(own.map(|consumer| consumer_value(&call.api, &names, channel, consumer)));
        let mut of_queues = channel.deliveries.iter();
        if let Some((_, _, numbers)) = of_queues.find(|(id, ..)| *id == queue) {
            let stats = rates::flow(numbers, window);
            let details = listed::value(channel, Form::Brief);
            deliveries.push(json!({"channel_details": details, "stats": stats}));
        }
    }
    (Value::Array(consumers), Value::Array(deliveries))
}
