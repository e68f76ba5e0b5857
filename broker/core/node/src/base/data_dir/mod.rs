//! The files in a data directory that decide how a node starts. They are read before its store
//! opens.

pub(crate) mod forced_file;
pub mod join_file;
pub mod replaced_file;
pub mod reset;
pub(crate) mod set_aside;

use std::io;
use std::path::{Path, PathBuf};

use leveret_cluster::identity::{Identity, IdentityError, Phase};
use leveret_storage::disk::HostDisk;

/// The folders of a data directory that may hold messages, password hashes or keys.
const PRIVATE_FOLDERS: [&str; 7] = [
    "journal",
    "checkpoints",
    "paging",
    "cluster",
    "damage",
    "traces",
    set_aside::FOLDER,
];

/// Makes the folders private that an earlier release has created by the umask. The directory itself
/// may be the operator's, and keeps its mode.
#[allow(clippy::disallowed_methods, reason = "a simulated disk has no modes")]
pub(crate) fn restrict_folders(data_dir: &Path) {
    if leveret_host::is_simulated() {
        return;
    }
    for path in PRIVATE_FOLDERS.map(|name| data_dir.join(name)) {
        // A folder that cannot be opened is missing, or its user reports that.
        if let Ok(folder) = std::fs::File::open(&path)
            && let Err(error) = leveret_host::private::restrict(&folder)
        {
            tracing::warn!(
                path = %path.display(),
                %error,
                "cannot make a folder of the data directory private; other users may read older \
                 files in it. Make the node's user its owner"
            );
        }
    }
}

/// Whether the data in `data_dir` belongs to a cluster member.
///
/// # Errors
/// Returns an error if the identity file cannot be read.
pub fn is_member_dir(data_dir: &Path) -> Result<bool, DataDirError> {
    let dir = data_dir.join("cluster");
    let identity = Identity::read(&HostDisk, &dir)?;
    Ok(identity.is_some_and(|identity| identity.phase != Phase::Candidate))
}

pub(crate) type Cause = Box<dyn std::error::Error + Send + Sync>;

/// Why the data directory cannot be read or changed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum DataDirError {
    #[error("{0}: {1}")]
    Io(PathBuf, io::Error),
    #[error("{0}: another process uses it. Stop that node, or choose another data directory")]
    InUse(PathBuf),
    #[error(
        "{0} is a symbolic link, which is not followed: nothing was erased. Stop the node and empty the link's target yourself"
    )]
    Symlink(PathBuf),
    #[error(
        "{0}: cannot set this older copy aside and rejoin the cluster: {1}. No data are lost; correct the cause and start the node again"
    )]
    SetAside(PathBuf, Cause),
    #[error("{0} is damaged. Save the data directory, and replace the node")]
    DamagedOrder(PathBuf),
    #[error(
        "{0}: cannot complete or undo the conversion into a cluster member: {1}. No data are lost; correct the cause and start the node again"
    )]
    Conversion(PathBuf, Cause),
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

impl DataDirError {
    pub(crate) fn io(path: &Path, error: io::Error) -> DataDirError {
        DataDirError::Io(path.to_owned(), error)
    }
}
