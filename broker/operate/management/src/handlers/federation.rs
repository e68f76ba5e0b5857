//! The status of federation links. Upstreams are runtime parameters.

use leveret_stats::{LinkReport, LinkState};
use serde_json::{Map, Value, json};

use crate::call::Call;
use crate::reply::{Failure, Reply, Result};
use crate::subjects::Reach;
use crate::text::plain_time;

fn items(call: &Call, links: &[LinkReport]) -> Vec<Value> {
    let drops = call.api.links.federation_drops();
    links
        .iter()
        .map(|link| item(link, drops.get(&link.id).copied().unwrap_or(0)))
        .collect()
}

fn item(link: &LinkReport, dropped: u64) -> Value {
    let mut fields = Map::new();
    for (name, value) in [
        ("id", link.id.as_str()),
        ("node", &link.node),
        ("vhost", &link.vhost),
        ("type", &link.kind),
        (&link.kind, &link.name),
        ("upstream", &link.upstream),
        (&format!("upstream_{}", link.kind), &link.upstream_name),
        ("uri", &link.uri),
        ("status", link.state.as_str()),
        ("timestamp", &plain_time(link.changed_ms)),
    ] {
        fields.insert(name.to_owned(), json!(value));
    }
    for (name, value) in [("consumer_tag", &link.consumer_tag), ("error", &link.error)] {
        if let Some(value) = value {
            fields.insert(name.to_owned(), json!(value));
        }
    }
    fields.insert(
        "messages_moved".to_owned(),
        json!(link.moved.saturating_sub(dropped)),
    );
    fields.insert("messages_dropped".to_owned(), json!(dropped));
    Value::Object(fields)
}

/// The links of the path's virtual host, or of all, as far as the user may see them.
fn visible(call: &Call) -> Result<Vec<LinkReport>> {
    let mut links = call.api.links.federation_links(Reach::Everywhere);
    let topology = call.topology();
    match call.optional("vhost") {
        Some(name) if topology.vhost(name).is_none() => return Err(Failure::missing()),
        Some(name) => links.retain(|link| link.vhost == name),
        None => {}
    }
    links.retain(|link| call.caller.is_admin() || call.caller.enters(&topology, &link.vhost));
    Ok(links)
}

pub fn list(call: &Call) -> Result {
    call.list(items(call, &visible(call)?), &["vhost"])
}

pub fn list_down(call: &Call) -> Result {
    let mut links = visible(call)?;
    links.retain(|link| link.state == LinkState::Error);
    call.list(items(call, &links), &["vhost"])
}

pub fn get(call: &Call) -> Result {
    let mut links = visible(call)?;
    links.retain(|link| link.id == call.param("id"));
    call.one(items(call, &links).pop().ok_or_else(Failure::missing)?)
}

/// The node in the path is ignored, because the link may have moved since it was listed.
pub fn restart(call: &Call) -> Result {
    let links = &call.api.links;
    if links.restart_federation_link(call.vhost(), call.param("id")) {
        Ok(Reply::Done)
    } else {
        Err(Failure::missing())
    }
}
