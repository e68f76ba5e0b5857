//! Commands that cross hosts: forwards a command to the node named by `--node`, and runs commands
//! that arrive from a peer, over the inter-node port or over HTTP.

use std::io;
use std::time::Duration;

use leveret_audit::{Origin, Via};
use leveret_cluster::version::V6;
use leveret_ctl::long_output::write_reply;
use leveret_ctl::protocol::{Answer, Failure, Reply, Request, VERSION, exit};
use leveret_node::Node;
use leveret_node::cluster::rpc::RequestKind;
use leveret_node::panic_scope::read_only;

use super::audit;
use super::handlers::Handled;
use crate::admin::socket::handle;
use leveret_ctl::protocol::SOCKET_ONLY_COMMANDS;

/// Default `--timeout` of a forwarded command.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(300);
/// The option in which a forwarded command names its sender, from cluster version 6.
const ORIGIN: &str = "origin";
/// The start of the JSON of an [`Answer::Ok`].
const OK_START: &[u8] = br#"{"ok":"#;
/// A peer's answer of more bytes than this is passed on unparsed.
const LONG_BYTES: usize = 64 << 10;

/// Forwards a request to the node named by `--node`, and returns that node's name and result.
/// Returns `None` if the request is for this node.
///
/// # Errors
/// Fails if the node is unknown, does not answer or rejects the command.
pub fn forward_if_remote(
    node: &Node,
    request: &Request,
) -> Result<Option<(String, Handled)>, Failure> {
    let Some(wanted) = request.option("node") else {
        return Ok(None);
    };
    if name_matches(node.name(), wanted) {
        return Ok(None);
    }
    let found = node.cluster().and_then(|mirror| {
        let topology = node.topology();
        let found = topology.nodes().find(|n| name_matches(&n.name, wanted))?;
        Some((mirror, found.id, found.name.to_string()))
    });
    let Some((mirror, id, name)) = found else {
        return Err(unreachable(
            wanted,
            node.name(),
            "it is not a member of this cluster",
        ));
    };
    if SOCKET_ONLY_COMMANDS.contains(&request.verb.as_str()) {
        let text = format!("'{}' must be run on the host of node {name}", request.verb);
        return Err(Failure::new(exit::UNAVAILABLE, text));
    }
    let mut request = request.clone();
    request.options.remove("node");
    // A client must not name the sender itself.
    request.options.remove(ORIGIN);
    if let Some(origin) = leveret_audit::current_origin().filter(|_| node.cluster_version() >= V6) {
        let json = serde_json::to_string(&origin).unwrap_or_default();
        request.options.insert(ORIGIN.to_owned(), json);
    }
    let body = serde_json::to_vec(&request).unwrap_or_default();
    let seconds = request.option("timeout").and_then(|t| t.parse().ok());
    let timeout = seconds
        .filter(|s| *s > 0)
        .map_or(FORWARD_TIMEOUT, Duration::from_secs);
    let mut answer = mirror.request_blocking(id, RequestKind::Command, &body, timeout);
    if answer.is_some() && request.flag(ORIGIN) && audit::is_audited(&request) {
        leveret_audit::recorded_elsewhere();
    }
    let is_long = |json: &mut bytes::Bytes| json.len() > LONG_BYTES && json.starts_with(OK_START);
    if let Some(json) = answer.take_if(is_long) {
        // Parsed, it would take many times its size.
        let output = json.slice(OK_START.len()..json.len() - 1);
        let handled = Handled::streamed(move |_, out| out.write_all(&output));
        return Ok(Some((name, handled)));
    }
    let answer = answer.and_then(|bytes| serde_json::from_slice::<Answer>(&bytes).ok());
    match answer {
        Some(Answer::Ok(output)) => Ok(Some((name, output.into()))),
        Some(Answer::Error(failure)) => Err(failure),
        None => Err(unreachable(&name, node.name(), "it does not answer")),
    }
}

/// Whether `wanted` is the node's full name or the part before the `@`.
fn name_matches(name: &str, wanted: &str) -> bool {
    name == wanted
        || name
            .split_once('@')
            .is_some_and(|(short, _)| short == wanted)
}

fn unreachable(wanted: &str, asked: &str, why: &str) -> Failure {
    let text = format!(
        "Error: unable to perform an operation on node '{wanted}'. Please see diagnostics information and suggestions below.\n\n\
         Most common reasons for this are:\n\n \
         * Target node is not running, or not reachable from node {asked}, which was asked\n \
         * It has another name: see 'cluster_status'\n\n\
         DIAGNOSTICS\n===========\n\nattempted to contact: [{wanted}]\n\n{wanted}:\n  * node {asked} says: {why}"
    );
    Failure::plain(exit::UNAVAILABLE, text)
}

/// Runs a command forwarded by a peer and returns the encoded answer once the change is durable.
/// Returns `None` if the request is malformed or may not be forwarded.
pub fn answer_command(node: &Node, request: &[u8]) -> Option<Vec<u8>> {
    let request: Request = serde_json::from_slice(request).ok()?;
    if SOCKET_ONLY_COMMANDS.contains(&request.verb.as_str()) || request.flag("node") {
        return None;
    }
    let origin = || {
        let json = request
            .option(ORIGIN)
            .filter(|_| node.cluster_version() >= V6);
        let named = json.and_then(|json| serde_json::from_str(json).ok());
        named.unwrap_or_else(|| Origin::new(Via::Cookie, "", "another node"))
    };
    let run = || when_durable(node, handle(node, &request)?);
    match audit::run(node, &request, origin, run) {
        Ok(handled) => {
            let mut json = OK_START.to_vec();
            handled.write(node, &mut json).ok()?;
            json.push(b'}');
            Some(json)
        }
        Err(failure) => serde_json::to_vec(&Answer::Error(failure)).ok(),
    }
}

/// Commands open to users tagged `monitoring`. Parameters and settings are excluded because they
/// can contain passwords.
const MONITORING_COMMANDS: &[&str] = &[
    "alarms",
    "await_online_nodes",
    "certificates",
    "cipher_suites",
    "cluster_status",
    "discover_peers",
    "is_booting",
    "is_running",
    "list_auth_backends",
    "list_bindings",
    "list_channels",
    "list_connections",
    "list_consumers",
    "list_deduplication",
    "list_deprecated_features",
    "list_exchanges",
    "list_feature_flags",
    "list_node_auth_attempt_stats",
    "list_operator_policies",
    "list_policies",
    "list_queues",
    "list_unresponsive_queues",
    "list_vhost_limits",
    "list_vhosts",
    "listeners",
    "memory_breakdown",
    "node_health_check",
    "ping",
    "quorum_status",
    "server_version",
    "status",
    "stream_status",
    "tls_versions",
];

/// Whether a user with read-only access (the `monitoring` tag) may run this command.
pub fn only_shows(verb: &str) -> bool {
    // The excluded check reveals the policies of all virtual hosts.
    let is_check =
        verb != "check_if_cluster_has_classic_queue_mirroring_policy" && verb.starts_with("check_");
    MONITORING_COMMANDS.contains(&verb) || is_check
}

/// Whether the command's output is limited to the virtual host given by `--vhost`.
pub fn is_of_vhost(verb: &str) -> bool {
    const ACROSS_VHOSTS: &[&str] = &[
        "list_auth_backends",
        "list_channels",
        "list_connections",
        "list_deprecated_features",
        "list_feature_flags",
        "list_node_auth_attempt_stats",
        "list_vhosts",
    ];
    matches!(verb, "quorum_status" | "stream_status")
        || verb.starts_with("list_") && !ACROSS_VHOSTS.contains(&verb)
}

/// Runs a command that did not arrive on the control socket, and replies once the change is
/// durable. `transport` says how it arrived, for the log. The caller must have authorized the
/// sender.
pub fn answer_remote(node: &Node, request: &Request, transport: &str) -> Reply {
    let (name, handled) = run_remote(node, request, transport);
    let output = handled.and_then(|handled| read_only(|| handled.collected(node)));
    reply(
        name,
        output.map_or_else(Answer::Error, |h| Answer::Ok(h.output)),
    )
}

/// Like [`answer_remote`], but returns the reply's JSON, which takes far less memory for a long one.
pub(crate) fn encode_remote(
    node: &Node,
    request: &Request,
    transport: &str,
) -> io::Result<Vec<u8>> {
    let mut json = Vec::new();
    match run_remote(node, request, transport) {
        (name, Ok(handled)) => write_reply(&mut json, &name, |out| handled.write(node, out))?,
        (name, Err(failure)) => json = serde_json::to_vec(&reply(name, Answer::Error(failure)))?,
    }
    Ok(json)
}

fn reply(node: String, result: Answer) -> Reply {
    let v = VERSION;
    Reply { v, node, result }
}

/// Runs or forwards a command. Returns the name of the node that ran it, and the result.
fn run_remote(
    node: &Node,
    request: &Request,
    transport: &str,
) -> (String, Result<Handled, Failure>) {
    let origin =
        || leveret_audit::current_origin().unwrap_or_else(|| Origin::new(Via::Cli, "", transport));
    let mut name = node.name().to_owned();
    let run = || -> Result<Handled, Failure> {
        if request.v != VERSION {
            let text = format!(
                "bad request: the client uses control protocol version {}, and the node version \
                 {VERSION}",
                request.v
            );
            return Err(Failure::new(exit::SOFTWARE, text));
        }
        if SOCKET_ONLY_COMMANDS.contains(&request.verb.as_str()) {
            let text = format!("'{}' must be run on the node's host", request.verb);
            return Err(Failure::new(exit::UNAVAILABLE, text));
        }
        let handled = match forward_if_remote(node, request)? {
            Some((other, handled)) => {
                name = other;
                handled
            }
            None => handle(node, request)?,
        };
        when_durable(node, handled)
    };
    let result = audit::run(node, request, origin, run);
    (name, result)
}

/// Returns `handled` once its change is durable.
fn when_durable(node: &Node, handled: Handled) -> Result<Handled, Failure> {
    const POLL_INTERVAL: Duration = Duration::from_millis(5);
    const DURABLE_TIMEOUT: Duration = Duration::from_secs(120);
    let until = leveret_host::now() + DURABLE_TIMEOUT;
    while handled.durable.is_some_and(|at| node.durable() <= at) {
        if leveret_host::now() >= until {
            let text = "the change was made but is not on disk yet";
            return Err(Failure::new(exit::TEMPORARY, text));
        }
        leveret_host::thread::sleep(POLL_INTERVAL);
    }
    Ok(handled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn monitoring_commands_exist_and_are_read_only() {
        for verb in MONITORING_COMMANDS {
            assert!(leveret_ctl::verbs::find(verb).is_some(), "{verb}");
            assert!(!SOCKET_ONLY_COMMANDS.contains(verb), "{verb}");
        }
        for verb in [
            "add_user",
            "environment",
            "list_parameters",
            "trace",
            "stop",
            "set_policy",
        ] {
            assert!(!only_shows(verb), "{verb}");
        }
        let checks = leveret_ctl::verbs::all().filter(|verb| only_shows(verb.name));
        assert!(checks.count() > MONITORING_COMMANDS.len());
    }

    #[test]
    fn node_matches_full_or_short_name() {
        for (wanted, is) in [
            ("rabbit@host1", true),
            ("rabbit", true),
            ("rabbit@host", false),
            ("rabbit@", false),
            ("host1", false),
            ("", false),
        ] {
            assert_eq!(name_matches("rabbit@host1", wanted), is, "{wanted}");
        }
    }
}
