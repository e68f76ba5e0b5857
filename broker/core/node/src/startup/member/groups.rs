//! Starts this node's Raft groups.

use std::sync::Arc;

use futures_util::future::{join_all, try_join_all};
use leveret_bytes::NodeId;
use leveret_cluster::peers::Peers;
use leveret_cluster::raft::network::{Network, NetworkConfig, RaftService};
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::generation_of;
use leveret_cluster::{METADATA_GROUP, Recovered, is_placed};
use leveret_queue::find_copies;
use leveret_raft_engine::start_group;

use crate::Node;
use crate::base::cluster_config::group_config;
use crate::replicas::groups::Groups;
use crate::replicas::state_machines::MetadataMachine;
use crate::wiring::cluster_node::{ClusterNode, SessionService};

/// The cluster's members at startup.
#[derive(Debug, Clone)]
pub(crate) struct Members {
    /// The ids of all nodes, including this one.
    pub nodes: Vec<NodeId>,
    /// The cluster is new, and this node must initialise the groups.
    pub new: bool,
}

/// The handlers of peer connections. They are created first, because `Peers` needs them.
#[derive(Default)]
pub(crate) struct Services {
    /// Handles `raft` and `stream` connections.
    pub raft: Arc<RaftService>,
    /// Handles `session` connections.
    pub session: Arc<SessionService>,
}

/// The Raft transport over the peer connections.
pub(crate) fn network(node: &Node, peers: &Peers) -> Network {
    let rate = NetworkConfig {
        snapshot_bytes_per_second: node.base.config.cluster.catch_up_bytes_per_second,
        ..NetworkConfig::default()
    };
    let (network, memory) = (
        Network::new(peers.clone(), rate),
        Arc::clone(node.base.bodies().memory_budget()),
    );
    network.limit_windows_by(Box::new(move || memory.window_growth_limit()));
    peers.find_repeats_with(find_copies);
    network
}

/// Starts the metadata group and the queue groups, and initialises them in a new cluster.
pub(crate) async fn start(
    node: &Node,
    cluster: &ClusterNode,
    network: &Network,
    service: &RaftService,
    mut recovered: Recovered,
    members: &Members,
) -> Result<(), String> {
    let groups = cluster.raft_groups();
    let me = groups.own_member(METADATA_GROUP, 0);
    let metadata = start_group(
        group_config(node.base(), METADATA_GROUP, me),
        Arc::clone(node.store()),
        recovered.take_raft(METADATA_GROUP),
        Box::new(MetadataMachine::new(node.metadata())),
        network.group(METADATA_GROUP, me),
    )
    .await
    .map_err(|e| e.to_string())?;
    cluster.repair().guard(&metadata);
    service.add(metadata.clone());
    groups.set_metadata(Arc::clone(&metadata));
    let first = Groups::members(&members.nodes);
    let mut starts = Vec::new();
    for hosted in groups.base_groups() {
        let id = hosted.group.id();
        let found = recovered.take_raft(id);
        // The local metadata may be older than the group's log.
        let begun = found.index.member().map_or(0, generation_of);
        let known = crate::replicas::groups::member_ids::generation(&node.topology(), id);
        let me = groups.own_member(id, begun.max(known));
        starts.push(cluster.replicas().run_group(hosted, me, found));
    }
    // A new group waits for two syncs, and a slow disk would add them up over all groups.
    try_join_all(starts).await.map_err(|e| e.to_string())?;
    cluster
        .replicas()
        .resume_placed_groups(&mut recovered)
        .await
        .map_err(|e| e.to_string())?;
    let answering = Arc::downgrade(cluster.repair());
    service.on_status(Box::new(move |peer, request| {
        let repair = answering.upgrade().ok_or("this node has stopped")?;
        repair
            .answer_status(peer, request)
            .map_err(|e| e.to_string())
    }));
    if members.new {
        // A group that already has a log refuses, which only means that this is not its first
        // start.
        let is_base = |raft: &Arc<NodeGroup>| !is_placed(raft.group());
        let rafts: Vec<_> = groups.rafts().filter(is_base).collect();
        // The groups share their syncs.
        join_all(rafts.iter().map(|raft| raft.initialize(first.clone()))).await;
    }
    Ok(())
}
