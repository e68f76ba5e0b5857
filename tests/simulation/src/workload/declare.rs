//! Creates a route on the broker: its policies, queues, exchanges, shovels and federation links.

use leveret_client::amqp::Closed;
use leveret_protocol::method::{ExchangeBind, ExchangeDeclare, QueueDeclare};
use leveret_protocol::{FieldTable, FieldValue};
use serde_json::{Value, json};

use super::Context;
use super::connection::{Connection, Result};
use super::methods::{bind, short};
use super::topology::{
    Address, Entry, Inlet, KEY, Kind, LONG_MS, Limit, Outlet, Overflow, QueueId, Topology,
    UPSTREAM_VHOST, VHOST, queue_name,
};
use crate::checks::Gap;
use crate::operator::ctl;

/// Declares `route`, and waits until its shovels and links collect messages. Idempotent.
pub(super) async fn route(cx: &Context, index: usize) -> Result<()> {
    let (topology, route) = (cx.topology(), &cx.topology().routes[index]);
    let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
    for id in route.queues() {
        set_policy(cx, id, 1).await?;
        connection.call(queue(topology, id)).await?;
        inlet(&mut connection, topology, id).await?;
    }
    let entry = topology.route_address(index);
    if route.entry != Entry::Inlet {
        connection
            .call(exchange(&entry.exchange, "fanout", json!({})))
            .await?;
        for chain in &route.chains {
            let inlet = topology.inlet_address(chain.start);
            if inlet.exchange.is_empty() {
                connection.call(bind(&inlet.key, &entry.exchange)).await?;
            } else {
                let (destination, source) = (short(&inlet.exchange), short(&entry.exchange));
                connection
                    .call(ExchangeBind {
                        destination,
                        source,
                        ..Default::default()
                    })
                    .await?;
            }
        }
    }
    for id in route.queues() {
        movers(cx, &mut connection, id).await?;
    }
    if route.entry == Entry::Federated {
        federate_exchange(cx, &entry).await?;
    }
    connection.close().await?;
    let is_shovelled = |id: QueueId| topology.queues[id].inlet == Inlet::Shovel;
    let is_probed = route.entry == Entry::Federated || route.queues().any(is_shovelled);
    if is_probed && !cx.world.is_standalone() {
        // A probe shows a mover's binding on one node. The others can lag by a metadata lease.
        cx.world.sleep(1000).await;
    }
    Ok(())
}

/// Handles a queue or exchange of `route` that a client did not find.
pub(super) async fn repair(cx: &Context, index: usize, symptom: &Closed) {
    let queues = Vec::from_iter(cx.topology().routes[index].queues());
    let is_durable = queues
        .iter()
        .all(|&id| cx.topology().queues[id].kind != Kind::NonDurable);
    if !cx.may_have_lost_metadata(is_durable) {
        return cx.world.fail(
            "a declared queue or binding is missing",
            format!("route {index}: {symptom}"),
        );
    }
    if !cx.workload.repairs.borrow_mut().insert(index) {
        return cx.world.sleep(200).await;
    }
    while route(cx, index).await.is_err() {
        cx.world.sleep(200).await;
    }
    cx.workload.repairs.borrow_mut().remove(&index);
    let is_affected = |&id: &QueueId| {
        cx.may_have_lost_metadata(cx.topology().queues[id].kind != Kind::NonDurable)
    };
    for queue in queues.into_iter().filter(is_affected) {
        cx.history().gaps.push(Gap {
            queue,
            until_ms: cx.now(),
        });
    }
}

async fn command(cx: &Context, args: &[&str]) -> Result<()> {
    let output = ctl(&cx.world, cx.any_node(), args).await;
    output
        .map(drop)
        .map_err(|error| Closed::Lost(format!("{args:?}: {error}")))
}

/// Sets the policy of a queue, with its TTL and length limit multiplied by `scale`.
pub(super) async fn set_policy(cx: &Context, id: QueueId, scale: u64) -> Result<()> {
    let (topology, queue) = (cx.topology(), &cx.topology().queues[id]);
    let mut policy = if queue.uses_policy {
        settings(topology, id, scale)
    } else {
        json!({})
    };
    if queue.has_window {
        policy["deduplication-window"] = json!(LONG_MS);
    }
    if let Some(upstream) = upstream_of(topology, id) {
        policy["federation-upstream"] = json!(queue_name(upstream));
    }
    if policy == json!({}) {
        return Ok(());
    }
    let name = queue_name(id);
    command(
        cx,
        &[
            "set_policy",
            &name,
            &format!("^{name}$"),
            &policy.to_string(),
            "--apply-to",
            "queues",
        ],
    )
    .await
}

fn upstream_of(topology: &Topology, id: QueueId) -> Option<QueueId> {
    match (topology.fed_by(id), topology.queues[id].outlet) {
        (Some(Outlet::Federation { .. }), _) => Some(id - 1),
        (_, Some(Outlet::Federation { both_ways: true })) => Some(id + 1),
        _ => None,
    }
}

/// The settings that can be policy keys or, with the prefix `x-`, arguments.
fn settings(topology: &Topology, id: QueueId, scale: u64) -> Value {
    let (queue, mut keys) = (&topology.queues[id], json!({}));
    match queue.ttl_ms.map(|ms| ms * scale) {
        Some(ms) if queue.is_stream() => keys["max-age"] = json!(format!("{}s", ms / 1000)),
        Some(ms) => keys["message-ttl"] = json!(ms),
        None => {}
    }
    match queue.limit {
        Some(Limit::Messages(count)) => keys["max-length"] = json!(count * scale),
        Some(Limit::Bytes(count)) => keys["max-length-bytes"] = json!(count * scale),
        None => {}
    }
    match queue.overflow {
        Overflow::Reject => keys["overflow"] = json!("reject-publish"),
        Overflow::RejectToDeadLetters => keys["overflow"] = json!("reject-publish-dlx"),
        Overflow::DropHead => {}
    }
    if let Some(Outlet::DeadLetters { at_least_once }) = queue.outlet {
        let target = topology.inlet_address(id + 1);
        keys["dead-letter-exchange"] = json!(target.exchange);
        keys["dead-letter-routing-key"] = json!(target.key);
        if at_least_once {
            keys["dead-letter-strategy"] = json!("at-least-once");
        }
    }
    if let Some(limit) = queue.delivery_limit {
        keys["delivery-limit"] = json!(limit);
    }
    if let Some(ms) = queue.retry_ms {
        keys["delayed-retry-type"] = json!("all");
        keys["delayed-retry-min"] = json!(ms);
        keys["delayed-retry-max"] = json!(2 * ms);
    }
    if queue.has_long_timers {
        keys["expires"] = json!(LONG_MS);
        keys["consumer-timeout"] = json!(LONG_MS);
    }
    keys
}

fn table(prefix: &str, keys: &Value) -> FieldTable {
    let field = |(key, value): (&String, &Value)| {
        let value = value
            .as_str()
            .map(FieldValue::from)
            .or(value.as_i64().map(FieldValue::from));
        (
            short(&format!("{prefix}{key}")),
            value.expect("a text or an integer"),
        )
    };
    keys.as_object().into_iter().flatten().map(field).collect()
}

fn queue(topology: &Topology, id: QueueId) -> QueueDeclare {
    let queue = &topology.queues[id];
    let mut arguments = match queue.uses_policy {
        true => FieldTable::new(),
        false => table("x-", &settings(topology, id, 1)),
    };
    match queue.kind {
        Kind::Quorum => arguments.insert("x-queue-type", "quorum"),
        Kind::Stream => arguments.insert("x-queue-type", "stream"),
        Kind::Classic | Kind::NonDurable => {}
    }
    if matches!(queue.kind, Kind::Quorum) && !arguments.contains("x-delivery-limit") {
        // The checks do not expect RabbitMQ 4's default limit. A policy's limit still applies.
        arguments.insert("x-delivery-limit", -1);
    }
    if let Some(count) = queue.replicas {
        let key = if queue.is_stream() {
            "x-initial-cluster-size"
        } else {
            "x-quorum-initial-group-size"
        };
        arguments.insert(key, count as i64);
    }
    if queue.has_priorities {
        arguments.insert("x-max-priority", 3);
    }
    if queue.has_single_active_consumer {
        arguments.insert("x-single-active-consumer", true);
    }
    if queue.has_unique_headers {
        arguments.insert("x-message-deduplication", true);
    }
    QueueDeclare {
        queue: short(&queue_name(id)),
        durable: queue.kind != Kind::NonDurable,
        arguments,
        ..Default::default()
    }
}

fn exchange(name: &str, kind: &str, arguments: Value) -> ExchangeDeclare {
    ExchangeDeclare {
        exchange: short(name),
        kind: short(kind),
        durable: true,
        arguments: table("", &arguments),
        ..Default::default()
    }
}

async fn inlet(connection: &mut Connection, topology: &Topology, id: QueueId) -> Result<()> {
    let mut name = topology.inlet_address(id).exchange;
    let (kind, arguments) = match topology.queues[id].inlet {
        Inlet::DefaultExchange => return Ok(()),
        Inlet::Shovel => {
            return connection
                .call(exchange(&name, "direct", json!({})))
                .await
                .map(drop);
        }
        Inlet::Exchange(kind) => (kind, json!({})),
        Inlet::Delayed => ("x-delayed-message", json!({"x-delayed-type": "direct"})),
        Inlet::Deduplicating => (
            "x-message-deduplication",
            json!({"x-cache-size": 100_000, "x-cache-ttl": LONG_MS}),
        ),
        Inlet::Alternate => {
            let alternate = format!("{name}.alternate");
            connection
                .call(exchange(
                    &name,
                    "direct",
                    json!({"alternate-exchange": alternate}),
                ))
                .await?;
            name = alternate;
            ("fanout", json!({}))
        }
    };
    connection.call(exchange(&name, kind, arguments)).await?;
    connection
        .call(bind(&queue_name(id), &name))
        .await
        .map(drop)
}

async fn movers(cx: &Context, connection: &mut Connection, id: QueueId) -> Result<()> {
    let (topology, queue, name) = (cx.topology(), &cx.topology().queues[id], queue_name(id));
    if queue.inlet == Inlet::Shovel {
        let source = topology.inlet_address(id);
        let keys = json!({"src-exchange": source.exchange, "src-exchange-key": KEY});
        shovel(
            cx,
            &source.exchange,
            keys,
            Address::queue(name.clone()),
            queue.mover_prefetch,
        )
        .await?;
        await_binding(cx, connection, &source).await?;
    }
    if let Some(Outlet::Shovel { from_first }) = queue.outlet {
        let mut keys = json!({"src-queue": name, "src-predeclared": true});
        if queue.is_stream() && from_first {
            keys["src-consumer-args"] = json!({"x-stream-offset": "first"});
        }
        shovel(
            cx,
            &name,
            keys,
            topology.inlet_address(id + 1),
            queue.mover_prefetch,
        )
        .await?;
        let deadline = cx.deadline();
        while queue.is_stream() && connection.counts(&name).await?.consumer_count == 0 {
            deadline
                .pause(format!("the shovel from {name} does not start"))
                .await;
        }
    }
    if let Some(upstream) = upstream_of(topology, id).map(queue_name) {
        let keys = json!({"uri": "amqp://", "queue": upstream, "reconnect-delay": 1, "prefetch-count": queue.mover_prefetch});
        command(
            cx,
            &[
                "set_parameter",
                "federation-upstream",
                &upstream,
                &keys.to_string(),
            ],
        )
        .await?;
    }
    Ok(())
}

async fn shovel(
    cx: &Context,
    name: &str,
    mut keys: Value,
    to: Address,
    prefetch: u64,
) -> Result<()> {
    keys["src-uri"] = json!("amqp://");
    keys["dest-uri"] = json!("amqp://");
    keys["src-prefetch-count"] = json!(prefetch);
    keys["reconnect-delay"] = json!(1);
    if to.exchange.is_empty() {
        keys["dest-queue"] = json!(to.key);
        keys["dest-predeclared"] = json!(true);
    } else {
        keys["dest-exchange"] = json!(to.exchange);
        keys["dest-exchange-key"] = json!(to.key);
    }
    command(cx, &["set_parameter", "shovel", name, &keys.to_string()]).await
}

async fn federate_exchange(cx: &Context, entry: &Address) -> Result<()> {
    let name = &entry.exchange;
    command(cx, &["add_vhost", UPSTREAM_VHOST]).await?;
    command(
        cx,
        &[
            "set_permissions",
            "-p",
            UPSTREAM_VHOST,
            "guest",
            ".*",
            ".*",
            ".*",
        ],
    )
    .await?;
    let mut connection = Connection::open(cx, cx.any_node(), UPSTREAM_VHOST).await?;
    connection.call(exchange(name, "fanout", json!({}))).await?;
    let upstream = json!({"uri": format!("amqp:///{UPSTREAM_VHOST}"), "reconnect-delay": 1});
    command(
        cx,
        &[
            "set_parameter",
            "federation-upstream",
            name,
            &upstream.to_string(),
        ],
    )
    .await?;
    let policy = json!({"federation-upstream": name}).to_string();
    command(
        cx,
        &[
            "set_policy",
            name,
            &format!("^{name}$"),
            &policy,
            "--apply-to",
            "exchanges",
        ],
    )
    .await?;
    await_binding(cx, &mut connection, entry).await?;
    connection.close().await
}

/// Waits until a shovel or link has bound its own queue to `source`.
async fn await_binding(cx: &Context, connection: &mut Connection, source: &Address) -> Result<()> {
    let deadline = cx.deadline();
    while connection.probe(source).await? != Some(true) {
        deadline
            .pause(format!("no shovel or link reads {}", source.exchange))
            .await;
    }
    Ok(())
}
