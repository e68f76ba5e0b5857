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
        "Says whether the node has started and serves clients",
    ),
    verb(
        "is_booting",
        "[--timeout <timeout>]",
        (0, 0),
        "Says whether the node is still starting",
    ),
    verb(
        "check_running",
        "[--timeout <timeout>]",
        (0, 0),
        "Exits with a non-zero code if the node has not started, or does not serve clients",
    ),
    verb(
        "check_local_alarms",
        "[--timeout <timeout>]",
        (0, 0),
        "Exits with a non-zero code if the node has alarms",
    ),
    verb(
        "check_alarms",
        "[--timeout <timeout>]",
        (0, 0),
        "Exits with a non-zero code if any node has alarms",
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
        "Lists what the node listens on",
    ),
    verb(
        "check_port_connectivity",
        "[--timeout <timeout>]",
        (0, 0),
        "Exits with a non-zero code if a port that the node listens on takes no connection",
    ),
    verb(
        "check_port_listener",
        "<port> [--timeout <timeout>]",
        (1, 1),
        "Exits with a non-zero code if the node does not listen on a port",
    ),
    verb(
        "check_protocol_listener",
        "<protocol> [--timeout <timeout>]",
        (1, 1),
        "Exits with a non-zero code if the node does not listen for a protocol",
    ),
    verb(
        "check_mirrors",
        "[--timeout <timeout>]",
        (0, 0),
        "Exits with a non-zero code if what two nodes have of the same queues or metadata differs",
    ),
    verb(
        "check_virtual_hosts",
        "[--timeout <timeout>]",
        (0, 0),
        "Exits with a non-zero code if a virtual host cannot be used",
    ),
    verb(
        "check_if_node_is_quorum_critical",
        "",
        (0, 0),
        "Exits with a non-zero code if queues would lose their majority without this node",
    ),
    verb(
        "check_if_node_is_mirror_sync_critical",
        "",
        (0, 0),
        "Exits with a non-zero code if queues would lose their majority without this node",
    ),
    verb(
        "check_if_any_deprecated_features_are_used",
        "",
        (0, 0),
        "Exits with a non-zero code if deprecated features are used: there are none",
    ),
    with(
        verb(
            "check_certificate_expiration",
            "[--within <period>] [--unit <unit>]",
            (0, 0),
            "Exits with a non-zero code if a certificate ends soon",
        ),
        EXPIRY,
    ),
    verb(
        "certificates",
        "[--timeout <timeout>]",
        (0, 0),
        "Shows the certificates of all that the node listens on with TLS",
    ),
    verb(
        "tls_versions",
        "[--timeout <timeout>]",
        (0, 0),
        "Lists the versions of TLS that there are, which settings may turn off",
    ),
    with(
        verb(
            "list_node_auth_attempt_stats",
            "[--by-source] [--timeout <timeout>]",
            (0, 0),
            "Lists how many logins to the node were tried, and failed",
        ),
        SOURCE,
    ),
    verb(
        "reset_node_auth_attempt_metrics",
        "",
        (0, 0),
        "Forgets how many logins to the node were tried",
    ),
    verb(
        "enable_auth_attempt_source_tracking",
        "",
        (0, 0),
        "Does nothing: where logins come from is always counted",
    ),
    verb(
        "disable_auth_attempt_source_tracking",
        "",
        (0, 0),
        "Refused: where logins come from is always counted",
    ),
    with(
        verb(
            "cipher_suites",
            "[--format <format>] [--all]",
            (0, 0),
            "Lists the cipher suites that there are, by OpenSSL's names; settings may turn some off",
        ),
        CIPHERS,
    ),
    verb(
        "command_line_arguments",
        "",
        (0, 0),
        "Displays how the node's process was called",
    ),
    verb(
        "discover_peers",
        "[--timeout <timeout>]",
        (0, 0),
        "Lists the nodes that the settings name as founders of the cluster",
    ),
    verb(
        "erlang_cookie_hash",
        "",
        (0, 0),
        "Displays a hash of the cluster's cookie: nodes that show the same one have the same cookie",
    ),
    with(
        verb(
            "resolve_hostname",
            "<hostname> [--address-family <ipv4 | ipv6>] [--offline]",
            (1, 1),
            "Asks the node for the addresses of a machine; --offline asks this one",
        ),
        RESOLVE,
    ),
    with(
        verb(
            "memory_breakdown",
            "[--unit <unit>] [--timeout <timeout>]",
            (0, 0),
            "Displays what the memory of the node is used for",
        ),
        UNIT,
    ),
    verb(
        "node_health_check",
        "[--timeout <timeout>]",
        (0, 0),
        "Exits with a non-zero code if the node does not serve, or has alarms",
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
            "Says where the node's log goes",
        ),
        ALL,
    ),
    with(
        verb(
            "log_tail",
            "[--number|-N <number>] [--timeout <timeout>]",
            (0, 0),
            "Shows the last lines of the node's log",
        ),
        TAIL,
    ),
    with(
        verb(
            "log_tail_stream",
            "[--duration|-d <seconds>] [--timeout <timeout>]",
            (0, 0),
            "Shows what comes to the node's log, for some time or until it is interrupted",
        ),
        STREAM,
    ),
];
