//! A node that is reached as RabbitMQ's tools reach one: over the port between nodes, by whoever has the cookie.
//!
//! So tools work in a container beside the node's, and before a node of their own runs. One connection for each command, like those of nodes that
//! look for their cluster ([`leveret_cluster::founding::message::kind::COMMAND`]). Where nodes speak TLS to each other there is `--uri`.

use std::time::Duration;

use leveret_cluster::founding::message::kind;
use leveret_cluster::name::{NodeAddress, NodeName, host_name};
use leveret_cluster::peers::{Handlers, Me, Peers, PeersConfig};
use leveret_cluster::wire::hello::Cookie;

use super::args::Invocation;
use super::protocol::{Reply, Request};
use crate::environment::Environment;

/// See the module.
pub struct Distant {
    address: NodeAddress,
    cookie: Cookie,
}

impl std::fmt::Debug for Distant {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.address)
    }
}

impl Distant {
    /// The node that a command line means: `--node`, or the one that would run here.
    ///
    /// # Errors
    /// The text says why it cannot be asked so.
    pub fn of(environment: &Environment, invocation: &Invocation) -> Result<Distant, String> {
        let name = match invocation.option("node") {
            Some(name) => environment.whole_name(name),
            None => environment.node_name(),
        };
        let port = environment.dist_port()?;
        let address = NodeAddress::parse(&name, port).map_err(|e| e.to_string())?;
        let told = invocation.option("erlang-cookie").map(Cookie::new);
        let cookie = match told {
            Some(cookie) => Some(cookie),
            None => environment.cookie()?,
        };
        let cookie = cookie.ok_or(
            "no cookie: neither RABBITMQ_ERLANG_COOKIE nor a file .erlang.cookie, in HOME or in RabbitMQ's folder",
        )?;
        Ok(Distant { address, cookie })
    }

    /// Asks the node, for at most `limit`.
    ///
    /// # Errors
    /// The text says why there is no reply.
    pub fn ask(&self, request: &Request, limit: Duration) -> Result<Reply, String> {
        let mut request = request.clone();
        request.options.remove("node");
        let body = serde_json::to_vec(&request).map_err(|e| e.to_string())?;
        let name = format!("ctl-{}@{}", std::process::id(), host_name());
        let name = NodeName::parse(&name).map_err(|e| e.to_string())?;
        let me = Me::without_cluster(name).map_err(|e| e.to_string())?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| e.to_string())?;
        let asked = runtime.block_on(async {
            let config = PeersConfig::new(me, self.cookie.clone());
            let peers = Peers::new(config, Handlers::default());
            peers.ask(&self.address, kind::COMMAND, body, limit).await
        });
        let (_, reply) = asked.map_err(|e| e.to_string())?;
        serde_json::from_slice(&reply).map_err(|e| format!("no reply: {e}"))
    }
}
