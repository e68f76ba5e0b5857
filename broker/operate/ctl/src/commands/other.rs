//! Commands on plugins and replicas, and those that exist only so that scripts for RabbitMQ work.

use super::Property::*;
use super::description::{ANY, Command, command};
use crate::args::{Switch, flag, text};
use crate::tools::Tool::{Ctl, Diagnostics, Plugins, Queues, Streams};
use crate::{columns, validate};

const PLUGIN_SWITCHES: &[Switch] = &[flag("offline"), flag("online"), flag("all")];
pub(super) const REPLICA_SWITCHES: &[Switch] = &[
    text("vhost-pattern"),
    text("queue-pattern"),
    flag("errors-only"),
    text("membership"),
];

pub(super) const PLUGINS: &[Command] = &[
    command("list")
        .about("Lists the RabbitMQ plugins that have a built-in equivalent")
        .usage("[pattern] [--verbose] [--minimal] [--enabled] [--implicitly-enabled]")
        .args(0, 1)
        .switches(&[
            flag("verbose").short('v'),
            flag("minimal").short('m'),
            flag("enabled").short('E'),
            flag("implicitly-enabled").short('e'),
        ])
        .tools(&[Plugins])
        .properties(&[ReadOnly])
        .banner("Listing plugins with pattern \"{0=.*}\" ..."),
    command("is_enabled")
        .about("Fails if a plugin is not enabled")
        .usage("<plugin1> [ <plugin2>]")
        .args(1, ANY)
        .switches(PLUGIN_SWITCHES)
        .tools(&[Plugins])
        .properties(&[ReadOnly])
        .banner_by(|request| {
            if request.args.len() == 1 {
                "Asking node {node} if plugin {0} is enabled..."
            } else {
                "Asking node {node} if plugins {0..} are enabled..."
            }
        }),
    command("enable")
        .about("Enables built-in plugins, and opens their ports")
        .usage("<plugin1> [ <plugin2>] [--offline]")
        .args(1, ANY)
        .switches(PLUGIN_SWITCHES)
        .tools(&[Plugins])
        .banner("Enabling plugins on node {node}:\n{lines}"),
    command("disable")
        .about(
            "Disables the event exchange, MQTT, STOMP, the stream protocol or a WebSocket plugin",
        )
        .usage("<plugin1> [ <plugin2>] [--offline]")
        .args(1, ANY)
        .switches(PLUGIN_SWITCHES)
        .tools(&[Plugins])
        .banner("Disabling plugins on node {node}:\n{lines}"),
    command("set")
        .about("Enables these plugins, and disables the others that can be disabled")
        .usage("[<plugin1> [ <plugin2>]] [--offline]")
        .args(0, ANY)
        .switches(PLUGIN_SWITCHES)
        .tools(&[Plugins])
        .banner("Enabling plugins on node {node}:\n{lines}"),
    command("directories")
        .about("Displays the file that lists the enabled plugins")
        .switches(PLUGIN_SWITCHES)
        .tools(&[Plugins])
        .properties(&[ReadOnly])
        .banner("Listing plugin directories used by node {node}"),
];

pub(super) const OTHER: &[Command] = &[
    command("restart_vhost")
        .about("Checks that a virtual host exists; it never needs a restart")
        .usage("[--vhost <vhost>] [--timeout <timeout>]")
        .banner("Trying to restart vhost '{vhost}' on node '{node}' ..."),
    command("reconcile_vhosts")
        .about("Does nothing: every node has every virtual host")
        .banner("Will try to initiate virtual host reconciliation ..."),
    command("force_gc")
        .about("Does nothing: Leveret has no garbage collector")
        .banner("Will ask all processes on node {node} to schedule a full sweep GC"),
    command("autocomplete")
        .about("Lists the commands that start with a prefix")
        .usage("[<prefix>]")
        .args(0, 1)
        .tools(&[Ctl, Diagnostics, Plugins, Queues])
        .properties(&[ClientOnly]),
    command("force_boot")
        .about("Does nothing: a node never waits for the node that stopped last")
        .properties(&[ClientOnly]),
    command("sync_queue")
        .about("Waits until a queue has moved and its replicas have caught up")
        .usage("[--vhost <vhost>] <queue>")
        .args(1, 1)
        .banner("Synchronising queue '{0}' in vhost '{vhost}' ..."),
    command("cancel_sync_queue")
        .about("Does nothing: replicas synchronise automatically")
        .usage("[--vhost <vhost>] <queue>")
        .args(1, 1)
        .banner("Stopping synchronising queue '{0}' in vhost '{vhost}' ..."),
    command("list_deprecated_features")
        .about("Lists RabbitMQ's deprecated features that are absent")
        .usage("[--used] [<column> ...]")
        .args(0, ANY)
        .switches(&[flag("used")])
        .columns(columns::DEPRECATED_FEATURES)
        .tools(&[Ctl, Diagnostics])
        .properties(&[Monitoring, NoBlankLine])
        .banner_by(|request| {
            if request.flag("used") {
                "Listing deprecated features in use ..."
            } else {
                "Listing deprecated features ..."
            }
        }),
    command("reclaim_quorum_memory")
        .about("Does nothing: memory is reclaimed automatically")
        .usage("[--vhost <vhost>] <queue>")
        .args(1, 1)
        .tools(&[Diagnostics, Queues])
        .properties(&[JsonErrors]),
    command("set_replicas")
        .about("Changes the number of replicas of one queue, which serves meanwhile")
        .usage("[--vhost <vhost>] <queue> <count|all|policy>")
        .args(2, 2)
        .tools(&[Queues])
        .banner("Changing the replicas of queue {0} to {1}..."),
    command("grow_to_count")
        .about("Gives each matching queue with fewer replicas this many")
        .usage("<count> [all|even] [--vhost-pattern <pattern>] [--queue-pattern <pattern>]")
        .args(1, 2)
        .switches(REPLICA_SWITCHES)
        .tools(&[Queues])
        .banner("Growing queues to {0} replicas..."),
    command("apply_replica_policies")
        .about("Moves the matching queues whose replicas differ from what they ask for")
        .usage("[--vhost-pattern <pattern>] [--queue-pattern <pattern>]")
        .switches(&[text("vhost-pattern"), text("queue-pattern")])
        .tools(&[Queues])
        .banner("Giving queues the replicas that they ask for...")
        .caution("A queue that asks for fewer replicas than it has loses the others."),
    command("grow")
        .about("Gives the node a replica of the groups of matching queues")
        .usage("<node> <all|even> [--vhost-pattern <pattern>] [--queue-pattern <pattern>]")
        .args(2, 2)
        .switches(REPLICA_SWITCHES)
        .validate(validate::strategy)
        .tools(&[Queues, Streams])
        .banner("Growing {1} quorum queues on {0}..."),
    command("shrink")
        .about("Moves the replicas of queues with a replica count off the node")
        .usage("<node> [--errors-only]")
        .args(1, 1)
        .switches(REPLICA_SWITCHES)
        .tools(&[Queues, Streams])
        .banner("Shrinking quorum queues on {0}..."),
    command("add_member")
        .about("Gives the node a replica of the queue's group")
        .usage("[--vhost <vhost>] <queue> <node>")
        .args(2, 2)
        .switches(REPLICA_SWITCHES)
        .tools(&[Queues])
        .banner("Adding a replica for queue {0} on node {1}..."),
    command("delete_member")
        .about("Takes the node out of the queue's group")
        .usage("[--vhost <vhost>] <queue> <node>")
        .args(2, 2)
        .tools(&[Queues])
        .banner("Removing a replica of queue {0} on node {1}...")
        .caution("Every other queue of that group loses the replica too."),
    command("add_replica")
        .about("Gives the node a replica of the stream's group")
        .usage("[--vhost <vhost>] <queue> <node>")
        .args(2, 2)
        .tools(&[Streams])
        .banner("Adding a replica for queue {0} on node {1}..."),
    command("delete_replica")
        .about("Takes the node out of the stream's group")
        .usage("[--vhost <vhost>] <queue> <node>")
        .args(2, 2)
        .tools(&[Streams])
        .banner("Removing a replica of queue {0} on node {1}...")
        .caution("Every other queue of that group loses the replica too."),
    command("enable_auth_attempt_source_tracking")
        .about("Does nothing: logins are always counted by source address")
        .tools(&[Diagnostics])
        .banner("Enabling authentication attempt source tracking ..."),
    command("disable_auth_attempt_source_tracking")
        .about("Always fails: logins are always counted by source address")
        .tools(&[Diagnostics])
        .banner("Disabling authentication attempt source tracking ..."),
    command("rotate_logs")
        .about("Does nothing: the node reopens its log file after an external rotation")
        .banner("Rotating logs for node {node} ..."),
];
