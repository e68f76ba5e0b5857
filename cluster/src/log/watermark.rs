//! Resumes the journal's watermark file when a store of data version 6 or later opens.

use std::path::Path;

use leveret_storage::{Journal, JournalError};

use super::store::Mode;

/// Keeps the watermark file from now on. If it is lost, recovery may have cut acknowledged records,
/// so a member durably becomes recovering before the file is replaced.
pub(super) fn resume(journal: &Journal, data_dir: &Path, mode: Mode) -> Result<(), JournalError> {
    let (disk, dir) = journal.directory();
    if !journal.has_watermark() {
        let consequence = if mode.clustered {
            "this node compares its logs with its peers' before it votes"
        } else {
            "if the journal's last records were damaged too, their messages are lost"
        };
        tracing::error!(
            dir = %dir.display(),
            "the journal's watermark file is missing or damaged; the node cannot tell whether the \
             end of its journal is complete, so {consequence}. Check the disk"
        );
        if mode.clustered {
            let path = data_dir.join("cluster");
            crate::repair::require_recovery(disk, &path).map_err(|source| JournalError::Io {
                action: "write the progress file in",
                path,
                source,
            })?;
        }
    }
    // A node with a full disk must start, because only consumers can free its space.
    if let Err(error) = journal.keep_watermark() {
        tracing::warn!(
            dir = %dir.display(),
            "cannot write the journal's watermark file: {error}; damage in the last records before \
             a crash may go unnoticed. Check the disk and its free space, then restart the node"
        );
    }
    Ok(())
}
