//! The functions of `linux.rs` for any Unix system. Each chooses the fallback that the journal also
//! uses on a Linux file system without that call.

use std::fs::File;
use std::io;
use std::ops::Range;

use rustix::io::Errno;

use super::Advice;

pub(crate) const CORRUPT_FILE_SYSTEM: Errno = Errno::IO;

pub(super) const POPULATE: memmap2::Advice = memmap2::Advice::WillNeed;

/// The caller then extends the file without reserving its space.
pub(super) fn reserve(_file: &File, _len: u64) -> io::Result<bool> {
    Ok(false)
}

/// The caller then finds cold reads with `mincore`, and loads them through a mapping.
pub(super) fn read_without_waiting(
    _file: &File,
    _buffer: &mut [u8],
    _offset: u64,
) -> Result<usize, Errno> {
    Err(Errno::NOSYS)
}

/// APFS copies on write.
pub(super) fn overwrite_in_place(_file: &File) -> bool {
    false
}

pub(super) fn disable_read_ahead(_file: &File) {}

pub(super) fn advise(_file: &File, _range: Range<u64>, _advice: Advice) {}
