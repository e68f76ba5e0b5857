//! Index files: immutable lists of blocks that a group's checkpoint refers to. `FORMAT.md` section 7.
//!
//! An index file is a [checkpoint] file, so it is written atomically and can be
//! verified as one. Its data are eight stripes of checksummed blocks and one stripe of parity. A
//! running node has no other copy of the blocks, so a reader rebuilds a damaged one from the parity.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use leveret_bytes::{GroupId, Location};

use crate::Damage;
use crate::checkpoint::{self, CheckpointError, Covers, HEADER_BYTES, failed};
use crate::disk::{Advice, Disk, DiskFile};

/// The number of data stripes.
const STRIPES: usize = 8;
/// A block's checksum and length.
const FRAME_BYTES: usize = 8;
/// The most bytes in a block.
const BLOCK_BYTES_MAX: usize = 64 << 10;
/// The most bytes in a stripe, which limits a file to 36 MiB.
const STRIPE_BYTES_MAX: usize = 4 << 20;

/// Identifies an index file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IndexId {
    /// The group whose checkpoint may refer to the file.
    pub group: GroupId,
    /// A counter in the high half and a checksum of the blocks in the low half. A checkpoint thus
    /// cannot mistake another file for the one that it names.
    pub number: u64,
}

impl IndexId {
    /// The file's checkpoint name.
    pub fn name(self) -> String {
        format!("index-{}-{:016x}", self.group, self.number)
    }

    /// Parses a checkpoint name. Returns `None` for other checkpoints than index files.
    pub fn parse(name: &str) -> Option<IndexId> {
        let (group, number) = name.strip_prefix("index-")?.split_once('-')?;
        let id = IndexId {
            group: group.parse().map(GroupId).ok()?,
            number: u64::from_str_radix(number, 16).ok()?,
        };
        (id.name() == name).then_some(id)
    }

    /// The file's path in the checkpoint directory `dir`.
    pub fn path(self, dir: &Path) -> PathBuf {
        dir.join(format!("{}.checkpoint", self.name()))
    }

    /// The checksum of a block's length and bytes, bound to the file and the offset.
    fn checksum(self, offset: usize, bytes: &[u8]) -> u32 {
        crc32c::crc32c_append(self.number as u32 ^ offset as u32, bytes)
    }
}

/// Fills a buffer from an offset in a file's data.
type Source<'a> = &'a dyn Fn(&mut [u8], usize) -> io::Result<()>;

/// An open index file. It stays readable after its name is removed.
pub struct IndexFile {
    id: IndexId,
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    stripe_bytes: usize,
    /// Where each block starts in the data, and where the last one ends.
    offsets: Vec<u32>,
    is_damaged: AtomicBool,
}

impl std::fmt::Debug for IndexFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "IndexFile({})", self.path.display())
    }
}

impl IndexFile {
    /// Durably writes `blocks`, none of them empty, to a new file in `dir`. `counter` must be higher
    /// than those of the group's other files.
    ///
    /// # Errors
    /// An I/O error, or blocks that exceed the limits.
    pub fn write(
        disk: &dyn Disk,
        dir: &Path,
        journal: [u8; 16],
        (group, counter): (GroupId, u32),
        blocks: &[&[u8]],
    ) -> Result<IndexFile, CheckpointError> {
        let bytes: usize = blocks.iter().map(|block| FRAME_BYTES + block.len()).sum();
        let stripe_bytes = (bytes + FRAME_BYTES).div_ceil(STRIPES);
        let fits = |block: &&[u8]| (1..=BLOCK_BYTES_MAX).contains(&block.len());
        if stripe_bytes > STRIPE_BYTES_MAX || !blocks.iter().all(fits) {
            return Err(CheckpointError::TooLarge(bytes));
        }
        let checksum = (blocks.iter()).fold(0, |crc, block| crc32c::crc32c_append(crc, block));
        let number = u64::from(counter) << 32 | u64::from(checksum);
        let id = IndexId { group, number };
        let mut data = Vec::with_capacity((STRIPES + 1) * stripe_bytes);
        let mut offsets = Vec::with_capacity(blocks.len() + 1);
        // An empty block ends the list.
        for block in blocks.iter().copied().chain([&[][..]]) {
            let at = data.len();
            offsets.push(at as u32);
            data.extend_from_slice(&[0; 4]);
            data.extend_from_slice(&(block.len() as u32).to_le_bytes());
            data.extend_from_slice(block);
            let checksum = id.checksum(at, &data[at + 4..]);
            data[at..at + 4].copy_from_slice(&checksum.to_le_bytes());
        }
        data.resize((STRIPES + 1) * stripe_bytes, 0);
        let (stripes, parity) = data.split_at_mut(STRIPES * stripe_bytes);
        for stripe in stripes.chunks(stripe_bytes) {
            xor(parity, stripe);
        }
        let covers = Covers {
            journal,
            location: Location::ZERO,
            group,
            index: 0,
            term: 0,
        };
        checkpoint::write(disk, dir, &id.name(), &covers, &data)?;
        let path = id.path(dir);
        Ok(IndexFile {
            id,
            file: disk.open(&path).map_err(failed("open", &path))?,
            path,
            stripe_bytes,
            offsets,
            is_damaged: AtomicBool::new(false),
        })
    }

    /// Opens a file and passes its blocks to `accept`, in order.
    ///
    /// # Errors
    /// An I/O error, damage that the parity does not cover, or a block that `accept` refuses.
    pub fn open(
        disk: &dyn Disk,
        dir: &Path,
        id: IndexId,
        accept: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<IndexFile, CheckpointError> {
        let path = id.path(dir);
        let file = disk.open(&path).map_err(failed("open", &path))?;
        let len = file.len().map_err(failed("read", &path))?;
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        let mut index = IndexFile {
            id,
            path,
            file,
            stripe_bytes: len.saturating_sub(HEADER_BYTES) / (STRIPES + 1),
            offsets: Vec::new(),
            is_damaged: AtomicBool::new(false),
        };
        if !(1..=STRIPE_BYTES_MAX).contains(&index.stripe_bytes) {
            return Err(index.damaged(0, "the index file has an impossible length"));
        }
        // One large read is much faster than many small ones, which can avoid a bad sector.
        let mut data = vec![0; (STRIPES + 1) * index.stripe_bytes];
        let is_read = index.read_data(&mut data, 0).is_ok();
        let source = |buffer: &mut [u8], at: usize| match data.get(at..at + buffer.len()) {
            Some(bytes) if is_read => {
                buffer.copy_from_slice(bytes);
                Ok(())
            }
            _ => index.read_data(buffer, at),
        };
        let (mut offsets, mut at) = (Vec::new(), 0);
        loop {
            offsets.push(at as u32);
            let block = index.block(&source, at, None)?;
            if block.is_empty() {
                break;
            }
            if !accept(&block) {
                return Err(index.damaged(at, "an index block is malformed"));
            }
            at += FRAME_BYTES + block.len();
        }
        index.offsets = offsets;
        Ok(index)
    }

    /// The file's identity.
    pub fn id(&self) -> IndexId {
        self.id
    }

    /// The sum of [`IndexFile::block_bytes`] over all slots.
    pub fn bytes(&self) -> usize {
        self.offsets.last().map_or(0, |end| *end as usize)
    }

    /// The space that the block in `slot` takes.
    pub fn block_bytes(&self, slot: u32) -> usize {
        match self.offsets.get(slot as usize..) {
            Some([start, end, ..]) => (end - start) as usize,
            _ => 0,
        }
    }

    /// Whether a block had to be rebuilt from the parity.
    pub fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    /// Reads and verifies the block in `slot`.
    ///
    /// # Errors
    /// The slot does not exist, or the block can neither be read nor rebuilt.
    pub fn read(&self, slot: u32) -> Result<Vec<u8>, CheckpointError> {
        let Some(len) = self.block_bytes(slot).checked_sub(FRAME_BYTES) else {
            return Err(self.damaged(0, "the index file has too few blocks"));
        };
        let at = self.offsets[slot as usize] as usize;
        self.block(&|buffer, at| self.read_data(buffer, at), at, Some(len))
    }

    /// Whether the block in `slot` is in the page cache. Otherwise the kernel starts to load it.
    pub fn is_cached(&self, slot: u32) -> bool {
        let mut frame = vec![0; self.block_bytes(slot)];
        let at = self.offsets.get(slot as usize).copied().unwrap_or(0);
        let start = HEADER_BYTES as u64 + u64::from(at);
        let read = self.file.read_cached_at(&mut frame, start);
        let is_cold = read.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
        if is_cold {
            let range = start..start + frame.len() as u64;
            self.file.advise(range, Advice::WillNeed);
        }
        !is_cold
    }

    fn read_data(&self, buffer: &mut [u8], at: usize) -> io::Result<()> {
        self.file.read_exact_at(buffer, (HEADER_BYTES + at) as u64)
    }

    /// Reads the block at offset `at`, whose length may be known.
    fn block(
        &self,
        source: Source<'_>,
        at: usize,
        len: Option<usize>,
    ) -> Result<Vec<u8>, CheckpointError> {
        if let Some(block) = self.verified(source, at, len) {
            return Ok(block);
        }
        self.is_damaged.store(true, Ordering::Relaxed);
        let rebuilt = self.verified(&|buffer, at| self.rebuild(source, buffer, at), at, len);
        rebuilt.ok_or_else(|| self.damaged(at, "an index block and its parity are unreadable"))
    }

    fn verified(&self, source: Source<'_>, at: usize, len: Option<usize>) -> Option<Vec<u8>> {
        let read = |at: usize, len: usize| {
            let is_inside = at + len <= STRIPES * self.stripe_bytes;
            let mut bytes = is_inside.then(|| vec![0; len])?;
            source(&mut bytes, at).ok().map(|()| bytes)
        };
        let stored_len = || Some(u32::from_le_bytes(read(at + 4, 4)?.try_into().ok()?) as usize);
        let len = len.or_else(stored_len).filter(|n| *n <= BLOCK_BYTES_MAX)?;
        let mut frame = read(at, FRAME_BYTES + len)?;
        let (checksum, rest) = frame.split_first_chunk()?;
        if u32::from_le_bytes(*checksum) != self.id.checksum(at, rest) {
            return None;
        }
        frame.drain(..FRAME_BYTES);
        Some(frame)
    }

    /// Computes the bytes at `at` from the other stripes and the parity.
    fn rebuild(&self, source: Source<'_>, mut buffer: &mut [u8], mut at: usize) -> io::Result<()> {
        while !buffer.is_empty() {
            let (own, column) = (at / self.stripe_bytes, at % self.stripe_bytes);
            let len = buffer.len().min(self.stripe_bytes - column);
            let (part, rest) = buffer.split_at_mut(len);
            let mut other = vec![0; len];
            part.fill(0);
            for stripe in (0..=STRIPES).filter(|stripe| *stripe != own) {
                source(&mut other, stripe * self.stripe_bytes + column)?;
                xor(part, &other);
            }
            (buffer, at) = (rest, at + len);
        }
        Ok(())
    }

    fn damaged(&self, at: usize, reason: &str) -> CheckpointError {
        CheckpointError::Damaged(Damage {
            path: self.path.clone(),
            offset: (HEADER_BYTES + at) as u64,
            reason: reason.to_owned(),
        })
    }
}

fn xor(into: &mut [u8], bytes: &[u8]) {
    into.iter_mut().zip(bytes).for_each(|(to, by)| *to ^= by);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::sim::SimDisk;

    fn blocks() -> Vec<Vec<u8>> {
        (1..=40).map(|n| vec![n; usize::from(n % 7 + 1)]).collect()
    }

    fn written(disk: &SimDisk) -> IndexFile {
        let blocks = blocks();
        let blocks: Vec<&[u8]> = blocks.iter().map(Vec::as_slice).collect();
        IndexFile::write(disk, Path::new("d"), [0; 16], (GroupId(3), 1), &blocks).expect("no fault")
    }

    fn opened(disk: &SimDisk, id: IndexId) -> Result<Vec<Vec<u8>>, CheckpointError> {
        let mut found = Vec::new();
        let mut accept = |block: &[u8]| {
            found.push(block.to_vec());
            true
        };
        IndexFile::open(disk, Path::new("d"), id, &mut accept)?;
        Ok(found)
    }

    #[test]
    fn blocks_survive_damage_in_any_one_place() {
        let disk = SimDisk::new();
        let file = written(&disk);
        assert_eq!(IndexId::parse(&file.id.name()), Some(file.id));
        assert!(checkpoint::read(&disk, Path::new("d"), &file.id.name()).is_ok());
        let whole = disk.content(&file.path).expect("written");
        assert!(file.read(0).is_ok() && file.read(40).is_err() && !file.is_damaged());
        for at in (0..whole.len() - 20).step_by(3) {
            let mut bytes = whole.clone();
            bytes[at..at + 20].iter_mut().for_each(|byte| *byte ^= 0x5a);
            disk.set_content(&file.path, &bytes);
            assert_eq!(opened(&disk, file.id).expect("rebuilt"), blocks(), "{at}");
        }
        disk.set_content(&file.path, &whole);
        let file = IndexFile::open(&disk, Path::new("d"), file.id, &mut |_| true).expect("whole");
        disk.flip_bit(&file.path, (HEADER_BYTES + FRAME_BYTES) * 8);
        assert_eq!(file.read(0).expect("rebuilt"), blocks()[0]);
        assert!(file.is_damaged());
    }

    #[test]
    fn worse_damage_and_a_renamed_file_are_refused() {
        let disk = SimDisk::new();
        let file = written(&disk);
        let whole = disk.content(&file.path).expect("written");
        let other = IndexId {
            number: file.id.number ^ 1,
            ..file.id
        };
        disk.set_content(&other.path(Path::new("d")), &whole);
        assert!(opened(&disk, other).is_err());
        for len in [0, HEADER_BYTES, whole.len() / 2] {
            disk.set_content(&file.path, &whole[..len]);
            assert!(opened(&disk, file.id).is_err(), "{len}");
        }
        disk.set_content(&file.path, &whole);
        for stripe in [0, 1] {
            disk.flip_bit(&file.path, (HEADER_BYTES + stripe * file.stripe_bytes) * 8);
        }
        let error = opened(&disk, file.id).expect_err("two places").to_string();
        assert!(error.contains(&file.id.name()), "{error}");
    }
}
