//! Runtime parameters, of virtual hosts and global.

use std::collections::BTreeMap;

use leveret_client::link::webhook;
use leveret_topology::{Command, Name, Policy, Refusal, SetParameter, Tenant, VHost};
use serde_json::{Value, json};

use crate::call::Call;
use crate::json;
use crate::operations::parameters::{OPERATOR_POLICY, VHOST_LIMITS, parameters_of};
use crate::reply::{Failure, Reply, Result};

fn item(vhost: &VHost, component: &str, name: &str, value: Value) -> Value {
    json!({"value": value, "vhost": vhost.name(), "component": component, "name": name})
}

/// Limits and operator policies are parameters too, policies are not.
fn of_vhost(vhost: &VHost) -> Vec<Value> {
    let policies = vhost.operator_policies();
    let policies = policies.map(|policy| (OPERATOR_POLICY, &*policy.name, policy_value(policy)));
    let all = parameters_of(vhost).chain(policies);
    all.map(|(component, name, value)| item(vhost, component, name, value))
        .collect()
}

fn policy_value(policy: &Policy) -> Value {
    json!({
        "pattern": policy.pattern.source(), "definition": policy.definition,
        "priority": policy.priority, "apply-to": policy.apply_to.as_str(),
    })
}

pub fn list(call: &Call) -> Result {
    let topology = call.topology();
    let vhosts = call.visible(&topology)?;
    let mut items: Vec<Value> = vhosts.into_iter().flat_map(of_vhost).collect();
    drop(topology);
    if let Some(component) = call.optional("component") {
        items.retain(|item| item.get("component").and_then(Value::as_str) == Some(component));
    }
    items
        .iter_mut()
        .for_each(|item| hide_webhook(call, &mut item["value"]));
    call.list(items, &["component", "vhost", "name"])
}

fn find(call: &Call) -> Result<Value> {
    let topology = call.topology();
    let vhost = topology.vhost(call.vhost()).ok_or_else(Failure::missing)?;
    let (component, name) = (call.param("component"), call.param("name"));
    let stored = vhost.parameter(component, name).cloned();
    let value = stored.or_else(|| match (component, name) {
        (VHOST_LIMITS, "limits") if !vhost.limits().is_empty() => Some(json!(vhost.limits())),
        (OPERATOR_POLICY, _) => vhost.policy(name, true).map(policy_value),
        _ => None,
    });
    let found = value.map(|value| item(vhost, component, name, value));
    found.ok_or_else(Failure::missing)
}

pub fn get(call: &Call) -> Result {
    let mut item = find(call)?;
    hide_webhook(call, &mut item["value"]);
    call.one(item)
}

/// Only an administrator may set the URL to which a shovel posts, so no other user sees its secrets.
pub(super) fn hide_webhook(call: &Call, value: &mut Value) {
    if !call.caller.is_admin() {
        webhook::hide_url(value);
    }
}

pub(crate) fn put(call: &Call) -> Result {
    let exists = find(call).is_ok();
    let vhost = Name::from(call.vhost());
    call.parent_vhost()?;
    let mut body = call.json()?;
    json::fields(&body, ["value"])?;
    let mut set = SetParameter {
        vhost,
        component: Name::from(call.param("component")),
        name: Name::from(call.param("name")),
        value: body.remove("value").unwrap_or_default(),
    };
    call.api
        .metadata
        .check_parameter(&Command::SetParameter(set.clone()), &call.caller.actor())?;
    if !call.caller.is_admin() {
        super::link_users::confine(call, &mut set)?;
        if !exists {
            check_share(call, &set)?;
        }
    }
    call.operations().set_parameter(set)?;
    Ok(Reply::Put { made: !exists })
}

/// Keeps a part of `runtime_parameters.limits.*` for other virtual hosts and for administrators.
fn check_share(call: &Call, set: &SetParameter) -> Result<()> {
    let limits = &call.api.config().restrictions.counts.parameters;
    let Some(&limit) = limits.get(set.component.as_str()) else {
        return Ok(());
    };
    let topology = call.topology();
    let count = |vhost: &VHost| vhost.parameters_of(&set.component).count() as u64;
    let used = topology.vhosts().map(count).sum();
    let own = topology.vhost(&set.vhost).map_or(0, count);
    if (topology.tenant(false).ceiling(limit, used, own)..limit).contains(&used) {
        let name = format!("parameters (runtime_parameters.limits.{})", set.component);
        return Err(Refusal::precondition(Tenant::refusal(&set.vhost, &name, limit)).into());
    }
    Ok(())
}

pub fn delete(call: &Call) -> Result {
    find(call)?;
    call.parent_vhost()?
        .clear_parameter(call.param("component"), call.param("name"))?;
    Ok(Reply::Done)
}

fn global(call: &Call) -> BTreeMap<String, Value> {
    call.operations()
        .global_parameters(call.api.metadata.cluster_id())
}

pub fn list_global(call: &Call) -> Result {
    let all = global(call).into_iter();
    let items = all.map(|(name, value)| json!({"name": name, "value": value}));
    call.list(items.collect(), &["name"])
}

pub(crate) fn get_global(call: &Call) -> Result {
    let name = call.param("name");
    let value = global(call).remove(name).ok_or_else(Failure::missing)?;
    call.one(json!({"name": name, "value": value}))
}

pub(crate) fn put_global(call: &Call) -> Result {
    let name = call.param("name");
    let body = call.json()?;
    let [value] = json::fields(&body, ["value"])?;
    let made = call
        .operations()
        .set_global_parameter(name, value.clone())?;
    Ok(Reply::Put { made })
}

pub(crate) fn delete_global(call: &Call) -> Result {
    let name = call.param("name");
    if call.topology().global_parameter(name).is_none() {
        return Err(Failure::missing());
    }
    call.operations().clear_global_parameter(name)?;
    Ok(Reply::Done)
}
