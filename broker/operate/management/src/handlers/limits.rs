//! Limits of virtual hosts and users.

use leveret_topology::VHost;
use serde_json::{Map, Value, json};

use crate::call::Call;
use crate::json;
use crate::operations::named_limits;
use crate::operations::users::UserHandle;
use crate::reply::{Failure, Reply, Result};

fn vhost_item(call: &Call, vhost: &VHost) -> Value {
    let messages = &call.api.messages;
    let name = vhost.name();
    let mut item = json!({"vhost": name, "value": vhost.limits()});
    let limit = vhost.limits().max_bytes();
    if let Some(bytes) = limit.and(messages.vhost_bytes(name)) {
        item["message_bytes"] = json!(bytes);
        item["stored_bytes"] = json!(messages.vhost_stored_bytes(name).unwrap_or(bytes));
        item["publishers_blocked"] = json!(messages.vhost_blocked_reason(name).is_some());
    }
    item
}

pub fn list_of_vhosts(call: &Call) -> Result {
    let topology = call.topology();
    let one = call.optional("vhost");
    if one.is_some_and(|name| topology.vhost(name).is_none()) {
        return Err(Failure::missing());
    }
    let items = topology
        .vhosts()
        .filter(|vhost| one.is_none_or(|name| *vhost.name() == *name))
        .filter(|vhost| !vhost.limits().is_empty() && call.caller.sees(&topology, vhost.name()))
        .map(|vhost| vhost_item(call, vhost))
        .collect();
    drop(topology);
    call.list(items, &["vhost"])
}

pub fn list_of_users(call: &Call) -> Result {
    let one = call.optional("user");
    if !call.caller.is_monitor() && one != Some(call.caller.name.as_str()) {
        return Err(Failure::not_authorised(
            "User not authorised to access object",
        ));
    }
    let topology = call.topology();
    if one.is_some_and(|name| topology.user(name).is_none()) {
        return Err(Failure::missing());
    }
    let items = topology
        .users()
        .filter(|user| one.is_none_or(|name| *user.name == *name))
        .filter(|user| !named_limits(user.limits).is_empty())
        .map(|user| json!({"user": user.name, "value": user.limits}))
        .collect();
    drop(topology);
    call.list(items, &["user"])
}

/// The limit that the path names, with the body's `value`.
fn limit(call: &Call) -> Result<Map<String, Value>> {
    let (name, body) = (call.param("name").to_owned(), call.json()?);
    let [value] = json::fields(&body, ["value"])?;
    Ok(Map::from_iter([(name, value.clone())]))
}

pub fn put_of_vhost(call: &Call) -> Result {
    call.parent_vhost()?.set_limits(limit(call)?)?;
    Ok(Reply::Done)
}

pub fn delete_of_vhost(call: &Call) -> Result {
    call.parent_vhost()?.clear_limit(call.param("name"))?;
    Ok(Reply::Done)
}

fn user(call: &Call) -> Result<UserHandle<&Call>> {
    let found = call.operations().user(call.param("user"));
    found.map_err(|_| Failure::not_found("user_not_found"))
}

pub fn put_of_user(call: &Call) -> Result {
    user(call)?.set_limits(limit(call)?)?;
    Ok(Reply::Done)
}

pub fn delete_of_user(call: &Call) -> Result {
    user(call)?.clear_limit(call.param("name"))?;
    Ok(Reply::Done)
}
