//! Advice for the operator on a store that does not open. Each text follows the error's own.

use leveret_storage::JournalError;
use leveret_storage::checkpoint::CheckpointError;

const RESTORE: &str = ". Run `leveret check DIR` on the data directory to see what is affected. \
                       Restore the data directory from a backup, or give up the damaged part with \
                       `leveret check --repair DIR`. In a cluster, replace this node instead: the \
                       other nodes have its messages";
const RUN_NEWER: &str = ". Run the version that wrote this data directory";
const CHECK_DISK: &str = ". Check the disk, its free space and the directory's permissions";

pub(super) fn for_journal(error: &JournalError) -> &'static str {
    match error {
        JournalError::Damaged(_)
        | JournalError::Unreadable { .. }
        | JournalError::MissingSegment { .. }
        | JournalError::ReplayBeyondEnd { .. }
        | JournalError::NotARecordBoundary { .. }
        | JournalError::Foreign { .. } => RESTORE,
        JournalError::UnsupportedVersion { .. } => RUN_NEWER,
        JournalError::Io { .. } => CHECK_DISK,
        JournalError::InUse { .. } => ". Stop that process, or use another data directory",
        _ => "",
    }
}

pub(super) fn for_checkpoint(error: &CheckpointError) -> &'static str {
    match error {
        CheckpointError::Damaged(_) => RESTORE,
        CheckpointError::UnsupportedVersion { .. } => RUN_NEWER,
        CheckpointError::Io { .. } => CHECK_DISK,
        _ => "",
    }
}
