//! Creates a route on the broker: its policies, queues, exchanges, shovels and federation links.

use leveret_amqp_codec::method::{ExchangeBind, ExchangeDeclare, QueueDeclare};
use leveret_amqp_codec::{FieldTable, FieldValue};
use leveret_client::amqp::Closed;
use serde_json::{Value, json};

use super::Context;
use super::connection::{Connection, Result};
use super::methods::{bind, short};
use super::rules::{Precedence, Rules};
use super::topology::{
    Address, Entry, Inlet, KEY, Kind, LONG_MS, Outlet, QueueIndex, Stage, Topology, UPSTREAM_VHOST,
    VHOST, queue_name,
};
use crate::checks::{Period, PolicyChange};
use crate::operator::ctl;

/// Declares `route`, and waits until its shovels and links collect messages. Idempotent.
pub(super) async fn route(cx: &Context, index: usize) -> Result<()> {
    let (topology, route) = (cx.topology(), &cx.topology().routes[index]);
    let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
    let entry = topology.route_address(index);
    if route.entry != Entry::Inlet {
        connection
            .call(exchange(&entry.exchange, "fanout", json!({})))
            .await?;
    }
    for id in route.queues() {
        let last = topology.queues[id].policies.len() - 1;
        set_policy(cx, id, if cx.world.has_faults_ended() { last } else { 0 }).await?;
        set_foreign_policy(cx, id).await?;
        bound_queue(&mut connection, topology, id).await?;
    }
    for id in route.queues() {
        movers(cx, &mut connection, id).await?;
    }
    if route.entry == Entry::Federated {
        federate_exchange(cx, &entry).await?;
    }
    connection.close().await?;
    let is_shovelled = |id: QueueIndex| topology.queues[id].inlet == Inlet::Shovel;
    if route.entry == Entry::Federated || route.queues().any(is_shovelled) {
        await_all_nodes(cx).await;
    }
    Ok(())
}

/// A probe shows a mover's binding on one node. The others can lag by a metadata lease.
async fn await_all_nodes(cx: &Context) {
    if !cx.world.is_standalone() {
        cx.world.sleep(1000).await;
    }
}

/// Declares a queue with its inlet, and binds it to its route. Idempotent.
pub(super) async fn bound_queue(
    connection: &mut Connection,
    topology: &Topology,
    id: QueueIndex,
) -> Result<()> {
    connection.call(queue(topology, id)).await?;
    inlet(connection, topology, id).await?;
    let (route, chain) = topology.locate(id);
    if id != chain.start || topology.routes[route].entry == Entry::Inlet {
        return Ok(());
    }
    let (entry, inlet) = (topology.route_address(route), topology.inlet_address(id));
    let bound = if inlet.exchange.is_empty() {
        connection.call(bind(&inlet.key, &entry.exchange)).await
    } else {
        let bind = ExchangeBind {
            destination: short(&inlet.exchange),
            source: short(&entry.exchange),
            ..Default::default()
        };
        connection.call(bind).await
    };
    bound.map(drop)
}

/// Declares the upstream exchange of a federated route, and waits until the link reads it.
pub(super) async fn upstream(cx: &Context, route: usize) -> Result<()> {
    let entry = cx.topology().route_address(route);
    let mut connection = Connection::open(cx, cx.any_node(), UPSTREAM_VHOST).await?;
    connection
        .call(exchange(&entry.exchange, "fanout", json!({})))
        .await?;
    await_binding(cx, &mut connection, &entry).await?;
    await_all_nodes(cx).await;
    connection.close().await
}

/// Handles a queue or exchange of `route` that a client did not find.
pub(super) async fn repair(cx: &Context, index: usize, symptom: &Closed) {
    let (topology, route) = (cx.topology(), &cx.topology().routes[index]);
    if !route.queues().any(|id| may_be_forgotten(cx, id)) {
        // `lifetimes` declares again what a client or a rule has deleted.
        let is_absent = |it: &Period| topology.route_of(it.stage) == index;
        let may_end = route.queues().any(|id| topology.queues[id].may_end());
        if !may_end && !cx.history().absences.iter().any(is_absent) {
            cx.world.fail(
                "a declared queue or binding is missing",
                format!("route {index}: {symptom}"),
            );
        }
        return;
    }
    let started_ms = cx.now();
    let Some(whole_ms) = cx.workload.whole_routes.borrow_mut().remove(&index) else {
        return cx.world.sleep(200).await;
    };
    while self::route(cx, index).await.is_err() {
        cx.world.sleep(200).await;
    }
    for id in route.queues().filter(|&id| may_be_forgotten(cx, id)) {
        note_loss(cx, id, whole_ms);
    }
    let mut whole_routes = cx.workload.whole_routes.borrow_mut();
    whole_routes.insert(index, started_ms);
}

/// Whether a node may have forgotten the queue when it restarted.
pub(super) fn may_be_forgotten(cx: &Context, id: QueueIndex) -> bool {
    cx.may_have_lost_metadata(cx.topology().queues[id].kind != Kind::NonDurable)
}

/// Records that a queue, which is declared now, may have been missing since a restart after `whole_ms`.
pub(super) fn note_loss(cx: &Context, id: QueueIndex, whole_ms: u64) {
    if let Some(from_ms) = cx.world.first_exit_since(whole_ms) {
        let period = Period::open(&mut cx.history().absences, Stage::Queue(id), from_ms);
        super::lifetimes::end_absence(cx, id, period, from_ms);
    }
}

async fn command(cx: &Context, args: &[&str]) -> Result<()> {
    let output = ctl(&cx.world, cx.any_node(), args).await;
    output
        .map(drop)
        .map_err(|error| Closed::Lost(format!("{args:?}: {error}")))
}

/// The policy keys that give a queue these rules.
fn rule_keys(topology: &Topology, id: QueueIndex, rules: &Rules) -> Value {
    let queue = &topology.queues[id];
    let mut keys = rules.keys(queue.is_stream(), &topology.next_address(id));
    if queue.keeps_routing_keys
        && let Some(keys) = keys.as_object_mut()
    {
        keys.remove("dead-letter-routing-key");
    }
    keys
}

/// Sets the queue's policy with the index `policy`.
pub(super) async fn set_policy(cx: &Context, id: QueueIndex, policy: usize) -> Result<()> {
    let (topology, queue, name) = (cx.topology(), &cx.topology().queues[id], queue_name(id));
    let mut keys = rule_keys(topology, id, &queue.policies[policy]);
    if queue.has_window {
        keys["deduplication-window"] = json!(LONG_MS);
    }
    if let Some(upstream) = upstream_of(topology, id) {
        keys["federation-upstream"] = json!(queue_name(upstream));
    }
    if keys == json!({}) {
        if queue.policies.len() == 1 {
            return Ok(());
        }
        // A policy needs a key. This one has no effect without a window.
        keys["deduplication-size"] = json!(1_000_000);
    }
    let change = cx.history().policy_changes.len();
    cx.history().policy_changes.push(PolicyChange {
        queue: id,
        policy,
        requested_ms: cx.now(),
        reply: None,
    });
    let (pattern, keys) = (format!("^{name}$"), keys.to_string());
    let args = ["set_policy", &name, &pattern, &keys, "--apply-to", "queues"];
    let result = command(cx, &args).await;
    cx.history().policy_changes[change].reply = Some((cx.now(), result.is_ok()));
    result
}

/// Sets a retention policy for streams that also matches the queue, and must leave it alone.
async fn set_foreign_policy(cx: &Context, id: QueueIndex) -> Result<()> {
    let queue = &cx.topology().queues[id];
    if !queue.has_foreign_policy || queue.precedence != Precedence::Policy {
        return Ok(());
    }
    let (name, pattern) = (format!("retention{id}"), format!("^{}$", queue_name(id)));
    let keys = json!({"max-age": "7D", "max-length-bytes": 100}).to_string();
    command(
        cx,
        &["set_policy", &name, &pattern, &keys, "--priority", "9"],
    )
    .await
}

fn upstream_of(topology: &Topology, id: QueueIndex) -> Option<QueueIndex> {
    match (topology.fed_by(id), topology.queues[id].outlet) {
        (Some(Outlet::Federation { .. }), _) => Some(id - 1),
        (_, Some(Outlet::Federation { both_ways: true })) => Some(id + 1),
        _ => None,
    }
}

fn table(prefix: &str, keys: &Value) -> FieldTable {
    let field = |(key, value): (&String, &Value)| {
        let value = value
            .as_str()
            .map(FieldValue::from)
            .or(value.as_i64().map(FieldValue::from))
            .or(value.as_f64().map(FieldValue::Double));
        (
            short(&format!("{prefix}{key}")),
            value.expect("a text or a number"),
        )
    };
    keys.as_object().into_iter().flatten().map(field).collect()
}

fn queue(topology: &Topology, id: QueueIndex) -> QueueDeclare {
    let queue = &topology.queues[id];
    let keys = rule_keys(topology, id, &queue.arguments);
    let mut arguments = table("x-", &keys);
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
    if queue.has_priorities && !queue.has_built_in_priorities {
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
        auto_delete: queue.is_auto_delete,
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

async fn inlet(connection: &mut Connection, topology: &Topology, id: QueueIndex) -> Result<()> {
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

async fn movers(cx: &Context, connection: &mut Connection, id: QueueIndex) -> Result<()> {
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
        // A shovel that starts at the end would miss the first messages of a new stream.
        if queue.is_stream() && (from_first || queue.may_end()) {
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
            // The shovel may still retry messages of a deleted stream, for which only the final
            // checks make room. They also require every message of the new stream.
            if queue.may_end() && cx.world.has_faults_ended() {
                break;
            }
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
