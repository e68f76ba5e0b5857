//! Decides which blocks of a group's index go into a new file, and writes it.
//!
//! New blocks always do. The live blocks of a file move too if less than half of it is live, if it
//! is damaged, or if it is small beside the new file. The files are therefore at least half live,
//! and their number grows with the logarithm of the index's size, plus one for every 5 MiB at most.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::BuildHasher;
use std::sync::Arc;

use leveret_bytes::GroupId;
use leveret_cluster::LogStore;
use leveret_queue::Block;
use leveret_storage::checkpoint::{self, CheckpointError};
use leveret_storage::index_file::{IndexFile, IndexId};
use rustc_hash::FxBuildHasher;

use super::{Encoded, Paged, file_of};

/// Blocks that have fewer bytes than this together stay in memory and go into the checkpoint.
const FILE_BYTES_MIN: usize = 64 << 10;
/// The size at which a file is full.
const FILE_BYTES_MAX: usize = 16 << 20;
/// The bytes that a file needs for a block besides its runs.
const FRAME_BYTES: usize = 8;

/// The saved blocks that no queue holds, by a hash of their bytes. Each checkpoint of a standalone
/// group repacks its in-memory messages. Most of those blocks are unchanged, and are reused.
pub(super) type Rebuilt = HashMap<u64, (Arc<Paged>, u32)>;

/// How much of a file a checkpoint needs.
struct Usage {
    file: Arc<Paged>,
    live_bytes: usize,
}

/// Saves the blocks of one checkpoint.
pub(super) struct Saver<'a> {
    store: &'a LogStore,
    group: GroupId,
    /// The group's files that exist. Only these may be named.
    files: BTreeSet<IndexId>,
    rebuilt: Rebuilt,
}

impl<'a> Saver<'a> {
    /// Continues from the group's `last` checkpoint, whose files count if the listing fails.
    pub fn new(store: &'a LogStore, group: GroupId, last: Encoded) -> Saver<'a> {
        Saver {
            store,
            group,
            files: last.named,
            rebuilt: last.rebuilt,
        }
    }

    pub fn into_rebuilt(self) -> Rebuilt {
        self.rebuilt
    }

    /// The file and slot by which a checkpoint of this group may name a block.
    pub fn stored(&self, block: &Block) -> Option<(Arc<Paged>, u32)> {
        file_of(block).filter(|(file, _)| self.files.contains(&file.0.id()))
    }

    /// Writes those of `blocks` that have no good file, and pages them out.
    pub fn save(
        &mut self,
        blocks: &[&Arc<Block>],
        damaged: &BTreeSet<IndexId>,
    ) -> Result<(), CheckpointError> {
        let (disk, dir) = self.store.checkpoint_dir();
        let names = checkpoint::list(disk, dir)?;
        let files = names.iter().filter_map(|name| IndexId::parse(name));
        self.files = files.filter(|id| id.group == self.group).collect();
        let rebuilt = self.reuse_rebuilt(blocks);
        let (bytes, moving) = self.plan(blocks, damaged);
        let stays = |block: &Block| {
            let stored = self.stored(block);
            stored.is_some_and(|(file, _)| !moving.contains(&file.0.id()))
        };
        let unsaved = blocks.iter().map(|block| &***block);
        let unsaved: Vec<&Block> = unsaved.filter(|block| !stays(block)).collect();
        if bytes < FILE_BYTES_MIN {
            unsaved.iter().for_each(|block| block.page_in());
        } else {
            self.write(&unsaved)?;
        }
        let saved = rebuilt.into_iter();
        let saved = saved.filter_map(|(hash, block)| Some((hash, self.stored(block)?)));
        self.rebuilt = saved.collect();
        Ok(())
    }

    /// Pages out the blocks that only this checkpoint holds to where the last one saved the same
    /// bytes. Returns all blocks of that kind with their hashes.
    fn reuse_rebuilt<'b>(&mut self, blocks: &[&'b Arc<Block>]) -> Vec<(u64, &'b Block)> {
        let known = std::mem::take(&mut self.rebuilt);
        let is_rebuilt =
            |block: &Arc<Block>| Arc::strong_count(block) == 1 && block.file().is_none();
        let mut rebuilt = Vec::new();
        for block in blocks.iter().copied().filter(|block| is_rebuilt(block)) {
            let bytes = block.bytes();
            let hash = FxBuildHasher.hash_one(&bytes[..]);
            if let Some((file, slot)) = known.get(&hash)
                && file.0.read(*slot).is_ok_and(|saved| saved[..] == bytes[..])
            {
                block.page_out(file.clone(), *slot);
            }
            rebuilt.push((hash, &**block));
        }
        rebuilt
    }

    /// Returns the bytes to write, and the files whose live blocks are among them.
    fn plan(
        &self,
        blocks: &[&Arc<Block>],
        damaged: &BTreeSet<IndexId>,
    ) -> (usize, BTreeSet<IndexId>) {
        let (mut bytes, mut used) = (0, BTreeMap::new());
        for block in blocks {
            let Some((file, slot)) = self.stored(block) else {
                bytes += FRAME_BYTES + block.bytes().len();
                continue;
            };
            let size = file.0.block_bytes(slot);
            let usage = used.entry(file.0.id()).or_insert(Usage {
                file,
                live_bytes: 0,
            });
            usage.live_bytes += size;
        }
        let (bad, mut good): (Vec<Usage>, Vec<Usage>) = used.into_values().partition(|usage| {
            let file = &usage.file.0;
            2 * usage.live_bytes < file.bytes() || file.is_damaged() || damaged.contains(&file.id())
        });
        bytes += bad.iter().map(|usage| usage.live_bytes).sum::<usize>();
        let mut moving: BTreeSet<IndexId> = bad.iter().map(|usage| usage.file.0.id()).collect();
        good.sort_by_key(|usage| usage.live_bytes);
        for Usage { file, live_bytes } in good {
            // A block that moves ends in a file that is at least 1.5 times as large.
            let is_small = live_bytes <= 2 * bytes && bytes + live_bytes <= FILE_BYTES_MAX;
            if bytes < FILE_BYTES_MIN || !is_small {
                break;
            }
            bytes += live_bytes;
            moving.insert(file.0.id());
        }
        (bytes, moving)
    }

    /// Writes blocks to as many files as they need, one file in memory at a time.
    fn write(&mut self, mut blocks: &[&Block]) -> Result<(), CheckpointError> {
        let ((disk, dir), journal) = (self.store.checkpoint_dir(), self.store.journal().uuid());
        while !blocks.is_empty() {
            let (mut contents, mut bytes) = (Vec::new(), 0);
            for block in blocks {
                let content = block.bytes();
                bytes += FRAME_BYTES + content.len();
                contents.push(content);
                if bytes >= FILE_BYTES_MAX {
                    break;
                }
            }
            let last = self.files.last().map_or(0, |id| (id.number >> 32) as u32);
            let slices: Vec<&[u8]> = contents.iter().map(|content| &content[..]).collect();
            let number = (self.group, last.wrapping_add(1));
            let file = Arc::new(Paged(IndexFile::write(
                disk, dir, journal, number, &slices,
            )?));
            self.files.insert(file.0.id());
            let (written, rest) = blocks.split_at(contents.len());
            for (slot, block) in (0..).zip(written) {
                block.page_out(file.clone(), slot);
            }
            blocks = rest;
        }
        Ok(())
    }
}
