//! The node's part in backup and restore: capturing all queues, and filling held queues.
//!
//! The crate `leveret-backup` has the file format and the commands. All functions here block, so
//! runtime threads must not call them.

mod capture;
mod fill;
mod replicas;
pub(crate) mod stream_import;

use std::sync::Arc;

use leveret_bytes::GroupId;

use crate::base::blocking_wait::{NoMajority, await_cluster};
use crate::{Base, MetadataLog, Queues};

pub use crate::metadata::restore_hold::{awaits_restore, check_not_held, is_held};
pub use capture::Capture;
pub use replicas::ReplicaCapture;

/// Captures the queues of a node for a backup, and fills them from one.
pub struct Backup {
    base: Arc<Base>,
    queues: Arc<Queues>,
    metadata: Arc<MetadataLog>,
    capturing: replicas::Capturing,
}

impl Backup {
    pub(crate) fn new(base: &Arc<Base>, queues: &Arc<Queues>, metadata: &Arc<MetadataLog>) -> Self {
        Backup {
            base: Arc::clone(base),
            queues: Arc::clone(queues),
            metadata: Arc::clone(metadata),
            capturing: Default::default(),
        }
    }
}

/// The reason why queues were not captured or filled.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum BackupError {
    #[error("this node is standalone")]
    Standalone,
    #[error("a cluster's queues are captured on the nodes that hold them")]
    Clustered,
    #[error(transparent)]
    NoMajority(#[from] NoMajority),
    #[error("group {0} has no majority, so its queues cannot be saved. Start {1} first")]
    GroupInMinority(GroupId, String),
    #[error("no node of group {0} is reachable")]
    Unreachable(GroupId),
    #[error("the replica of group {0} has moved to another node, or one of its queues has moved")]
    Moved(GroupId),
    #[error("another backup is still capturing the same queues")]
    Busy,
    #[error("this node is catching up with the cluster")]
    CatchingUp,
    #[error("a queue's leader did not count its messages")]
    NotCounted,
    #[error(transparent)]
    Journal(#[from] leveret_storage::AppendError),
}
