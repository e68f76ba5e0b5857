//! The errors of joining and forming a cluster.

use leveret_bytes::GroupId;
use leveret_cluster::bootstrap::outdated::OutdatedPeer;
use leveret_cluster::identity::IdentityError;
use leveret_cluster::name::{BadName, NodeName};
use leveret_cluster::peers::DialError;
use leveret_cluster::raft::codec::Malformed;
use leveret_storage::checkpoint::CheckpointError;
use leveret_topology::Refusal;

use crate::base::cluster_config::SetupError;
use crate::base::data_dir::DataDirError;
use crate::membership::members::MembershipError;

/// Why this node cannot join or form a cluster.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum JoinError {
    #[error(
        "this node is a member of a cluster that does not include {0}. Run stop_app and reset first, which erases its data"
    )]
    OtherCluster(NodeName),
    #[error("a node cannot join itself")]
    JoinsItself,
    #[error(
        "this node is a member of a cluster and is waiting for its peers. Run force_reset first, which erases its data"
    )]
    AwaitsPeers,
    #[error(
        "{0} is not among the nodes of cluster_formation.classic_config.nodes, where this node looks for its cluster"
    )]
    TargetNotListed(NodeName),
    #[error(
        "{0} is a member of that cluster already, with another disk: leveret ctl forget_cluster_node {0} on a member first"
    )]
    NameInUse(String),
    #[error(
        "this node has {0}, which would be lost; nothing was changed. To keep them, run join_cluster on the other node instead, if that one is empty. To discard them, run stop_app and reset first"
    )]
    NotEmpty(&'static str),
    #[error("{0}: {1}")]
    TargetRefuses(NodeName, DialError),
    #[error(
        "{0} is still waiting for the nodes in its list and cannot admit a node. `leveret ctl cluster_status` on it says why"
    )]
    TargetWaits(NodeName),
    #[error(
        "{0}. Check that the node runs and has the cookie: a node without one opens no inter-node port"
    )]
    Unreachable(DialError),
    #[error("the node has no address")]
    NoAddress,
    #[error("{0} restarted and is still standalone; its log says why. This node is unchanged")]
    StillStandalone(NodeName),
    #[error("{0}. This node is unchanged")]
    TargetOutdated(#[from] OutdatedPeer),
    #[error("{0} cannot become the first member of a cluster: {1}")]
    ConversionRefused(NodeName, String),
    #[error(
        "{0} has not finished its conversion into a cluster member. This node is unchanged; run join_cluster again"
    )]
    ConversionUnfinished(NodeName),
    #[error(
        "{0} has the data of a standalone node and is not in cluster_formation.classic_config.nodes; its data cannot be merged into another cluster and are unchanged. \
         Add it to the list of a new cluster, remove the list, or start it with an empty data directory"
    )]
    NotInOwnList(NodeName),
    #[error("{0} cannot become the first member of a cluster, and keeps its data: {1}")]
    Conversion(String, ConversionError),
    #[error("this node is already standalone, or has not joined its cluster yet")]
    NotInCluster,
    #[error(transparent)]
    Name(#[from] BadName),
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Setup(#[from] SetupError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Membership(#[from] MembershipError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("{0}")]
    Stopped(String),
}

/// Why a standalone node's data cannot become a cluster's.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum ConversionError {
    #[error("the queues of group {0}: {1}")]
    Group(GroupId, String),
    #[error(
        "it needs {0} MiB of free disk space and has {1} MiB. Free some space, or consume its transient messages"
    )]
    NoSpace(u64, u64),
    #[error("{0} holds a message above a cluster's limit of {1} MiB. Consume that message first")]
    MessageTooLarge(String, u64),
    #[error("it is stopped or drained. Run `leveret ctl start_app` on it")]
    NotServing,
    #[error("it is restarting; its log says why")]
    Restarting,
    #[error("a restore is unfinished in vhost {0:?}. Complete it, or delete the vhost")]
    UnfinishedRestore(String),
    #[error("{0}")]
    Busy(String),
    #[error("{0}")]
    Unreadable(String),
    #[error(transparent)]
    Name(#[from] BadName),
    #[error("{}", .0.text)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Topology(#[from] leveret_topology::SnapshotError),
    #[error(transparent)]
    Round(#[from] leveret_cluster::log::reclaim::ReclaimError),
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    #[error(transparent)]
    Journal(#[from] leveret_storage::AppendError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}
