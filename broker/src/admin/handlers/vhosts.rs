//! Virtual hosts and their limits.

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_management::VhostChange;
use leveret_node::Node;
use leveret_topology::VHost;
use serde_json::{Value, json};

use super::listing::pick;
use super::operations::{changed, find_vhost, operations, vhost_to_clear};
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

pub fn delete(node: &Node, request: &Request) -> Result {
    changed(find_vhost(node, arg(request, 0)?)?.delete())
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
    let state = leveret_management::vhost_state(node.alarms().minority());
    let nodes = node.admin().overview().nodes().into_iter();
    let running = nodes.filter(|member| member.running || member.name == node.name());
    let states = Vec::from_iter(running.map(|member| format!("{}: {state}", member.name)));
    let topology = node.topology();
    pick(request, topology.vhosts(), |vhost, column| match column {
        "name" => json!(vhost.name()),
        "description" => json!(vhost.description()),
        "tags" => json!(vhost.tags()),
        "default_queue_type" => {
            let version = node.base().rabbitmq_version();
            json!(leveret_management::shown_queue_type(
                vhost,
                version,
                node.configuration().queues.defaults_to_quorum
            ))
        }
        "protected_from_deletion" => json!(vhost.protected_from_deletion()),
        "tracing" => json!(vhost.tracing()),
        "cluster_state" => json!(states),
        _ => Value::Null,
    })
}

pub fn set_limits(node: &Node, request: &Request) -> Result {
    let vhost = find_vhost(node, request.vhost())?;
    changed(vhost.replace_limits(json_object(arg(request, 0)?, "limits not a list")?))
}

pub fn clear_limits(node: &Node, request: &Request) -> Result {
    let vhost = vhost_to_clear(node, request.vhost())?;
    changed(vhost.clear_limits())
}

pub fn list_limits(node: &Node, request: &Request) -> Result {
    let topology = node.topology();
    let limits = |vhost: &VHost| json!(vhost.limits()).to_string();
    if request.flag("global") {
        let limited = topology.vhosts().filter(|vhost| !vhost.limits().is_empty());
        let limited = limited.map(|vhost| vec![json!(vhost.name()), json!(limits(vhost))]);
        return rows(&["vhost", "limits"], limited.collect());
    }
    let vhost = expect_vhost(&topology, request.vhost())?;
    match vhost.limits().is_empty() {
        true => rows(&["vhost", "limits"], Vec::new()),
        false => Ok(Output::Value(limits(vhost)).into()),
    }
}
