//! Runtime parameters, of virtual hosts and global.

use std::collections::BTreeMap;

use leveret_topology::{
    ClearGlobalParameter, ClearParameter, Command, Name, Policy, Refusal, SetGlobalParameter,
    SetParameter, SetVhostLimits, Tenant, VHost,
};
use serde_json::{Map, Value, json};

use crate::call::Call;
use crate::json;
use crate::reply::{Failure, Reply, Result};

const VHOST_LIMITS: &str = "vhost-limits";
const OPERATOR_POLICY: &str = "operator_policy";

fn item(vhost: &VHost, component: &str, name: &str, value: Value) -> Value {
    json!({"value": value, "vhost": vhost.name(), "component": component, "name": name})
}

/// Limits and operator policies are parameters too, policies are not.
fn of_vhost(vhost: &VHost) -> Vec<Value> {
    let parameters = vhost.parameters();
    let mut all: Vec<Value> = parameters
        .map(|(component, name, value)| item(vhost, component, name, value.clone()))
        .collect();
    if !vhost.all_limits().is_empty() {
        all.push(item(
            vhost,
            VHOST_LIMITS,
            "limits",
            json!(vhost.all_limits()),
        ));
    }
    all.extend(
        vhost
            .operator_policies()
            .map(|policy| item(vhost, OPERATOR_POLICY, &policy.name, policy_value(policy))),
    );
    all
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
    call.list(items, &["component", "vhost", "name"])
}

fn find(call: &Call) -> Result<Value> {
    let topology = call.topology();
    let vhost = topology.vhost(call.vhost()).ok_or_else(Failure::missing)?;
    let (component, name) = (call.param("component"), call.param("name"));
    let stored = vhost.parameter(component, name).cloned();
    let value = stored.or_else(|| match (component, name) {
        (VHOST_LIMITS, "limits") if !vhost.all_limits().is_empty() => {
            Some(json!(vhost.all_limits()))
        }
        (OPERATOR_POLICY, _) => vhost.policy(name, true).map(policy_value),
        _ => None,
    });
    let found = value.map(|value| item(vhost, component, name, value));
    found.ok_or_else(Failure::missing)
}

pub fn get(call: &Call) -> Result {
    call.one(find(call)?)
}

pub fn put(call: &Call) -> Result {
    let exists = find(call).is_ok();
    let vhost = Name::from(call.vhost());
    if call.topology().vhost(&vhost).is_none() {
        return Err(Failure::not_found("vhost_not_found"));
    }
    let body = call.json()?;
    let [value] = json::fields(&body, ["value"])?;
    let mut set = SetParameter {
        vhost,
        component: Name::from(call.param("component")),
        name: Name::from(call.param("name")),
        value: value.clone(),
    };
    let given = Command::SetParameter(set.clone());
    call.broker().check_parameter(&given, &call.caller.name)?;
    if !call.caller.is_admin() {
        super::link_users::confine(call, &mut set)?;
        if !exists {
            check_share(call, &set)?;
        }
    }
    call.propose(Command::SetParameter(set))?;
    Ok(Reply::Put { made: !exists })
}

/// Keeps a part of `runtime_parameters.limits.*` for other virtual hosts and for administrators.
fn check_share(call: &Call, set: &SetParameter) -> Result<()> {
    let limits = &call.broker().restrictions().counts.parameters;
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
    let vhost = Name::from(call.vhost());
    let component = Name::from(call.param("component"));
    let name = Name::from(call.param("name"));
    call.propose(match component.as_str() {
        VHOST_LIMITS => Command::SetVhostLimits(SetVhostLimits {
            vhost,
            limits: Map::new(),
        }),
        _ => Command::ClearParameter(ClearParameter {
            vhost,
            component,
            name,
        }),
    })?;
    Ok(Reply::Done)
}

/// The global parameters. The cluster's id is listed with them unless one of its name is stored.
fn global(call: &Call) -> BTreeMap<String, Value> {
    let id = call.broker().cluster_id();
    let id = id.map(|id| ("internal_cluster_id".to_owned(), Value::from(id)));
    let topology = call.topology();
    let stored = topology.global_parameters();
    let stored = stored.map(|(name, value)| (name.to_owned(), value.clone()));
    let mut all = BTreeMap::from_iter(id);
    all.extend(stored);
    all
}

pub fn list_global(call: &Call) -> Result {
    let all = global(call).into_iter();
    let items = all.map(|(name, value)| json!({"name": name, "value": value}));
    call.list(items.collect(), &["name"])
}

pub fn get_global(call: &Call) -> Result {
    let name = call.param("name");
    let value = global(call).remove(name).ok_or_else(Failure::missing)?;
    call.one(json!({"name": name, "value": value}))
}

pub fn put_global(call: &Call) -> Result {
    let name = call.param("name");
    let body = call.json()?;
    let [value] = json::fields(&body, ["value"])?;
    let exists = call.topology().global_parameter(name).is_some();
    call.propose(Command::SetGlobalParameter(SetGlobalParameter {
        name: Name::from(name),
        value: value.clone(),
    }))?;
    Ok(Reply::Put { made: !exists })
}

pub fn delete_global(call: &Call) -> Result {
    let name = call.param("name");
    if call.topology().global_parameter(name).is_none() {
        return Err(Failure::missing());
    }
    let name = Name::from(name);
    call.propose(Command::ClearGlobalParameter(ClearGlobalParameter { name }))?;
    Ok(Reply::Done)
}
