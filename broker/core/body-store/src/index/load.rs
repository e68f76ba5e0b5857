//! Reads a checkpoint's state together with the index files that it names.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use leveret_bytes::GroupId;
use leveret_queue::checkpoint::{BlockAddress, Load};
use leveret_queue::{Block, EntryError};
use leveret_storage::Damage;
use leveret_storage::checkpoint::CheckpointError;
use leveret_storage::disk::Disk;
use leveret_storage::index_file::{IndexFile, IndexId};

use super::Paged;

/// Why the state of a queue group cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// An index file is missing, damaged or unreadable.
    #[error("{0}. Run `leveret check`")]
    File(#[from] CheckpointError),
    /// The state is malformed or has a newer format.
    #[error(transparent)]
    State(#[from] EntryError),
}

/// Runs `read` with a function that loads the blocks in the index files of `group`. `dir` is the
/// checkpoint directory. Each file is read and verified once, and its blocks stay paged out.
///
/// # Errors
/// See [`LoadError`].
pub fn decode<T>(
    disk: &dyn Disk,
    dir: &Path,
    group: GroupId,
    read: impl FnOnce(Load<'_>) -> Result<T, EntryError>,
) -> Result<T, LoadError> {
    let (mut files, mut failure) = (HashMap::new(), None);
    let state = read(&mut |BlockAddress { file: number, slot }| {
        let blocks = match files.entry(number) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => match open(disk, dir, IndexId { group, number }) {
                Ok(blocks) => new.insert(blocks),
                Err(error) => {
                    failure = Some(error);
                    return None;
                }
            },
        };
        blocks.get(slot as usize).cloned()
    });
    match failure {
        Some(error) => Err(error.into()),
        None => Ok(state?),
    }
}

fn open(disk: &dyn Disk, dir: &Path, id: IndexId) -> Result<Vec<Arc<Block>>, CheckpointError> {
    let mut blocks = Vec::new();
    let mut accept = |bytes: &[u8]| {
        Block::parse(bytes)
            .map(|b| blocks.push(Arc::new(b)))
            .is_some()
    };
    let file = Arc::new(Paged(IndexFile::open(disk, dir, id, &mut accept)?));
    for (slot, block) in (0..).zip(&blocks) {
        block.page_out(file.clone(), slot);
    }
    Ok(blocks)
}

/// Like [`decode`], but only checks the index files. A state that `read` cannot decode passes.
///
/// # Errors
/// A file cannot be read. One that is missing counts as damaged.
pub fn verify(
    disk: &dyn Disk,
    dir: &Path,
    group: GroupId,
    read: impl FnOnce(Load<'_>) -> Result<(), EntryError>,
) -> Result<(), CheckpointError> {
    match decode(disk, dir, group, read) {
        Err(LoadError::File(CheckpointError::Io { path, source, .. }))
            if source.kind() == ErrorKind::NotFound =>
        {
            Err(CheckpointError::Damaged(Damage {
                path,
                offset: 0,
                reason: "the index file is missing".to_owned(),
            }))
        }
        Err(LoadError::File(error)) => Err(error),
        Ok(()) | Err(LoadError::State(_)) => Ok(()),
    }
}
