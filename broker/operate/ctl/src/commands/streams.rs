//! Commands on super streams, stored offsets and the clients of the stream protocol.

use leveret_stats::{Listed, StreamConsumerReport, StreamPublisherReport};

use super::Property::*;
use super::description::{ANY, Command, command};
use crate::args::{Switch, flag, integer, text};
use crate::columns::Columns;
use crate::dry_run::{ALLOW_GROWTH, DRY_RUN, PLAN};
use crate::fixed_columns;
use crate::stream_options;
use crate::tools::Tool::{Ctl, Diagnostics, Streams};

const CONNECTIONS: &[&str] = &[
    "conn_name",
    "pid",
    "node",
    "port",
    "peer_port",
    "host",
    "peer_cert_issuer",
    "peer_cert_subject",
    "peer_cert_serial_number",
    "peer_cert_validity",
    "peer_host",
    "user",
    "vhost",
    "subscriptions",
    "ssl",
    "ssl_cipher",
    "ssl_hash",
    "ssl_key_exchange",
    "ssl_protocol",
    "connection_state",
    "auth_mechanism",
    "heartbeat",
    "frame_max",
    "client_properties",
    "connected_at",
];
const CONSUMERS: &[&str] = StreamConsumerReport::COLUMNS;
const PUBLISHERS: &[&str] = StreamPublisherReport::COLUMNS;
const GROUPS: &[&str] = &["stream", "reference", "partition_index", "consumers"];
const GROUP_MEMBERS: &[&str] = &["subscription_id", "connection_name", "state"];

const VERBOSE: Switch = flag("verbose").short('V');
const STREAM_AND_REFERENCE: &[Switch] = &[text("stream"), text("reference")];

/// Columns of which `connection_pid` and `node` are shown only on request.
const fn without_connection(all: &'static [&'static str]) -> Columns {
    (all, all.split_at(2).1)
}

const fn listing(name: &'static str, columns: Columns) -> Command {
    command(name)
        .usage("[--vhost <vhost>] [--verbose] [<column> ...]")
        .args(0, ANY)
        .switches(&[VERBOSE])
        .columns(columns)
        .tools(&[Ctl, Diagnostics, Streams])
        .properties(&[Monitoring, OfVhost, PrettyTable, NoBlankLine])
}

pub(super) const STREAMS: &[Command] = &[
    listing(
        "list_stream_connections",
        (CONNECTIONS, &["node", "conn_name"]),
    )
    .about("Lists the connections of the stream protocol")
    .usage("[--verbose] [<column> ...]")
    .properties(&[Monitoring, ClusterWide, PrettyTable, NoBlankLine])
    .banner("Listing stream connections ...")
    .examples(&["conn_name user subscriptions"]),
    listing("list_stream_publishers", without_connection(PUBLISHERS))
        .about("Lists the publishers of the stream protocol")
        .banner("Listing stream publishers ..."),
    listing("list_stream_consumers", without_connection(CONSUMERS))
        .about("Lists the consumers of the stream protocol, and their lag")
        .banner("Listing stream consumers ...")
        .examples(&["stream offset offset_lag"]),
    listing("list_stream_consumer_groups", (GROUPS, GROUPS))
        .about("Lists the groups that have a single active consumer")
        .banner("Listing stream consumer groups ..."),
    listing(
        "list_stream_group_consumers",
        (GROUP_MEMBERS, GROUP_MEMBERS),
    )
    .about("Lists the consumers of one group")
    .usage("--stream <stream> --reference <reference> [--vhost <vhost>] [<column> ...]")
    .switches(&[VERBOSE, text("stream"), text("reference")])
    .validate(|request| request.stream_and_reference().map(drop))
    .banner("Listing group consumers ...")
    .examples(&["--stream invoices-0 --reference billing"]),
    command("activate_stream_consumer")
        .about("Activates a group's next consumer without waiting for the former one")
        .usage("--stream <stream> --reference <reference> [--vhost <vhost>]")
        .switches(STREAM_AND_REFERENCE)
        .validate(|request| request.stream_and_reference().map(drop))
        .tools(&[Ctl, Streams])
        .banner("Activating a consumer in the group ..."),
    command("list_stream_tracking")
        .about("Lists a stream's stored offsets and publisher sequences")
        .usage("<stream> [--all | --offset | --writer] [--vhost <vhost>]")
        .args(1, 1)
        // RabbitMQ also accepts `--stream`, and ignores it.
        .switches(&[flag("all"), flag("offset"), flag("writer"), text("stream")])
        .validate(stream_options::one_kind_of_tracking)
        .tools(&[Streams])
        .properties(&[Monitoring, OfVhost, PrettyTable, NoBlankLine])
        .banner("Listing tracking information for stream {0} ...")
        .examples(&["invoices-0 --offset"])
        .fixed_columns(&fixed_columns::STREAM_TRACKING),
    command("reset_offset")
        .about("Sets a consumer's stored offset to 0")
        .usage("--stream <stream> --reference <reference> [--vhost <vhost>]")
        .switches(STREAM_AND_REFERENCE)
        .validate(|request| request.stream_and_reference().map(drop))
        .tools(&[Streams])
        .properties(&[SilentOnSuccess])
        .banner("Resetting stored offset ...")
        .examples(&["--stream invoices-0 --reference billing"]),
    command("add_super_stream")
        .about("Creates a super stream: an exchange, its partitions and their bindings")
        .usage(
            "<name> [--vhost <vhost>] [--partitions <count> | --binding-keys <key,...>] \
             [--max-length-bytes <size>] [--max-age <duration>] [--initial-cluster-size <count>]",
        )
        .args(1, 1)
        .switches(&[
            integer("partitions"),
            text("binding-keys"),
            text("routing-keys"),
            text("max-length-bytes"),
            text("max-age"),
            text("stream-max-segment-size-bytes"),
            text("leader-locator"),
            integer("initial-cluster-size"),
        ])
        .validate(|request| stream_options::SuperStreamOptions::of(request).map(drop))
        .tools(&[Streams])
        .banner("Adding a super stream...")
        .examples(&[
            "invoices --partitions 3 --max-age P7D",
            "invoices --binding-keys amer,emea,apac --max-length-bytes 20gb",
        ]),
    command("delete_super_stream")
        .about("Deletes a super stream, with its partitions and their messages")
        .usage("<name> [--vhost <vhost>] [--dry-run | --plan <token> [--allow-growth]]")
        .switches(&[DRY_RUN, PLAN, ALLOW_GROWTH])
        .args(1, 1)
        .tools(&[Streams])
        .banner("Deleting a super stream..."),
];
