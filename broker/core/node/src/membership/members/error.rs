//! The errors of membership changes.

use std::path::PathBuf;

use leveret_cluster::bootstrap::MEMBER_STARTING;
use leveret_cluster::identity::IdentityError;
use leveret_cluster::raft::codec::Malformed;
use leveret_topology::Refusal;

use crate::base::data_dir::DataDirError;

/// Why a change of the members was refused or did not complete.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum MembershipError {
    #[error("{MEMBER_STARTING}")]
    MemberStarting,
    #[error("the member is leaving the cluster")]
    MemberLeaving,
    #[error("the cluster has used all 65,535 node ids")]
    NoFreeId,
    #[error("{0} is no member of this cluster")]
    NotAMember(String),
    #[error("{0} cannot remove itself: use another member of the cluster")]
    RemovesItself(String),
    #[error(
        "{0} is being removed, but {1}. Start those nodes, or run \
         forget_cluster_node --force for each of them, which loses the messages that only they have"
    )]
    RemovalBlocked(String, String),
    #[error(
        "nothing was changed, because the command would lose messages. Start the nodes that are \
         down, or repeat the command with --force. --dry-run has the details of these queues:{0}"
    )]
    WouldLoseMessages(String),
    #[error("{0} will be removed once {1} has joined. Start that node, or forget it too")]
    RemovalAwaitsJoin(String, String),
    #[error(
        "{0} is being removed; some groups still have it as a member. The removal continues in the background"
    )]
    RemovalUnfinished(String),
    #[error(
        "without {0} the cluster would have {1} nodes and no majority of them is reachable: start {2} first"
    )]
    NeededForMajority(String, usize, String),
    #[error("the node was told to stop")]
    Stopping,
    #[error("the cluster did not remove this node in time{0}")]
    LeaveTimeout(&'static str),
    #[error("{0}. It stays a member and keeps its data")]
    LeaveWithdrawn(Box<Self>),
    #[error(
        "{0}. It keeps its data, and learns whether it is still a member when it reaches its peers again"
    )]
    LeaveUncertain(Box<Self>),
    #[error(
        "this node hears a majority of the cluster: use forget_cluster_node to remove the lost nodes"
    )]
    HasMajority,
    #[error(
        "{0} has gone on as a new cluster already. Add this node to it with an empty data directory"
    )]
    PeerIsStandalone(String),
    #[error(
        "this node may still reach its peers. Try again when it has been without a majority for {0} s"
    )]
    TooEarly(u64),
    #[error(
        "this node has not received all of its cluster's data. Run the command on another node"
    )]
    IncompleteData,
    #[error(
        "this node was being removed from its cluster and may lack data. Run the command on another node"
    )]
    WasLeaving,
    #[error(
        "force_standalone_boot was also run on {0}, and only one node may continue. If that node is lost, restart this one and try again"
    )]
    PeerIsForced(String),
    #[error(
        "{0}: force_standalone_boot is pending, but this node never became a cluster member. Start it with an empty data directory"
    )]
    NeverJoined(PathBuf),
    #[error("this node has another disk")]
    OtherDisk,
    #[error("the encoded list of cluster members is truncated")]
    ShortRoster,
    #[error("{0}")]
    NoMajority(String),
    #[error("{}", .0.text)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}
