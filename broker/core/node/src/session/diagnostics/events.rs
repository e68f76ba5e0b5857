//! The events of logins, connections, channels and consumers, for the event exchange.
//!
//! The connection that serves an HTTP request has none.

use leveret_stats::{Cell, ConsumerReport, Form, ListedConsumer, ProtocolName, pid};
use leveret_topology::QueueInfo;
use serde_json::{Value, json};

use crate::base::event_backlog::host;
use crate::session::{ClientSession, Peer, Subscribe};
use crate::{Base, ConnectionInfo};

/// `error` is the reason for a refusal.
pub(in crate::session) fn login(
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
            "connection_name": peer.name(), "protocol": protocol.term().0,
            "connection_type": if peer.within { "direct" } else { "network" },
            "host": host(peer.local.ip()), "peer_host": host(peer.peer.ip()),
            "peer_port": peer.peer.port(),
        })
    });
}

fn connection(base: &Base, info: &ConnectionInfo, key: &'static str, form: Form) {
    let events = base.events();
    if !info.for_http {
        let report = || base.connection_report(info, None);
        events.emit(key, || events.format.headers(&report(), form));
    }
}

pub(in crate::session) fn connection_created(base: &Base, info: &ConnectionInfo) {
    connection(base, info, "connection.created", Form::Created);
}

pub(in crate::session) fn connection_closed(base: &Base, info: &ConnectionInfo) {
    if base.events().is_on() {
        let open = Vec::from_iter(info.flows.lock().keys().copied());
        open.into_iter()
            .for_each(|number| channel_closed(base, info, number));
    }
    connection(base, info, "connection.closed", Form::Event);
}

fn channel(base: &Base, info: &ConnectionInfo, number: u16, key: &'static str, form: Form) {
    let events = base.events();
    if !info.for_http {
        let report = || base.unused_channel_report(info, number);
        events.emit(key, || events.format.headers(&report(), form));
    }
}

pub(in crate::session) fn channel_created(base: &Base, info: &ConnectionInfo, number: u16) {
    channel(base, info, number, "channel.created", Form::Created);
}

/// The channel's consumers have been deleted before.
pub(in crate::session) fn channel_closed(base: &Base, info: &ConnectionInfo, number: u16) {
    channel(base, info, number, "channel.closed", Form::Event);
}

/// `settings` is a report without the consumer's tag and queue.
fn consumer(
    client: &ClientSession,
    channel: u16,
    tag: &[u8],
    queue: &QueueInfo,
    settings: ConsumerReport,
    form: Form,
) -> Value {
    let report = ConsumerReport {
        tag: String::from_utf8_lossy(tag).into_owned(),
        queue: queue.name.to_string(),
        ..settings
    };
    let listed = ListedConsumer {
        report: &report,
        queue: Some(queue),
        vhost: &queue.vhost,
        user: &client.principal.user,
        channel_pid: Some(pid(client.base.name(), client.id, channel)),
    };
    client.base.events().format.headers(&listed, form)
}

pub(in crate::session) fn consumer_created(
    client: &ClientSession,
    channel: u16,
    tag: &[u8],
    queue: &QueueInfo,
    request: &Subscribe<'_>,
    prefetch: u32,
) {
    client.base.events().emit("consumer.created", || {
        let settings = ConsumerReport {
            ack_required: !request.no_ack,
            exclusive: request.exclusive,
            prefetch_count: prefetch,
            arguments: Some(Cell::Table(request.arguments.clone().into())),
            ..ConsumerReport::default()
        };
        consumer(client, channel, tag, queue, settings, Form::Created)
    });
}

pub(in crate::session) fn consumer_deleted(
    client: &ClientSession,
    channel: u16,
    tag: &[u8],
    queue: &QueueInfo,
) {
    client.base.events().emit("consumer.deleted", || {
        let settings = ConsumerReport::default();
        consumer(client, channel, tag, queue, settings, Form::Event)
    });
}
