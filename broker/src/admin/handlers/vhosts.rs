//! Virtual hosts and their limits.

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_management::VhostChange;
use leveret_node::Node;
use leveret_stats::ListedVhost;
use leveret_topology::VHost;
use serde_json::json;

use super::listing::{cell_of, mode, pick};
use super::operations::{CliBackend, changed, find_vhost, operations, vhost_to_clear};
use super::{Result, arg, expect_vhost, json_object, rows};

/// `add_vhost`: an existing virtual host keeps every attribute that the request does not set.
pub fn add(node: &Node, request: &Request) -> Result {
    let change = VhostChange {
        description: request.option("description"),
        tags: request.option("tags").map(|tags| tags.split(',').collect()),
        default_queue_type: request.option("default-queue-type"),
        ..VhostChange::default()
    };
    changed(operations(node).put_vhost(arg(request, 0)?, change))
}

/// `update_vhost_metadata`: like `add_vhost`, but the virtual host must exist.
pub fn update(node: &Node, request: &Request) -> Result {
    let options = [
        "description",
        "tags",
        "default-queue-type",
        "protected-from-deletion",
    ];
    if !options.into_iter().any(|name| request.flag(name)) {
        return Err(Failure::plain(exit::USAGE, "not enough arguments."));
    }
    expect_vhost(&node.topology(), arg(request, 0)?)?;
    let updated = add(node, request)?;
    match request.option("protected-from-deletion") {
        Some(value) => protect(node, request, value == "true"),
        None => Ok(updated),
    }
}

pub fn delete(backend: CliBackend<'_>, request: &Request) -> Result {
    changed(find_vhost(backend, arg(request, 0)?)?.delete())
}

pub fn set_tags(node: &Node, request: &Request) -> Result {
    let tags = Vec::from_iter(request.args.iter().skip(1).map(String::as_str));
    changed(find_vhost(node, arg(request, 0)?)?.update(VhostChange {
        tags: Some(tags),
        ..VhostChange::default()
    }))
}

/// `enable_vhost_deletion_protection` if `on`, otherwise `disable_vhost_deletion_protection`.
pub fn protect(node: &Node, request: &Request, on: bool) -> Result {
    changed(find_vhost(node, arg(request, 0)?)?.set_protection(on))
}

pub fn list(node: &Node, request: &Request) -> Result {
    let nodes = node.admin().overview().nodes().into_iter();
    let running = nodes.filter(|member| member.running || member.name == node.name());
    let nodes = Vec::from_iter(running.map(|member| member.name));
    let is_in_minority = node.alarms().minority();
    let topology = node.topology();
    let vhosts = topology.vhosts().map(|vhost| ListedVhost {
        vhost,
        mode: mode(node),
        defaults_to_quorum: node.config().queues.defaults_to_quorum,
        nodes: &nodes,
        is_in_minority,
    });
    pick(request, vhosts, cell_of)
}

pub fn set_limits(node: &Node, request: &Request) -> Result {
    let vhost = find_vhost(node, request.vhost())?;
    changed(vhost.replace_limits(json_object(arg(request, 0)?, "limits not a list")?))
}

pub fn clear_limits(backend: CliBackend<'_>, request: &Request) -> Result {
    let vhost = vhost_to_clear(backend, request.vhost())?;
    changed(vhost.clear_limits())
}

pub fn list_limits(node: &Node, request: &Request) -> Result {
    let topology = node.topology();
    let limits = |vhost: &VHost| json!(vhost.limits()).to_string();
    if request.flag("global") {
        let limited = topology.vhosts().filter(|vhost| !vhost.limits().is_empty());
        let limited = limited.map(|vhost| vec![json!(vhost.name()), json!(limits(vhost))]);
        return rows(&leveret_ctl::fixed_columns::VHOST_LIMITS, limited.collect());
    }
    let vhost = expect_vhost(&topology, request.vhost())?;
    if vhost.limits().is_empty() {
        rows(&leveret_ctl::fixed_columns::VHOST_LIMITS, Vec::new())
    } else {
        Ok(Output::Value(limits(vhost)).into())
    }
}
