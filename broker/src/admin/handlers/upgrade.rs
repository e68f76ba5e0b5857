//! `finalize_upgrade`, and the feature flags through which RabbitMQ's tools reach it.

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use leveret_stats::VersionReport;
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

/// RabbitMQ's feature flags, which are always enabled, and those of the cluster versions.
pub fn flags(versions: &VersionReport) -> Vec<Value> {
    let flag = |name: &str, state: &str, description: &str| {
        json!({"name": name, "desc": description, "doc_url": "", "provided_by": "leveret",
               "stability": "stable", "state": state})
    };
    let fixed = FEATURE_FLAGS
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
        flags(&node.upgrade().version_report()),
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
    if is_all || versions.flags().any(|(flag, _)| flag == name) {
        finalize(node)?;
    } else if !FEATURE_FLAGS.iter().any(|(flag, _)| *flag == name) {
        let text = format!("This feature flag is not supported by node {}", node.name());
        return Err(Failure::new(exit::USAGE, text));
    }
    Ok(Output::Done.into())
}
