//! Selects the target node and sends it one request.
//!
//! A local node is reached through its control socket, with the inter-node port as a fallback.
//! `--uri` or `LEVERET_URL` selects a node's HTTP API instead.

pub(crate) mod broker_url;
mod http;
mod inter_node;
mod local;
pub mod local_cluster;
mod socket;

use std::time::Duration;

use crate::args::Invocation;
use crate::protocol::{Failure, Reply, Request, exit};
use crate::tools::Tool;
use broker_url::BrokerUrl;
use http::{HttpTarget, URI_VARIABLE};
use local::LocalTarget;

pub use local::DATA_VARIABLE;
pub(crate) use local::SOCKET_VARIABLE;
pub use socket::short_socket_path;

/// Whether the command line locates the node. The environment is then ignored.
pub fn has_explicit_target(invocation: &Invocation) -> bool {
    ["socket", "data-dir", "uri"]
        .iter()
        .any(|name| invocation.has(name))
}

/// The node that `RABBITMQ_NODENAME` names, unless something else locates the node.
pub(crate) fn node_of_environment(tool: Tool, invocation: &Invocation) -> Option<String> {
    let is_located = has_explicit_target(invocation)
        || std::env::var_os(URI_VARIABLE).is_some()
        || BrokerUrl::for_command(tool, invocation).is_some();
    std::env::var("RABBITMQ_NODENAME")
        .ok()
        .filter(|_| !is_located)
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
        if let Some(url) = BrokerUrl::for_command(tool, invocation) {
            let url = url
                .http()
                .map_err(|why| Failure::new(exit::UNAVAILABLE, why))?;
            return HttpTarget::new(&url, invocation).map(Target::Http);
        }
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
