//! Health checks: 200 while all is well, else 503 with the reason.

use std::time::Duration;

use leveret_amqp_codec::method::{BasicAck, BasicGet, BasicPublish, Method, QueueDeclare};
use leveret_amqp_codec::{BasicProperties, ShortStr};
use leveret_stats::{ListenerReport, NodeReport};
use leveret_topology::{Permission, Resource};
use serde_json::{Map, Value, json};

use super::amqp::{refused_in_full, short};
use crate::amqp::{Channel, Closed};
use crate::api::Api;
use crate::call::Call;
use crate::checks;
use crate::pattern::Pattern;
use crate::reply::{Failure, Reply, Result};

fn ok() -> Result {
    Ok(Reply::Json(json!({"status": "ok"})))
}

fn failed(reason: &str, more: Value) -> Result {
    let mut body = Map::new();
    body.insert("status".to_owned(), json!("failed"));
    body.insert("reason".to_owned(), json!(reason));
    if let Value::Object(more) = more {
        body.extend(more);
    }
    Ok(Reply::Status(503, Value::Object(body)))
}

/// This node's report.
fn this(call: &Call) -> NodeReport {
    call.api.node.report()
}

fn alarms_of<'n>(nodes: impl IntoIterator<Item = &'n NodeReport>) -> Vec<Value> {
    let on = checks::alarms(nodes).into_iter();
    on.map(|(node, resource)| json!({"node": node, "resource": resource}))
        .collect()
}

pub fn alarms(call: &Call) -> Result {
    let on = alarms_of(&call.api.cluster.nodes());
    if on.is_empty() {
        ok()
    } else {
        failed(
            "There are alarms in effect in the cluster",
            json!({"alarms": on}),
        )
    }
}

pub fn local_alarms(call: &Call) -> Result {
    let on = alarms_of([&this(call)]);
    if on.is_empty() {
        ok()
    } else {
        failed(
            "There are alarms in effect on the node",
            json!({"alarms": on}),
        )
    }
}

/// Names no queue, because every user may ask.
pub(crate) fn damage(call: &Call) -> Result {
    let mut reports = call.api.cluster.damage(crate::subjects::Reach::Everywhere);
    reports.retain(|report| !report.is_healthy());
    let nodes = reports.iter().map(|report| {
        json!({
            "node": report.node, "losses": report.losses.len(),
            "lost_messages": report.lost_messages(), "waiting_messages": report.waiting_messages,
        })
    });
    if reports.is_empty() {
        ok()
    } else {
        failed(
            "Damaged data is lost or awaits repair. Run `leveret ctl check_damage`",
            json!({"nodes": nodes.collect::<Vec<_>>()}),
        )
    }
}

pub fn port(call: &Call) -> Result {
    let invalid = |_| Failure::bad_request("Invalid port");
    let port: i64 = call.param("port").parse().map_err(invalid)?;
    let ports = checks::ports(&this(call).listeners);
    if ports.iter().any(|p| i64::from(*p) == port) {
        Ok(Reply::Json(json!({"status": "ok", "port": port})))
    } else {
        failed(
            "No active listener",
            json!({"missing": port, "ports": ports}),
        )
    }
}

/// Checks that the node listens for each protocol of a comma-separated list.
pub fn protocol(call: &Call) -> Result {
    let wanted = Vec::from_iter(
        call.param("protocol")
            .split(',')
            .map(checks::protocol_meant),
    );
    let listeners = this(call).listeners;
    let protocols = checks::protocols(&listeners);
    let missing = wanted
        .iter()
        .filter(|name| !protocols.contains(&name.as_str()));
    let missing: std::collections::BTreeSet<&String> = missing.collect();
    if missing.is_empty() {
        let body = json!({"status": "ok", "protocol": wanted.join(","), "protocols": protocols});
        return Ok(Reply::Json(body));
    }
    let mode = call.api.mode();
    let missing = match &wanted[..] {
        [only] if !mode.lists_missing_protocols => json!(only),
        _ => json!(missing),
    };
    failed(
        "No active listener",
        json!({"missing": missing, "protocols": protocols}),
    )
}

pub fn certificates(call: &Call) -> Result {
    let number: u64 = call
        .param("within")
        .parse()
        .map_err(|_| Failure::bad_request("Invalid expiration value."))?;
    let period_ms = checks::period_ms(number, call.param("unit")).ok_or_else(|| {
        let reason = "Time unit not recognised. Supported units: days, weeks, months, years.";
        Failure::bad_request(reason)
    })?;
    let until_ms = call.api.node.wall_ms().saturating_add(period_ms);
    let listeners = this(call).listeners;
    let expiring: Vec<Value> = checks::ending(call.api.node.certificate_ends(), until_ms)
        .into_iter()
        .map(|(port, file, ends_ms)| {
            let on: Vec<String> = ends_ms.map(crate::text::timestamp).into_iter().collect();
            let listener = listeners.iter().find(|l| l.address.port() == port);
            json!({
                "protocol": listener.map(|l| &l.protocol),
                "interface": listener.map(|l| l.address.ip().to_canonical()),
                "node": call.api.node.name(), "port": port, "certfile": file,
                "certfile_expires_on": on,
            })
        })
        .collect();
    if expiring.is_empty() {
        ok()
    } else {
        failed("Certificates expiring", json!({"expired": expiring}))
    }
}

/// A virtual host has no process or store of its own, so it runs whenever its node answers. Bitnami's
/// chart uses this check as its liveness probe, so it must pass in a minority.
pub fn virtual_hosts(_: &Call) -> Result {
    ok()
}

/// The check at a route's path, if it is one that needs no login. Kubernetes probes and load
/// balancers send none.
pub fn probe(path: &str) -> Option<fn(&Api) -> Result> {
    let check: fn(&Api) -> Result = match path.strip_prefix("/health/checks/")? {
        "below-node-connection-limit" => |api| has_room(api, &api.node.report()),
        "is-in-service" => |api| is_in_service(&api.node.report()),
        "ready-to-serve-clients" => is_ready,
        "reached-target-cluster-size" => |api| has_target_size(api, false),
        _ => return None,
    };
    Some(check)
}

pub(crate) fn connection_limit(call: &Call) -> Result {
    has_room(&call.api, &this(call))
}

fn has_room(api: &Api, node: &NodeReport) -> Result {
    if let Some(reason) = api.node.reached_limit() {
        return failed(reason, Value::Null);
    }
    if node
        .connection_max
        .is_none_or(|most| node.connections < most)
    {
        ok()
    } else {
        failed("node connection limit is reached", Value::Null)
    }
}

/// A queue as a failed check lists it.
pub fn queue_at_risk(queue: &leveret_topology::QueueInfo) -> Value {
    json!({
        "name": queue.name, "virtual_host": queue.vhost, "type": queue.kind.as_str(),
        "readable_name": format!("queue '{}' in vhost '{}'", queue.name, queue.vhost),
        "group": queue.group,
    })
}

/// Names only the queues of the caller's virtual hosts, because every user may ask.
pub(crate) fn quorum_critical(call: &Call) -> Result {
    const LISTED_QUEUES_MAX: usize = 100;
    if call.api.cluster.member_names().len() <= 1 {
        let body = json!({"status": "ok", "reason": "single node cluster"});
        return Ok(Reply::Json(body));
    }
    let Some((reason, groups)) = call.api.node.stop_obstacle() else {
        return ok();
    };
    let topology = call.topology();
    let vhosts = call.visible(&topology)?.into_iter();
    let queues: Vec<Value> = vhosts
        .flat_map(|vhost| vhost.unsorted_queues())
        .filter(|queue| groups.as_ref().is_none_or(|ids| ids.contains(&queue.group)))
        .take(LISTED_QUEUES_MAX)
        .map(|queue| queue_at_risk(queue))
        .collect();
    failed(
        "There are quorum queues that would lose their quorum if the target node is shut down",
        json!({"queues": queues, "message": reason}),
    )
}

pub(crate) fn in_service(call: &Call) -> Result {
    is_in_service(&this(call))
}

fn is_in_service(node: &NodeReport) -> Result {
    if node.alarms.minority {
        return failed(
            "the node cannot reach a majority of its cluster",
            Value::Null,
        );
    }
    if !node.maintenance {
        ok()
    } else {
        failed("the node is in maintenance mode", Value::Null)
    }
}

/// Checks that the node is in service, listening, and below its connection limit.
pub(crate) fn ready(call: &Call) -> Result {
    is_ready(&call.api)
}

fn is_ready(api: &Api) -> Result {
    let node = &api.node.report();
    let serves_clients = |listener: &ListenerReport| {
        ["amqp", "mqtt", "stomp", "stream"]
            .iter()
            .any(|name| listener.protocol.contains(name))
    };
    match is_in_service(node)? {
        failed @ Reply::Status(..) => Ok(failed),
        // The listeners are suspended, or the node has just regained a majority and is about to
        // listen.
        _ if !node.listeners.iter().any(serves_clients) => {
            failed("the node does not listen for clients", Value::Null)
        }
        _ => has_room(api, node),
    }
}

pub(crate) fn cluster_size(call: &Call) -> Result {
    has_target_size(&call.api, true)
}

/// Whether the cluster has the configured number of members or, if none is configured, all members
/// run. `names_nodes` is false for a caller that has not logged in.
fn has_target_size(api: &Api, names_nodes: bool) -> Result {
    // As in RabbitMQ, members count while they are down. This is a startup probe, and a pod must
    // be able to restart while another one is missing.
    let members = api.cluster.member_names().len();
    let hint = api.config().discovery.target_size;
    let hint = hint.and_then(|size| usize::try_from(size).ok());
    if hint.is_some_and(|target| members >= target) {
        return ok();
    }
    let nodes = api.cluster.nodes();
    let down: Vec<&str> = nodes
        .iter()
        .filter(|node| !node.running)
        .map(|node| node.name.as_str())
        .collect();
    let online = nodes.len() - down.len();
    let target = hint.unwrap_or(nodes.len());
    if online >= target {
        return ok();
    }
    let mut more = json!({"online": online, "target": target});
    if names_nodes {
        more["missing"] = json!(down);
    }
    failed("nodes of the cluster are missing", more)
}

/// A node opens its HTTP listeners only after it has loaded its metadata.
pub fn metadata(_: &Call) -> Result {
    ok()
}

pub(crate) fn metadata_with_data(call: &Call) -> Result {
    if call.topology().vhosts().next().is_none() {
        return failed("the metadata is not there yet", Value::Null);
    }
    ok()
}

/// Checks that queues have leaders: those that match the path's pattern, or all.
pub(crate) fn leaders(call: &Call) -> Result {
    let mut queues: Vec<_> = {
        let topology = call.topology();
        let vhosts = call.visible(&topology)?;
        vhosts.into_iter().flat_map(|v| v.queues()).collect()
    };
    if let Some(pattern) = call.optional("pattern") {
        let invalid = || Failure::bad_request("the pattern is no regular expression");
        let pattern = Pattern::new(pattern, false).ok_or_else(invalid)?;
        pattern.retain(&mut queues, |queue| queue.name.as_str())?;
    }
    let mut led = rustc_hash::FxHashMap::default();
    let without: Vec<Value> = queues
        .iter()
        .filter(|queue| {
            let is_led = led
                .entry(queue.group)
                .or_insert_with(|| call.api.queues.place(queue).leader.is_some());
            !*is_led
        })
        .map(|queue| json!({"name": queue.name, "virtual_host": queue.vhost, "type": queue.kind.as_str()}))
        .collect();
    if without.is_empty() {
        ok()
    } else {
        failed(
            "Detected quorum queues without an elected leader",
            json!({"queues": without}),
        )
    }
}

/// The legacy health check: the node responds and has no alarms.
pub(crate) fn node(call: &Call) -> Result {
    let nodes = call.api.cluster.nodes();
    let name = call.optional("node").unwrap_or(call.api.node.name());
    let node = nodes.iter().find(|node| node.name == name);
    let node = node.ok_or_else(Failure::missing)?;
    let mut on = alarms_of([node]);
    if !node.running {
        on.push(json!("the node is not running"));
    }
    if node.alarms.minority {
        on.push(json!("the node cannot reach a majority of its cluster"));
    }
    if on.is_empty() {
        ok()
    } else {
        Ok(Reply::Json(json!({
            "status": "failed", "reason": format!("resource alarm(s) in effect: {}", json!(on)),
        })))
    }
}

const QUEUE: &str = "aliveness-test";

pub(crate) fn aliveness(call: &Call) -> Result {
    if call.topology().vhost(call.vhost()).is_none() {
        return Err(Failure::missing());
    }
    let actor = call.caller.actor();
    let queue = Resource::queue(call.vhost(), QUEUE);
    // A refusal of a later step would leave the queue or the message behind.
    for (resource, permission) in [
        (queue, Permission::Configure),
        (Resource::exchange(call.vhost(), ""), Permission::Write),
        (queue, Permission::Read),
    ] {
        let checked = call
            .topology()
            .check_permission(&actor, resource, permission);
        if let Err(refusal) = checked {
            // The login has its own refusal for a user without access to the virtual host.
            call.channel(async |_| Ok(()))?;
            let code = refusal.reply_code;
            let text = format!("{} - {}", code.name(), refusal.text);
            return Err(refused_in_full(Closed::ByServer(code.code(), text)));
        }
    }
    let queue = short(QUEUE)?;
    let declare = QueueDeclare {
        queue: queue.clone(),
        ..Default::default()
    };
    let publish = BasicPublish {
        routing_key: queue.clone(),
        ..Default::default()
    };
    let has_message = call.channel(async |channel| {
        let work = async {
            channel.call(declare).await?;
            let properties = BasicProperties::default();
            channel
                .publish(publish, &properties, b"test_message")
                .await?;
            take_message(channel, queue).await
        };
        work.await.map_err(refused_in_full)
    })?;
    if has_message {
        ok()
    } else {
        failed("aliveness-test queue is empty", Value::Null)
    }
}

/// Removes a message from `queue`, and returns whether it got one. A policy with `key-concurrency`
/// needs the manual ack, and withholds the message while another test holds its key.
async fn take_message(channel: &mut Channel, queue: ShortStr) -> Result<bool, Closed> {
    const ATTEMPTS: usize = 50;
    const RETRY_INTERVAL: Duration = Duration::from_millis(20);
    for _ in 0..ATTEMPTS {
        let get = BasicGet {
            queue: queue.clone(),
            ..Default::default()
        };
        if let Method::BasicGetOk(got) = channel.call(get).await?.0 {
            let ack = BasicAck {
                delivery_tag: got.delivery_tag,
                multiple: false,
            };
            return channel.send(ack).await.map(|()| true);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Ok(false)
}
