//! Runtime parameters, per virtual host and global.

use leveret_ctl::protocol::{Failure, Request, exit};
use leveret_node::Node;
use leveret_topology::{
    ClearGlobalParameter, ClearParameter, Command, Name, SetGlobalParameter, SetParameter,
    hide_passwords,
};
use serde_json::{Value, json};

use super::{Result, arg, expect_vhost, json, propose, propose_or, refused, rows};

fn reject_policy_component(component: &str, what: &str) -> Result<()> {
    let kind = match component {
        "policy" => "policies",
        "operator_policy" => "operator policies",
        _ => return Ok(()),
    };
    let text = format!("{kind} may not be {what} using this method");
    Err(Failure::new(exit::UNAVAILABLE, text))
}

fn no_parameter() -> Failure {
    Failure::new(exit::UNAVAILABLE, "Parameter does not exist")
}

pub fn set(node: &Node, request: &Request) -> Result {
    let component = arg(request, 0)?;
    reject_policy_component(component, "set")?;
    let vhost = request.vhost();
    expect_vhost(&node.topology(), vhost)?;
    let set = SetParameter {
        vhost: Name::from(vhost),
        component: Name::from(component),
        name: Name::from(arg(request, 1)?),
        value: json(arg(request, 2)?)?,
    };
    let command = Command::SetParameter(set);
    // A CLI caller has full access, so no user's permissions are checked.
    crate::shovels::check(node, &command, None).map_err(refused)?;
    propose(node, command)
}

pub fn clear(node: &Node, request: &Request) -> Result {
    let component = arg(request, 0)?;
    reject_policy_component(component, "cleared")?;
    let clear = ClearParameter {
        vhost: Name::from(request.vhost()),
        component: Name::from(component),
        name: Name::from(arg(request, 1)?),
    };
    // An unknown component gets the same error as an unknown parameter.
    propose_or(node, Command::ClearParameter(clear), |_| no_parameter())
}

/// Formats a parameter value. `report` sets `without-passwords`, because reports get shared.
fn shown(request: &Request, value: &Value) -> String {
    let mut value = value.clone();
    if request.flag("without-passwords") {
        hide_passwords(&mut value);
    }
    value.to_string()
}

pub fn list(node: &Node, request: &Request) -> Result {
    let topology = node.topology();
    let vhost = expect_vhost(&topology, request.vhost())?;
    let parameters = vhost.parameters();
    let mut all: Vec<_> = parameters
        .map(|(component, name, value)| {
            vec![json!(component), json!(name), json!(shown(request, value))]
        })
        .collect();
    if !vhost.all_limits().is_empty() {
        let limits = json!(vhost.all_limits()).to_string();
        all.push(vec![json!("vhost-limits"), json!("limits"), json!(limits)]);
    }
    rows(&["component", "name", "value"], all)
}

pub fn set_global(node: &Node, request: &Request) -> Result {
    let set = SetGlobalParameter {
        name: Name::from(arg(request, 0)?),
        value: json(arg(request, 1)?)?,
    };
    propose(node, Command::SetGlobalParameter(set))
}

pub fn clear_global(node: &Node, request: &Request) -> Result {
    let name = Name::from(arg(request, 0)?);
    propose(
        node,
        Command::ClearGlobalParameter(ClearGlobalParameter { name }),
    )
}

pub fn list_global(node: &Node, request: &Request) -> Result {
    let topology = node.topology();
    let id = json!(node.admin().overview().cluster_id());
    let mut all = std::collections::BTreeMap::from([("internal_cluster_id", &id)]);
    all.extend(topology.global_parameters());
    let all = all.into_iter();
    let all = all.map(|(name, value)| vec![json!(name), json!(shown(request, value))]);
    rows(&["name", "value"], all.collect())
}

/// The name of the cluster is a global parameter.
pub fn set_cluster_name(node: &Node, request: &Request) -> Result {
    let set = SetGlobalParameter {
        name: Name::from("cluster_name"),
        value: json!(arg(request, 0)?),
    };
    propose(node, Command::SetGlobalParameter(set))
}
