//! The questions that a start puts to the marker files before it opens the store.

use leveret_cluster::name::NodeAddress;
use leveret_config::Config;

use crate::base::data_dir::{DataDirError, join_file, replaced_file};

/// Returns the members recorded in the join file, unless the configuration lists nodes. Removes the
/// node's standalone data if it has no cluster identity yet.
///
/// # Errors
/// Returns an error if a file cannot be read or removed.
pub fn apply_join_file(config: &Config) -> Result<Vec<NodeAddress>, DataDirError> {
    join_file::follow(config)
}

/// Whether this node may be a member that lost its disk: it has a cookie, but no data and no
/// configured peers.
///
/// # Errors
/// Returns an error if the data directory cannot be read.
pub fn may_be_member(config: &Config) -> Result<bool, DataDirError> {
    replaced_file::may_have_lost_disk(config)
}
