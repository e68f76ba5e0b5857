//! The routes of the stream protocol: its clients, stored offsets and super streams.

use std::sync::Arc;

use leveret_stats::{ConnectionReport, StreamEndpoint};
use leveret_topology::{Permission, QueueInfo, QueueType, Resource};
use serde_json::{Map, Value, json};

use super::connections;
use crate::call::Call;
use crate::json;
use crate::operations::super_streams::Partitioning;
use crate::reply::{Failure, Reply, Result};
use crate::subjects::Reach;

fn is_stream(connection: &ConnectionReport) -> bool {
    connection.profile.protocol_family() == "stream"
}

pub(crate) fn list_connections(call: &Call) -> Result {
    connections::list_where(call, is_stream)
}

/// The connection in the path, if it is in the path's virtual host.
fn find_connection(
    call: &Call,
    is_wanted: fn(&ConnectionReport) -> bool,
) -> Result<ConnectionReport> {
    let found = Some(connections::find(call)?).filter(|found| found.vhost == call.vhost());
    found.filter(is_wanted).ok_or_else(Failure::missing)
}

pub(crate) fn get_connection(call: &Call) -> Result {
    find_connection(call, is_stream)?;
    connections::get(call)
}

pub(crate) fn close_connection(call: &Call) -> Result {
    find_connection(call, is_stream)?;
    connections::close(call)
}

fn find_queue(call: &Call) -> Result<Arc<QueueInfo>> {
    let found = call
        .topology()
        .queue(call.vhost(), call.param("queue"))
        .cloned();
    found.ok_or_else(Failure::missing)
}

/// Selects the publishers or consumers that the request names and its user may see.
fn selector(call: &Call) -> Result<impl Fn(&StreamEndpoint) -> bool> {
    let connection = call
        .optional("connection")
        .map(|_| find_connection(call, |_| true))
        .transpose()?;
    connections::expect_vhost(call)?;
    call.optional("queue")
        .map(|_| find_queue(call))
        .transpose()?;
    let stream = call.optional("queue").or(call.query("stream"));
    Ok(move |endpoint: &StreamEndpoint| {
        connections::is_visible(call, &endpoint.user, &endpoint.vhost)
            && connection
                .as_ref()
                .is_none_or(|only| only.id == endpoint.connection)
            && stream.is_none_or(|only| only == endpoint.stream.as_str())
    })
}

fn with_endpoint(endpoint: &StreamEndpoint, mut item: Value) -> Value {
    item["queue"] = json!({"name": endpoint.stream, "vhost": endpoint.vhost});
    item["connection_details"] = json!({
        "name": endpoint.connection_name, "user": endpoint.user, "node": endpoint.node,
        "peer_host": endpoint.peer.ip(), "peer_port": endpoint.peer.port(),
    });
    item
}

pub(crate) fn publishers(call: &Call) -> Result {
    let is_selected = selector(call)?;
    let mut all = call.api.streams.publishers(Reach::Everywhere);
    all.retain(|publisher| is_selected(&publisher.endpoint));
    call.list_rows(all, &[], |publisher| {
        let item = json!({
            "publisher_id": publisher.endpoint.id, "reference": publisher.reference,
            "published": publisher.published, "confirmed": publisher.confirmed,
            "errored": publisher.errored,
        });
        with_endpoint(&publisher.endpoint, item)
    })
}

pub(crate) fn consumers(call: &Call) -> Result {
    let is_selected = selector(call)?;
    let mut all = call.api.streams.consumers(Reach::Everywhere);
    all.retain(|consumer| is_selected(&consumer.endpoint));
    call.list_rows(all, &[], |consumer| {
        let item = json!({
            "subscription_id": consumer.endpoint.id, "properties": consumer.properties,
            "credits": consumer.credits, "consumed": consumer.consumed,
            "offset": consumer.offset(), "offset_lag": consumer.lag,
            "active": consumer.is_active, "activity_status": consumer.activity_status(),
        });
        with_endpoint(&consumer.endpoint, item)
    })
}

/// Stored offsets and publisher sequences. As in RabbitMQ, a queue of another type gets 503.
pub(crate) fn tracking(call: &Call) -> Result {
    let stream = find_queue(call)?;
    call.topology()
        .check_permission(&call.caller.actor(), stream.resource(), Permission::Read)?;
    let no_leader = || {
        Failure::new(
            503,
            "service_unavailable",
            "The stream leader is not available",
        )
    };
    if stream.kind != QueueType::Stream {
        return Err(no_leader());
    }
    let tracking = call.api.streams.tracking(&stream).ok_or_else(no_leader)?;
    let mut reply = match call.query("type") {
        Some("offset") => json!({"offsets": tracking.offsets}),
        Some("writer") => json!({"writers": tracking.writers}),
        _ => json!(tracking),
    };
    if call.is_set("lags") {
        let next = tracking
            .offsets
            .values()
            .map(|offset| offset.saturating_add(1));
        let lags = call.api.streams.lags(&stream, &Vec::from_iter(next));
        let names = tracking.offsets.into_keys();
        reply["lags"] = names.zip(lags.ok_or_else(no_leader)?).collect();
    }
    call.one(reply)
}

fn partitioning(body: &Map<String, Value>) -> Result<Partitioning<'_>> {
    let problem = match (
        body.get("partitions"),
        json::optional_text(body, "binding-keys")?,
    ) {
        (None, Some(keys)) => return Ok(Partitioning::Keys(keys)),
        (Some(count), None) => match json::integer(count) {
            Ok(count) => return Ok(Partitioning::Count(count.try_into().unwrap_or(0))),
            Err(_) => "The partitions must be a number",
        },
        (None, None) => "Must specify partitions or binding keys",
        (Some(_), Some(_)) => "Specify partitions or binding keys, not both",
    };
    Err(Failure::bad_request(problem))
}

pub(crate) fn put_super_stream(call: &Call) -> Result {
    let (vhost, name) = (call.operations().vhost(call.vhost())?, call.param("name"));
    let exchange = Resource::exchange(call.vhost(), name);
    call.topology()
        .check_permission(&call.caller.actor(), exchange, Permission::Configure)?;
    let body = call.json()?;
    let streams = &call.api.streams;
    let limit = streams.partitions_max().ok_or_else(Failure::missing)?;
    let keys = partitioning(&body)?.keys(limit)?;
    let as_text = |value: &Value| {
        value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned)
    };
    let arguments = match body.get("arguments") {
        None | Some(Value::Null) => Vec::new(),
        Some(Value::Object(all)) => all
            .iter()
            .map(|(name, value)| (name.as_str(), as_text(value)))
            .collect(),
        Some(_) => return Err(Failure::bad_request("arguments must be an object")),
    };
    let place = |order, declare: &mut _| streams.place_partition(name, order, declare);
    vhost.add_super_stream(Some(&call.caller.actor()), name, &keys, &arguments, &place)?;
    Ok(Reply::Done)
}
