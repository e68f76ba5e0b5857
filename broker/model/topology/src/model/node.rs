//! A node of a cluster.

use leveret_bytes::{MemberId, NodeId};
use serde::{Deserialize, Serialize};

use super::Name;

/// A node's membership state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// The node is admitted, and the groups are still adding it.
    Joining,
    /// The node is a full member.
    #[default]
    Member,
    /// The node is being removed. Some groups may still include it.
    Leaving,
}

/// A node that is a member, joining or leaving.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The node's id, which is never reused.
    pub id: NodeId,
    /// The node's name, `name@host`.
    pub name: Name,
    /// The latest boot number that the node reported.
    #[serde(rename = "incarnation")]
    pub boot: u64,
    /// Whether the node has announced itself and was not marked down since.
    pub up: bool,
    /// The disk id, drawn at random for each empty data directory. Zero if never reported.
    #[serde(default)]
    pub disk: u64,
    /// The node's cluster address, `name@host:port`. Empty if never reported.
    #[serde(default)]
    pub address: Name,
    /// The membership state.
    #[serde(default)]
    pub state: NodeState,
    /// Whether the node is drained. It then leads no group and serves no clients until it is
    /// revived or restarted.
    #[serde(default)]
    pub maintenance: bool,
    /// The log epoch. It rises when the host may have lost unsynced writes to the non-durable logs,
    /// and never decreases.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub epoch: u16,
}

fn is_zero(epoch: &u16) -> bool {
    *epoch == 0
}

/// A group that was recreated because a majority of its members lost their logs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Formed {
    /// The number of times that the group was recreated.
    pub generation: u32,
    /// The initial voters of this generation. Later membership changes do not update the list.
    pub members: Vec<MemberId>,
    /// The index of the command that last recreated the group.
    #[serde(default)]
    pub index: u64,
}

/// A node that was removed from the cluster. Its node id and disk id cannot rejoin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForgottenNode {
    /// The node's id.
    pub id: NodeId,
    /// The node's name, which a new node may reuse.
    pub name: Name,
    /// The node's disk id.
    pub disk: u64,
}
