//! The cluster version, and the feature flags through which RabbitMQ's tools raise it.

use leveret_stats::VersionReport;
use serde_json::json;

use crate::call::Call;
use crate::reply::{Failure, Reply, Result};

pub fn cluster_version(call: &Call) -> Result {
    call.one(json!(call.api.cluster.versions()))
}

pub fn feature_flags(call: &Call) -> Result {
    let flag = |name: &str, state: &str, description: &str| {
        json!({
            "name": name, "state": state, "stability": "stable", "desc": description,
            "provided_by": "leveret", "doc_url": "",
        })
    };
    let versions = call.api.cluster.versions();
    let fixed = call.api.node.feature_flags().iter();
    let fixed = fixed.map(|(name, description)| flag(name, "enabled", description));
    let versioned = versions
        .flags()
        .map(|(name, state)| flag(&name, state, VersionReport::FLAG_DESCRIPTION));
    call.list(fixed.chain(versioned).collect(), &["name"])
}

/// As on the command line, `all` finalizes an upgrade only if that is due.
pub fn enable_feature_flag(call: &Call) -> Result {
    let name = call.param("name");
    let cluster = &call.api.cluster;
    let versions = cluster.versions();
    let fixed = call.api.node.feature_flags();
    let is_all = name == "all";
    let flag = versions.flags().find(|(flag, _)| flag == name);
    let state = flag.map(|(_, state)| state);
    if (is_all && versions.finalize_due) || state == Some("disabled") {
        cluster.finalize_upgrade().map_err(Failure::bad_request)?;
    } else if !is_all && state.is_none() && !fixed.iter().any(|(flag, _)| *flag == name) {
        return Err(Failure::bad_request("unsupported"));
    }
    Ok(Reply::Done)
}
