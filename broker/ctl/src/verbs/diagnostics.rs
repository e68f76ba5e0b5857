//! Command table for health checks and node diagnostics.

use super::{Verb, verb, with};
use crate::args::{Switch, Takes, switch};

const RESOLVE: &[Switch] = &[
    switch("address-family", Some('a'), Takes::Text),
    switch("offline", None, Takes::Nothing),
];
const CIPHERS: &[Switch] = &[
    switch("format", None, Takes::Text),
    switch("openssl-format", None, Takes::Nothing),
    switch("all", None, Takes::Nothing),
];
const ALL: &[Switch] = &[switch("all", Some('a'), Takes::Nothing)];
const UNIT: &[Switch] = &[switch("unit", None, Takes::Text)];
const SOURCE: &[Switch] = &[switch("by-source", None, Takes::Nothing)];
const STREAM: &[Switch] = &[switch("duration", Some('d'), Takes::Integer)];
const TAIL: &[Switch] = &[switch("number", Some('N'), Takes::Integer)];
const EXPIRY: &[Switch] = &[
    switch("within", None, Takes::Integer),
    switch("unit", None, Takes::Text),
];

/// The commands, in help order.
pub const VERBS: &[Verb] = &[
    verb(
        "server_version",
        "[--timeout <timeout>]",
        (0, 0),
        "Displays the version of the node",
    ),
    verb(
        "is_running",
        "[--timeout <timeout>]",
        (0, 0),
        "Reports whether the node has started and serves clients",
    ),
    verb(
        "is_booting",
        "[--timeout <timeout>]",
        (0, 0),
        "Reports whether the node is still starting",
    ),
    verb(
        "check_running",
        "[--timeout <timeout>]",
        (0, 0),
        "Fails if the node has not started or does not serve clients",
    ),
    verb(
        "check_local_alarms",
        "[--timeout <timeout>]",
        (0, 0),
        "Fails if the node has alarms",
    ),
    verb(
        "check_message_accounts",
        "[--timeout <timeout>]",
        (0, 0),
        "Fails unless the messages that came in equal those that wait plus those that left",
    ),
    verb(
        "check_damage",
        "[--timeout <timeout>]",
        (0, 0),
        "Fails if damaged data awaits repair, or is lost and not acknowledged, on any node",
    ),
    verb(
        "acknowledge_damage",
        "[--timeout <timeout>]",
        (0, 0),
        "Acknowledges the losses that check_damage lists, so that it passes again",
    ),
    with(
        verb(
            "scrub",
            "[--full-speed] [--timeout <timeout>]",
            (0, 0),
            "Verifies all data of the node now, and repairs or sets aside what is damaged",
        ),
        &[switch("full-speed", None, Takes::Nothing)],
    ),
    verb(
        "check_alarms",
        "[--timeout <timeout>]",
        (0, 0),
        "Fails if any node has alarms",
    ),
    verb(
        "alarms",
        "[--timeout <timeout>]",
        (0, 0),
        "Lists the alarms of all nodes",
    ),
    verb(
        "listeners",
        "[--timeout <timeout>]",
        (0, 0),
        "Lists the node's listeners",
    ),
    verb(
        "check_port_connectivity",
        "[--timeout <timeout>]",
        (0, 0),
        "Fails if one of the node's listeners does not accept a connection",
    ),
    verb(
        "check_port_listener",
        "<port> [--timeout <timeout>]",
        (1, 1),
        "Fails if the node does not listen on a port",
    ),
    verb(
        "check_protocol_listener",
        "<protocol> [--timeout <timeout>]",
        (1, 1),
        "Fails if the node has no listener for a protocol",
    ),
    verb(
        "check_mirrors",
        "[--timeout <timeout>]",
        (0, 0),
        "Fails if the replicas of the queues or of the metadata differ",
    ),
    with(
        verb(
            "doctor",
            "[--vhost <vhost>] [--window <seconds>]",
            (0, 0),
            "Lists what is wrong right now, worst first, with the commands that fix it",
        ),
        &[switch("window", None, Takes::Integer)],
    ),
    verb(
        "check_virtual_hosts",
        "[--timeout <timeout>]",
        (0, 0),
        "Fails if a virtual host is unavailable",
    ),
    verb(
        "check_if_node_is_quorum_critical",
        "",
        (0, 0),
        "Fails if queues would lose their majority without this node",
    ),
    verb(
        "check_if_node_is_mirror_sync_critical",
        "",
        (0, 0),
        "Fails if queues would lose their majority without this node",
    ),
    verb(
        "check_if_any_deprecated_features_are_used",
        "",
        (0, 0),
        "Always succeeds: Leveret has no deprecated features",
    ),
    with(
        verb(
            "check_certificate_expiration",
            "[--within <period>] [--unit <unit>]",
            (0, 0),
            "Fails if a certificate expires soon",
        ),
        EXPIRY,
    ),
    verb(
        "certificates",
        "[--timeout <timeout>]",
        (0, 0),
        "Displays the certificates of the node's TLS listeners",
    ),
    verb(
        "tls_versions",
        "[--timeout <timeout>]",
        (0, 0),
        "Lists the supported TLS versions; the configuration may disable some",
    ),
    with(
        verb(
            "list_node_auth_attempt_stats",
            "[--by-source] [--timeout <timeout>]",
            (0, 0),
            "Lists the node's counts of attempted and failed logins",
        ),
        SOURCE,
    ),
    verb(
        "reset_node_auth_attempt_metrics",
        "",
        (0, 0),
        "Resets the node's login counts",
    ),
    verb(
        "enable_auth_attempt_source_tracking",
        "",
        (0, 0),
        "Does nothing: logins are always counted by source address",
    ),
    verb(
        "disable_auth_attempt_source_tracking",
        "",
        (0, 0),
        "Always fails: logins are always counted by source address",
    ),
    with(
        verb(
            "cipher_suites",
            "[--format <format>] [--all]",
            (0, 0),
            "Lists the supported cipher suites by their OpenSSL names",
        ),
        CIPHERS,
    ),
    verb(
        "command_line_arguments",
        "",
        (0, 0),
        "Displays the command line of the node's process",
    ),
    verb(
        "discover_peers",
        "[--timeout <timeout>]",
        (0, 0),
        "Lists the cluster's initial members, as configured",
    ),
    verb(
        "erlang_cookie_hash",
        "",
        (0, 0),
        "Displays a hash of the cookie, to compare it between nodes",
    ),
    with(
        verb(
            "resolve_hostname",
            "<hostname> [--address-family <ipv4 | ipv6>] [--offline]",
            (1, 1),
            "Resolves a host name on the node, or locally with --offline",
        ),
        RESOLVE,
    ),
    with(
        verb(
            "memory_breakdown",
            "[--unit <unit>] [--timeout <timeout>]",
            (0, 0),
            "Displays the node's memory use by category",
        ),
        UNIT,
    ),
    verb(
        "node_health_check",
        "[--timeout <timeout>]",
        (0, 0),
        "Fails if the node does not serve clients or has alarms",
    ),
    verb(
        "os_env",
        "[--timeout <timeout>]",
        (0, 0),
        "Lists RABBITMQ_ and LEVERET_ variables of the node's environment",
    ),
    with(
        verb(
            "log_location",
            "[--all|-a] [--timeout <timeout>]",
            (0, 0),
            "Displays where the node writes its log",
        ),
        ALL,
    ),
    with(
        verb(
            "log_tail",
            "[--number|-N <number>] [--timeout <timeout>]",
            (0, 0),
            "Displays the last lines of the node's log",
        ),
        TAIL,
    ),
    with(
        verb(
            "log_tail_stream",
            "[--duration|-d <seconds>] [--timeout <timeout>]",
            (0, 0),
            "Follows the node's log, until interrupted or for --duration",
        ),
        STREAM,
    ),
];
