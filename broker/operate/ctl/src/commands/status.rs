//! Status reports and health checks.

use super::Property::*;
use super::description::{Command, command};
use crate::args::{flag, integer, text};
use crate::tools::Tool::{Ctl, Diagnostics, Plugins, Queues, Streams, Upgrade};
use crate::{top, validate};

/// A short default for `--timeout`, so that a hung node is noticed soon. RabbitMQ's `ping` has it.
pub(super) const STATUS_TIMEOUT_S: u64 = 60;

pub(super) const STATUS: &[Command] = &[
    command("doctor")
        .about("Lists what is wrong right now, worst first, with the commands that fix it")
        .usage("[--vhost <vhost>] [--window <seconds>] [--production]")
        .switches(&[integer("window"), flag("production")])
        .tools(&[Diagnostics])
        .properties(&[ReadOnly, WhileStarting, CoversAllVhosts])
        .banner("Asking node {node} what is wrong ...")
        .examples(&["-p nova --window 300", "--production"]),
    command("top")
        .about("Shows the queues live, with their depths and rates; prints once without a terminal")
        .usage(
            "[--vhost <vhost>] [--sort <column>] [--reverse] [--filter <words>] [--limit <rows>] \
             [--once]",
        )
        .switches(&[
            text("sort"),
            flag("reverse"),
            text("filter"),
            integer("limit"),
            flag("once"),
        ])
        .validate(|request| top::Selection::of(request).map(drop))
        .fixed_columns(top::COLUMN_NAMES)
        .tools(&[])
        .properties(&[ReadOnly, CoversAllVhosts])
        .timeout_s(STATUS_TIMEOUT_S)
        .examples(&["--sort stuck", "-p nova --filter reply --once"]),
    command("status")
        .about("Displays the status of the node")
        .usage("[--unit <unit>] [--timeout <timeout>]")
        .switches(&[text("unit")])
        .validate(validate::byte_unit)
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Status of node {node} ...")
        .examples(&["--formatter json"]),
    command("cluster_status")
        .about("Displays the nodes of the cluster")
        .usage("[--verbose] [--timeout <timeout>]")
        .switches(&[flag("verbose")])
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring, WhileWaitingForPeers])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Cluster status of node {node} ...")
        .examples(&["--formatter json"]),
    command("alarms")
        .about("Lists the alarms of all nodes")
        .usage("[--timeout <timeout>]")
        .tools(&[Diagnostics])
        .properties(&[Monitoring])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Asking node {node} to report any known resource alarms ..."),
    command("listeners")
        .about("Lists the node's listeners")
        .usage("[--timeout <timeout>]")
        .tools(&[Diagnostics])
        .properties(&[Monitoring])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Asking node {node} to report its protocol listeners ..."),
    command("memory_breakdown")
        .about("Displays the node's memory use by category")
        .usage("[--unit <unit>] [--timeout <timeout>]")
        .switches(&[text("unit")])
        .validate(validate::byte_unit)
        .tools(&[Diagnostics])
        .properties(&[Monitoring])
        .banner("Reporting memory breakdown on node {node}..."),
    command("environment")
        .about("Displays the node's settings, including defaults")
        .tools(&[Ctl, Diagnostics])
        .properties(&[ReadOnly, WhileStarting])
        .banner("Application environment of node {node} ..."),
    command("report")
        .about("Displays status, settings and all lists, for a bug report")
        .usage("[--timeout <timeout>]")
        .tools(&[Ctl, Diagnostics])
        .properties(&[ClientOnly])
        .banner("Reporting server status of node {node} ..."),
    command("server_version")
        .about("Displays the version of the node")
        .usage("[--timeout <timeout>]")
        .tools(&[Diagnostics])
        .properties(&[Monitoring, WhileStarting])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Asking node {node} for its version..."),
    command("version")
        .about("Displays the version")
        .tools(&[Ctl, Diagnostics, Plugins])
        .properties(&[ClientOnly]),
    command("help")
        .about("Displays usage information for a command")
        .usage("[<command>]")
        .args(0, 1)
        // Accepted and ignored: the help always lists the commands.
        .switches(&[flag("list-commands")])
        .tools(&[Ctl, Diagnostics, Queues, Upgrade, Plugins, Streams])
        .properties(&[ClientOnly]),
];

pub(super) const CHECKS: &[Command] = &[
    command("ping")
        .about("Checks that the node's process responds")
        .usage("[--timeout <timeout>]")
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring, WhileStarting])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner(
            "Will ping {node}. This only checks if the node process is running and answers. \
             Timeout: {timeout=60}000 ms.",
        ),
    command("check_liveness")
        .about("Fails if the local node hangs; passes if it is busy or starting")
        .usage("[--timeout <timeout>]")
        .tools(&[Diagnostics])
        .properties(&[ClientOnly, SilentOnSuccess])
        .timeout_s(STATUS_TIMEOUT_S),
    command("check_readiness")
        .about("Fails if the node is starting, stopped, drained or in a minority")
        .usage("[--timeout <timeout>]")
        .tools(&[Diagnostics])
        .properties(&[Monitoring])
        .timeout_s(STATUS_TIMEOUT_S),
    command("is_running")
        .about("Reports whether the node has started and serves clients")
        .usage("[--timeout <timeout>]")
        .tools(&[Diagnostics])
        .properties(&[Monitoring, WhileStarting])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Asking node {node} for its status ..."),
    command("is_booting")
        .about("Reports whether the node is still starting")
        .usage("[--timeout <timeout>]")
        .tools(&[Diagnostics])
        .properties(&[Monitoring, WhileStarting])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Asking node {node} for its boot status ..."),
    command("check_running")
        .about("Fails if the node has not started or is stopped; passes in a minority")
        .usage("[--timeout <timeout>]")
        .tools(&[Diagnostics])
        .properties(&[Monitoring, WhileStarting])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Checking if RabbitMQ is running on node {node} ...")
        .examples(&["--quiet"]),
    command("node_health_check")
        .about("Fails if the node does not serve clients or has alarms")
        .usage("[--timeout <timeout>]")
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Timeout: {timeout=70} seconds ...\nChecking health of node {node} ..."),
    command("check_alarms")
        .about("Fails if any node has alarms")
        .usage("[--timeout <timeout>]")
        .tools(&[Diagnostics])
        .properties(&[Monitoring, SilentOnSuccess])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Asking node {node} to report any local resource alarms ..."),
    command("check_local_alarms")
        .about("Fails if the node has alarms")
        .usage("[--timeout <timeout>]")
        .tools(&[Diagnostics])
        .properties(&[Monitoring, SilentOnSuccess])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Asking node {node} to report any local resource alarms ..."),
    command("check_port_connectivity")
        .about("Fails if one of the node's listeners does not accept a connection")
        .usage("[--timeout <timeout>] [--address <ip>]")
        .switches(&[text("address")])
        .tools(&[Diagnostics])
        .properties(&[Monitoring])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Testing TCP connections to all active listeners on node {node} ..."),
    command("check_port_listener")
        .about("Fails if the node does not listen on a port")
        .usage("<port> [--timeout <timeout>]")
        .args(1, 1)
        .validate(validate::port)
        .tools(&[Diagnostics])
        .properties(&[Monitoring])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Asking node {node} if there's an active listener on port {0} ...")
        .examples(&["5672"]),
    command("check_protocol_listener")
        .about("Fails if the node has no listener for a protocol")
        .usage("<protocol> [--timeout <timeout>]")
        .args(1, 1)
        .tools(&[Diagnostics])
        .properties(&[Monitoring])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Asking node {node} if there's an active listener for protocol {0} ..."),
    command("check_virtual_hosts")
        .about("Checks that the virtual hosts run, as they also do in a minority")
        .usage("[--timeout <timeout>]")
        .tools(&[Diagnostics])
        .properties(&[Monitoring, SilentOnSuccess])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Checking if all vhosts are running on node {node} ..."),
    command("check_for_quorum_queues_without_an_elected_leader")
        .about("Fails if a queue whose name matches has no leader")
        .usage("[--vhost <vhost>] [--across-all-vhosts] <pattern>")
        .args(1, 1)
        .switches(&[flag("across-all-vhosts")])
        .tools(&[Diagnostics])
        .properties(&[ReadOnly, SilentOnSuccess])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Checking leader replicas of quorum queues matching '{0}' ..."),
    command("check_if_new_quorum_queue_replicas_have_finished_initial_sync")
        .about("Fails while a new replica on the node is catching up")
        .tools(&[Diagnostics, Queues])
        .properties(&[Monitoring, SilentOnSuccess])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Checking if node {node} has any promotable replicas ..."),
    command("check_if_metadata_store_is_initialized")
        .about("Fails until the node has loaded its metadata")
        .tools(&[Diagnostics])
        .properties(&[Monitoring, SilentOnSuccess])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Checking if metadata store on node {node} has finished initializing ..."),
    command("check_if_metadata_store_is_initialized_with_data")
        .about("Fails until the node has loaded its metadata and has a virtual host")
        .tools(&[Diagnostics])
        .properties(&[Monitoring, SilentOnSuccess])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Checking if metadata store on node {node} has finished initializing ..."),
    command("has_reached_target_cluster_size")
        .about("Fails if fewer nodes run than the configured target size")
        .tools(&[Ctl, Diagnostics, Upgrade])
        .properties(&[Monitoring, SilentOnSuccess])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Checking if target cluster size has been reached on node {node} ..."),
    command("check_mirrors")
        .about("Fails if the replicas of the queues or of the metadata differ or are missing")
        .usage("[--verbose] [--timeout <timeout>]")
        .switches(&[flag("verbose")])
        .tools(&[Diagnostics])
        .properties(&[Monitoring, SilentOnSuccess])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Comparing all mirrors, asked by node {node} ..."),
    command("check_damage")
        .about("Fails if damaged data awaits repair, or is lost and not acknowledged, on any node")
        .usage("[--timeout <timeout>]")
        .tools(&[Diagnostics])
        .properties(&[Monitoring, SilentOnSuccess])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Checking all nodes for damaged data ..."),
    command("check_certificate_expiration")
        .about("Fails if a certificate expires soon")
        .usage("[--within <period>] [--unit <unit>]")
        .switches(&[integer("within"), text("unit")])
        .validate(validate::period_unit)
        .tools(&[Diagnostics])
        .properties(&[Monitoring, SilentOnSuccess])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Checking certificate expiration on node {node} ...")
        .examples(&["--within 4 --unit weeks"]),
    command("check_message_accounts")
        .about("Fails unless the messages that came in equal those that wait plus those that left")
        .usage("[--timeout <timeout>]")
        .tools(&[Diagnostics])
        .properties(&[Monitoring, WhileStarting, SilentOnSuccess])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Checking the message accounts of node {node} ..."),
    command("check_if_node_is_quorum_critical")
        .about("Fails if queues would lose their majority without this node")
        .tools(&[Diagnostics, Queues])
        .properties(&[Monitoring, SilentOnSuccess])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Checking if node {node} is critical for quorum of any quorum queues ..."),
    command("check_if_node_is_mirror_sync_critical")
        .about("Fails if queues would lose their majority without this node")
        .tools(&[Diagnostics, Queues])
        .properties(&[Monitoring, SilentOnSuccess])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner(
            "Checking if node {node} is critical for data safety of any classic mirrored queues \
             ...",
        ),
    command("check_if_any_deprecated_features_are_used")
        .about("Always succeeds: Leveret has no deprecated features")
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring, SilentOnSuccess])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Checking if any deprecated features are used ..."),
    command("check_if_cluster_has_classic_queue_mirroring_policy")
        .about("Fails if a policy has an ha-mode, which RabbitMQ 4 does not support")
        .tools(&[Diagnostics, Queues])
        .properties(&[ReadOnly])
        .timeout_s(STATUS_TIMEOUT_S)
        .banner("Checking if cluster has any classic queue mirroring policy ..."),
];
