//! Checks the index files of a checkpoint, for a local and a replicated group alike.

use std::path::Path;

use leveret_body_store::index::verify;
use leveret_cluster::raft::checkpoint::Head;
use leveret_cluster::{METADATA_GROUP, MIRRORED_DURABLE};
use leveret_queue::checkpoint;
use leveret_queue::{EntryError, Replica};
use leveret_storage::checkpoint::{Checkpoint, CheckpointError};
use leveret_storage::disk::Disk;

use crate::leader::replica_bytes;

/// Checks the index files that `checkpoint`, a group's checkpoint in `dir`, names. The node must
/// not be running, because each of its checkpoints may remove files. A state that cannot be decoded
/// passes: restoring it reports the cause.
///
/// # Errors
/// A file cannot be read. One that is missing counts as damaged.
pub fn verify_checkpoint(
    disk: &dyn Disk,
    dir: &Path,
    checkpoint: &Checkpoint,
) -> Result<(), CheckpointError> {
    let group = checkpoint.covers.group;
    verify(disk, dir, group, |load| match group {
        METADATA_GROUP => Ok(()),
        _ if group < MIRRORED_DURABLE => checkpoint::decode_with(&checkpoint.data, load).map(drop),
        _ => {
            let (_, state) =
                Head::decode(&checkpoint.data).map_err(|_| EntryError::Malformed(0))?;
            let replica = replica_bytes(&state).map_err(|_| EntryError::Malformed(0))?;
            Replica::decode_with(replica, load).map(drop)
        }
    })
}
