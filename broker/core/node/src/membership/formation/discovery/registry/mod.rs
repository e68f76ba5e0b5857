//! The registry of peer discovery: etcd or Consul.
//!
//! The members' registrations have RabbitMQ's form, and expire. They say which nodes are up, not
//! whether a cluster exists. One further key, which is created at most once and never expires,
//! names the cluster's [`Founder`].

mod consul;
mod endpoint;
mod etcd;

use std::time::Duration;

use leveret_cluster::ids::DiskId;
use leveret_cluster::name::NodeAddress;
use leveret_config::{Config, PeerDiscovery};
use serde_json::{Value, json};

use super::own_name;
use crate::base::cluster_config::{PORT_DEFAULT, port_between_nodes};
use consul::Consul;
use etcd::Etcd;

/// The value of the key that says that the cluster exists.
pub(super) struct Founder {
    pub(super) address: NodeAddress,
    /// The only disk that may bootstrap the cluster. It is absent if a member has written the key.
    pub(super) disk: Option<DiskId>,
}

impl Founder {
    /// Whether both name the same node with the same disk.
    pub(super) fn is(&self, other: &Founder) -> bool {
        self.address.name == other.address.name && self.disk.is_some() && self.disk == other.disk
    }

    fn encode(&self) -> String {
        let disk = self.disk.map(|disk| disk.0.to_string());
        json!({ "node": self.address.to_string(), "disk": disk }).to_string()
    }

    fn decode(bytes: &[u8]) -> Option<Founder> {
        let value: Value = serde_json::from_slice(bytes).ok()?;
        let disk = value["disk"].as_str().and_then(|disk| disk.parse().ok());
        Some(Founder {
            address: NodeAddress::parse(value["node"].as_str()?, PORT_DEFAULT).ok()?,
            disk: disk.map(DiskId),
        })
    }
}

/// A client of the configured registry. Its errors are sentences that name the server.
pub(crate) enum Registry {
    Etcd(Box<Etcd>),
    Consul(Box<Consul>),
}

impl Registry {
    /// Builds the client, if the configuration names a registry. Sends nothing.
    pub(crate) fn of(config: &Config) -> Result<Option<Registry>, String> {
        let settings = &config.discovery;
        if !settings.backend.is_registry() {
            return Ok(None);
        }
        let name = own_name(config)?;
        // A registration that another program has written has no inter-node port.
        let port = port_between_nodes(config, name.as_str());
        Ok(Some(if settings.backend == PeerDiscovery::Etcd {
            Registry::Etcd(Box::new(Etcd::new(&settings.etcd, port)?))
        } else {
            Registry::Consul(Box::new(Consul::new(&settings.consul, &name, port)?))
        }))
    }

    /// Adds the registered nodes and the founder to `nodes`, and returns the founder.
    pub(super) async fn list(
        &mut self,
        nodes: &mut Vec<NodeAddress>,
    ) -> Result<Option<Founder>, String> {
        nodes.extend(match self {
            Registry::Etcd(etcd) => etcd.nodes().await?,
            Registry::Consul(consul) => consul.nodes().await?,
        });
        let founder = self.founder().await?;
        nodes.extend(founder.iter().map(|founder| founder.address.clone()));
        Ok(founder)
    }

    pub(super) async fn founder(&mut self) -> Result<Option<Founder>, String> {
        let value = match self {
            Registry::Etcd(etcd) => etcd.founder().await?,
            Registry::Consul(consul) => consul.founder().await?,
        };
        let unreadable = || format!("the key {} names no node", self.describe_founder_key());
        let decoded = value.map(|value| Founder::decode(&value).ok_or_else(unreadable));
        decoded.transpose()
    }

    /// Writes the founder's key, unless it exists. The registry does both in one step.
    pub(super) async fn claim(&mut self, founder: &Founder) -> Result<(), String> {
        match self {
            Registry::Etcd(etcd) => etcd.claim(founder.encode()).await,
            Registry::Consul(consul) => consul.claim(founder.encode()).await,
        }
    }

    /// Creates or renews this node's registration.
    pub(super) async fn register(&mut self, own: &NodeAddress) -> Result<(), String> {
        match self {
            Registry::Etcd(etcd) => etcd.register(own).await,
            Registry::Consul(consul) => consul.register(own).await,
        }
    }

    /// Removes the registration that this client has created, if any.
    pub(super) async fn deregister(&mut self) -> Result<(), String> {
        match self {
            Registry::Etcd(etcd) => etcd.deregister().await,
            Registry::Consul(consul) => consul.deregister().await,
        }
    }

    /// How long a registration lasts.
    pub(super) fn ttl(&self) -> Duration {
        let seconds = match self {
            Registry::Etcd(etcd) => etcd.ttl_s(),
            Registry::Consul(consul) => consul.settings.svc_ttl,
        };
        Duration::from_secs(seconds.into())
    }

    pub(super) fn describe_founder_key(&self) -> String {
        match self {
            Registry::Etcd(etcd) => format!("{} in etcd", etcd.key("founder")),
            Registry::Consul(consul) => format!("{} in Consul", consul.founder_key()),
        }
    }
}
