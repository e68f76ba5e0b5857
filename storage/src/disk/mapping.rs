//! Memory-mapped files. This is the only unsafe code in the crate.
//!
//! A mapping covers a whole segment, part of which may still be written through the file. No slice
//! refers to bytes that can change: the journal requests only ranges below its written watermark,
//! which are not written again. A segment is never recycled while it is mapped or its mapping is in
//! use.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use memmap2::{Advice as MapAdvice, MmapOptions, MmapRaw, UncheckedAdvice};

use super::{Advice, Mapping};

/// A file mapped shared and read-only.
pub(super) struct RealMapping {
    map: Arc<MmapRaw>,
}

impl RealMapping {
    pub(super) fn new(file: &File, len: u64) -> io::Result<RealMapping> {
        let len = usize::try_from(len).map_err(|_| io::ErrorKind::OutOfMemory)?;
        if file.metadata()?.len() < len as u64 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let map = MmapOptions::new().len(len).map_raw_read_only(file)?;
        Ok(RealMapping { map: Arc::new(map) })
    }
}

/// Whether all `len` bytes of `file` at `offset` are in the page cache. Loads none of them.
pub(super) fn is_resident(file: &File, offset: u64, len: usize) -> io::Result<bool> {
    // SAFETY: `sysconf` takes no pointer.
    let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    let page = usize::try_from(page).map_err(|_| io::Error::last_os_error())?;
    let skipped = offset % page as u64;
    let map = map_part(file, offset - skipped, skipped as usize + len)?;
    let mut pages = vec![0u8; map.len().div_ceil(page)];
    // SAFETY: the range is a live mapping that starts at a page boundary, and `pages` has one byte
    // for each of its pages. The mapped bytes are not accessed.
    match unsafe {
        libc::mincore(
            map.as_mut_ptr().cast(),
            map.len(),
            pages.as_mut_ptr().cast(),
        )
    } {
        0 => Ok(pages.iter().all(|page| page & 1 == 1)),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Starts to load `len` bytes of `file` at `offset`. Unlike `posix_fadvise`, this also loads the
/// swapped pages of a tmpfs, which [`is_resident`] reports as absent.
pub(super) fn start_loading(file: &File, offset: u64, len: usize) -> io::Result<()> {
    map_part(file, offset, len)?.advise(MapAdvice::WillNeed)
}

fn map_part(file: &File, offset: u64, len: usize) -> io::Result<MmapRaw> {
    MmapOptions::new()
        .offset(offset)
        .len(len)
        .map_raw_read_only(file)
}

/// A range of a mapping. It keeps the whole mapping alive.
struct Part {
    map: Arc<MmapRaw>,
    range: Range<usize>,
}

impl AsRef<[u8]> for Part {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: `range` was checked against the mapping's length when the part was created, and
        // `self.map` keeps the mapping alive. The bytes of a part are not written again; see the
        // module documentation.
        unsafe {
            std::slice::from_raw_parts(self.map.as_ptr().add(self.range.start), self.range.len())
        }
    }
}

impl Mapping for RealMapping {
    fn slice(&self, range: Range<usize>) -> Option<Bytes> {
        if range.start > range.end || range.end > self.map.len() {
            return None;
        }
        Some(Bytes::from_owner(Part {
            map: Arc::clone(&self.map),
            range,
        }))
    }

    fn advise(&self, range: Range<usize>, advice: Advice) -> io::Result<()> {
        let end = range.end.min(self.map.len());
        let Some(len) = end.checked_sub(range.start).filter(|len| *len > 0) else {
            return Ok(());
        };
        match advice {
            Advice::WillNeed => self.map.advise_range(MapAdvice::WillNeed, range.start, len),
            Advice::Populate => {
                match self
                    .map
                    .advise_range(super::system::POPULATE, range.start, len)
                {
                    // Linux before 5.14 rejects this advice. Pages then load on first access.
                    Err(e) if e.kind() == io::ErrorKind::InvalidInput => Ok(()),
                    other => other,
                }
            }
            // SAFETY: on a shared file mapping this only drops page table entries. A later read
            // faults the same bytes in again from the file.
            Advice::DontNeed => unsafe {
                self.map
                    .unchecked_advise_range(UncheckedAdvice::DontNeed, range.start, len)
            },
        }
    }

    fn in_use(&self) -> bool {
        Arc::strong_count(&self.map) > 1
    }
}
