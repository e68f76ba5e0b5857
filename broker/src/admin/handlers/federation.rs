//! Federation commands, with the fields and the wording of RabbitMQ's plugin.

use leveret_ctl::fixed_columns::FEDERATION_LINKS as COLUMNS;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_management::plain_time;
use leveret_node::Node;
use leveret_stats::{LinkReport, LinkState};
use serde_json::Value;

use super::{Result, arg, rows};

/// `federation_status`: lists the links of all nodes. RabbitMQ lists those of one node.
pub fn status(node: &Node, request: &Request) -> Result {
    let mut links = leveret_federation::all_links(node);
    links.retain(|link| link.state == LinkState::Error || !request.flag("only-down"));
    let row = |link: LinkReport| {
        let by_kind = |name: String| match link.kind.as_str() {
            "exchange" => [name, String::new()],
            _ => [String::new(), name],
        };
        let (names, upstream_names) = (by_kind(link.name), by_kind(link.upstream_name));
        let (state, error) = (link.state.as_str().into(), link.error.unwrap_or_default());
        let status = [link.uri, state, error, plain_time(link.changed_ms)];
        let cells = [link.id, link.vhost, link.kind].into_iter().chain(names);
        let cells = cells.chain([link.upstream]).chain(upstream_names);
        let cells = cells.chain(status).chain([link.node]);
        cells.map(Value::String).collect()
    };
    rows(&COLUMNS, links.into_iter().map(row).collect())
}

pub fn restart(node: &Node, request: &Request) -> Result {
    let missing = "Link with the given ID was not found";
    if leveret_federation::restart_link(node, arg(request, 0)?, None) {
        Ok(Output::Done.into())
    } else {
        Err(Failure::new(exit::UNAVAILABLE, missing))
    }
}
