//! The outcome of a node's start.

use std::path::PathBuf;

use leveret_bytes::GroupId;
use leveret_cluster::OpenError;
use leveret_cluster::version::Version;
use leveret_storage::RecoveryReport;
use leveret_topology::Refusal;

/// The reason why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The store cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The data are from an earlier release, and the disk is too full for their migration.
    #[error(
        "the data are at version {version}, and their migration needs {needed_mib} MiB of free \
         disk space; the disk has {free_mib} MiB. Nothing was changed. Free some space, or start \
         the previous release and consume messages"
    )]
    NoSpaceToMigrate {
        /// The data version.
        version: Version,
        /// The free space that the migration needs.
        needed_mib: u64,
        /// The free space.
        free_mib: u64,
    },
    /// A write of the migration has failed.
    #[error(
        "cannot migrate the data of an earlier release: {0}. No data are lost; correct the cause \
         and start the node again"
    )]
    Migration(String),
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
    /// The version of the data, if they are from an earlier release and the start migrates them.
    pub migrates_from: Option<Version>,
}

/// The error for a setting that stops the start.
pub(crate) fn refused(reason: String) -> StartError {
    StartError::Metadata(Refusal::precondition(reason))
}
