//! The short form of `cluster_status`, which `leveret ctl` shows to a person.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::format::escaped;

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), escaped)
}

/// Words the JSON form of `cluster_status`, with one line for each node and each problem.
pub(crate) fn text(status: &Value) -> String {
    let mut text = format!(
        "Cluster name: {}\nCluster version: {}\n{}\n\n",
        plain(&status["cluster_name"]),
        status["cluster_version"],
        plain(&status["upgrade_status"])
    );
    let (running, others): (Vec<_>, Vec<_>) = items(&status["disk_nodes"])
        .iter()
        .partition(|node| items(&status["running_nodes"]).contains(node));
    let lines = |nodes: Vec<&Value>| Vec::from_iter(nodes.iter().map(|node| line(status, node)));
    for (title, lines) in [
        ("Running Nodes", lines(running)),
        ("Other Nodes", lines(others)),
        ("Problems", problems(status)),
    ] {
        if !lines.is_empty() {
            text += &format!("{title}\n\n{}\n\n", lines.join("\n"));
        }
    }
    text + "--verbose adds the groups, the listeners' addresses and the feature flags.\n"
}

fn line(status: &Value, node: &Value) -> String {
    let of_node = |field: &str| &status[field][node.as_str().unwrap_or_default()];
    let mut parts = vec![plain(node)];
    for (field, state) in [("down_nodes", "down"), ("unreachable_nodes", "unreachable")] {
        parts.extend(
            items(&status[field])
                .contains(node)
                .then(|| state.to_owned()),
        );
    }
    for (field, usual) in [
        ("membership", "member"),
        ("maintenance_status", "not under maintenance"),
    ] {
        parts.extend((of_node(field) != usual).then(|| plain(of_node(field))));
    }
    if let Some(build) = of_node("versions").get("build") {
        parts.push(format!("Leveret {}", plain(build)));
    }
    let groups = items(&status["groups"]);
    let led = groups
        .iter()
        .filter(|group| group["leader"] == *node)
        .count();
    if led > 0 {
        parts.push(format!("leads {led} of {} groups", groups.len()));
    }
    let listeners = items(of_node("listeners")).iter();
    let ports = BTreeSet::from_iter(listeners.filter_map(|listener| listener["port"].as_u64()));
    if !ports.is_empty() {
        let ports = Vec::from_iter(ports.iter().map(u64::to_string));
        parts.push(format!("ports {}", ports.join(" ")));
    }
    parts.join(", ")
}

fn problems(status: &Value) -> Vec<String> {
    let mut lines = Vec::from_iter(status["minority"].as_str().map(escaped));
    lines.extend(items(&status["alarms"]).iter().map(|alarm| {
        let (node, resource) = (plain(&alarm["node"]), plain(&alarm["resource"]));
        format!("Node {node} has a {resource} alarm")
    }));
    for (node, others) in status["partitions"].as_object().into_iter().flatten() {
        let others = Vec::from_iter(items(others).iter().map(plain)).join(", ");
        lines.push(format!(
            "Node {} cannot communicate with {others}",
            escaped(node)
        ));
    }
    let groups = items(&status["waiting_groups"]).iter();
    let waiting: u64 = groups.filter_map(|group| group["queues"].as_u64()).sum();
    if waiting > 0 {
        lines.push(format!("Queues that wait for a majority: {waiting}"));
    }
    lines
}
