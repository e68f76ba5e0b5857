//! The events of logins, connections, channels and consumers, for the event exchange.
//!
//! The connection that serves an HTTP request has none.

use std::net::{IpAddr, SocketAddr};

use leveret_node::events::{BY, pid, terms};
use leveret_node::{ConnectionInfo, Node};
use leveret_protocol::method::BasicConsume;
use leveret_topology::{QueueInfo, arguments_from_json};
use serde_json::{Value, json};

use crate::connection::{Core, Peer};

const PROTOCOL: &str = "{0,9,1}";

/// An IP address as an Erlang tuple.
fn host(address: SocketAddr) -> String {
    let parts = match address.ip().to_canonical() {
        IpAddr::V4(ip) => ip.octets().map(|part| part.to_string()).join(","),
        IpAddr::V6(ip) => ip.segments().map(|part| part.to_string()).join(","),
    };
    format!("{{{parts}}}")
}

fn client_properties(info: &ConnectionInfo) -> Option<Value> {
    let fields = serde_json::from_str(&info.client_properties).ok()?;
    Some(terms(arguments_from_json(&fields).ok()?.as_table()))
}

/// `error` is the reason for a refusal.
pub(crate) fn login(node: &Node, peer: &Peer, mechanism: &str, user: &str, error: Option<&str>) {
    let key = match error {
        _ if peer.for_http => return,
        None => "user.authentication.success",
        Some(_) => "user.authentication.failure",
    };
    node.events().emit(key, || {
        json!({
            "name": user, "error": error, "auth_mechanism": mechanism, "ssl": peer.tls,
            "connection_name": peer.name(), "protocol": PROTOCOL, "host": host(peer.local),
            "connection_type": if peer.within { "direct" } else { "network" },
            "peer_host": host(peer.peer), "peer_port": peer.peer.port(),
        })
    });
}

fn emit(node: &Node, info: &ConnectionInfo, key: &'static str, headers: impl FnOnce() -> Value) {
    if !info.for_http {
        node.events().emit(key, headers);
    }
}

pub(crate) fn connection_created(node: &Node, info: &ConnectionInfo) {
    emit(node, info, "connection.created", || {
        json!({
            "name": info.name, "node": node.name(), "pid": pid(node.name(), info.id, 0),
            "user": info.user, BY: info.user, "vhost": info.vhost, "type": "network",
            "host": host(info.local), "port": info.local.port(), "ssl": info.tls,
            "peer_host": host(info.peer), "peer_port": info.peer.port(), "protocol": PROTOCOL,
            "auth_mechanism": info.auth_mechanism, "connected_at": info.opened_ms,
            "channel_max": info.channel_max, "frame_max": info.frame_max,
            "timeout": info.heartbeat_s, "user_provided_name": info.client_name,
            "client_properties": client_properties(info),
        })
    });
}

pub(crate) fn connection_closed(node: &Node, info: &ConnectionInfo) {
    if node.events().is_on() {
        let open = Vec::from_iter(info.flows.lock().keys().copied());
        open.into_iter()
            .for_each(|number| channel_closed(node, info, number));
    }
    emit(node, info, "connection.closed", || {
        json!({
            "name": info.name, "node": node.name(), "pid": pid(node.name(), info.id, 0),
            "user_provided_name": info.client_name, "client_properties": client_properties(info),
        })
    });
}

pub(crate) fn channel_created(node: &Node, info: &ConnectionInfo, number: u16) {
    emit(node, info, "channel.created", || {
        json!({
            "name": format!("{} ({number})", info.name), "number": number,
            "pid": pid(node.name(), info.id, number), "connection": pid(node.name(), info.id, 0),
            "user": info.user, BY: info.user, "vhost": info.vhost,
        })
    });
}

/// The channel's consumers have been deleted before.
pub(crate) fn channel_closed(node: &Node, info: &ConnectionInfo, number: u16) {
    let headers =
        || json!({"pid": pid(node.name(), info.id, number), BY: info.user, "consumer_count": 0});
    emit(node, info, "channel.closed", headers);
}

fn consumer(core: &Core, channel: u16, tag: &[u8], queue: &QueueInfo) -> Value {
    json!({
        "consumer_tag": String::from_utf8_lossy(tag), "queue": queue.name, "vhost": queue.vhost,
        "channel": pid(core.node.name(), core.id, channel), BY: core.session.user,
    })
}

pub(crate) fn consumer_created(
    core: &Core,
    channel: u16,
    tag: &[u8],
    queue: &QueueInfo,
    method: &BasicConsume,
    prefetch: u32,
) {
    core.node.events().emit("consumer.created", || {
        let mut headers = consumer(core, channel, tag, queue);
        headers["ack_required"] = (!method.no_ack).into();
        headers["exclusive"] = method.exclusive.into();
        headers["prefetch_count"] = prefetch.into();
        headers["arguments"] = terms(&method.arguments);
        headers
    });
}

pub(crate) fn consumer_deleted(core: &Core, channel: u16, tag: &[u8], queue: &QueueInfo) {
    let headers = || consumer(core, channel, tag, queue);
    core.node.events().emit("consumer.deleted", headers);
}
