//! Runtime parameters, per virtual host and global.

use leveret_ctl::protocol::{Failure, Request, exit};
use leveret_management::parameters_of;
use leveret_node::Node;
use leveret_topology::{Command, Name, SetParameter, hide_passwords};
use serde_json::{Value, json};

use super::operations::{CliBackend, changed, operations, vhost_to_clear};
use super::{Result, arg, expect_vhost, json, refused, rows};

fn reject_policy_component(component: &str, what: &str) -> Result<()> {
    let kind = match component {
        "policy" => "policies",
        "operator_policy" => "operator policies",
        _ => return Ok(()),
    };
    let text = format!("{kind} may not be {what} using this method");
    Err(Failure::new(exit::UNAVAILABLE, text))
}

pub fn set(backend: CliBackend<'_>, request: &Request) -> Result {
    let node = backend.node;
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
    let command = Command::SetParameter(set.clone());
    // A CLI caller has full access, so no user's permissions are checked.
    crate::shovels::check(node, &command, None).map_err(refused)?;
    changed(operations(backend).set_parameter(set))
}

pub fn clear(backend: CliBackend<'_>, request: &Request) -> Result {
    let component = arg(request, 0)?;
    reject_policy_component(component, "cleared")?;
    let vhost = vhost_to_clear(backend, request.vhost())?;
    changed(vhost.clear_parameter(component, arg(request, 1)?))
}

/// Formats a parameter value. `report` sets `without-passwords`, because reports get shared.
fn shown(request: &Request, mut value: Value) -> String {
    if request.flag("without-passwords") {
        hide_passwords(&mut value);
        leveret_client::link::webhook::hide_url(&mut value);
    }
    value.to_string()
}

pub fn list(node: &Node, request: &Request) -> Result {
    let topology = node.topology();
    let vhost = expect_vhost(&topology, request.vhost())?;
    let all = parameters_of(vhost).map(|(component, name, value)| {
        vec![json!(component), json!(name), json!(shown(request, value))]
    });
    rows(&leveret_ctl::fixed_columns::PARAMETERS, all.collect())
}

pub fn set_global(node: &Node, request: &Request) -> Result {
    changed(operations(node).set_global_parameter(arg(request, 0)?, json(arg(request, 1)?)?))
}

pub fn clear_global(node: &Node, request: &Request) -> Result {
    changed(operations(node).clear_global_parameter(arg(request, 0)?))
}

pub fn list_global(node: &Node, request: &Request) -> Result {
    let id = node.admin().overview().cluster_id();
    let all = operations(node).global_parameters(id).into_iter();
    let all = all.map(|(name, value)| vec![json!(name), json!(shown(request, value))]);
    rows(
        &leveret_ctl::fixed_columns::GLOBAL_PARAMETERS,
        all.collect(),
    )
}

pub fn set_cluster_name(node: &Node, request: &Request) -> Result {
    changed(operations(node).set_cluster_name(arg(request, 0)?))
}
