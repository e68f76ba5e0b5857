//! The outcome of a node's start.

use std::path::PathBuf;

use leveret_cluster::{GroupId, OpenError};
use leveret_storage::RecoveryReport;
use leveret_topology::Refusal;

/// The reason why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The store cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The initial metadata cannot be written.
    #[error("metadata: {0}")]
    Metadata(Refusal),
    /// A definitions file cannot be read or imported.
    #[error("definitions {}: {reason}", path.display())]
    Definitions {
        /// The file's path.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// A queue is stored in a group that does not exist.
    #[error("queue '{0}' is in group {1}, which this node does not have")]
    Group(String, GroupId),
}

/// A summary of what startup recovered.
#[derive(Debug)]
pub struct StartReport {
    /// The journal's recovery report.
    pub recovery: RecoveryReport,
    /// The number of restored queues.
    pub queues: usize,
    /// The number of restored messages.
    pub messages: u64,
    /// The store was empty.
    pub fresh: bool,
    /// The node grows into a cluster, and has kept its non-durable queues and transient messages.
    pub keeps_transient: bool,
}

/// The error for a setting that stops the start.
pub(crate) fn refused(reason: String) -> StartError {
    StartError::Metadata(Refusal::precondition(reason))
}
