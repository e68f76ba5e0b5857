//! Shovel status. A shovel's definition is a runtime parameter.

use leveret_stats::ShovelReport;
use serde_json::{Value, json};

use crate::call::Call;
use crate::reply::{Failure, Reply, Result};
use crate::subjects::Reach;
use crate::text::plain_time;

const COMPONENT: &str = "shovel";

fn item(report: &ShovelReport) -> Value {
    let kind = if report.vhost.is_empty() {
        "static"
    } else {
        "dynamic"
    };
    let mut item = json!({
        "node": report.node, "timestamp": plain_time(report.changed_ms), "name": report.name, "vhost": report.vhost,
        "type": kind, "state": report.state, "messages_moved": report.moved,
    });
    let Some(fields) = item.as_object_mut() else {
        return item;
    };
    let mut set = |name: &str, value: &str| fields.insert(name.to_owned(), json!(value));
    match report.state.as_str() {
        "running" => {
            let blocked = if report.blocked { "blocked" } else { "running" };
            set("state", blocked);
            set("blocked_status", blocked);
            if !report.reason.is_empty() {
                set("reason", &report.reason);
            }
            set("src_uri", &report.src_uri);
            set("dest_uri", &report.dest_uri);
            set("src_protocol", "amqp091");
            set("dest_protocol", "amqp091");
            for (name, value) in &report.ends {
                set(name, value);
            }
        }
        "finished" => {
            set("src_uri", &report.src_uri);
            set("dest_uri", &report.dest_uri);
            for (name, value) in &report.ends {
                set(name, value);
            }
        }
        "terminated" => {
            set("reason", &report.reason);
        }
        _ => {}
    }
    for name in ["pending", "remaining", "remaining_unacked"] {
        if let Some(count) = item[name]
            .as_str()
            .and_then(|text| text.parse::<u64>().ok())
        {
            item[name] = json!(count);
        }
    }
    let dropped = report
        .ends
        .iter()
        .find(|(name, _)| name == "messages_dropped");
    let dropped: u64 = dropped
        .and_then(|(_, count)| count.parse().ok())
        .unwrap_or(0);
    item["forwarded"] = json!(report.moved);
    item["messages_dropped"] = json!(dropped);
    item["messages_moved"] = json!(report.moved.saturating_sub(dropped));
    item
}

/// Lists the shovels of the virtual hosts that the user can access. An administrator gets all.
pub fn list(call: &Call) -> Result {
    let mut reports = call.api.links.shovels(Reach::Everywhere);
    if call.is_set("finished") {
        reports.extend(call.api.links.finished_shovels());
    }
    let topology = call.topology();
    match call.optional("vhost") {
        Some(name) if topology.vhost(name).is_none() => return Err(Failure::missing()),
        Some(name) => reports.retain(|report| report.vhost == name),
        None => {}
    }
    // A static shovel has no virtual host.
    reports.retain(|report| {
        call.caller.is_admin()
            || !report.vhost.is_empty() && call.caller.enters(&topology, &report.vhost)
    });
    drop(topology);
    let items = reports.iter().map(item).collect();
    call.list(items, &["vhost", "name"])
}

fn value(call: &Call) -> Result<Value> {
    let topology = call.topology();
    let vhost = topology.vhost(call.vhost()).ok_or_else(Failure::missing)?;
    let is_seen = call.caller.is_admin() || call.caller.enters(&topology, call.vhost());
    let found = vhost.parameter(COMPONENT, call.param("name"));
    found
        .filter(|_| is_seen)
        .cloned()
        .ok_or_else(Failure::missing)
}

/// A shovel's parameter. Its URIs may hold passwords, so only users who may set it see them.
pub fn get(call: &Call) -> Result {
    let mut value = value(call)?;
    super::parameters::hide_webhook(call, &mut value);
    if !call.caller.is_policymaker()
        && let Some(fields) = value.as_object_mut()
    {
        fields.retain(|name, _| name != "src-uri" && name != "dest-uri");
    }
    call.one(json!({
        "value": value, "vhost": call.vhost(), "component": COMPONENT, "name": call.param("name"),
    }))
}

/// Whether the virtual host exists, and has no such shovel.
fn is_missing(call: &Call) -> bool {
    let topology = call.topology();
    let vhost = topology.vhost(call.vhost());
    vhost.is_some_and(|vhost| vhost.parameter(COMPONENT, call.param("name")).is_none())
}

pub fn delete(call: &Call) -> Result {
    let mode = call.api.mode();
    if mode.deletes_missing_shovels && is_missing(call) {
        return Ok(Reply::Done);
    }
    value(call)?;
    call.parent_vhost()?
        .clear_parameter(COMPONENT, call.param("name"))?;
    Ok(Reply::Done)
}

pub fn restart(call: &Call) -> Result {
    value(call)?;
    let name = call.param("name");
    if call.api.links.restart_shovel(call.vhost(), name) {
        Ok(Reply::Done)
    } else {
        Err(Failure::missing())
    }
}
