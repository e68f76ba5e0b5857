//! The file `clock` of the data directory, which carries queue time across a restart.
//! `storage/FORMAT.md` has its layout.

use std::io;
use std::path::Path;

use leveret_storage::disk::{Disk, small};

pub(crate) const FILE: &str = "clock";
const MAGIC: u64 = u64::from_le_bytes(*b"LEVCLK1\n");
const BYTES: usize = 6 * 8 + 4;

/// Queue time at one moment, and how the host's clocks related to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Saved {
    pub queue_ms: u64,
    pub doubt_ms: u64,
    /// Queue time minus wall time.
    pub offset_ms: i64,
    pub monotonic_ms: u64,
    pub boot: u64,
}

impl Saved {
    pub fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Option<Saved>> {
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, "the file is damaged");
        let bytes = small::read(disk, &dir.join(FILE), BYTES)?;
        let decoded = bytes.map(|bytes| Saved::decode(&bytes).ok_or_else(damaged));
        decoded.transpose()
    }

    fn decode(bytes: &[u8]) -> Option<Saved> {
        let (words, crc) = bytes.as_chunks::<8>();
        let words: [[u8; 8]; 6] = words.try_into().ok()?;
        let is_whole = crc == crc32c::crc32c(words.as_flattened()).to_le_bytes();
        let [magic, queue_ms, doubt_ms, offset_ms, monotonic_ms, boot] =
            words.map(u64::from_le_bytes);
        (is_whole && magic == MAGIC).then_some(Saved {
            queue_ms,
            doubt_ms,
            offset_ms: offset_ms.cast_signed(),
            monotonic_ms,
            boot,
        })
    }

    pub fn write(&self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        let offset_ms = self.offset_ms.cast_unsigned();
        let words = [
            MAGIC,
            self.queue_ms,
            self.doubt_ms,
            offset_ms,
            self.monotonic_ms,
            self.boot,
        ];
        let mut bytes = words.map(u64::to_le_bytes).concat();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        small::replace(disk, &dir.join(FILE), &bytes)
    }
}

#[cfg(test)]
mod tests {
    use leveret_storage::disk::sim::SimDisk;

    use super::*;

    #[test]
    fn saved_time_is_read_back_and_any_damage_is_refused() {
        let (disk, dir) = (SimDisk::new(), Path::new("d"));
        assert_eq!(Saved::read(&disk, dir).unwrap(), None);
        let saved = Saved {
            queue_ms: 1,
            doubt_ms: 2,
            offset_ms: -3,
            monotonic_ms: 4,
            boot: 5,
        };
        saved.write(&disk, dir).unwrap();
        assert_eq!(Saved::read(&disk, dir).unwrap(), Some(saved));
        let bytes = small::read(&disk, &dir.join(FILE), BYTES).unwrap().unwrap();
        for at in 0..BYTES {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            assert_eq!(Saved::decode(&flipped), None);
            assert_eq!(Saved::decode(&bytes[..at]), None);
        }
    }
}
