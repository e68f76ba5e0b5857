//! The events of logins, connections, channels and consumers, for the event exchange.
//!
//! The connection that serves an HTTP request has none.

use std::net::{IpAddr, SocketAddr};

use leveret_stats::ProtocolName;
use leveret_topology::{QueueInfo, table_from_json};
use serde_json::{Value, json};

use super::{ClientSession, Peer, Subscribe};
use crate::base::event_backlog::{BY, pid};
use crate::{Base, ConnectionInfo};

/// An IP address as an Erlang tuple.
fn host(address: SocketAddr) -> String {
    let parts = match address.ip().to_canonical() {
        IpAddr::V4(ip) => ip.octets().map(|part| part.to_string()).join(","),
        IpAddr::V6(ip) => ip.segments().map(|part| part.to_string()).join(","),
    };
    format!("{{{parts}}}")
}

fn connection_type(is_in_process: bool) -> &'static str {
    if is_in_process { "direct" } else { "network" }
}

fn client_properties(base: &Base, info: &ConnectionInfo) -> Option<Value> {
    let fields = serde_json::from_str(&info.client_properties).ok()?;
    let table = table_from_json(&fields).ok()?;
    Some(base.events().format.table(table.as_table()))
}

/// `error` is the reason for a refusal.
pub(super) fn login(
    base: &Base,
    peer: &Peer,
    (protocol, mechanism): (ProtocolName, &str),
    user: &str,
    error: Option<&str>,
) {
    let key = match error {
        _ if peer.for_http => return,
        None => "user.authentication.success",
        Some(_) => "user.authentication.failure",
    };
    base.events().emit(key, || {
        json!({
            "name": user, "error": error, "auth_mechanism": mechanism, "ssl": peer.tls,
            "connection_name": peer.name(), "protocol": protocol.term().0, "host": host(peer.local),
            "connection_type": connection_type(peer.within),
            "peer_host": host(peer.peer), "peer_port": peer.peer.port(),
        })
    });
}

fn emit(base: &Base, info: &ConnectionInfo, key: &'static str, headers: impl FnOnce() -> Value) {
    if !info.for_http {
        base.events().emit(key, headers);
    }
}

pub(super) fn connection_created(base: &Base, info: &ConnectionInfo) {
    emit(base, info, "connection.created", || {
        let mut headers = json!({
            "name": info.name, "node": base.name(), "pid": pid(base.name(), info.id, 0),
            "user": info.user, BY: info.user, "vhost": info.vhost,
            "type": connection_type(info.traffic.is_in_process),
            "host": host(info.local), "port": info.local.port(), "ssl": info.tls,
            "peer_host": host(info.peer), "peer_port": info.peer.port(),
            "protocol": info.protocol().term().0,
            "auth_mechanism": info.auth_mechanism,
            "connected_at": base.queue_time().steady_to_wall(info.opened_ms),
            "channel_max": info.announced_channel_max(), "frame_max": info.frame_max,
            "timeout": info.heartbeat_s, "user_provided_name": info.client_name,
            "client_properties": client_properties(base, info),
        });
        for (name, fact) in info.details().facts {
            headers[name] = fact.into();
        }
        headers
    });
}

pub(super) fn connection_closed(base: &Base, info: &ConnectionInfo) {
    if base.events().is_on() {
        let open = Vec::from_iter(info.flows.lock().keys().copied());
        open.into_iter()
            .for_each(|number| channel_closed(base, info, number));
    }
    emit(base, info, "connection.closed", || {
        json!({
            "name": info.name, "node": base.name(), "pid": pid(base.name(), info.id, 0),
            "user_provided_name": info.client_name,
            "client_properties": client_properties(base, info),
        })
    });
}

pub(super) fn channel_created(base: &Base, info: &ConnectionInfo, number: u16) {
    emit(base, info, "channel.created", || {
        json!({
            "name": format!("{} ({number})", info.name), "number": number,
            "pid": pid(base.name(), info.id, number), "connection": pid(base.name(), info.id, 0),
            "user": info.user, BY: info.user, "vhost": info.vhost,
        })
    });
}

/// The channel's consumers have been deleted before.
pub(super) fn channel_closed(base: &Base, info: &ConnectionInfo, number: u16) {
    let headers =
        || json!({"pid": pid(base.name(), info.id, number), BY: info.user, "consumer_count": 0});
    emit(base, info, "channel.closed", headers);
}

fn consumer(client: &ClientSession, channel: u16, tag: &[u8], queue: &QueueInfo) -> Value {
    json!({
        "consumer_tag": String::from_utf8_lossy(tag), "queue": queue.name, "vhost": queue.vhost,
        "channel": pid(client.base.name(), client.id, channel), BY: client.principal.user,
    })
}

pub(super) fn consumer_created(
    client: &ClientSession,
    channel: u16,
    tag: &[u8],
    queue: &QueueInfo,
    request: &Subscribe<'_>,
    prefetch: u32,
) {
    client.base.events().emit("consumer.created", || {
        let mut headers = consumer(client, channel, tag, queue);
        headers["ack_required"] = (!request.no_ack).into();
        headers["exclusive"] = request.exclusive.into();
        headers["prefetch_count"] = prefetch.into();
        headers["arguments"] = client.base.events().format.table(request.arguments);
        headers
    });
}

pub(super) fn consumer_deleted(
    client: &ClientSession,
    channel: u16,
    tag: &[u8],
    queue: &QueueInfo,
) {
    let headers = || consumer(client, channel, tag, queue);
    client.base.events().emit("consumer.deleted", headers);
}
