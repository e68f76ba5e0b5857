//! Finds the cluster of a node that has no list of initial members. See
//! `docs/internals/bootstrap.md`.
//!
//! - `pods` names the other pods of a StatefulSet, and `registry` speaks to etcd or Consul.
//! - `search` decides whether an empty node joins a cluster, founds one, or waits.
//! - `registration` keeps a member in the registry.
//!
//! A member finds its peers in its own address book, and needs neither DNS nor the registry for it.

pub(crate) mod pods;
pub(crate) mod registration;
pub(crate) mod registry;
pub(crate) mod search;

use leveret_cluster::bootstrap::standalone::Standalone;
use leveret_cluster::identity::Identity;
use leveret_cluster::name::NodeName;
use leveret_config::Config;
use leveret_storage::disk::HostDisk;

use crate::base::cluster_config::PORT_DEFAULT;
use crate::base::data_dir::{is_member_dir, join_file, reset};
use crate::default_name;
use crate::membership::formation::listener::Listening;
use pods::{Pods, Rank};
use search::{Found, Search};

fn own_name(config: &Config) -> Result<NodeName, String> {
    let name = config.node.name.clone().unwrap_or_else(default_name);
    NodeName::parse(&name).map_err(|e| format!("leveret.node_name: {e}"))
}

/// Whether discovery starts this node in cluster mode. The first pod of a StatefulSet instead runs
/// standalone until the second pod joins it.
///
/// # Errors
/// The identity cannot be read, or the node's name is not that of a pod.
pub fn discovers_as_member(config: &Config) -> Result<bool, String> {
    if !config.discovers_peers() {
        return Ok(false);
    }
    if config.discovery.backend.is_registry()
        || is_member_dir(&config.node.data_dir).map_err(|e| e.to_string())?
    {
        return Ok(true);
    }
    Ok(Pods::of(config, &own_name(config)?)?.rank != Rank::First)
}

/// Before an empty first pod creates data, waits until no other pod can be a member of a cluster.
/// If one is a member, records the nodes to contact.
///
/// # Errors
/// The node cannot listen for its peers, or cannot use its data directory.
pub async fn wait_as_first_pod(config: &Config) -> Result<(), String> {
    let dir = &config.node.data_dir;
    // A node that has waited for a list of nodes has a store, but has never served.
    let identity = Identity::read(&HostDisk, &dir.join("cluster")).map_err(|e| e.to_string())?;
    if identity.is_none() && reset::has_store(dir).map_err(|e| e.to_string())? {
        return Ok(());
    }
    let mut search = Search::new(config, None)?;
    let handler = |disk_id| Standalone::new(disk_id, None);
    let listening = Listening::listen(config, PORT_DEFAULT, handler)
        .await
        .map_err(|e| e.to_string())?;
    let found = search.run(&listening, None).await;
    // Free the address for the next listener.
    listening.peers.stop().await;
    match found {
        Found::Cluster(nodes) => join_file::note(dir, &nodes).map_err(|e| e.to_string()),
        Found::NoCluster => Ok(()),
    }
}
