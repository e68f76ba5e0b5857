//! Commands on queues, exchanges, bindings and connections.

use super::Property::*;
use super::description::{ANY, Command, command};
use crate::args::{flag, integer};
use crate::dry_run::{ALLOW_GROWTH, DRY_RUN, PLAN};
use crate::fixed_columns;
use crate::tools::Tool::{Ctl, Diagnostics, Queues, Streams};
use crate::{columns, validate};

pub(super) const QUEUES: &[Command] = &[
    command("list_queues")
        .about("Lists queues and their properties")
        .usage(
            "[--vhost <vhost>] [--online] [--offline] [--local] [--no-table-headers] [<column>, \
             ...] [--timeout <timeout>]",
        )
        .args(0, ANY)
        .switches(&[flag("online"), flag("offline"), flag("local")])
        .columns(columns::QUEUES)
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring, OfVhost, NoBlankLine])
        .banner("Timeout: {timeout=60}.0 seconds ...\nListing queues for vhost {vhost} ...")
        .examples(&[
            "name messages consumers",
            "-p nova name messages_unacknowledged --formatter json",
        ]),
    command("list_exchanges")
        .about("Lists exchanges")
        .usage("[--vhost <vhost>] [--no-table-headers] [<column> ...] [--timeout <timeout>]")
        .args(0, ANY)
        .columns(columns::EXCHANGES)
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring, OfVhost, NoBlankLine])
        .banner("Listing exchanges for vhost {vhost} ...")
        .examples(&["-p nova name type"]),
    command("list_bindings")
        .about("Lists the bindings in a virtual host")
        .usage("[--vhost <vhost>] [--no-table-headers] [<column> ...] [--timeout <timeout>]")
        .args(0, ANY)
        .columns(columns::BINDINGS)
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring, OfVhost, NoBlankLine])
        .banner("Listing bindings for vhost {vhost}...")
        .examples(&["source_name routing_key destination_name"]),
    command("list_consumers")
        .about("Lists the consumers in a virtual host")
        .usage("[--vhost <vhost>] [--no-table-headers] [<column> ...] [--timeout <timeout>]")
        .args(0, ANY)
        .columns(columns::CONSUMERS)
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring, OfVhost, ClusterWide, NoBlankLine])
        .banner("Listing consumers in vhost {vhost} ...")
        .examples(&["-p nova"]),
    command("list_unresponsive_queues")
        .about("Lists queues that have no leader")
        .usage("[--vhost <vhost>] [--local] [--queue-timeout <milliseconds>] [<column> ...]")
        .args(0, ANY)
        .switches(&[flag("local"), integer("queue-timeout")])
        .columns(columns::UNRESPONSIVE_QUEUES)
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring, OfVhost, NoBlankLine])
        .banner("Listing unresponsive queues for vhost {vhost} ..."),
    command("peek")
        .about("Displays the message at a position in a queue without consuming it")
        .usage("[--vhost <vhost>] <queue> <position>")
        .args(2, 2)
        .validate(validate::position)
        .tools(&[Queues])
        .properties(&[ReadOnly, JsonErrors])
        .banner("Peeking at quorum queue {0} at position {1} on node {node} ...")
        .examples(&["orders 1"]),
    command("purge_queue")
        .about("Deletes the ready messages of a queue")
        .usage("<queue> [--dry-run | --plan <token> [--allow-growth]] [--timeout <timeout>]")
        .switches(&[DRY_RUN, PLAN, ALLOW_GROWTH])
        .args(1, 1)
        .banner("Purging queue '{0}' in vhost '{vhost}' ...")
        .examples(&["-p nova notifications.info"]),
    command("delete_queue")
        .about("Deletes a queue")
        .usage("<queue_name> [--if-empty|-e] [--if-unused|-u] [--dry-run | --plan <token> [--allow-growth]] [--timeout <timeout>]")
        .args(1, 1)
        .switches(&[
            flag("if-empty").short('e'),
            flag("if-unused").short('u'),
            // Accepted and ignored: no queue is protected.
            flag("force"),
            DRY_RUN, PLAN, ALLOW_GROWTH,
        ])
        .banner_by(
            |request| match ["if-empty", "if-unused"].map(|it| request.flag(it)) {
                [true, true] => {
                    "Deleting queue '{0}' on vhost '{vhost}' if queue is empty and \
                     if queue is unused ..."
                }
                [true, false] => "Deleting queue '{0}' on vhost '{vhost}' if queue is empty ...",
                [false, true] => "Deleting queue '{0}' on vhost '{vhost}' if queue is unused ...",
                [false, false] => "Deleting queue '{0}' on vhost '{vhost}' ...",
            },
        )
        .examples(&["orders --if-empty"])
        .caution("Its messages and bindings are deleted too."),
    command("list_deduplication")
        .about("Lists the deduplication keys and the duplicates of each queue")
        .usage("[--vhost <vhost>] [--no-table-headers] [--timeout <timeout>]")
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring, OfVhost])
        .banner("Listing deduplication keys in vhost {vhost} ...")
        .fixed_columns(&fixed_columns::DEDUPLICATION),
    command("queue_activity")
        .about("Displays how long the messages of a queue waited, and its busiest publishers")
        .usage("[--vhost <vhost>] <queue> [--timeout <timeout>]")
        .args(1, 1)
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring, OfVhost])
        .banner("Activity of queue '{0}' in vhost '{vhost}' ...")
        .examples(&["-p nova conductor"]),
    command("list_keys")
        .about("Lists the blocked and the largest message keys of a queue")
        .usage("[--vhost <vhost>] <queue> [--limit <count>] [--timeout <timeout>]")
        .args(1, 1)
        .switches(&[integer("limit")])
        .tools(&[Ctl, Diagnostics])
        .properties(&[ReadOnly])
        .banner("Listing message keys of queue '{0}' in vhost '{vhost}' ...")
        .examples(&["orders --limit 5"])
        .fixed_columns(&fixed_columns::MESSAGE_KEYS),
    command("quorum_status")
        .about("Displays the members of a queue's Raft group")
        .usage("[--vhost <vhost>] <queue>")
        .args(1, 1)
        .tools(&[Diagnostics, Queues])
        .properties(&[Monitoring, OfVhost, ClusterWide, PrettyTable])
        .banner("Status of quorum queue {0} on node {node} ...")
        .fixed_columns(&fixed_columns::QUORUM_MEMBERS)
        .examples(&["orders"]),
    command("stream_status")
        .about("Displays a stream's replicas and last offset, or its stored offsets")
        .usage("[--vhost <vhost>] [--tracking] <queue>")
        .switches(&[flag("tracking")])
        .args(1, 1)
        .tools(&[Diagnostics, Queues, Streams])
        .properties(&[Monitoring, OfVhost, PrettyTable])
        .banner("Status of stream {0} on node {node} ...")
        .fixed_columns(&fixed_columns::STREAM_MEMBERS),
];

/// Selects all columns.
const VERBOSE: &[crate::args::Switch] = &[flag("verbose").short('V')];

/// `list_connections` for one protocol.
const fn of_protocol(name: &'static str) -> Command {
    command(name)
        .usage("[--no-table-headers] [--verbose] [<column> ...] [--timeout <timeout>]")
        .args(0, ANY)
        .switches(VERBOSE)
        .columns((columns::CONNECTIONS.0, &["client_id", "name", "protocol"]))
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring, ClusterWide, NoBlankLine])
        .examples(&["user peer_host state"])
}

pub(super) const CONNECTIONS: &[Command] = &[
    command("list_connections")
        .about("Lists the connections of the node")
        .usage("[--no-table-headers] [<column> ...] [--timeout <timeout>]")
        .args(0, ANY)
        .columns(columns::CONNECTIONS)
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring, ClusterWide, NoBlankLine])
        .banner("Listing connections ...")
        .examples(&["user peer_host state"]),
    of_protocol("list_amqp10_connections")
        .about("Lists the AMQP 1.0 connections")
        .banner("Listing AMQP 1.0 connections ..."),
    of_protocol("list_mqtt_connections")
        .about("Lists the MQTT connections")
        .banner("Listing MQTT connections ..."),
    of_protocol("list_stomp_connections")
        .about("Lists the STOMP connections")
        .banner("Listing STOMP connections ..."),
    command("list_channels")
        .about("Lists the channels of the node")
        .usage("[--no-table-headers] [<column> ...]")
        .args(0, ANY)
        .columns(columns::CHANNELS)
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring, ClusterWide, NoBlankLine])
        .banner("Listing channels ...")
        .examples(&["connection messages_unacknowledged"]),
    command("close_connection")
        .about("Closes a connection")
        .usage("<connection pid> <explanation>")
        .args(2, 2)
        .properties(&[ClusterWide])
        .banner("Closing connection {0}, reason: {1}..."),
    command("close_all_connections")
        .about("Closes all connections to a virtual host or to the node")
        .usage(
            "[--vhost <vhost> --limit <limit>] [-n <node> --global] [--per-connection-delay \
             <delay>] <explanation>",
        )
        .args(1, 1)
        .switches(&[
            flag("global"),
            integer("limit"),
            integer("per-connection-delay"),
        ])
        .banner_by(|request| {
            if request.flag("global") {
                "Closing all connections to node {node} (global), reason: {0}..."
            } else {
                "Closing all connections in vhost {vhost}, reason: {0}..."
            }
        })
        .examples(&["-p nova 'planned maintenance'"])
        .caution("Their exclusive queues are deleted, with their messages."),
    command("close_all_user_connections")
        .about("Closes all connections of a user")
        .usage("<username> <explanation>")
        .args(2, 2)
        .properties(&[ClusterWide])
        .banner("Closing connections of user {0}, reason: {1}...")
        .examples(&["nova 'password changed'"]),
    command("suspend_listeners")
        .about("Refuses new client connections and keeps existing ones")
        .banner(
            "Will suspend client connection listeners on node {node}. The node will no longer \
             accept client connections!",
        ),
    command("resume_listeners")
        .about("Accepts new client connections again")
        .banner(
            "Will resume client connection listeners on node {node}. The node will now accept \
             client connections",
        ),
];
