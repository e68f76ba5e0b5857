//! The cluster and its nodes: overview, names, flags.

use leveret_bytes::QueueId;
use leveret_stats::{Churn, LoginReport, MessageStats, NodeReport, QueueSelection, RETENTION_S};
use leveret_topology::{ExchangePlugin, ExchangeType};
use serde_json::{Map, Value, json};

use super::vhosts::{MessageSums, with_samples};
use crate::call::Call;
use crate::reply::{Failure, Reply, Result};
use crate::subjects::Reach;
use crate::totals::Totals;
use crate::{checks, json, rates};

fn exchange_types() -> Value {
    let one = |kind: ExchangeType| {
        let about = match kind {
            ExchangeType::Direct => "AMQP direct exchange, as per the AMQP specification",
            ExchangeType::Fanout => "AMQP fanout exchange, as per the AMQP specification",
            ExchangeType::Headers => "AMQP headers exchange, as per the AMQP specification",
            ExchangeType::Topic => "AMQP topic exchange, as per the AMQP specification",
            ExchangeType::ConsistentHash => "Consistent Hashing Exchange",
            _ => "RabbitMQ extension",
        };
        json!({"name": kind.as_str(), "description": about, "enabled": true})
    };
    let plugins = ExchangePlugin::ALL.iter().map(|plugin| {
        json!({"name": plugin.as_str(), "description": "RabbitMQ extension", "enabled": true})
    });
    let types = ExchangeType::ALL.into_iter().map(one);
    types.chain(plugins).collect()
}

fn listeners(nodes: &[NodeReport]) -> Value {
    let mut all = Vec::new();
    for node in nodes {
        all.extend(node.listeners.iter().map(|l| {
            json!({
                "node": node.name, "protocol": l.protocol, "port": l.address.port(),
                "ip_address": l.address.ip().to_canonical(), "socket_opts": [],
                "tls": l.protocol.ends_with("/ssl") || l.protocol.starts_with("https"),
            })
        }));
    }
    Value::Array(all)
}

fn contexts(nodes: &[NodeReport]) -> Value {
    let mut all = Vec::new();
    for node in nodes {
        let http = node
            .listeners
            .iter()
            .filter(|l| l.protocol.starts_with("http") && !l.protocol.contains("/web-"));
        all.extend(http.map(|l| {
            let (about, prefix) = if l.protocol.ends_with("prometheus") {
                ("RabbitMQ Prometheus", "")
            } else {
                ("RabbitMQ Management", node.path_prefix.trim_matches('/'))
            };
            json!({
                "node": node.name, "description": about, "path": format!("/{prefix}"), "ssl_opts": [],
                "ip": l.address.ip().to_canonical(), "port": l.address.port().to_string(),
            })
        }));
    }
    Value::Array(all)
}

pub fn overview(call: &Call) -> Result {
    let ranges = call.ranges()?;
    let api = &call.api;
    let nodes = api.cluster.detailed_nodes(true);
    let has_stats = !call.omits_stats();
    let mut out = Map::new();
    let mut set = |name: &str, value: Value| out.insert(name.to_owned(), value);
    set("management_version", json!(api.rabbitmq_version()));
    set("rates_mode", json!("detailed"));
    let ages = RETENTION_S.map(|(age_s, _)| age_s);
    let policies = json!({"global": ages, "basic": ages, "detailed": ages});
    set("sample_retention_policies", policies);
    set("exchange_types", exchange_types());
    set("product_name", json!("Leveret"));
    set("product_version", json!(env!("CARGO_PKG_VERSION")));
    set("rabbitmq_version", json!(api.rabbitmq_version()));
    set("cluster_name", json!(api.metadata.cluster_name()));
    set("erlang_version", json!(""));
    set("erlang_full_version", json!(""));
    set("release_series_support_status", json!("supported"));
    set("disable_stats", json!(!has_stats));
    let is_locked = api.config().restrictions.api.operator_policies_locked;
    set("is_op_policy_updating_enabled", json!(!is_locked));
    set("enable_queue_totals", json!(call.has_queue_totals()));
    let tags = call.topology().global_parameter("cluster_tags").cloned();
    let tags = tags.filter(Value::is_object);
    let configured = nodes.iter().find(|node| node.name == api.node.name());
    let configured = configured.cloned().unwrap_or_default();
    set(
        "cluster_tags",
        tags.unwrap_or_else(|| json!(configured.cluster_tags)),
    );
    set("node_tags", json!(configured.tags));
    let kind = if api.config().queues.defaults_to_quorum {
        "quorum"
    } else {
        "classic"
    };
    set("default_queue_type", json!(kind));
    set("node", json!(api.node.name()));
    if call.caller.is_monitor() && has_stats {
        set("listeners", listeners(&nodes));
        set("contexts", contexts(&nodes));
        set("message_account", json!(api.messages.account(None)));
    }
    // The totals cover only the virtual hosts that the user can see.
    let topology = call.topology();
    let seen = call.seen(&topology);
    let (mut exchanges, mut queue_count) = (0, 0);
    for vhost in topology.vhosts() {
        if seen.contains(vhost.name().as_str()) {
            exchanges += vhost.exchanges().len();
            queue_count += vhost.queue_count();
        }
    }
    let visible = topology
        .queues()
        .filter(|q| seen.contains(q.vhost.as_str()));
    let own: Vec<QueueId> = visible.map(|queue| queue.id).collect();
    drop(topology);
    let queues = api.queue_counts(QueueSelection::All);
    let all = call.caller.is_monitor();
    let (connections, channels) = if all {
        let sum = |of: fn(&NodeReport) -> u64| nodes.iter().map(of).sum::<u64>();
        (sum(|node| node.connections), sum(|node| node.channels))
    } else {
        let mut own = call.api.connections.list(Reach::Everywhere, None);
        own.retain(|c| c.user == call.caller.name);
        let channels = own.iter().map(|c| c.channels as u64).sum();
        (own.len() as u64, channels)
    };
    let reports: Vec<_> = own.iter().filter_map(|id| queues.get(id)).collect();
    let consumers: u64 = reports.iter().map(|q| u64::from(q.consumers)).sum();
    set(
        "object_totals",
        json!({
            "channels": channels, "connections": connections, "consumers": consumers,
            "exchanges": exchanges, "queues": queue_count,
        }),
    );
    if !has_stats {
        return call.one(Value::Object(out));
    }
    // Statistics are read when they are asked for, so no event ever waits.
    set("statistics_db_event_queue", json!(0));
    let depths = Totals::of(call, &own, &queues);
    let mut stats = MessageStats::default();
    let mut churn = Churn::default();
    for node in &nodes {
        churn.add(&node.churn);
        stats.add(&node.stats);
    }
    let (window, mut of_vhosts) = (call.window()?, MessageSums::default());
    if !all {
        let counters = api.traffic.vhost_messages(window).into_iter();
        let counters = counters.filter(|(vhost, _)| seen.contains(vhost));
        counters.for_each(|(_, counters)| of_vhosts.add(counters));
    }
    with_samples(call, |samples| {
        let of_own;
        let series = if all {
            &samples.messages
        } else {
            of_own = samples.queues(&own, ranges);
            &of_own
        };
        let mut totals = Map::new();
        depths.put(&mut totals, series, ranges.lengths);
        set("queue_totals", Value::Object(totals));
        let mut of_messages = Map::new();
        if all && stats != MessageStats::default() {
            let (names, range) = (MessageStats::NAMES, ranges.messages);
            rates::put_stats(&mut of_messages, &stats, Some(series), range, names);
            samples.put_disk(&mut of_messages, &nodes, range);
        }
        set(
            "message_stats",
            if all {
                Value::Object(of_messages)
            } else {
                rates::flow(&of_vhosts.numbers(), window)
            },
        );
        let mut of_churn = Map::new();
        samples.put_churn(&mut of_churn, &churn, ranges.lengths);
        set("churn_rates", Value::Object(of_churn));
    });
    call.one(Value::Object(out))
}

/// The reason why a running node is unsafe to stop, if any.
fn why_not_stopped(call: &Call, node: &NodeReport) -> Option<String> {
    if call.api.cluster.member_names().len() <= 1 {
        return Some(
            "it is the only node, so its queues are unavailable while it is stopped".to_owned(),
        );
    }
    node.critical.clone()
}

/// The members that the metadata mark as up, and that `node` does not reach. A member whose process
/// has exited is down, not partitioned.
fn partitions(call: &Call, nodes: &[NodeReport], node: &NodeReport) -> Vec<String> {
    let topology = call.topology();
    let is_marked_up = |name: &str| topology.nodes().any(|info| info.up && *info.name == *name);
    let is_reached = |name: &str| name == node.name || node.links.iter().any(|link| link.0 == name);
    let alive = nodes.iter().filter(|other| other.running || other.silent);
    alive
        .filter(|other| is_marked_up(&other.name) && !is_reached(&other.name))
        .map(|other| other.name.clone())
        .collect()
}

/// The release that `node` runs. It differs between the nodes during an upgrade.
fn release(call: &Call, node: &NodeReport) -> String {
    let members = call.api.cluster.versions().nodes;
    let member = members.into_iter().find(|member| member.name == node.name);
    let build = member.and_then(|member| member.build);
    let release = build.as_deref().and_then(|build| build.split('+').next());
    release.unwrap_or("unknown").to_owned()
}

/// Renders `node`, which is one of `nodes`.
fn node_value(call: &Call, nodes: &[NodeReport], node: &NodeReport) -> Result<Value> {
    if call.omits_stats() {
        return Ok(json!({
            "name": node.name, "type": "disc", "running": node.running,
            "being_drained": node.maintenance,
        }));
    }
    let range = call.ranges()?.nodes;
    let mut out = Map::new();
    let behind = rates::entries_behind(nodes, node);
    with_samples(call, |samples| {
        samples.put_standing(&mut out, node, behind, range)
    });
    let mut set = |name: &str, value: Value| out.insert(name.to_owned(), value);
    set("name", json!(node.name));
    set("type", json!("disc"));
    set("running", json!(node.running));
    // Statically typed clients require this field even for a stopped node.
    set("being_drained", json!(node.maintenance));
    if !node.running {
        set("silent", json!(node.silent));
        if range.is_some() {
            with_samples(call, |samples| {
                samples.put_node(&mut out, &node.name, range)
            });
        }
        return Ok(Value::Object(out));
    }
    let unsafe_because = why_not_stopped(call, node);
    set("safe_to_stop", json!(unsafe_because.is_none()));
    set("unsafe_because", json!(unsafe_because));
    set("partitions", json!(partitions(call, nodes, node)));
    set("os_pid", json!(node.os_pid.to_string()));
    set("uptime", json!(node.uptime_ms));
    set("mem_limit", json!(node.mem_limit));
    set("mem_alarm", json!(node.alarms.memory));
    set("mem_calculation_strategy", json!("anonymous"));
    set("disk_free_limit", json!(node.disk_free_limit));
    set("disk_free_alarm", json!(node.alarms.disk));
    let condition = checks::condition(call.api.cluster.conditions(), node);
    set("publishers_blocked", json!(condition.publishers_blocked));
    set("replicas_paused", json!(condition.replicas_paused));
    set("slow_disk", json!(condition.slow_disk));
    set("slow_link", json!(condition.slow_link));
    set("fd_total", json!(node.fd_total));
    set("sockets_total", json!(node.fd_total));
    set("proc_total", json!(node.fd_total));
    set("processors", json!(node.processors));
    set("rates_mode", json!("detailed"));
    set("db_dir", json!(node.db_dir));
    set("config_files", json!(node.config_files));
    let application = json!({
        "name": "leveret", "description": "Leveret", "version": release(call, node),
    });
    set("applications", json!([application]));
    let version = call.api.rabbitmq_version();
    set("rabbitmq_version", json!(version));
    set("exchange_types", exchange_types());
    set("contexts", contexts(std::slice::from_ref(node)));
    set("listeners", listeners(std::slice::from_ref(node)));
    set("being_in_minority", json!(node.alarms.minority));
    let groups: Value = node
        .groups
        .iter()
        .map(|g| {
            let lags = g.lags.iter();
            let lags: Map<String, Value> = lags.map(|(n, lag)| (n.clone(), json!(lag))).collect();
            json!({
                "group": g.group, "leader": g.leader, "leads": g.leads, "term": g.term,
                "last_log_index": g.last_log_index, "commit_index": g.commit_index,
                "applied_index": g.applied_index, "snapshot_index": g.snapshot_index,
                "lags": lags,
            })
        })
        .collect();
    set("raft_groups", groups);
    for (name, of) in rates::NODE_FIGURES {
        set(name, json!(of(node)));
    }
    put_runtime(&mut out, node);
    with_samples(call, |samples| {
        samples.put_node(&mut out, &node.name, range)
    });
    Ok(Value::Object(out))
}

fn put_runtime(out: &mut Map<String, Value>, node: &NodeReport) {
    let mut set = |name: &str, value: Value| out.insert(name.to_owned(), value);
    set("run_queue", json!(node.run_queue));
    set("net_ticktime", json!(node.silence_ms.div_ceil(1000)));
    let sync_ms = node.sync_us as f64 / 1000.0 / node.syncs.max(1) as f64;
    set("io_sync_avg_time", json!(sync_ms));
    set("log_files", json!(node.log_files));
    set("enabled_plugins", json!(node.plugins));
    let mechanisms = node.mechanisms.iter().map(|name| {
        let description = format!("SASL {name} authentication mechanism");
        json!({"name": name, "description": description, "enabled": true})
    });
    set("auth_mechanisms", mechanisms.collect());
    let links = node.links.iter().map(|(name, address)| match address {
        Some(at) => json!({"name": name, "peer_addr": at.ip(), "peer_port": at.port()}),
        None => json!({"name": name}),
    });
    set("cluster_links", links.collect());
}

fn all_nodes(call: &Call) -> Vec<NodeReport> {
    let cluster = &call.api.cluster;
    let mut nodes = cluster.detailed_nodes(true);
    // A node's own report misses a peer that has just hung. Ask last, so that the answer is fresh.
    if !call.omits_stats() {
        let mut needed = cluster.needed_nodes();
        for node in nodes.iter_mut().filter(|node| node.critical.is_none()) {
            node.critical = needed.remove(&node.name);
        }
    }
    nodes
}

pub fn nodes(call: &Call) -> Result {
    let all = all_nodes(call);
    let items = all.iter().map(|node| node_value(call, &all, node));
    let items: Result<Vec<Value>> = items.collect();
    call.list(items?, &["name"])
}

pub(super) fn find(call: &Call) -> Result<NodeReport> {
    let mut all = call.api.cluster.nodes().into_iter();
    let found = all.find(|node| node.name == call.param("node"));
    found.ok_or_else(Failure::missing)
}

pub fn node(call: &Call) -> Result {
    let all = all_nodes(call);
    let node = all.iter().find(|node| node.name == call.param("node"));
    let mut item = node_value(call, &all, node.ok_or_else(Failure::missing)?)?;
    super::memory::put_asked(call, &mut item)?;
    call.one(item)
}

/// The configuration, as `rabbitmqctl environment` shows it.
pub fn configuration(call: &Call) -> Result {
    let request = json!({"v": 1, "verb": "environment"});
    let reply = call.api.commands.run(request.to_string().as_bytes());
    let reply = reply.unwrap_or_default();
    let text = reply.pointer("/ok/report/text").and_then(Value::as_str);
    Ok(Reply::Text(text.unwrap_or_default().into()))
}

/// Resets the rate samples of the node in the path, or of all nodes.
pub fn reset_statistics(call: &Call) -> Result {
    let node = call.optional("node");
    if node.is_some() && !find(call)?.running {
        return Err(Failure::missing());
    }
    call.api.traffic.forget_samples(node);
    Ok(Reply::Done)
}

/// Confirms a login. The server has already checked the credentials.
pub fn login(_: &Call) -> Result {
    Ok(Reply::Json(json!("ok")))
}

pub fn cluster_name(call: &Call) -> Result {
    call.one(json!({"name": call.api.metadata.cluster_name()}))
}

pub fn set_cluster_name(call: &Call) -> Result {
    let body = call.json()?;
    let [name] = json::fields(&body, ["name"])?;
    let name = json::text(name, "name")?;
    call.operations().set_cluster_name(name)?;
    Ok(Reply::Done)
}

pub fn extensions(_: &Call) -> Result {
    Ok(Reply::Json(json!([])))
}

pub fn version(call: &Call) -> Result {
    Ok(Reply::Json(json!(call.api.rabbitmq_version())))
}

pub fn whoami(call: &Call) -> Result {
    let caller = &call.caller;
    let is_internal = caller
        .identity
        .as_ref()
        .is_none_or(|identity| identity.is_internal());
    let mut user =
        json!({"name": caller.name, "tags": caller.tags, "is_internal_user": is_internal});
    let minutes = call.api.config().restrictions.api.session_minutes;
    if let (Some(fields), Some(minutes)) = (user.as_object_mut(), minutes) {
        fields.insert("login_session_timeout".to_owned(), json!(minutes));
    }
    call.one(user)
}

pub fn deprecated_features(call: &Call) -> Result {
    call.list(Vec::new(), &["name"])
}

/// Spreads leaderships evenly. The nodes later make any transfers that are not possible now.
pub fn rebalance(call: &Call) -> Result {
    super::replicas::verb(call, "rebalance", &["all"])?;
    Ok(Reply::Done)
}

pub fn auth(call: &Call) -> Result {
    Ok(Reply::Json(crate::external::settings(&call.api)))
}

/// The node in the path, down or not.
pub(crate) fn member(call: &Call) -> Result<&str> {
    let node = call.param("node");
    if call.api.cluster.member_names().iter().any(|n| n == node) {
        Ok(node)
    } else {
        Err(Failure::missing())
    }
}

fn logins(call: &Call, by_source: bool) -> Result {
    let one = |l: &LoginReport| {
        let mut out = json!({
            "protocol": l.protocol, "auth_attempts": l.succeeded + l.failed,
            "auth_attempts_failed": l.failed, "auth_attempts_succeeded": l.succeeded,
        });
        if let (Some(fields), Some((address, user))) = (out.as_object_mut(), &l.from) {
            fields.insert("remote_address".to_owned(), json!(address.to_string()));
            fields.insert("username".to_owned(), json!(user));
        }
        out
    };
    let all = call.api.cluster.logins_of(member(call)?, by_source);
    call.one(match all {
        Some(all) => all.iter().map(one).collect(),
        // RabbitMQ's reply for a node that is down.
        None => json!("not_available"),
    })
}

pub fn attempts(call: &Call) -> Result {
    logins(call, false)
}

pub fn attempts_by_source(call: &Call) -> Result {
    logins(call, true)
}

pub fn reset_attempts(call: &Call) -> Result {
    if call.api.cluster.forget_logins(member(call)?) {
        Ok(Reply::Done)
    } else {
        Err(Failure::new(
            503,
            "service_unavailable",
            "the node does not answer",
        ))
    }
}
