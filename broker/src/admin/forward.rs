//! Commands for another node of the cluster: the node whose socket they came over asks that one. And commands from elsewhere, over HTTP.

use std::time::{Duration, Instant};

use leveret_ctl::protocol::{Answer, Failure, Reply, Request, VERSION, exit};
use leveret_node::Node;
use leveret_node::cluster::rpc::Matter;
use leveret_storage::Location;

use super::handlers::Handled;
use crate::admin::socket::{handle, note};
use leveret_ctl::protocol::ONLY_HERE;

/// How long another node may take if `--timeout` does not say.
const PATIENCE: Duration = Duration::from_secs(300);

/// What another node says to a request that names it, and its name; `None`: the request is for this one.
///
/// # Errors
/// There is no such node, it does not answer, or it refuses.
pub fn passed_on(node: &Node, request: &Request) -> Result<Option<(String, Handled)>, Failure> {
    let Some(wanted) = request.option("node") else {
        return Ok(None);
    };
    if is_called(node.name(), wanted) {
        return Ok(None);
    }
    let found = node.mirror().and_then(|mirror| {
        let topology = node.topology();
        let found = topology.nodes().find(|n| is_called(&n.name, wanted))?;
        Some((mirror, found.id, found.name.to_string()))
    });
    let Some((mirror, id, name)) = found else {
        return Err(unreachable(
            wanted,
            node.name(),
            "it is no node of this cluster",
        ));
    };
    if ONLY_HERE.contains(&request.verb.as_str()) {
        let text = format!(
            "'{}' is for the machine that node {name} runs on",
            request.verb
        );
        return Err(Failure::new(exit::UNAVAILABLE, text));
    }
    let mut request = request.clone();
    request.options.remove("node");
    let body = serde_json::to_vec(&request).unwrap_or_default();
    let seconds = request.option("timeout").and_then(|t| t.parse().ok());
    let patience = seconds
        .filter(|s| *s > 0)
        .map_or(PATIENCE, Duration::from_secs);
    let answer = mirror.ask_and_wait(id, Matter::Command, &body, patience);
    let answer = answer.and_then(|bytes| serde_json::from_slice::<Answer>(&bytes).ok());
    match answer {
        Some(Answer::Ok(output)) => Ok(Some((name, output.into()))),
        Some(Answer::Error(failure)) => Err(failure),
        None => Err(unreachable(&name, node.name(), "it does not answer")),
    }
}

/// Whether a node is meant by a name: the whole one, or the part before the `@`.
fn is_called(name: &str, wanted: &str) -> bool {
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

/// Does a command that another node passes on, and answers when it is durable. `None`: it cannot be read.
pub fn answer_command(node: &Node, request: &[u8]) -> Option<Vec<u8>> {
    let request: Request = serde_json::from_slice(request).ok()?;
    if ONLY_HERE.contains(&request.verb.as_str()) || request.flag("node") {
        return None;
    }
    note(&request, "another node");
    let answer = match handle(node, &request) {
        Ok(handled) => match handled.durable {
            Some(at) if !becomes_durable(node, at) => Answer::Error(Failure::new(
                exit::TEMPORARY,
                "the change was made but is not on disk yet",
            )),
            _ => Answer::Ok(handled.output),
        },
        Err(failure) => Answer::Error(failure),
    };
    serde_json::to_vec(&answer).ok()
}

/// Verbs that show what the tag `monitoring` may see. What holds passwords (parameters, settings) is not among them.
const SHOWN: &[&str] = &[
    "alarms",
    "await_online_nodes",
    "certificates",
    "cipher_suites",
    "cluster_status",
    "discover_peers",
    "is_booting",
    "is_running",
    "list_bindings",
    "list_channels",
    "list_connections",
    "list_consumers",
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

/// Whether whoever may see everything may have this verb done, though he may change nothing.
pub fn only_shows(verb: &str) -> bool {
    // That one tells of policies in all virtual hosts.
    let is_check =
        verb != "check_if_cluster_has_classic_queue_mirroring_policy" && verb.starts_with("check_");
    SHOWN.contains(&verb) || is_check
}

/// Whether what a verb shows is in one virtual host: that of `--vhost`.
pub fn is_of_vhost(verb: &str) -> bool {
    const OF_ALL: &[&str] = &[
        "list_channels",
        "list_connections",
        "list_deprecated_features",
        "list_feature_flags",
        "list_node_auth_attempt_stats",
        "list_vhosts",
    ];
    matches!(verb, "quorum_status" | "stream_status")
        || verb.starts_with("list_") && !OF_ALL.contains(&verb)
}

/// Does a command that came `over` something else than the socket, and answers when it is durable. Whether its sender may is for the caller to know.
pub fn answer_remote(node: &Node, request: &Request, over: &str) -> Reply {
    note(request, over);
    let mut name = node.name().to_owned();
    let mut done = || -> Result<Handled, Failure> {
        if request.v != VERSION {
            let text = format!(
                "bad request: version {} where {VERSION} is spoken",
                request.v
            );
            return Err(Failure::new(exit::SOFTWARE, text));
        }
        if ONLY_HERE.contains(&request.verb.as_str()) {
            let text = format!(
                "'{}' is for the machine that the node runs on",
                request.verb
            );
            return Err(Failure::new(exit::UNAVAILABLE, text));
        }
        let handled = match passed_on(node, request)? {
            Some((other, handled)) => {
                name = other;
                handled
            }
            None => handle(node, request)?,
        };
        match handled.durable {
            Some(at) if !becomes_durable(node, at) => Err(Failure::new(
                exit::TEMPORARY,
                "the change was made but is not on disk yet",
            )),
            _ => Ok(handled),
        }
    };
    let result = match done() {
        Ok(handled) => Answer::Ok(handled.output),
        Err(failure) => Answer::Error(failure),
    };
    Reply {
        v: VERSION,
        node: name,
        result,
    }
}

fn becomes_durable(node: &Node, at: Location) -> bool {
    const LOOK: Duration = Duration::from_millis(5);
    const LIMIT: Duration = Duration::from_secs(120);
    let until = Instant::now() + LIMIT;
    while node.durable() <= at {
        if Instant::now() >= until {
            return false;
        }
        std::thread::sleep(LOOK);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_shown_to_watchers_are_verbs_that_change_nothing() {
        for verb in SHOWN {
            assert!(leveret_ctl::verbs::find(verb).is_some(), "{verb}");
            assert!(!ONLY_HERE.contains(verb), "{verb}");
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
        assert!(checks.count() > SHOWN.len());
    }

    #[test]
    fn a_node_is_named_whole_or_by_its_first_part() {
        for (wanted, is) in [
            ("rabbit@host1", true),
            ("rabbit", true),
            ("rabbit@host", false),
            ("rabbit@", false),
            ("host1", false),
            ("", false),
        ] {
            assert_eq!(is_called("rabbit@host1", wanted), is, "{wanted}");
        }
    }
}
