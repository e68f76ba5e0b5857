//! The node's side of the CLI: the control socket and the handlers of its commands.
//!
//! A command arrives over the control socket, over the HTTP API, or from another node.

mod audit;
mod forward;
mod handlers;
mod socket;

use std::sync::Arc;

use leveret_ctl::protocol;
use leveret_node::Node;
use leveret_node::admin::AdminHandler;
use leveret_node::cluster::rpc::RequestKind;

pub(crate) use forward::encode_remote;
pub use forward::{answer_command, answer_remote, is_of_vhost, only_shows};
pub(crate) use handlers::listing::pid_on;
pub use handlers::node::FEATURE_FLAGS;
pub(crate) use handlers::plugins::enabled as enabled_plugins;
pub use socket::{Control, CtlServer};

/// Makes a node answer the admin requests of other nodes and of remote CLIs.
pub(crate) fn register(node: &Node) {
    leveret_node::set_build(crate::version::BUILD.as_str());
    node.set_admin_handler(Arc::new(Admin));
}

struct Admin;

impl AdminHandler for Admin {
    fn handle(&self, node: &Node, kind: RequestKind, request: &[u8]) -> Option<Vec<u8>> {
        match kind {
            RequestKind::Verb => answer_here(node, request),
            RequestKind::Report => crate::management::queries::answer_here(node, request),
            RequestKind::Command => answer_command(node, request),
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
    let request: protocol::Request = serde_json::from_slice(request).ok()?;
    if !handlers::cluster_wide::is_cluster_wide(&request.verb) {
        return None;
    }
    let (handled, mut json) = (handlers::handle_local(node, &request).ok()?, Vec::new());
    handled.write(node, &mut json).ok().map(|()| json)
}
