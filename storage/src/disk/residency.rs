//! Finds cold reads on a file system that rejects `RWF_NOWAIT`, such as overlayfs.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use parking_lot::Mutex;

use super::mapping::is_resident;

/// For each device, whether a read leaves its bytes in the page cache. A file system with its own
/// cache would otherwise look cold for ever.
static USES_PAGE_CACHE: Mutex<BTreeMap<u64, bool>> = Mutex::new(BTreeMap::new());

/// Whether a read of `len` bytes at `offset` is known to wait for the disk. The first cold range on
/// a device costs one blocking read.
pub(super) fn is_cold(file: &File, offset: u64, len: usize) -> io::Result<bool> {
    if is_resident(file, offset, len)? {
        return Ok(false);
    }
    let metadata = file.metadata()?;
    // Bytes past the end never arrive; the read must report that.
    if offset.saturating_add(len as u64) > metadata.len() {
        return Ok(false);
    }
    if let Some(&known) = USES_PAGE_CACHE.lock().get(&metadata.dev()) {
        return Ok(known);
    }
    file.read_exact_at(&mut [0], 0)?;
    let uses_page_cache = is_resident(file, 0, 1)?;
    USES_PAGE_CACHE
        .lock()
        .insert(metadata.dev(), uses_page_cache);
    Ok(uses_page_cache)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_bytes_and_bytes_past_the_end_are_not_cold() {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&[1; 100_000], 0).unwrap();
        for (offset, len) in [(0, 1), (4095, 2), (70_001, 29_999), (99_000, 9 << 20)] {
            assert!(!is_cold(&file, offset, len).unwrap(), "{offset} {len}");
        }
        assert!(!is_resident(&file, 99_000, 9 << 20).unwrap());
    }
}
