//! Runs the commands of a CLI on another host, which arrive over HTTP or the inter-node port.

use std::io;
use std::sync::Arc;

use leveret_audit::{Origin, Via};
use leveret_ctl::commands::{Property, describe};
use leveret_ctl::long_output::write_reply;
use leveret_ctl::protocol::{Failure, Reply, Request, exit};
use leveret_node::Node;
use leveret_node::messages::Caller;

use super::handlers::{Handled, messages};
use super::long_lists::{LongReply, PART_BYTES};
use super::{audit, dispatch};

/// Whether a user with read-only access (the `monitoring` tag) may run this command.
pub(crate) fn only_shows(verb: &str) -> bool {
    describe(verb).is(Property::Monitoring)
}

/// Whether the command's output is limited to the virtual host given by `--vhost`.
pub(crate) fn is_of_vhost(verb: &str) -> bool {
    describe(verb).is(Property::OfVhost)
}

/// Runs a command that did not arrive on the control socket, and replies once the change is
/// durable. `transport` says how it arrived, for the log. The caller must have authorized the
/// sender.
pub(crate) fn answer_remote(node: &Node, request: &Request, transport: &str) -> Reply {
    dispatch::reply(node, run(node, request, transport))
}

/// Runs a request of `leveret messages` for a user who is no administrator. The tools check the
/// user's permissions, write the audit trail, and reach the queue from any node.
pub(crate) fn answer_message_tool(node: &Node, request: &Request, caller: Caller) -> Reply {
    let result = dispatch::check_version(request)
        .and_then(|()| super::readiness::check(node, request))
        .and_then(|()| messages::run_as(caller, node, request));
    dispatch::reply(
        node,
        result.map(|handled| (node.name().to_owned(), handled)),
    )
}

fn encode(node: &Node, result: Result<(String, Handled), Failure>) -> io::Result<Vec<u8>> {
    let mut json = Vec::new();
    match result {
        Ok((name, handled)) => write_reply(&mut json, &name, |out| handled.write(node, out))?,
        failed => json = serde_json::to_vec(&dispatch::reply(node, failed))?,
    }
    Ok(json)
}

/// Like [`answer_remote`], for the JSON of a request that has arrived over HTTP. The reply is JSON
/// too, and the rows of a list are rendered as the client takes them.
pub(crate) fn stream_remote(
    node: &Arc<Node>,
    request: &[u8],
) -> Option<Box<dyn Iterator<Item = String> + Send>> {
    let request = Request::parse(request)?;
    let (mut reply, node) = (long_reply(node, &request, "HTTP").ok()?, Arc::clone(node));
    Some(Box::new(std::iter::from_fn(move || {
        let part = String::from_utf8(reply.render(&node, PART_BYTES)).ok()?;
        (!part.is_empty()).then_some(part)
    })))
}

pub(super) fn long_reply(node: &Node, request: &Request, transport: &str) -> io::Result<LongReply> {
    match run(node, request, transport) {
        Ok((name, handled)) => LongReply::new(handled, |handled| encode(node, Ok((name, handled)))),
        failed => encode(node, failed).map(LongReply::from),
    }
}

fn run(node: &Node, request: &Request, transport: &str) -> Result<(String, Handled), Failure> {
    let origin =
        || leveret_audit::current_origin().unwrap_or_else(|| Origin::new(Via::Cli, "", transport));
    audit::run(node, request, origin, || {
        dispatch::check_version(request)?;
        if describe(&request.verb).is(Property::SocketOnly) {
            let text = format!("'{}' must be run on the node's host", request.verb);
            return Err(Failure::new(exit::UNAVAILABLE, text));
        }
        dispatch::run(node, request)
    })
}
