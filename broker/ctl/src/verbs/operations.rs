//! Command table for lifecycle, upgrades, queue replicas, shovels and plugins.

use super::{ANY, Verb, verb, with};
use crate::args::{Switch, Takes, switch};

const WAIT: &[Switch] = &[switch("pid", Some('P'), Takes::Integer)];
const USED: &[Switch] = &[switch("used", None, Takes::Nothing)];
const ONLY_DOWN: &[Switch] = &[switch("only-down", None, Takes::Nothing)];
const UNRESPONSIVE: &[Switch] = &[
    switch("local", None, Takes::Nothing),
    switch("queue-timeout", None, Takes::Integer),
];
const REPLICAS: &[Switch] = &[
    switch("vhost-pattern", None, Takes::Text),
    switch("queue-pattern", None, Takes::Text),
    switch("errors-only", None, Takes::Nothing),
    switch("membership", None, Takes::Text),
];
const PLUGIN_LIST: &[Switch] = &[
    switch("verbose", Some('v'), Takes::Nothing),
    switch("minimal", Some('m'), Takes::Nothing),
    switch("enabled", Some('E'), Takes::Nothing),
    switch("implicitly-enabled", Some('e'), Takes::Nothing),
];
const PLUGINS: &[Switch] = &[
    switch("offline", None, Takes::Nothing),
    switch("online", None, Takes::Nothing),
    switch("all", None, Takes::Nothing),
];

/// The commands, in help order.
pub const VERBS: &[Verb] = &[
    with(
        verb(
            "wait",
            "[<pidfile>] [--pid|-P <pid>] [--timeout <timeout>]",
            (0, 1),
            "Waits until the node named by a pid file has started",
        ),
        WAIT,
    ),
    verb(
        "stop_app",
        "",
        (0, 0),
        "Disconnects clients and transfers leaderships; the process keeps running",
    ),
    verb("start_app", "", (0, 0), "Resumes service after stop_app"),
    verb(
        "suspend_listeners",
        "",
        (0, 0),
        "Refuses new client connections and keeps existing ones",
    ),
    verb(
        "resume_listeners",
        "",
        (0, 0),
        "Accepts new client connections again",
    ),
    verb(
        "force_gc",
        "",
        (0, 0),
        "Does nothing: Leveret has no garbage collector",
    ),
    verb(
        "autocomplete",
        "[<prefix>]",
        (0, 1),
        "Lists the commands that start with a prefix",
    ),
    verb(
        "force_boot",
        "",
        (0, 0),
        "Does nothing: a node never waits for the node that stopped last",
    ),
    verb(
        "force_standalone_boot",
        "",
        (0, 0),
        "Restarts this node as a one-node cluster after the permanent loss of a majority",
    ),
    verb(
        "environment",
        "",
        (0, 0),
        "Displays the node's settings, including defaults",
    ),
    verb(
        "report",
        "[--timeout <timeout>]",
        (0, 0),
        "Displays status, settings and all lists, for a bug report",
    ),
    verb(
        "sync_queue",
        "[--vhost <vhost>] <queue>",
        (1, 1),
        "Does nothing: replicas synchronise automatically",
    ),
    verb(
        "cancel_sync_queue",
        "[--vhost <vhost>] <queue>",
        (1, 1),
        "Does nothing: replicas synchronise automatically",
    ),
    with(
        verb(
            "list_deprecated_features",
            "[--used] [<column> ...]",
            (0, ANY),
            "Lists RabbitMQ's deprecated features that are absent",
        ),
        USED,
    ),
    with(
        verb(
            "list_unresponsive_queues",
            "[--vhost <vhost>] [--local] [--queue-timeout <milliseconds>] [<column> ...]",
            (0, ANY),
            "Lists queues that have no leader",
        ),
        UNRESPONSIVE,
    ),
    verb(
        "remove_classic_queue_mirroring_from_policies",
        "",
        (0, 0),
        "Removes the ha-* keys, which have no effect, from all policies",
    ),
    verb(
        "list_policies_with_classic_queue_mirroring",
        "[--no-table-headers]",
        (0, 0),
        "Lists the policies with an ha-mode, in all virtual hosts",
    ),
    verb(
        "list_operator_policies_with_classic_queue_mirroring",
        "[--no-table-headers]",
        (0, 0),
        "Lists the operator policies with an ha-mode, in all virtual hosts",
    ),
    verb(
        "check_if_cluster_has_classic_queue_mirroring_policy",
        "",
        (0, 0),
        "Fails if a policy has an ha-mode, which RabbitMQ 4 does not support",
    ),
    verb(
        "finalize_upgrade",
        "[--timeout <timeout>]",
        (0, 0),
        "Raises the cluster version once all nodes run the new build; no rollback is possible afterwards",
    ),
    verb(
        "post_upgrade",
        "[--timeout <timeout>]",
        (0, 0),
        "Runs the tasks that follow an upgrade of all nodes",
    ),
    verb(
        "await_online_quorum_plus_one",
        "[--timeout <timeout>]",
        (0, 0),
        "Waits until the other nodes form a majority, so that this one is safe to stop",
    ),
    verb(
        "await_online_synchronized_mirror",
        "[--timeout <timeout>]",
        (0, 0),
        "Same as await_online_quorum_plus_one",
    ),
    verb(
        "quorum_status",
        "[--vhost <vhost>] <queue>",
        (1, 1),
        "Displays the members of a queue's Raft group",
    ),
    verb(
        "peek",
        "[--vhost <vhost>] <queue> <position>",
        (2, 2),
        "Displays the message at a position in a queue without consuming it",
    ),
    verb(
        "reclaim_quorum_memory",
        "[--vhost <vhost>] <queue>",
        (1, 1),
        "Does nothing: memory is reclaimed automatically",
    ),
    with(
        verb(
            "rebalance",
            "<classic|quorum|stream|all> [--vhost-pattern <pattern>] [--queue-pattern <pattern>]",
            (1, 1),
            "Spreads leaders evenly over the nodes and shows how many queues each leads",
        ),
        REPLICAS,
    ),
    with(
        verb(
            "grow",
            "<node> <all|even> [--vhost-pattern <pattern>] [--queue-pattern <pattern>]",
            (2, 2),
            "Gives the node a replica of the groups of matching queues",
        ),
        REPLICAS,
    ),
    with(
        verb(
            "shrink",
            "<node> [--errors-only]",
            (1, 1),
            "Moves the replicas of queues with a replica count off the node",
        ),
        REPLICAS,
    ),
    with(
        verb(
            "add_member",
            "[--vhost <vhost>] <queue> <node>",
            (2, 2),
            "Gives the node a replica of the queue's group",
        ),
        REPLICAS,
    ),
    verb(
        "delete_member",
        "[--vhost <vhost>] <queue> <node>",
        (2, 2),
        "Takes the node out of the queue's group",
    ),
    verb(
        "stream_status",
        "[--vhost <vhost>] <queue>",
        (1, 1),
        "Displays the members of a stream's Raft group",
    ),
    verb(
        "add_replica",
        "[--vhost <vhost>] <queue> <node>",
        (2, 2),
        "Gives the node a replica of the stream's group",
    ),
    verb(
        "delete_replica",
        "[--vhost <vhost>] <queue> <node>",
        (2, 2),
        "Takes the node out of the stream's group",
    ),
    verb(
        "shovel_status",
        "",
        (0, 0),
        "Displays the state of every shovel in the cluster",
    ),
    verb(
        "delete_shovel",
        "[--vhost <vhost>] <name>",
        (1, 1),
        "Deletes a shovel",
    ),
    verb(
        "restart_shovel",
        "[--vhost <vhost>] <name>",
        (1, 1),
        "Restarts a shovel",
    ),
    with(
        verb(
            "federation_status",
            "[--only-down]",
            (0, 0),
            "Displays the state of every federation link in the cluster",
        ),
        ONLY_DOWN,
    ),
    verb(
        "restart_federation_link",
        "<link_id>",
        (1, 1),
        "Restarts a federation link",
    ),
    with(
        verb(
            "list",
            "[pattern] [--verbose] [--minimal] [--enabled] [--implicitly-enabled]",
            (0, 1),
            "Lists the RabbitMQ plugins that have a built-in equivalent",
        ),
        PLUGIN_LIST,
    ),
    with(
        verb(
            "is_enabled",
            "<plugin1> [ <plugin2>]",
            (1, ANY),
            "Fails if a plugin is not enabled",
        ),
        PLUGINS,
    ),
    with(
        verb(
            "enable",
            "<plugin1> [ <plugin2>] [--offline]",
            (1, ANY),
            "Succeeds for built-in plugins, which are always enabled",
        ),
        PLUGINS,
    ),
    with(
        verb(
            "disable",
            "<plugin1> [ <plugin2>] [--offline]",
            (1, ANY),
            "Fails for built-in plugins; turn them off in the configuration",
        ),
        PLUGINS,
    ),
    with(
        verb(
            "set",
            "[<plugin1> [ <plugin2>]] [--offline]",
            (0, ANY),
            "Succeeds for built-in plugins, and disables none",
        ),
        PLUGINS,
    ),
    verb(
        "directories",
        "",
        (0, 0),
        "Reports that Leveret has no plugin directories",
    ),
];
