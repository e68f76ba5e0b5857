//! Commands that start, stop, cluster and upgrade nodes.

use super::Property::*;
use super::description::{ANY, Command, command};
use crate::args::{flag, integer, text};
use crate::dry_run::DRY_RUN;
use crate::tools::Tool::{Ctl, Diagnostics, Queues, Streams, Upgrade};
use crate::{columns, fixed_columns, validate};

pub(super) const NODE: &[Command] = &[
    command("await_startup")
        .about("Waits until the node has started")
        .properties(&[ReadOnly, SocketOnly])
        .examples(&["--timeout 60"]),
    command("wait")
        .about("Waits until the node named by a pid file has started")
        .usage("[<pidfile>] [--pid|-P <pid>] [--timeout <timeout>]")
        .args(0, 1)
        .switches(&[integer("pid").short('P')])
        .validate(validate::pid_or_file)
        .tools(&[Ctl, Diagnostics])
        .properties(&[ReadOnly, SocketOnly])
        .timeout_s(10)
        .examples(&["/run/leveret.pid --timeout 60"]),
    command("stop")
        .about("Stops the node, and waits until it is down")
        .usage("[--idempotent] [--dry-run] [<pidfile>]")
        .args(0, 1)
        .switches(&[flag("idempotent"), DRY_RUN])
        .validate(validate::pid_file)
        .properties(&[SocketOnly, WhileStarting])
        .banner("Stopping and halting node {node} ...")
        .examples(&["--idempotent"]),
    command("shutdown")
        .about("Stops the node, and waits until it is down")
        .usage("[--wait] [--dry-run] [--timeout <timeout>]")
        .switches(&[flag("wait"), flag("no-wait"), DRY_RUN])
        .properties(&[SocketOnly, WhileStarting])
        .banner("Shutting down node {node} ..."),
    command("stop_app")
        .about("Disconnects clients and transfers leaderships; the process keeps running")
        .usage("[--dry-run]")
        .switches(&[DRY_RUN])
        .properties(&[WhileStarting])
        .banner("Stopping rabbit application on node {node} ..."),
    command("start_app")
        .about("Resumes service after stop_app")
        .properties(&[WhileStarting])
        .banner("Starting node {node} ..."),
    command("reset")
        .about("Removes a stopped node from its cluster, erases its data and restarts it")
        .usage("[--dry-run]")
        .switches(&[DRY_RUN])
        .properties(&[SocketOnly, WhileStarting])
        .banner("Resetting node {node} ..."),
    command("force_reset")
        .about("Erases the data of a stopped node and restarts it, without telling its cluster")
        .usage("[--dry-run]")
        .switches(&[DRY_RUN])
        .properties(&[SocketOnly, WhileStarting])
        .banner("Forcefully resetting node {node} ...")
        .caution("A message of which this node has the only copy is lost."),
    command("reload_config")
        .about("Applies the node's changed configuration, and names the keys that need a restart")
        .banner("Reloading the configuration of node {node} ..."),
    command("set_disk_free_limit")
        .about("Sets the free disk space below which publishers are blocked")
        .usage("<disk_limit> | mem_relative <fraction>")
        .args(1, 2)
        .banner_by(|request| {
            if request.arg(0) == Some("mem_relative") {
                "Setting disk free limit on {node} to {1} times the total RAM ..."
            } else {
                "Setting disk free limit on {node} to {0} bytes ..."
            }
        })
        .examples(&["2GB"]),
    command("set_vm_memory_high_watermark")
        .about("Sets the memory use above which publishers are blocked")
        .usage("<fraction> | absolute <value>")
        .args(1, 2)
        .banner_by(|request| {
            if request.arg(0) == Some("absolute") {
                "Setting memory threshold on {node} to {1} bytes ..."
            } else {
                "Setting memory threshold on {node} to {0} ..."
            }
        })
        .examples(&["0.6", "absolute 4GB"]),
];

pub(super) const CLUSTER: &[Command] = &[
    command("join_cluster")
        .about("Joins this node to a cluster and restarts it; the node must be empty")
        .usage("<existing_cluster_member_node>")
        .args(1, 1)
        // Accepted and ignored: every node is a disc node.
        .switches(&[flag("disc"), flag("ram")])
        .properties(&[SocketOnly, WhileStarting])
        .banner("Clustering node {node} with {0}")
        .examples(&["leveret@node1"]),
    command("forget_cluster_node")
        .about("Removes a node from the cluster permanently")
        .usage("[--offline] [--force] [--dry-run] <existing_cluster_member_node>")
        .args(1, 1)
        .switches(&[flag("offline"), flag("force"), DRY_RUN])
        .banner("Removing node {0} from the cluster")
        .examples(&["leveret@node3 --dry-run", "leveret@node3"])
        .caution("With --force, a message of which that node has the only copy is lost."),
    command("await_online_nodes")
        .about("Waits until the given number of nodes is online")
        .usage("<count> [--timeout <timeout>]")
        .args(1, 1)
        .properties(&[Monitoring, Polled])
        .banner(
            "Will wait for at least {0} nodes to join the cluster of {node}. Timeout: \
             {timeout=300} seconds.",
        )
        .examples(&["3 --timeout 120"]),
    command("rebalance")
        .about("Spreads leaders evenly over the nodes and shows how many queues each leads")
        .usage(
            "<classic|quorum|stream|all> [--move-queues] [--dry-run] [--vhost-pattern <pattern>] \
             [--queue-pattern <pattern>]",
        )
        .args(1, 1)
        .switches(&[
            text("vhost-pattern"),
            text("queue-pattern"),
            flag("errors-only"),
            text("membership"),
            flag("move-queues"),
            DRY_RUN,
        ])
        .tools(&[Queues])
        .banner("Re-balancing leaders of {0} queues...")
        .examples(&["all", "all --move-queues --dry-run"]),
    command("transfer_leadership")
        .about("Makes a node the leader of a queue, and of the other queues of its group")
        .usage("[--vhost <vhost>] <queue> <node>")
        .args(2, 2)
        .tools(&[Queues, Streams])
        .banner("Transferring leadership of queue {0} to node {1}...")
        .examples(&["jobs leveret@node2"]),
    command("metadata_store_status")
        .about("Displays the members of the metadata's Raft group")
        .tools(&[Diagnostics])
        .properties(&[Monitoring, PrettyTable])
        .banner("Status of the metadata store on node {node} ...")
        .fixed_columns(&fixed_columns::METADATA_MEMBERS),
    command("set_cluster_name")
        .about("Sets the name of the cluster")
        .usage("<name>")
        .args(1, 1)
        .banner("Setting cluster name to {0} ...")
        .examples(&["production"]),
    command("discover_peers")
        .about("Lists the cluster's initial members, as configured")
        .usage("[--timeout <timeout>]")
        .tools(&[Diagnostics])
        .properties(&[Monitoring, WhileStarting])
        .banner("Discovering peers nodes ..."),
    command("force_standalone_boot")
        .about("Restarts this node as a one-node cluster after the permanent loss of a majority")
        .usage("[--dry-run]")
        .switches(&[DRY_RUN])
        .properties(&[SocketOnly, WhileStarting])
        .banner("Making node {node} a cluster of its own, with what it has ...")
        .caution(
            "Confirmed messages that this node lacks are lost. Use it only if the other nodes \
             will never return.",
        ),
];

pub(super) const MAINTENANCE: &[Command] = &[
    command("drain")
        .about("Disconnects clients and transfers leaderships, as the step before a stop")
        .usage("[--dry-run] [--timeout <timeout>]")
        .switches(&[DRY_RUN])
        .tools(&[Upgrade])
        .banner(
            "Will put node {node} into maintenance mode. The node will no longer serve any \
             client traffic!",
        )
        .examples(&["-n leveret@node2"]),
    command("prepare_stop")
        .about("Waits until a stop takes no majority, and drains the node; for stop hooks")
        .usage("[--timeout <timeout>]")
        .tools(&[Upgrade])
        .properties(&[SocketOnly, WhileStarting, AuditsFirstPoll])
        .timeout_s(120)
        .banner("Will wait for {timeout=120} seconds until node {node} can stop ...")
        .examples(&["--timeout 600"]),
    command("revive")
        .about("Puts a drained node back into service")
        .tools(&[Upgrade])
        .banner(
            "Will put node {node} back into regular operating mode. The node will again serve \
             client traffic and host primary queue replicas.",
        )
        .examples(&["-n leveret@node2"]),
    command("await_online_quorum_plus_one")
        .about("Waits until the other nodes form a majority, so that this one is safe to stop")
        .usage("[--timeout <timeout>]")
        .tools(&[Upgrade])
        .properties(&[ReadOnly, Polled, SilentOnSuccess])
        .timeout_s(120)
        .banner(
            "Will wait for a quorum + 1 of nodes to be online for all quorum queues for \
             {timeout=120} seconds...",
        ),
    command("await_online_synchronized_mirror")
        .about("Same as await_online_quorum_plus_one")
        .usage("[--timeout <timeout>]")
        .tools(&[Upgrade])
        .properties(&[ReadOnly, Polled, SilentOnSuccess])
        .timeout_s(120)
        .banner(
            "Will wait for a synchronised mirror be online for all classic mirrored queues for \
             {timeout=120} seconds...",
        ),
    command("finalize_upgrade")
        .about(
            "Raises the cluster version once all nodes run the new build; no rollback is \
             possible afterwards",
        )
        .usage("[--timeout <timeout>]")
        .banner("Finalizing the upgrade ..."),
    command("post_upgrade")
        .about("Does nothing: an upgrade ends with finalize_upgrade")
        .usage("[--timeout <timeout>]")
        .tools(&[Upgrade])
        .banner("Executing post upgrade tasks..."),
    command("list_feature_flags")
        .about("Lists feature flags")
        .usage("[<column> ...] [--timeout <timeout>]")
        .args(0, ANY)
        .columns(columns::FEATURE_FLAGS)
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring, WhileStarting])
        .banner("Listing feature flags ..."),
    command("enable_feature_flag")
        .about("Enables one feature flag, or all of them")
        .usage("<all | feature_flag>")
        .args(1, 1)
        // Accepted and ignored: no flag is experimental.
        .switches(&[flag("experimental"), flag("opt-in")])
        .properties(&[WhileStarting])
        .banner_by(|request| {
            if request.arg(0) == Some("all") {
                "Enabling all feature flags ..."
            } else {
                "Enabling feature flag \"{0}\" ..."
            }
        })
        .caution("'all' also finalizes an upgrade, after which no node can be rolled back."),
    command("scrub")
        .about("Verifies all data of the node now, and repairs or sets aside what is damaged")
        .usage("[--full-speed] [--timeout <timeout>]")
        .switches(&[flag("full-speed")])
        // It reads all data at a limited rate.
        .timeout_s(24 * 60 * 60)
        .banner("Verifying the stored data of node {node} ..."),
    command("acknowledge_damage")
        .about("Acknowledges the losses that check_damage lists, so that it passes again")
        .usage("[--timeout <timeout>]")
        .banner("Acknowledging lost data on all nodes ..."),
];
