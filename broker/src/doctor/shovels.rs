//! Gathers the shovels that have failed, or hold messages back.

use leveret_client::amqp::uri::{Uri, VHOST};
use leveret_doctor::facts::{BlockedShovel, Facts, FailedShovel};
use leveret_node::Node;
use leveret_stats::ShovelReport;
use serde_json::Value;

use super::absence;
use crate::status::query;

pub(super) fn gather(node: &Node, facts: &mut Facts) {
    for shovel in node.ask_all(&query::Shovels).concat() {
        let waiting = figure(&shovel, "pending");
        if shovel.state == "terminated" {
            facts.failed_shovels.push(failed(node, shovel));
        } else if waiting > 0 && !shovel.reason.is_empty() {
            facts.blocked_shovels.push(BlockedShovel {
                posts: shovel.dest_uri.starts_with("http"),
                vhost: shovel.vhost,
                name: shovel.name,
                reason: shovel.reason,
                waiting,
            });
        }
    }
}

fn failed(node: &Node, shovel: ShovelReport) -> FailedShovel {
    let (uris, queue) = failed_end(node, &shovel).unwrap_or_default();
    let is_here = |uri: &&Uri| uri.host.is_none() || !absence::targets(node, uri).is_empty();
    let queue = uris.iter().find(is_here).and_then(|uri| {
        let vhost = uri.vhost.as_deref().unwrap_or(VHOST);
        Some(node.topology().queue(vhost, queue.as_deref()?)?.id)
    });
    let lost = uris.iter().map(|uri| absence::lost_target(node, uri));
    FailedShovel {
        // A shovel tries all URIs of an end.
        absent_node: lost
            .collect::<Option<Vec<_>>>()
            .and_then(|mut all| all.pop()),
        queue,
        vhost: shovel.vhost,
        name: shovel.name,
        error: shovel.reason,
    }
}

/// The URIs and the queue of the end that a shovel's failure names.
fn failed_end(node: &Node, shovel: &ShovelReport) -> Option<(Vec<Uri>, Option<String>)> {
    let side = match shovel.reason.split_once(':')?.0 {
        "source" => "src",
        "destination" => "dest",
        _ => return None,
    };
    let topology = node.topology();
    let vhost = topology.vhost(&shovel.vhost)?;
    let value = vhost.parameter("shovel", &shovel.name)?;
    let uris = match value.get(format!("{side}-uri"))? {
        Value::Array(all) => all.as_slice(),
        one => std::slice::from_ref(one),
    };
    let uris = uris.iter().filter_map(|uri| Uri::parse(uri.as_str()?).ok());
    let queue = value.get(format!("{side}-queue")).and_then(Value::as_str);
    Some((uris.collect(), queue.map(str::to_owned)))
}

fn figure(shovel: &ShovelReport, name: &str) -> u64 {
    let found = shovel.ends.iter().find(|(key, _)| key == name);
    found.and_then(|(_, count)| count.parse().ok()).unwrap_or(0)
}
