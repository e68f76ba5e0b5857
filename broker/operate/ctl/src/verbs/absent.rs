//! RabbitMQ commands that Leveret does not implement, each with the reason or an alternative.

use crate::tools::Tool::{self, Ctl, Diagnostics, Queues, Streams};

const SIGNING_KEYS: &str = "set auth_oauth2.signing_keys or auth_oauth2.jwks_uri instead";

/// RabbitMQ's tools, the command, and the explanation to print.
const ABSENT: &[(&[Tool], &str, &str)] = &[
    (&[Ctl], "eval", NO_ERLANG),
    (&[Ctl], "eval_file", NO_ERLANG),
    (&[Ctl], "exec", NO_ERLANG),
    (&[Ctl], "add_signing_key", SIGNING_KEYS),
    (&[Ctl], "add_uaa_key", SIGNING_KEYS),
    (&[Ctl], "hipe_compile", NO_ERLANG),
    (&[Ctl], "encode", NO_ENCRYPTION),
    (&[Ctl], "decode", NO_ENCRYPTION),
    (&[Ctl], "list_ciphers", NO_ENCRYPTION),
    (&[Ctl], "list_hashes", NO_ENCRYPTION),
    (
        &[Ctl],
        "change_cluster_node_type",
        "all nodes are disk nodes",
    ),
    (
        &[Ctl],
        "rename_cluster_node",
        "a node cannot be renamed: add an empty node under the new name, wait until check_mirrors \
         passes, and then remove the old one with forget_cluster_node",
    ),
    (
        &[Ctl],
        "update_cluster_nodes",
        "a node stores the members of its cluster and reconnects to them automatically",
    ),
    (&[Diagnostics], "list_ciphers", NO_ENCRYPTION),
    (&[Diagnostics], "list_hashes", NO_ENCRYPTION),
    (&[Diagnostics], "erlang_version", NO_ERLANG),
    (&[Diagnostics], "maybe_stuck", NO_ERLANG),
    (&[Diagnostics], "observer", NO_ERLANG),
    (&[Diagnostics], "remote_shell", NO_ERLANG),
    (&[Diagnostics], "runtime_thread_stats", NO_ERLANG),
    (
        &[Diagnostics],
        "schema_info",
        "Leveret has no Mnesia. cluster_status shows the metadata's Raft group, and check_mirrors compares its replicas",
    ),
    (
        &[Diagnostics],
        "consume_event_stream",
        "there are no internal events: log_tail_stream follows the log, and trace follows a \
         message",
    ),
    (
        &[Diagnostics],
        "erlang_cookie_sources",
        "docs/reference/cli.md lists the cookie's sources, and erlang_cookie_hash identifies the \
         node's cookie",
    ),
    (
        &[Diagnostics],
        "list_network_interfaces",
        "use 'ip address', or listeners for the node's own addresses",
    ),
    (
        &[Diagnostics],
        "resolver_info",
        "Leveret uses the system's resolver (/etc/nsswitch.conf). Test it with resolve_hostname",
    ),
    (
        &[Streams],
        "set_stream_retention_policy",
        "use set_policy with max-length-bytes or max-age",
    ),
    (&[Ctl], "encrypt_conf_value", NO_ENCRYPTION),
    (&[Ctl], "decrypt_conf_value", NO_ENCRYPTION),
    (
        &[Ctl, Diagnostics],
        "activate_free_disk_space_monitoring",
        DISK_MONITOR,
    ),
    (
        &[Ctl, Diagnostics],
        "deactivate_free_disk_space_monitoring",
        DISK_MONITOR,
    ),
    (
        &[Ctl],
        "force_standalone_khepri_boot",
        "use force_standalone_boot, which also recovers the queues",
    ),
    (
        &[Ctl, Diagnostics],
        "list_channel_interceptors",
        NO_INTERCEPTORS,
    ),
    (
        &[Ctl],
        "set_channel_interceptor_priorities",
        NO_INTERCEPTORS,
    ),
    (
        &[Ctl, Diagnostics],
        "list_trust_store_certificates",
        NO_TRUST_STORE,
    ),
    (&[Ctl], "refresh_trust_store", NO_TRUST_STORE),
    (
        &[Ctl, Diagnostics],
        "list_web_mqtt_connections",
        "list_mqtt_connections includes the connections over WebSockets",
    ),
    (
        &[Ctl],
        "reset_stats_db",
        "there is no statistics database: each request reads the counters",
    ),
    (
        &[Diagnostics],
        "consistent_hash_exchange_ring_state",
        "the exchange uses another hash function. list_bindings shows its weights",
    ),
    (
        &[Diagnostics],
        "message_size_stats",
        "use the metric rabbitmq_message_size_bytes",
    ),
    (
        &[Diagnostics, Streams],
        "coordinator_status",
        "streams have no coordinator. Use stream_status",
    ),
    (
        &[Queues],
        "force_checkpoint",
        "a node writes checkpoints and reclaims disk space automatically",
    ),
    (
        &[Streams],
        "restart_stream",
        "a stream has no process. transfer_leadership moves its leader",
    ),
];

const DISK_MONITOR: &str = "free disk space is always monitored. Use set_disk_free_limit";
const NO_INTERCEPTORS: &str = "channel interceptors are Erlang plugins, which Leveret cannot load";
const NO_TRUST_STORE: &str = "Leveret has no trust store. Use ssl_options.cacertfile";
const NO_ERLANG: &str = "it concerns the Erlang runtime, which Leveret does not use";
const NO_ENCRYPTION: &str =
    "Leveret does not encrypt settings. Make the configuration file readable only by its owner";

/// Explains why `tool` lacks a command that its RabbitMQ namesake has. `leveret ctl` covers every
/// tool.
pub(crate) fn reason(tool: Tool, name: &str) -> Option<&'static str> {
    let applies = |of: &[Tool]| of.contains(&tool) || tool == Tool::Leveret;
    let found = ABSENT
        .iter()
        .find(|(of, verb, _)| *verb == name && applies(of));
    found.map(|(_, _, reason)| *reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_commands_are_explained_and_not_in_the_table() {
        for (tools, name, _) in ABSENT {
            assert!(super::super::find(name).is_none(), "{name}");
            assert!(reason(tools[0], name).is_some() && reason(Tool::Leveret, name).is_some());
        }
        assert_eq!(reason(Tool::Ctl, "observer"), None);
        assert_eq!(reason(Tool::Leveret, "no_such_thing"), None);
    }
}
