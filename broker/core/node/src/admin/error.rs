//! The errors of an operator's procedures.

use leveret_topology::Refusal;

use crate::base::data_dir::DataDirError;
use crate::membership::drain::DrainError;
use crate::membership::formation::JoinError;
use crate::membership::members::MembershipError;

/// Why a procedure of [`Admin`](super::Admin) failed.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// A conflicting command is running. The text names it.
    #[error("{0}")]
    Conflict(String),
    /// The procedure needs a cluster.
    #[error("this node is standalone, not a member of a cluster")]
    Standalone,
    /// The node reaches no majority. The text names the missing nodes.
    #[error("{0}")]
    NoMajority(String),
    /// The node is still starting, for this reason.
    #[error("the node does not serve yet: {0}")]
    Starting(String),
    /// The node is shutting down.
    #[error("the node was told to stop")]
    Exiting,
    /// The procedure needs `stop_app` first. The text is RabbitMQ's.
    #[error(
        "this command requires the 'rabbit' app to be stopped on the target node. Stop it with \
         'rabbitmqctl stop_app'."
    )]
    NotStopped,
    /// The node cannot leave its cluster, because it is still starting for this reason.
    #[error(
        "the cluster cannot remove this node, so nothing was erased: {0}. To erase it anyway, run \
         force_reset, and then forget_cluster_node on another node"
    )]
    CannotLeave(String),
    /// This many clients did not disconnect in time.
    #[error("{0} clients are still connected. Run the command again")]
    ClientsConnected(usize),
    /// The listeners did not close in time.
    #[error("the listeners are still open")]
    ListenersOpen,
    /// The listeners did not open in time.
    #[error("the node has not reopened its listeners yet; its log says why")]
    ListenersClosed,
    /// The queue has no reachable leader.
    #[error("the queue's leader does not answer")]
    NoLeader,
    /// A condition for the deletion of a queue does not hold.
    #[error("{}", .0.text)]
    QueueKept(Refusal),
    /// The queue's leader kept a queue that meets the conditions.
    #[error("the queue could not be deleted")]
    DeleteFailed,
    /// The metadata do not allow the change.
    #[error("{}", .0.text)]
    Refused(#[from] Refusal),
    /// The disk did not sync the change in time.
    #[error("the change was made but is not on disk yet")]
    NotYetDurable,
    /// The journal failed before it had synced the change.
    #[error("the change is not on disk: the node must stop")]
    DiskFailed,
    /// The node could not be drained or revived.
    #[error(transparent)]
    Drain(#[from] DrainError),
    /// The cluster did not change its members.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// The node cannot join a cluster, or start without its own.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}
