//! Sends a command over the inter-node port, authenticated by the cookie, as RabbitMQ's tools do.
//!
//! This lets the tools run in a sidecar container, or before a local node has started. Each command
//! opens its own connection, like a bootstrap request, with the frame kind `COMMAND`. It is
//! encrypted unless the node runs a release before 0.7.0. If the nodes require certificates,
//! operators use `--uri`.

use std::time::{Duration, Instant};

use leveret_cluster::bootstrap::message::kind;
use leveret_cluster::name::{NodeAddress, NodeName};
use leveret_cluster::peers::{Handlers, Me, Peers, PeersConfig};
use leveret_cluster::wire::hello::Cookie;
use leveret_host::machine::host_name;

use crate::args::Invocation;
use crate::environment::Environment;
use crate::parts;
use crate::protocol::{REPLY_BYTES_MAX, Reply, Request};

/// A node's inter-node address and the cookie that authenticates to it.
pub struct InterNodeTarget {
    address: NodeAddress,
    cookie: Cookie,
}

impl std::fmt::Debug for InterNodeTarget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.address)
    }
}

impl InterNodeTarget {
    /// The node named by `--node`, or else the node that would run on this host.
    ///
    /// # Errors
    /// Fails if the name or port is invalid, or if there is no usable cookie.
    pub fn of(
        environment: &Environment,
        invocation: &Invocation,
    ) -> Result<InterNodeTarget, String> {
        let name = match invocation.option("node") {
            Some(name) => environment.whole_name(name),
            None => environment.node_name(),
        };
        let port = environment.dist_port()?;
        let address = NodeAddress::parse(&name, port).map_err(|e| e.to_string())?;
        let explicit = invocation.option("erlang-cookie").map(Cookie::new);
        let cookie = match explicit {
            Some(cookie) => Some(cookie),
            None => environment.cookie()?,
        };
        let cookie = cookie.ok_or(
            "no cookie: neither RABBITMQ_ERLANG_COOKIE nor a file .erlang.cookie, in HOME or in RabbitMQ's folder",
        )?;
        Ok(InterNodeTarget { address, cookie })
    }

    /// Sends a request and waits up to `limit` for the reply.
    ///
    /// # Errors
    /// Returns the reason why there is no reply.
    pub fn send(&self, request: &Request, limit: Duration) -> Result<Reply, String> {
        let mut request = request.clone();
        request.options.remove("node");

        let name = format!("ctl-{}@{}", std::process::id(), host_name());
        let name = NodeName::parse(&name).map_err(|e| e.to_string())?;
        let me = Me::without_cluster(name).map_err(|e| e.to_string())?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| e.to_string())?;
        let reply = runtime.block_on(async {
            let config = PeersConfig::new(me, self.cookie.clone());
            let peers = Peers::new(config, Handlers::default());
            let (started, mut body, mut reply) =
                (Instant::now(), parts::offer(&request), Vec::new());
            while reply.len() < REPLY_BYTES_MAX {
                let left = limit.saturating_sub(started.elapsed());
                let response = peers.ask(&self.address, kind::COMMAND, body, left).await;
                let (_, part) = response.map_err(|e| e.to_string())?;
                let (cursor, json) = parts::split(&part);
                reply.extend_from_slice(json);
                let Some(cursor) = cursor else {
                    return Ok(reply);
                };
                body = cursor.to_vec();
            }
            Err(format!("the reply is longer than {REPLY_BYTES_MAX} bytes"))
        })?;
        serde_json::from_slice(&reply).map_err(|e| format!("no reply: {e}"))
    }
}
