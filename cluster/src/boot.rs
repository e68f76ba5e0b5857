//! The boot number, which identifies one run of a node's process and rises with each start.
//!
//! It is the start time in milliseconds since 1970, or the previous number plus a random step if
//! the clock went back. The file `boot` in the node's cluster directory holds it as 8 little-endian
//! bytes and their CRC-32C, and is replaced atomically before the number is used. Peers compare
//! boot numbers to tell which of two runs has ended.

use std::io;
use std::path::Path;

use leveret_storage::disk::{Disk, small};

/// The largest boot number. It has 48 bits because it is part of a connection id.
pub(crate) const BOOT_MAX: u64 = (1 << 48) - 1;

/// The largest step while the clock is behind. With a fixed step, an older copy of the directory
/// would repeat a number, and leaders would skip its commands and publishes as resent. A larger
/// step would keep the numbers ahead of the clock for longer.
const STEP_MAX: u64 = 1 << 16;

const FILE: &str = "boot";
const BYTES: usize = 12;

/// Persists and returns the boot number of this run. `now_ms` is in milliseconds since 1970.
///
/// # Errors
/// I/O fails, the file is damaged, or boot numbers are exhausted.
pub fn next(disk: &dyn Disk, dir: &Path, now_ms: u64) -> io::Result<u64> {
    let path = dir.join(FILE);
    let last = match small::read(disk, &path, BYTES)? {
        Some(bytes) => {
            decode(&bytes).ok_or_else(|| io::Error::other("the file `boot` is damaged"))?
        }
        None => 0,
    };
    let boot = if now_ms > last {
        now_ms
    } else {
        last.saturating_add(1 + leveret_host::random::fast() % STEP_MAX)
    };
    if boot > BOOT_MAX {
        return Err(io::Error::other(
            "the boot number in the file `boot` is at its maximum",
        ));
    }
    small::replace(disk, &path, &encode(boot))?;
    Ok(boot)
}

fn encode(boot: u64) -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    let (number, crc) = bytes.split_at_mut(8);
    number.copy_from_slice(&boot.to_le_bytes());
    crc.copy_from_slice(&crc32c::crc32c(&boot.to_le_bytes()).to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<u64> {
    let (number, crc) = bytes.split_first_chunk::<8>()?;
    let sound = crc == crc32c::crc32c(number).to_le_bytes();
    sound.then_some(u64::from_le_bytes(*number))
}

#[cfg(test)]
mod tests {
    use leveret_storage::disk::sim::{Fault, SimDisk};

    use super::*;

    #[test]
    fn boot_number_rises_even_if_clock_goes_back() {
        let (disk, dir) = (SimDisk::new(), Path::new("d"));
        let numbers = [1000, 900, 0, 500_000].map(|now| next(&disk, dir, now).unwrap());
        assert!(numbers.is_sorted_by(|a, b| a < b));
        assert_eq!((numbers[0], numbers[3]), (1000, 500_000));
        assert!(next(&disk, dir, BOOT_MAX + 1).is_err());
        disk.flip_bit(&dir.join(FILE), 9);
        assert!(next(&disk, dir, 6000).is_err());
    }

    #[test]
    fn copies_of_a_directory_take_different_numbers_while_the_clock_is_behind() {
        let numbers = [(); 8].map(|()| {
            let (disk, dir) = (SimDisk::new(), Path::new("d"));
            next(&disk, dir, 1000).unwrap();
            next(&disk, dir, 900).unwrap()
        });
        assert_ne!(numbers, [numbers[0]; 8]);
    }

    #[test]
    fn boot_number_is_not_reused_after_power_cut() {
        for cut in 1.. {
            let (disk, dir) = (SimDisk::new(), Path::new("d"));
            let first = next(&disk, dir, 1000).unwrap();
            disk.fail(cut, Fault::PowerCut);
            let second = next(&disk, dir, 0);
            let whole = !disk.power_is_cut();
            disk.crash(cut);
            let third = next(&disk, dir, 0).unwrap();
            assert!(third > second.unwrap_or(first));
            if whole {
                break;
            }
        }
    }
}
