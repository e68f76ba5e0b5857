//! The file `cluster/replaced`: marks a standalone node that has a cluster member's name.

use std::path::Path;

use leveret_cluster::bootstrap::standalone::Replaced;
use leveret_config::Config;
use leveret_storage::disk::{Disk, HostDisk, small};

use super::reset;
use crate::base::data_dir::DataDirError;

const FILE: &str = "replaced";

/// Durably records that this node must refuse clients.
///
/// # Errors
/// Returns an error if the marker file cannot be written.
pub fn mark(data_dir: &Path, notice: &Replaced) -> Result<(), DataDirError> {
    let dir = data_dir.join("cluster");
    let names: Vec<&str> = notice.members.iter().map(|m| m.name.as_str()).collect();
    HostDisk
        .create_dir_all(&dir)
        .and_then(|()| small::replace(&HostDisk, &dir.join(FILE), names.join(", ").as_bytes()))
        .map_err(|e| DataDirError::io(&dir, e))
}

/// The names of that cluster's members, if this node is marked.
///
/// # Errors
/// Returns an error if the marker file cannot be read.
pub(crate) fn read(data_dir: &Path) -> Result<Option<String>, DataDirError> {
    let path = data_dir.join("cluster").join(FILE);
    let noted = small::read(&HostDisk, &path, 1 << 17);
    let noted = noted.map_err(|e| DataDirError::io(&path, e))?;
    Ok(noted.map(|names| String::from_utf8_lossy(&names).into_owned()))
}

/// Removes the marker, so that the node serves its own data again. Returns whether there was one.
///
/// # Errors
/// Returns an error if the marker file cannot be removed.
pub fn unmark(data_dir: &Path) -> Result<bool, DataDirError> {
    let dir = data_dir.join("cluster");
    match HostDisk.remove(&dir.join(FILE)) {
        Ok(()) => HostDisk.sync_dir(&dir).map(|()| true),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
    .map_err(|e| DataDirError::io(&dir.join(FILE), e))
}

/// Whether this node may be a member that lost its disk: it has a cookie, but no data and no
/// configured peers.
///
/// # Errors
/// Returns an error if the data directory cannot be read.
pub(crate) fn may_have_lost_disk(config: &Config) -> Result<bool, DataDirError> {
    let cluster = &config.cluster;
    if cluster.cookie_file.is_none() || !cluster.nodes.is_empty() {
        return Ok(false);
    }
    reset::has_store(&config.node.data_dir).map(|has| !has)
}
