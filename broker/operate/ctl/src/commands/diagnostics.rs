//! Commands on logs, tracing, TLS and the node's environment.

use super::Property::*;
use super::description::{Command, command};
use crate::args::{flag, integer, text};
use crate::fixed_columns;
use crate::tools::Tool::{Ctl, Diagnostics};
use crate::validate;

pub(super) const LOGS: &[Command] = &[
    command("list_events")
        .about("Lists the cluster's recent administrative changes, with their users and results")
        .usage(
            "[--vhost <vhost>] [--user <user>] [--search <text>] [--limit <count>] [<column> ...]",
        )
        .args(0, 11)
        .switches(&[text("user"), text("search"), integer("limit")])
        .tools(&[Ctl, Diagnostics])
        .properties(&[ReadOnly, OfVhost, WhileStarting, CoversAllVhosts])
        .banner("Listing administrative events ...")
        .fixed_columns(&fixed_columns::EVENTS),
    command("log_location")
        .about("Displays where the node writes its log")
        .usage("[--all|-a] [--timeout <timeout>]")
        .switches(&[flag("all").short('a')])
        .tools(&[Diagnostics])
        .properties(&[ReadOnly, WhileStarting])
        .banner("Log file location(s) on node {node} ..."),
    command("log_tail")
        .about("Displays the last lines of the node's log")
        .usage("[--number|-N <number>] [--timeout <timeout>]")
        .switches(&[integer("number").short('N')])
        .tools(&[Diagnostics])
        .properties(&[ReadOnly, WhileStarting])
        .banner("Last {number=50} log lines on node {node} ...")
        .examples(&["--number 100"]),
    command("log_tail_stream")
        .about("Follows the node's log, until interrupted or for --duration")
        .usage("[--duration|-d <seconds>] [--timeout <timeout>]")
        .switches(&[integer("duration").short('d')])
        .tools(&[Diagnostics])
        .properties(&[ReadOnly, WhileStarting])
        .banner_by(|request| {
            if request.flag("duration") {
                "Streaming logs from node {node} for {duration=} seconds ..."
            } else {
                "Streaming logs from node {node} ..."
            }
        }),
    command("set_log_level")
        .about("Sets the log level until a restart: debug, info, warning, error, critical or none")
        .usage("<log_level>")
        .args(1, 1)
        .banner("Setting log level to \"{0}\" ...")
        .examples(&["debug"]),
    command("calls")
        .about("Lists RPC calls by queue and method, or looks one up by message id or request id")
        .usage("[--vhost <vhost>] [--watch] [<id>]")
        .args(0, 1)
        .switches(&[flag("watch")])
        .validate(validate::call_id)
        .tools(&[])
        .properties(&[Monitoring, OfVhost])
        .banner("Listing calls in vhost \"{vhost}\" ...")
        .examples(&[
            "-p nova --watch",
            "-p nova 6b1f0c5e8d2a4f7b9c3e1a5d7f9b2c4e",
        ]),
    command("calls_on")
        .about("Starts the view of calls, which pairs a virtual host's RPC requests with replies")
        .usage("[--vhost <vhost>]")
        .banner("Starting the view of calls for vhost \"{vhost}\" ...")
        .examples(&["-p nova"]),
    command("calls_off")
        .about("Stops the view of calls, and discards its data")
        .usage("[--vhost <vhost>]")
        .banner("Stopping the view of calls for vhost \"{vhost}\" ..."),
    command("trace")
        .about("Follows messages through the cluster, from recorded and live events")
        .usage(
            "[--vhost <vhost>] [--message-id <id>] [--correlation-id <id>] [--queue <queue>] \
             [--header <name>=<value>] [--for <time>] [--record] [--verbose]",
        )
        .switches(&[
            text("message-id"),
            text("correlation-id"),
            text("queue"),
            text("header"),
            text("for"),
            flag("record"),
            flag("verbose"),
        ])
        .tools(&[])
        .properties(&[AuditsFirstPoll])
        .examples(&[
            "--queue orders --for 30s",
            "--header 'traceparent=00-4bf92f35*' --for 30s",
        ]),
    command("trace_on")
        .about("Starts the firehose, which copies a virtual host's messages to amq.rabbitmq.trace")
        .usage("[--vhost <vhost>]")
        .banner("Starting tracing for vhost \"{vhost}\" ...")
        .examples(&["-p nova"]),
    command("trace_off")
        .about("Stops the firehose")
        .usage("[--vhost <vhost>]")
        .banner("Stopping tracing for vhost \"{vhost}\" ..."),
];

pub(super) const ENVIRONMENT: &[Command] = &[
    command("certificates")
        .about("Displays the certificates of the node's TLS listeners")
        .usage("[--timeout <timeout>]")
        .tools(&[Diagnostics])
        .properties(&[Monitoring])
        .banner("Certificates of node {node} ..."),
    command("tls_versions")
        .about("Lists the supported TLS versions; the configuration may disable some")
        .usage("[--timeout <timeout>]")
        .tools(&[Diagnostics])
        .properties(&[Monitoring])
        .banner("Listing all TLS versions supported by the runtime..."),
    command("cipher_suites")
        .about("Lists the supported cipher suites by their OpenSSL names")
        .usage("[--format <format>] [--all]")
        .switches(&[text("format"), flag("openssl-format"), flag("all")])
        .validate(validate::cipher_format)
        .tools(&[Diagnostics])
        .properties(&[Monitoring, WhileStarting])
        .banner("Listing available cipher suites in OpenSSL format"),
    command("os_env")
        .about("Lists RABBITMQ_ and LEVERET_ variables of the node's environment")
        .usage("[--timeout <timeout>]")
        .tools(&[Diagnostics])
        .properties(&[ReadOnly, WhileStarting])
        .banner("Listing RabbitMQ-specific environment variables defined on node {node}..."),
    command("command_line_arguments")
        .about("Displays the command line of the node's process")
        .tools(&[Diagnostics])
        .properties(&[ReadOnly, WhileStarting])
        .banner("Command line arguments of node {node} ..."),
    command("erlang_cookie_hash")
        .about("Displays a hash of the cookie, to compare it between nodes")
        .tools(&[Diagnostics])
        .properties(&[ReadOnly, WhileStarting])
        .banner("Asking node {node} its Erlang cookie hash..."),
    command("resolve_hostname")
        .about("Resolves a host name on the node, or locally with --offline")
        .usage("<hostname> [--address-family <ipv4 | ipv6>] [--offline]")
        .args(1, 1)
        .switches(&[text("address-family").short('a'), flag("offline")])
        .validate(validate::address_family)
        .tools(&[Diagnostics])
        .properties(&[ReadOnly, WhileStarting])
        .banner_by(|request| {
            if request.flag("offline") {
                "Resolving hostname {0} to {address-family=IPv4} addresses..."
            } else {
                "Asking node {node} to resolve hostname {0} to {address-family=IPv4} addresses..."
            }
        }),
];
