//! Health checks in RabbitMQ's wording. A failed check has a non-zero exit code and a JSON object
//! with the reason.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::Duration;

use leveret_bytes::GroupId;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_management::{VISIBLE_VHOSTS, checks, plain_time, queue_at_risk};
use leveret_node::admin::StopRisk;
use leveret_node::{Node, name_queues};
use leveret_stats::ListenerReport;
use leveret_topology::QueueInfo;
use serde_json::{Value, json};

use super::{Result, arg, node as this_node, reply_timeout};

/// Timeout for connecting to one of the node's own listeners.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A passed check: `text`, or `{"result": "ok"}` in JSON.
pub(super) fn passed(text: String) -> Result {
    let text = format!("{text}\n");
    let value = json!({"result": "ok"});
    Ok(Output::Report { text, value }.into())
}

const ONLY_NODE: &str = "Target node seems to be the only one in a single node cluster";

/// The result of a check that needs other nodes, on a node without any.
fn not_applicable(text: String) -> Result {
    let message = format!("{ONLY_NODE}, the check does not apply");
    let value = json!({"result": "ok", "message": message});
    Ok(Output::Report { text, value }.into())
}

/// A failed check: `text`, or `value` in JSON.
pub(super) fn failed(text: impl AsRef<str>, value: Value) -> Failure {
    Failure::new(exit::UNAVAILABLE, text).with_value(value)
}

/// `check_if_node_is_quorum_critical` and `check_if_node_is_mirror_sync_critical`. They are the
/// same check, because all queues are replicated in the same way.
pub fn critical(node: &Node, request: &Request) -> Result {
    let name = node.name();
    match node.admin().overview().stop_risk() {
        StopRisk::OnlyNode => not_applicable(format!(
            "Node {name} seems to be the only one in a single node cluster, the check does not apply\n"
        )),
        StopRisk::Safe => passed(format!(
            "Node {name} reported no quorum queues with minimum quorum"
        )),
        StopRisk::LosesQuorum { reason, groups } => {
            let message = format!("Node {name} reported local queues with minimum online quorum");
            let (names, queues) = queues_of(node, request, groups.as_ref());
            let value =
                json!({"result": "error", "queues": queues, "message": message, "reason": reason});
            let which = if groups.is_some() { "some" } else { "all" };
            Err(failed(
                format!(
                    "{which} queues would lose quorum if node {name} is stopped: {reason}{names}"
                ),
                value,
            ))
        }
    }
}

/// The virtual hosts whose objects a failed check may name. Its verdict covers all virtual hosts.
pub(super) enum Visibility {
    All,
    Only(BTreeSet<String>),
}

impl Visibility {
    /// The HTTP API sets the option for a user who is not an administrator.
    pub(super) fn of(request: &Request) -> Visibility {
        match request.option(VISIBLE_VHOSTS) {
            Some(list) => Visibility::Only(serde_json::from_str(list).unwrap_or_default()),
            None => Visibility::All,
        }
    }

    pub(super) fn shows(&self, vhost: &str) -> bool {
        match self {
            Visibility::All => true,
            Visibility::Only(vhosts) => vhosts.contains(vhost),
        }
    }
}

/// Maximum queues in the JSON of a failed check.
const LISTED_QUEUES_MAX: usize = 100;

/// The visible queues of `groups`, or of all groups, as lines to append to a text and as JSON.
pub(super) fn queues_of(
    node: &Node,
    request: &Request,
    groups: Option<&BTreeSet<GroupId>>,
) -> (String, Vec<Value>) {
    let is_in_groups = |queue: &QueueInfo| groups.is_none_or(|ids| ids.contains(&queue.group));
    queues_where(node, request, &is_in_groups)
}

/// Like [`queues_of`], for the queues that `is_affected` accepts.
pub(super) fn queues_where(
    node: &Node,
    request: &Request,
    is_affected: &dyn Fn(&QueueInfo) -> bool,
) -> (String, Vec<Value>) {
    let visibility = Visibility::of(request);
    let is_selected = |queue: &QueueInfo| visibility.shows(&queue.vhost) && is_affected(queue);
    let topology = node.topology();
    let queues = topology.queues().filter(|queue| is_selected(queue));
    let objects = queues
        .take(LISTED_QUEUES_MAX)
        .map(|queue| queue_at_risk(queue));
    (name_queues(&topology, is_selected), objects.collect())
}

/// `await_online_quorum_plus_one`: succeeds if the node can stop without costing a quorum. The
/// client polls.
pub fn await_quorum_plus_one(node: &Node, request: &Request) -> Result {
    /// Longer than the slowest supported fsync, and shorter than the client's timeout of a poll.
    const WAIT_MAX: Duration = Duration::from_secs(6);
    let timeout = reply_timeout(request).map_or(WAIT_MAX, |timeout| timeout.min(WAIT_MAX));
    match node.admin().await_stop_risk(timeout) {
        StopRisk::OnlyNode => not_applicable(format!("{ONLY_NODE}, the command does not apply\n")),
        StopRisk::Safe => Ok(Output::Done.into()),
        StopRisk::LosesQuorum { reason, groups } => {
            let (names, _) = queues_of(node, request, groups.as_ref());
            Err(Failure::new(exit::TEMPORARY, reason + &names))
        }
    }
}

/// Formats alarms, one per line.
fn lines(alarms: &[(String, &'static str)]) -> String {
    let line = |(name, resource): &(String, &str)| match *resource {
        "memory" => format!("Memory alarm on node {name}"),
        _ => format!("Free disk space alarm on node {name}"),
    };
    let lines: Vec<String> = alarms.iter().map(line).collect();
    lines.join("\n")
}

fn check(node: &Node, alarms: &[(String, &'static str)], what: &str, none: String) -> Result {
    if alarms.is_empty() {
        return passed(none);
    }
    let one = |(name, resource): &(String, &str)| json!({"node": name, "resource": resource});
    let value = json!({
        "result": "error",
        "node": node.name(),
        what: alarms.iter().map(one).collect::<Vec<_>>(),
        "message": format!("Node {} reported alarms", node.name()),
    });
    let text = lines(alarms);
    Err(failed(text, value))
}

/// `check_local_alarms`.
pub fn local_alarms(node: &Node) -> Result {
    let name = node.name();
    let mut alarms = this_node::alarms(node);
    alarms.retain(|(of, _)| of == name);
    let none = format!("Node {name} reported no local alarms");
    check(node, &alarms, "alarms", none)
}

/// `check_alarms`.
pub fn all_alarms(node: &Node) -> Result {
    let none = format!(
        "Node {} reported no alarms, local or clusterwide",
        node.name()
    );
    check(node, &this_node::alarms(node), "alarms", none)
}

/// `alarms`: succeeds even if alarms are raised.
pub fn alarms(node: &Node) -> Result {
    let on = this_node::alarms(node);
    let text = if on.is_empty() {
        format!(
            "Node {} reported no alarms, local or clusterwide\n",
            node.name()
        )
    } else {
        format!("Node {} reported alarms:\n\n{}\n", node.name(), lines(&on))
    };
    let value =
        json!({"result": "ok", "node": node.name(), "alarms": this_node::alarms_value(node)});
    Ok(Output::Report { text, value }.into())
}

/// `listeners`.
pub fn listeners(node: &Node) -> Result {
    let all = this_node::listeners(node);
    let listeners = this_node::listeners_value(node.name(), &all);
    let value = json!({"result": "ok", "node": node.name(), "listeners": listeners});
    let text = this_node::listener_lines(&all);
    Ok(Output::Report { text, value }.into())
}

fn joined<T: ToString>(all: &[T]) -> String {
    let all: Vec<String> = all.iter().map(T::to_string).collect();
    all.join(", ")
}

/// The address to connect to for a local listener: a wildcard address becomes loopback.
fn local_address(address: SocketAddr) -> SocketAddr {
    let ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(ip) if ip.is_unspecified() => IpAddr::V6(Ipv6Addr::LOCALHOST),
        ip => ip,
    };
    SocketAddr::new(ip, address.port())
}

/// `check_port_connectivity`: the node connects to each of its own ports. `--address` must be one
/// of this host's, so that a monitoring user cannot make the node connect elsewhere.
#[allow(clippy::disallowed_methods, reason = "only in a real process")]
pub fn connectivity(node: &Node, request: &Request) -> Result {
    let own_address = |text: &str| {
        let ip = text.parse::<IpAddr>().ok();
        let ip = ip.filter(|ip| std::net::UdpSocket::bind((*ip, 0)).is_ok());
        ip.ok_or_else(|| Failure::new(exit::DATA_ERROR, "--address is no IP address of the node"))
    };
    let given = request.option("address").map(own_address).transpose()?;
    let name = node.name();
    let all = crate::status::report::listeners(node);
    let refuses = |listener: &&ListenerReport| {
        let address = SocketAddr::new(
            given.unwrap_or(listener.address.ip()),
            listener.address.port(),
        );
        TcpStream::connect_timeout(&local_address(address), CONNECT_TIMEOUT).is_err()
    };
    let refusing: Vec<u16> = all
        .iter()
        .filter(refuses)
        .map(|l| l.address.port())
        .collect();
    let listeners = this_node::listeners_value(name, &all);
    if refusing.is_empty() {
        let ports = joined(&checks::ports(&all));
        let text = format!("Successfully connected to ports {ports} on node {name}.\n");
        let value = json!({"result": "ok", "node": name, "listeners": listeners});
        return Ok(Output::Report { text, value }.into());
    }
    let value = json!({"result": "error", "node": name, "failures": refusing});
    Err(failed(
        format!(
            "Connection to ports of the following listeners on node {name} failed: {}",
            joined(&refusing)
        ),
        value,
    ))
}

/// `check_port_listener PORT`.
pub fn port(node: &Node, request: &Request) -> Result {
    let (name, port) = (node.name(), arg(request, 0)?);
    let all = this_node::listeners(node);
    let ports = checks::ports(&all);
    if port.parse().is_ok_and(|port: u16| ports.contains(&port)) {
        let text = format!("A listener for port {port} is running on node {name}.\n");
        let value = json!({"result": "ok", "node": name, "port": port});
        return Ok(Output::Report { text, value }.into());
    }
    let value = json!({"result": "error", "missing": port, "ports": ports, "listeners": this_node::listeners_value(name, &all)});
    let text = format!(
        "No listener for port {port} is active on node {name}. Found listeners that use the following ports: {}",
        joined(&ports)
    );
    Err(Failure::plain(exit::UNAVAILABLE, text).with_value(value))
}

/// `check_protocol_listener PROTOCOL`: accepts RabbitMQ's protocol names and their common aliases.
pub fn protocol(node: &Node, request: &Request) -> Result {
    let (name, asked) = (node.name(), arg(request, 0)?);
    let meant = checks::protocol_meant(asked);
    let all = this_node::listeners(node);
    let protocols = checks::protocols(&all);
    if protocols.contains(&meant.as_str()) {
        let text = format!("A listener for protocol {asked} is running on node {name}.\n");
        let value = json!({"result": "ok", "node": name, "protocol": asked});
        return Ok(Output::Report { text, value }.into());
    }
    let text = format!(
        "No listener for protocol {asked} is active on node {name}. Found listeners for the following protocols: {}",
        joined(&protocols)
    );
    let value = json!({"result": "error", "missing": asked, "protocols": protocols, "listeners": this_node::listeners_value(name, &all)});
    Err(failed(text, value))
}

/// `check_virtual_hosts`. A virtual host has no process or store of its own, so it runs whenever its
/// node answers.
pub fn virtual_hosts(node: &Node) -> Result {
    passed(format!(
        "Node {} reported all vhosts as running",
        node.name()
    ))
}

/// `list_deprecated_features [--used]`. A removed feature is never in use.
pub fn list_deprecated(request: &Request) -> Result {
    let features = leveret_management::removed_features().into_iter();
    let features = features.filter(|_| !request.flag("used"));
    super::listing::pick(request, features, |feature, column| feature[column].clone())
}

/// `check_if_any_deprecated_features_are_used`.
pub fn deprecated() -> Result {
    passed("Cluster reported no deprecated features in use".to_owned())
}

/// `check_certificate_expiration --within N --unit UNIT`. The default period is four weeks.
pub fn certificates(node: &Node, request: &Request) -> Result {
    let name = node.name();
    let unit = request.option("unit").unwrap_or("weeks");
    let within = request.option("within").unwrap_or("4");
    let count = within.parse::<u64>();
    let known = checks::period_ms(1, unit).is_some();
    let period_ms = count.ok().filter(|n| *n > 0);
    let period_ms = match period_ms.and_then(|n| checks::period_ms(n, unit)) {
        Some(period_ms) => period_ms,
        None if !known => {
            let text = format!("unit '{unit}' is not supported");
            return Err(Failure::new(exit::DATA_ERROR, text));
        }
        None => {
            let text = "period must be a positive integer";
            return Err(Failure::new(exit::DATA_ERROR, text));
        }
    };
    let until_ms = leveret_node::wall_ms().saturating_add(period_ms);
    let ending = checks::ending(
        crate::status::certificates::certificate_ends(node),
        until_ms,
    );
    if ending.is_empty() {
        return passed(format!(
            "No certificates are expiring within {within} {unit}."
        ));
    }
    let line = |(port, file, ends_ms): &(u16, String, Option<u64>)| {
        let user = match port {
            0 => "outgoing connections".to_owned(),
            port => format!("port {port}"),
        };
        match ends_ms {
            Some(ends_ms) => format!("{user}: {file} is valid until {} UTC", plain_time(*ends_ms)),
            None => format!("{user}: {file} cannot be read"),
        }
    };
    let one = |(port, file, ends_ms): &(u16, String, Option<u64>)| {
        json!({"node": name, "port": port, "certfile": file,
               "ends": ends_ms.map(|ms| ms / 1000)})
    };
    let lines: Vec<String> = ending.iter().map(line).collect();
    let value = json!({"result": "error", "expired": ending.iter().map(one).collect::<Vec<_>>()});
    Err(failed(
        format!(
            "Certificates expiring within {within} {unit}:\n{}",
            lines.join("\n")
        ),
        value,
    ))
}
