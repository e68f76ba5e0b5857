//! Answers the admin requests that arrive on the inter-node port.

use std::sync::Arc;

use leveret_audit::{Origin, Via};
use leveret_cluster::internal::ClusterFeature;
use leveret_ctl::commands::{Property, describe};
use leveret_ctl::protocol::{Answer, Request};
use leveret_node::AdminHandler;
use leveret_node::Node;
use leveret_node::admin::RequestKind;

use super::forward::{OK_START, ORIGIN};
use super::{audit, dispatch, encode_remote, handlers};

/// Makes a node answer the admin requests of other nodes and of remote CLIs.
pub(crate) fn register(node: &Node) {
    leveret_node::set_build(crate::version::BUILD.as_str());
    node.set_admin_handler(Arc::new(Handler));
}

struct Handler;

impl AdminHandler for Handler {
    fn handle(&self, node: &Node, kind: RequestKind, request: &[u8]) -> Option<Vec<u8>> {
        match kind {
            RequestKind::Verb => answer_here(node, request),
            RequestKind::Report => answer_report(node, request),
            RequestKind::Command => node
                .messages()
                .answer_peer(request)
                .or_else(|| answer_command(node, request)),
            _ => None,
        }
    }

    fn handle_external(&self, node: &Node, request: &[u8]) -> Result<Vec<u8>, String> {
        let request = serde_json::from_slice(request).map_err(|e| e.to_string())?;
        encode_remote(node, &request, "another machine, with the cookie").map_err(|e| e.to_string())
    }
}

/// Runs this node's part of a cluster-wide command and returns the output as JSON. Returns `None`
/// if the command is not cluster-wide or fails.
pub fn answer_here(node: &Node, request: &[u8]) -> Option<Vec<u8>> {
    let request: Request = serde_json::from_slice(request).ok()?;
    if !describe(&request.verb).is(Property::ClusterWide) {
        return None;
    }
    let (handled, mut json) = (handlers::handle_local(node, &request).ok()?, Vec::new());
    handled.write(node, &mut json).ok().map(|()| json)
}

/// Runs a command forwarded by a peer and returns the encoded answer once the change is durable.
/// Returns `None` if the request is malformed or may not be forwarded.
pub fn answer_command(node: &Node, request: &[u8]) -> Option<Vec<u8>> {
    let request: Request = serde_json::from_slice(request).ok()?;
    if describe(&request.verb).is(Property::SocketOnly) || request.flag("node") {
        return None;
    }
    let origin = || {
        let json = request
            .option(ORIGIN)
            .filter(|_| ClusterFeature::AuditTrail.is_on(node.base()));
        let named = json.and_then(|json| serde_json::from_str(json).ok());
        named.unwrap_or_else(|| Origin::new(Via::Cookie, "", "another node"))
    };
    let run = || dispatch::run_here(node, &request);
    match audit::run(node, &request, origin, run) {
        Ok(handled) => {
            let mut json = OK_START.to_vec();
            handled.write(node, &mut json).ok()?;
            json.push(b'}');
            Some(json)
        }
        Err(failure) => serde_json::to_vec(&Answer::Error(failure)).ok(),
    }
}

/// Answers a peer's query in JSON, or returns `None` if it cannot be decoded. This blocks, so it
/// must not run on a thread that serves connections.
pub fn answer_report(node: &Node, body: &[u8]) -> Option<Vec<u8>> {
    crate::status::queries::answer(node, body)
        .or_else(|| crate::status::details::answer(node, body))
        .or_else(|| handlers::node_details::answer(node, body))
        .or_else(|| node.scrubber().answer_damage_request(body))
        .or_else(|| node.queue_reports().answer_dedup_request(body))
        .or_else(|| node.admin().accounts().answer_request(body))
        .or_else(|| leveret_federation::answer_request(node, body))
        .or_else(|| node.admin().audit().answer_request(body))
        .or_else(|| crate::doctor::answer_probe(node, body))
}
