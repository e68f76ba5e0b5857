//! RabbitMQ commands that Leveret does not implement, each with the reason or an alternative.

use crate::tools::Tool;

const SIGNING_KEYS: &str = "set auth_oauth2.signing_keys or auth_oauth2.jwks_uri instead";

/// RabbitMQ's tool, the command, and the explanation to print.
const ABSENT: &[(Tool, &str, &str)] = &[
    (Tool::Ctl, "eval", NO_ERLANG),
    (Tool::Ctl, "eval_file", NO_ERLANG),
    (Tool::Ctl, "exec", NO_ERLANG),
    (Tool::Ctl, "add_signing_key", SIGNING_KEYS),
    (Tool::Ctl, "add_uaa_key", SIGNING_KEYS),
    (Tool::Ctl, "hipe_compile", NO_ERLANG),
    (Tool::Ctl, "encode", NO_ENCRYPTION),
    (Tool::Ctl, "decode", NO_ENCRYPTION),
    (Tool::Ctl, "list_ciphers", NO_ENCRYPTION),
    (Tool::Ctl, "list_hashes", NO_ENCRYPTION),
    (
        Tool::Ctl,
        "change_cluster_node_type",
        "all nodes are disk nodes",
    ),
    (
        Tool::Ctl,
        "rename_cluster_node",
        "a node cannot be renamed: run forget_cluster_node, then let it join under the new name \
         with an empty data directory",
    ),
    (
        Tool::Ctl,
        "update_cluster_nodes",
        "a node stores the members of its cluster and reconnects to them automatically",
    ),
    (Tool::Diagnostics, "list_ciphers", NO_ENCRYPTION),
    (Tool::Diagnostics, "list_hashes", NO_ENCRYPTION),
    (Tool::Diagnostics, "erlang_version", NO_ERLANG),
    (Tool::Diagnostics, "maybe_stuck", NO_ERLANG),
    (Tool::Diagnostics, "observer", NO_ERLANG),
    (Tool::Diagnostics, "remote_shell", NO_ERLANG),
    (Tool::Diagnostics, "runtime_thread_stats", NO_ERLANG),
    (
        Tool::Diagnostics,
        "schema_info",
        "Leveret has no Mnesia. cluster_status shows the metadata's Raft group, and check_mirrors compares its replicas",
    ),
    (
        Tool::Diagnostics,
        "consume_event_stream",
        "there are no internal events: log_tail_stream follows the log, and trace follows a \
         message",
    ),
    (
        Tool::Diagnostics,
        "erlang_cookie_sources",
        "docs/reference/cli.md lists the cookie's sources, and erlang_cookie_hash identifies the \
         node's cookie",
    ),
    (
        Tool::Diagnostics,
        "list_network_interfaces",
        "use 'ip address', or listeners for the node's own addresses",
    ),
    (
        Tool::Diagnostics,
        "resolver_info",
        "Leveret uses the system's resolver (/etc/nsswitch.conf). Test it with resolve_hostname",
    ),
    (
        Tool::Streams,
        "set_stream_retention_policy",
        "use set_policy with max-length-bytes or max-age",
    ),
];

const NO_ERLANG: &str = "it concerns the Erlang runtime, which Leveret does not use";
const NO_ENCRYPTION: &str =
    "Leveret does not encrypt settings. Make the configuration file readable only by its owner";

/// Explains why `tool` lacks a command that its RabbitMQ namesake has. `leveret ctl` covers every
/// tool.
pub fn reason(tool: Tool, name: &str) -> Option<&'static str> {
    let applies = |of: Tool| of == tool || tool == Tool::Leveret;
    let found = ABSENT
        .iter()
        .find(|(of, verb, _)| *verb == name && applies(*of));
    found.map(|(_, _, reason)| *reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_commands_are_explained_and_not_in_the_table() {
        for (tool, name, _) in ABSENT {
            assert!(super::super::find(name).is_none(), "{name}");
            assert!(reason(*tool, name).is_some() && reason(Tool::Leveret, name).is_some());
        }
        assert_eq!(reason(Tool::Ctl, "observer"), None);
        assert_eq!(reason(Tool::Leveret, "no_such_thing"), None);
    }
}
