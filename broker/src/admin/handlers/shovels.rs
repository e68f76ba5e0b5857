//! Shovel commands, in the wording of RabbitMQ's shovel plugin.

use leveret_ctl::fixed_columns::SHOVELS as COLUMNS;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_management::OperationError;
use leveret_node::Node;
use serde_json::json;

use super::operations::{CliBackend, changed, operations};
use super::{Result, arg, rows};
use crate::shovels::COMPONENT;
use crate::status::query;

/// `shovel_status`: lists the shovels of all nodes. RabbitMQ lists those of one node.
pub fn status(node: &Node) -> Result {
    let mut all = node.ask_all(&query::Shovels).concat();
    all.sort_unstable_by(|a, b| (&a.vhost, &a.name).cmp(&(&b.vhost, &b.name)));
    let row = |shovel: leveret_stats::ShovelReport| {
        vec![
            json!(shovel.name),
            json!(shovel.vhost),
            json!(if shovel.vhost.is_empty() {
                "static"
            } else {
                "dynamic"
            }),
            json!(if shovel.blocked {
                "blocked"
            } else {
                &shovel.state
            }),
            json!(shovel.src_uri),
            json!(shovel.dest_uri),
            json!(shovel.reason),
            json!(leveret_management::plain_time(shovel.changed_ms)),
            json!(shovel.node),
        ]
    };
    rows(&COLUMNS, all.into_iter().map(row).collect())
}

fn not_found(node: &Node, vhost: &str) -> Failure {
    let text = format!(
        "Shovel with the given name was not found on the target node '{}' and / or virtual host '{vhost}'",
        node.name()
    );
    Failure::new(exit::UNAVAILABLE, text)
}

pub fn delete(backend: CliBackend<'_>, request: &Request) -> Result {
    let node = backend.node;
    let (vhost, name) = (request.vhost(), arg(request, 0)?);
    let found = operations(backend).vhost(vhost);
    match found.and_then(|vhost| vhost.clear_parameter(COMPONENT, name)) {
        Err(OperationError::NoVhost(_) | OperationError::NoParameter) => {
            Err(not_found(node, vhost))
        }
        other => changed(other),
    }
}

pub fn restart(node: &Node, request: &Request) -> Result {
    let vhost = request.vhost();
    if node.ask_any(&query::RestartShovel(
        vhost.to_owned(),
        arg(request, 0)?.to_owned(),
    )) {
        Ok(Output::Done.into())
    } else {
        Err(not_found(node, vhost))
    }
}

/// `resume_links`: starts paused shovels and federation upstreams, and lists them.
pub fn resume_links(node: &Node, request: &Request) -> Result {
    let (is_global, name) = (request.flag("global"), request.args.first());
    let resumed = operations(node).resume_links(|link| {
        (is_global || link.vhost.as_str() == request.vhost())
            && name.is_none_or(|name| link.name.as_str() == name.as_str())
    });
    match resumed {
        Ok(links) if links.is_empty() && name.is_some() => Err(Failure::new(
            exit::UNAVAILABLE,
            "no shovel or federation upstream of this name is paused",
        )),
        Ok(links) => {
            let cells = links
                .iter()
                .map(|link| vec![json!(link.vhost), json!(link.component), json!(link.name)]);
            rows(&["vhost", "component", "name"], cells.collect())
        }
        failed => changed(failed),
    }
}
