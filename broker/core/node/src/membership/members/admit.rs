//! Admits joining nodes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use leveret_bytes::NodeId;
use leveret_cluster::bootstrap::Member;
use leveret_cluster::bootstrap::message::{Joined, Joiner};
use leveret_cluster::ids::DiskId;
use leveret_cluster::peers::Peer;
use leveret_topology::{AdmitNode, Command, NodeState, Topology};

use crate::membership::members::{Membership, MembershipError};

/// Timeout for committing a joining node's admission.
const ADMIT_TIMEOUT: Duration = Duration::from_secs(20);
/// The highest node id. A connection id has 16 bits for its node.
const NODE_MAX: u64 = u16::MAX as u64;

impl Membership {
    /// Admits a joining node. On success the node is in the metadata.
    pub async fn admit(&self, joiner: Joiner) -> Result<Joined, MembershipError> {
        if !self.groups.is_ready() {
            return Err(MembershipError::MemberStarting);
        }
        if let Some(reason) = self.detector.missing_majority() {
            return Err(MembershipError::NoMajority(reason));
        }
        // If this is the last member, it is about to delete the cluster, and the joining node would
        // be left alone in it.
        if self.is_leaving.load(Ordering::SeqCst) {
            return Err(MembershipError::MemberLeaving);
        }
        let name = joiner.address.name.as_str();
        loop {
            let id = {
                let topology = self.base.topology();
                let known = topology.nodes().find(|n| n.name == name);
                if let Some(known) = known
                    && known.disk == joiner.disk_id
                    && known.state != NodeState::Leaving
                {
                    return Ok(self.join_response(&topology, known.id));
                }
                NodeId(topology.last_node().0 + 1)
            };
            if id.0 > NODE_MAX {
                return Err(MembershipError::NoFreeId);
            }
            let admit = Command::AdmitNode(AdmitNode {
                node: id,
                name: name.into(),
                address: joiner.address.to_string().as_str().into(),
                disk: joiner.disk_id,
            });
            match self.groups.submit(&admit, ADMIT_TIMEOUT).await {
                Ok(_) => tracing::info!(node = id.0, name, "admitted a node to the cluster"),
                // Another node was admitted under this id meanwhile.
                Err(_) if self.base.topology().last_node() >= id => {}
                Err(refusal) => return Err(refusal.into()),
            }
        }
    }

    pub(super) fn join_response(&self, topology: &Topology, node: NodeId) -> Joined {
        let mut joined = Joined {
            cluster: self.rpc.peers().me().cluster,
            queue_groups: self.groups.queue_groups(),
            node,
            members: Vec::new(),
            places: Vec::new(),
        };
        for peer in self.directory.peers(topology) {
            joined.members.push(Member {
                node: peer.node,
                name: peer.address.name,
                disk_id: peer.disk_id.unwrap_or(0),
            });
            joined.places.push((peer.address.host, peer.address.port));
        }
        joined
    }
}

/// The members in a join response or a roster.
pub(crate) fn peers_of(joined: &Joined) -> Vec<Peer> {
    joined
        .addresses()
        .map(|(member, address)| Peer {
            node: member.node,
            disk_id: DiskId(member.disk_id).known(),
            address,
        })
        .collect()
}
