//! `finalize_upgrade`, and the feature flags through which RabbitMQ's tools reach it.

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use leveret_stats::VersionReport;
use leveret_topology::Compatibility;
use serde_json::{Value, json};

use super::listing::pick;
use super::node::FEATURE_FLAGS;
use super::{Result, arg};

/// `finalize_upgrade`.
pub fn finalize(node: &Node) -> Result {
    let version = node
        .upgrade()
        .finalize_upgrade()
        .map_err(|why| Failure::new(exit::UNAVAILABLE, why.to_string()))?;
    Ok(Output::Message(format!("The cluster is at version {version}")).into())
}

/// The further flags of RabbitMQ 4.2 that tools check or enable.
const FLAGS_OF_4: &[(&str, &str)] = &[
    (
        "delete_ra_cluster_mqtt_node",
        "MQTT client ids need no Raft group of their own",
    ),
    ("detailed_queues_endpoint", "The route /api/queues/detailed"),
    ("khepri_db", "Metadata is replicated with Raft"),
    (
        "message_containers",
        "A message keeps the format of its protocol",
    ),
    (
        "message_containers_deaths_v2",
        "Dead-letter cycles are found in the order of the deaths",
    ),
    ("mqtt_v5", "MQTT 5"),
    (
        "quorum_queue_non_voters",
        "A new replica catches up before it votes",
    ),
    (
        "rabbit_exchange_type_local_random",
        "The exchange type x-local-random",
    ),
    (
        "rabbit_mqtt_qos0_queue",
        "MQTT subscriptions with QoS 0 need no durable queue",
    ),
    ("rabbitmq_4.0.0", "Behaviour of RabbitMQ 4.0"),
    ("rabbitmq_4.1.0", "Behaviour of RabbitMQ 4.1"),
    ("rabbitmq_4.2.0", "Behaviour of RabbitMQ 4.2"),
    ("stream_filtering", "Stream consumers can filter"),
    (
        "stream_update_config_command",
        "Policies change the settings of streams",
    ),
];

/// The further flags of RabbitMQ 4.3.
const FLAGS_OF_43: &[(&str, &str)] = &[
    ("rabbitmq_4.3.0", "Behaviour of RabbitMQ 4.3"),
    (
        "tie_binding_to_dest_with_keep_while_cond",
        "A binding is deleted with its destination",
    ),
    (
        "topic_binding_projection_v4",
        "Topic exchanges route by a trie",
    ),
    (
        "topic_binding_projection_v5",
        "Each topic exchange has its own trie",
    ),
    (
        "track_qq_members_uids",
        "A replica that has lost its data rejoins as a new member",
    ),
];

const FLAG_SETS: [&[(&str, &str)]; 3] = [FEATURE_FLAGS, FLAGS_OF_4, FLAGS_OF_43];

/// The feature flags of the RabbitMQ version that tools see. They are always enabled.
pub fn fixed_flags(node: &Node) -> &'static [(&'static str, &'static str)] {
    static ALL: std::sync::LazyLock<Vec<(&str, &str)>> =
        std::sync::LazyLock::new(|| FLAG_SETS.concat());
    let mode = Compatibility::of_version(node.base().rabbitmq_version());
    let sets = FLAG_SETS.iter().take(mode.feature_flag_sets);
    &ALL[..sets.map(|set| set.len()).sum::<usize>()]
}

/// RabbitMQ's feature flags, and those of the cluster versions.
pub fn flags(node: &Node, versions: &VersionReport) -> Vec<Value> {
    let flag = |name: &str, state: &str, description: &str| {
        json!({"name": name, "desc": description, "doc_url": "", "provided_by": "leveret",
               "stability": "stable", "state": state})
    };
    let fixed = fixed_flags(node)
        .iter()
        .map(|(name, description)| flag(name, "enabled", description));
    let versioned = versions
        .flags()
        .map(|(name, state)| flag(&name, state, VersionReport::FLAG_DESCRIPTION));
    let mut flags: Vec<Value> = fixed.chain(versioned).collect();
    flags.sort_by(|a, b| a["name"].as_str().cmp(&b["name"].as_str()));
    flags
}

/// `list_feature_flags`.
pub fn list_feature_flags(node: &Node, request: &Request) -> Result {
    pick(
        request,
        flags(node, &node.upgrade().version_report()),
        |flag, column| flag.get(column).cloned().unwrap_or_else(|| json!("")),
    )
}

/// `enable_feature_flag NAME`. Deployment tools call it with `all` at any point of an upgrade, so
/// that form succeeds without finalizing while a node is down or runs an older build.
pub fn enable_feature_flag(node: &Node, request: &Request) -> Result {
    let name = arg(request, 0)?;
    let versions = node.upgrade().version_report();
    let is_all = name == "all";
    if is_all && !versions.finalize_due && versions.cluster_version < versions.newest_version {
        return Ok(Output::Message(versions.upgrade_status).into());
    }
    let flag = versions.flags().find(|(flag, _)| flag == name);
    let state = flag.map(|(_, state)| state);
    // A script may still enable the flag of an earlier release.
    if is_all || state == Some("disabled") {
        finalize(node)?;
    } else if state.is_none() && !fixed_flags(node).iter().any(|(flag, _)| *flag == name) {
        let text = format!("This feature flag is not supported by node {}", node.name());
        return Err(Failure::new(exit::USAGE, text));
    }
    Ok(Output::Done.into())
}
