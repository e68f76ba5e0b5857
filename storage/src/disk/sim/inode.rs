//! A file's written and durable bytes, and which of them survive a crash.

use std::collections::BTreeMap;
use std::ops::Range;

use super::SECTOR_BYTES;

/// A file's current and durable contents, and the unsynced versions between them.
#[derive(Default)]
pub(super) struct Inode {
    pub(super) current: Vec<u8>,
    pub(super) durable: Vec<u8>,
    /// The versions of each dirty sector since the last sync, oldest first.
    pub(super) versions: BTreeMap<usize, Vec<Vec<u8>>>,
    /// Bytes whose reads fail with an I/O error.
    pub(super) unreadable: Range<usize>,
    /// On a copy-on-write disk, the end of the overwritten bytes. They take their space twice.
    pub(super) copied: usize,
}

/// Like `Vec::resize` with zeros, but also fast without optimisation.
fn resize(bytes: &mut Vec<u8>, len: usize) {
    bytes.truncate(len);
    bytes.extend_from_slice(&vec![0; len - bytes.len()]);
}

impl Inode {
    pub(super) fn used_bytes(&self) -> u64 {
        (self.current.len() + self.copied) as u64
    }

    pub(super) fn check_readable(&self, range: Range<usize>) -> std::io::Result<()> {
        if range.start.max(self.unreadable.start) < range.end.min(self.unreadable.end) {
            Err(rustix::io::Errno::IO.into())
        } else {
            Ok(())
        }
    }

    pub(super) fn resize(&mut self, len: usize) {
        resize(&mut self.current, len);
        self.copied = self.copied.min(len);
        self.versions
            .retain(|sector, _| sector * SECTOR_BYTES < len);
    }

    pub(super) fn write(&mut self, bytes: &[u8], offset: usize) {
        let end = offset + bytes.len();
        if end > self.current.len() {
            resize(&mut self.current, end);
        }
        self.current[offset..end].copy_from_slice(bytes);
        // A disk replaces a bad sector when it is written.
        if (offset..end).contains(&self.unreadable.start) {
            self.unreadable.start = end.min(self.unreadable.end);
        }
        for sector in offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES) {
            let start = sector * SECTOR_BYTES;
            let stop = self.current.len().min(start + SECTOR_BYTES);
            let content = self.current[start..stop].to_vec();
            self.versions.entry(sector).or_default().push(content);
        }
    }

    /// Makes the dirty sectors durable. Sectors of a failed sync are no longer dirty.
    pub(super) fn sync(&mut self) {
        let len = self.current.len();
        resize(&mut self.durable, len);
        for sector in std::mem::take(&mut self.versions).into_keys() {
            let start = (sector * SECTOR_BYTES).min(len);
            let stop = len.min(start + SECTOR_BYTES);
            self.durable[start..stop].copy_from_slice(&self.current[start..stop]);
        }
    }

    /// Makes a random subset of the unsynced writes durable, and marks all sectors clean.
    pub(super) fn settle(&mut self, random: &mut Random, keep: Keep) {
        let len = if keep.pick(random) {
            self.current.len()
        } else {
            self.durable.len()
        };
        resize(&mut self.durable, len);
        for (sector, mut versions) in std::mem::take(&mut self.versions) {
            if !keep.pick(random) {
                continue;
            }
            let index = if keep == Keep::All {
                versions.len() - 1
            } else {
                random.below(versions.len())
            };
            let content = versions.swap_remove(index);
            let start = sector * SECTOR_BYTES;
            let stop = len.min(start + content.len());
            if start < stop {
                self.durable[start..stop].copy_from_slice(&content[..stop - start]);
            }
        }
    }
}

/// How many of the unsynced changes survive a crash.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Keep {
    All,
    None,
    /// Each change survives with this probability, out of 256.
    Share(u8),
}

impl Keep {
    pub(super) fn pick(self, random: &mut Random) -> bool {
        match self {
            Keep::All => true,
            Keep::None => false,
            Keep::Share(share) => random.below(256) < usize::from(share),
        }
    }
}

/// Splitmix64.
pub(super) struct Random(pub(super) u64);

impl Random {
    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub(super) fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound as u64) as usize
    }
}
