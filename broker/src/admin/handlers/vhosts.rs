//! Virtual hosts and their limits.

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use leveret_protocol::ReplyCode;
use leveret_topology::{Command, DeleteVhost, Name, PutVhost, SetVhostLimits, VHost};
use serde_json::{Map, Value, json};

use super::listing::pick;
use super::{Result, arg, expect_vhost, json_object, propose, propose_or, refused, rows};

/// `add_vhost`: an existing virtual host keeps every attribute that the request does not set.
pub fn add(node: &Node, request: &Request) -> Result {
    let name = arg(request, 0)?;
    let mut put = match node.topology().vhost(name) {
        Some(vhost) => PutVhost::unchanged(vhost),
        None => PutVhost {
            name: Name::from(name),
            description: String::new(),
            tags: Vec::new(),
            default_queue_type: None,
            tracing: None,
            protected_from_deletion: None,
            user: None,
        },
    };
    if let Some(description) = request.option("description") {
        put.description = description.to_owned();
    }
    if let Some(tags) = request.option("tags") {
        let tags = tags.split(',').map(str::trim).filter(|tag| !tag.is_empty());
        put.tags = tags.map(Name::from).collect();
    }
    put.default_queue_type = request.option("default-queue-type").map(Name::from);
    propose(node, Command::PutVhost(put))
}

/// `update_vhost_metadata`: like `add_vhost`, but the virtual host must exist.
pub fn update(node: &Node, request: &Request) -> Result {
    let options = ["description", "tags", "default-queue-type"];
    if !options.into_iter().any(|name| request.flag(name)) {
        return Err(Failure::plain(exit::USAGE, "not enough arguments."));
    }
    expect_vhost(&node.topology(), arg(request, 0)?)?;
    add(node, request)
}

pub fn delete(node: &Node, request: &Request) -> Result {
    let name = arg(request, 0)?;
    expect_vhost(&node.topology(), name)?;
    let name = Name::from(name);
    let delete = Command::DeleteVhost(DeleteVhost { name });
    propose_or(node, delete, |refusal| match refusal.reply_code {
        // Deletion protection is enabled.
        ReplyCode::PreconditionFailed => Failure::new(exit::DATA_ERROR, refusal.text),
        _ => refused(refusal),
    })
}

pub fn set_tags(node: &Node, request: &Request) -> Result {
    let tags = request.args.iter().skip(1);
    let put = PutVhost {
        tags: tags.map(|tag| Name::from(tag.as_str())).collect(),
        ..PutVhost::unchanged(expect_vhost(&node.topology(), arg(request, 0)?)?)
    };
    propose(node, Command::PutVhost(put))
}

/// `enable_vhost_deletion_protection` if `on`, otherwise `disable_vhost_deletion_protection`.
pub fn protect(node: &Node, request: &Request, on: bool) -> Result {
    let put = PutVhost {
        protected_from_deletion: Some(on),
        ..PutVhost::unchanged(expect_vhost(&node.topology(), arg(request, 0)?)?)
    };
    propose(node, Command::PutVhost(put))
}

pub fn list(node: &Node, request: &Request) -> Result {
    let topology = node.topology();
    let up = topology.nodes().filter(|info| info.up);
    let mut states: Vec<String> = up.map(|info| format!("{}: running", info.name)).collect();
    if states.is_empty() {
        states.push(format!("{}: running", node.name()));
    }
    pick(request, topology.vhosts(), |vhost, column| match column {
        "name" => json!(vhost.name()),
        "description" => json!(vhost.description()),
        "tags" => json!(vhost.tags()),
        "default_queue_type" => {
            let (version, behaviour) = (node.base().rabbitmq_version(), node.base().behaviour());
            json!(leveret_management::shown_queue_type(
                vhost,
                version,
                behaviour.defaults_to_quorum
            ))
        }
        "protected_from_deletion" => json!(vhost.protected_from_deletion()),
        "tracing" => json!(vhost.tracing()),
        "cluster_state" => json!(states),
        _ => Value::Null,
    })
}

fn replace_limits(node: &Node, vhost: &str, limits: Map<String, Value>) -> Result {
    let set = SetVhostLimits {
        vhost: Name::from(vhost),
        limits,
    };
    propose(node, Command::SetVhostLimits(set))
}

pub fn set_limits(node: &Node, request: &Request) -> Result {
    let vhost = request.vhost();
    expect_vhost(&node.topology(), vhost)?;
    let limits = json_object(arg(request, 0)?, "limits not a list")?;
    replace_limits(node, vhost, limits)
}

pub fn clear_limits(node: &Node, request: &Request) -> Result {
    let vhost = request.vhost();
    let limited = node
        .topology()
        .vhost(vhost)
        .is_some_and(|vhost| !vhost.all_limits().is_empty());
    if !limited {
        let text = "Parameter does not exist";
        return Err(Failure::new(exit::UNAVAILABLE, text));
    }
    replace_limits(node, vhost, Map::new())
}

pub fn list_limits(node: &Node, request: &Request) -> Result {
    let topology = node.topology();
    let limits = |vhost: &VHost| json!(vhost.all_limits()).to_string();
    if request.flag("global") {
        let limited = topology
            .vhosts()
            .filter(|vhost| !vhost.all_limits().is_empty());
        let limited = limited.map(|vhost| vec![json!(vhost.name()), json!(limits(vhost))]);
        return rows(&["vhost", "limits"], limited.collect());
    }
    let vhost = expect_vhost(&topology, request.vhost())?;
    match vhost.all_limits().is_empty() {
        true => rows(&["vhost", "limits"], Vec::new()),
        false => Ok(Output::Value(limits(vhost)).into()),
    }
}
