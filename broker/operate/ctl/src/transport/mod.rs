//! Selects the target node and sends it one request.
//!
//! A local node is reached through its control socket, with the inter-node port as a fallback.
//! `--uri` selects a node's HTTP API instead.

mod http;
mod inter_node;
mod local;
pub mod local_cluster;
mod socket;

use std::time::Duration;

use crate::args::Invocation;
use crate::protocol::{Failure, Reply, Request};
use crate::tools::Tool;
use http::HttpTarget;
use local::LocalTarget;

pub(crate) use http::URI_VARIABLE;
pub use local::DATA_VARIABLE;
pub(crate) use local::SOCKET_VARIABLE;
pub use socket::short_socket_path;

/// Whether the command line locates the node. The environment is then ignored.
pub fn has_explicit_target(invocation: &Invocation) -> bool {
    ["socket", "data-dir", "uri"]
        .iter()
        .any(|name| invocation.has(name))
}

/// The node that receives the request.
#[derive(Debug)]
pub enum Target {
    /// A node on this host, with the inter-node port as a fallback.
    Local(LocalTarget),
    /// A node reached through its HTTP API.
    Http(HttpTarget),
}

impl Target {
    /// The target named by the command line or the environment.
    ///
    /// # Errors
    /// Fails if the URI or its credentials are invalid, or if `rabbitmq-env.conf` cannot be run.
    pub fn of(tool: Tool, invocation: &Invocation) -> Result<Target, Failure> {
        Ok(match http::from_invocation(invocation)? {
            Some(http) => Target::Http(http),
            None => Target::Local(LocalTarget::of(tool, invocation)?),
        })
    }

    /// The socket path or URL, for messages.
    pub fn address(&self) -> String {
        match self {
            Target::Local(local) => local.socket().display().to_string(),
            Target::Http(http) => http.address(),
        }
    }
}

/// The reason why a request got no reply.
pub enum NoReply {
    /// The connection to this socket path or URL failed.
    Unreachable(String, std::io::Error),
    /// The HTTP API rejected the request, or the named node cannot be reached.
    Refused(Failure),
    /// The request timed out.
    Timeout,
    /// The response is missing or malformed.
    Malformed(String),
}

/// Sends a request and waits up to `limit` for the reply.
///
/// # Errors
/// Returns the reason why there is no reply.
pub fn send(target: &Target, request: &Request, limit: Duration) -> Result<Reply, NoReply> {
    match target {
        Target::Local(local) => local.send(request, limit),
        Target::Http(http) => http.send(request, limit),
    }
}
