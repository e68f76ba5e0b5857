//! The file calls that only Linux has. `portable.rs` has the same functions.

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::num::NonZeroU64;
use std::ops::Range;

use rustix::fs::{
    FallocateFlags, IFlags, fadvise, fallocate, fstatfs, ioctl_getflags, ioctl_setflags,
};
use rustix::io::{Errno, ReadWriteFlags, preadv2};

use super::Advice;

// The types that `statfs` reports for copy-on-write file systems.
const BTRFS: u32 = 0x9123_683e;
const ZFS: u32 = 0x2fc1_2fc1;
const BCACHEFS: u32 = 0xca45_1a4e;
const NILFS: u32 = 0x3434;

/// The error of a file system that finds its own structures damaged.
pub(crate) const CORRUPT_FILE_SYSTEM: Errno = Errno::UCLEAN;

/// The advice that loads the pages of a mapping.
pub(super) const POPULATE: memmap2::Advice = memmap2::Advice::PopulateRead;

/// Extends the file to `len` bytes of reserved space. Returns false if the file system cannot.
pub(super) fn reserve(file: &File, len: u64) -> io::Result<bool> {
    match fallocate(file, FallocateFlags::empty(), 0, len) {
        Ok(()) => Ok(true),
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Reads only bytes that are in the page cache.
pub(super) fn read_without_waiting(
    file: &File,
    buffer: &mut [u8],
    offset: u64,
) -> Result<usize, Errno> {
    preadv2(
        file,
        &mut [IoSliceMut::new(buffer)],
        offset,
        ReadWriteFlags::NOWAIT,
    )
}

/// See [`DiskFile::overwrite_in_place`](super::DiskFile::overwrite_in_place).
pub(super) fn overwrite_in_place(file: &File) -> bool {
    match fstatfs(file).map(|stat| stat.f_type as u32) {
        Ok(BTRFS) => {
            let len = file.metadata().map(|metadata| metadata.len());
            if let (Ok(0), Ok(flags)) = (len, ioctl_getflags(file)) {
                let flags = flags.difference(IFlags::COMPRESSED) | IFlags::NOCOW;
                let _ = ioctl_setflags(file, flags);
            }
            ioctl_getflags(file).is_ok_and(|flags| flags.contains(IFlags::NOCOW))
        }
        Ok(ZFS | BCACHEFS | NILFS) => false,
        _ => true,
    }
}

pub(super) fn disable_read_ahead(file: &File) {
    let _ = fadvise(file, 0, None, rustix::fs::Advice::Random);
}

pub(super) fn advise(file: &File, range: Range<u64>, advice: Advice) {
    let advice = match advice {
        Advice::WillNeed | Advice::Populate => rustix::fs::Advice::WillNeed,
        Advice::DontNeed => rustix::fs::Advice::DontNeed,
    };
    if let Some(len) = NonZeroU64::new(range.end.saturating_sub(range.start)) {
        let _ = fadvise(file, range.start, Some(len), advice);
    }
}
