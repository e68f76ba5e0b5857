//! The disk reserve: files that only occupy space, and are removed one by one when a necessary
//! write finds the disk full.
//!
//! A checkpoint needs space before it frees any, and so does a start. On a copy-on-write file
//! system, so does each write to a preallocated segment. The files are the only state, so a write
//! can use the reserve before the store is open. They hold no data, and are never synced.

use std::io::{self, ErrorKind, IoSlice};
use std::path::{Path, PathBuf};

use crate::Journal;
use crate::disk::{Disk, EntryKind, small};

/// The reserve's folder in the data directory.
const FOLDER: &str = "reserve";
const SUFFIX: &str = ".leveret-reserve";
/// The first files are small, so that the smallest reserve serves several writes.
const SMALL_FILES: u64 = 4;
const SMALL_FILE_BYTES: u64 = 128 << 10;
const FILE_BYTES: u64 = 1 << 20;
/// Only a start removes this file, because another program may take all that the others release.
const START_FILE: &str = "start.leveret-reserve";
const START_FILE_BYTES: u64 = 256 << 10;
/// The limit on the part of the reserve that is meant for checkpoints.
const CHECKPOINT_BYTES_MAX: u64 = 16 << 20;
/// The reserve grows only while this much is free, so it does not take back what it has released.
const FREE_BYTES_MIN: u64 = 4 << 20;

/// Runs `write`, which writes in `dir`, and repeats it while it lacks space that the reserve has.
pub(crate) fn retry<T>(
    disk: &dyn Disk,
    dir: &Path,
    mut write: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let has_files = |data_dir| numbers(disk, data_dir).next().is_some();
    match write() {
        // Concurrent writes fail together, and the file that one of them removes serves all.
        Err(error) if is_lack_of_space(&error) && dir.ancestors().take(2).any(has_files) => {}
        result => return result,
    }
    loop {
        match write() {
            Err(error) if release_for(&error, disk, dir) => {}
            result => return result,
        }
    }
}

pub(crate) fn is_lack_of_space(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
    )
}

/// Removes a file of the reserve if `error` is a lack of space, and returns whether it did. `dir`
/// is the data directory or one of its folders.
#[cold]
pub(crate) fn release_for(error: &io::Error, disk: &dyn Disk, dir: &Path) -> bool {
    let release = |data_dir: &Path| {
        let last = numbers(disk, data_dir).max();
        last.is_some_and(|last| small::remove_if_present(disk, &path_of(data_dir, last)).is_ok())
    };
    let is_released = is_lack_of_space(error) && dir.ancestors().take(2).any(release);
    if is_released {
        leveret_host::reached("a write uses the disk reserve");
    }
    is_released
}

/// Frees the space that is kept for a start, if the disk is full. The start reports any error.
pub fn release_start_reserve(disk: &dyn Disk, data_dir: &Path) {
    let space = disk.space(data_dir);
    if space.is_ok_and(|space| space.available_bytes < START_FILE_BYTES) {
        let _ = disk.remove(&data_dir.join(FOLDER).join(START_FILE));
    }
}

fn path_of(data_dir: &Path, number: u64) -> PathBuf {
    data_dir.join(FOLDER).join(format!("{number}{SUFFIX}"))
}

fn numbers(disk: &dyn Disk, data_dir: &Path) -> impl Iterator<Item = u64> {
    let names = disk.list(&data_dir.join(FOLDER)).unwrap_or_default();
    names.into_iter().filter_map(|name| {
        let number: u64 = name.strip_suffix(SUFFIX)?.parse().ok()?;
        (name == format!("{number}{SUFFIX}")).then_some(number)
    })
}

fn file_bytes(disk: &dyn Disk, path: &Path) -> Option<u64> {
    match disk.kind(path) {
        Ok(Some(EntryKind::File(bytes))) => Some(bytes),
        _ => None,
    }
}

/// Brings the reserve of a store to its size, as far as the disk has space. The owner calls this
/// periodically. Without `is_required`, only a copy-on-write file system gets a reserve.
///
/// # Errors
/// An I/O error, or a lack of space.
pub fn maintain_reserve(
    data_dir: &Path,
    journal: &Journal,
    pager: &Journal,
    is_required: bool,
) -> io::Result<()> {
    let (disk, segment_bytes) = (journal.directory().0, journal.unreserved_segment_bytes());
    let checkpoints = data_dir.join("checkpoints");
    let names = disk.list(&checkpoints)?.into_iter();
    let sizes = names.filter_map(|name| file_bytes(disk, &checkpoints.join(name)));
    let checkpoint_bytes = CHECKPOINT_BYTES_MAX.min(2 * sizes.max().unwrap_or(0));
    let bytes = segment_bytes + checkpoint_bytes.saturating_sub(SMALL_FILES * SMALL_FILE_BYTES);
    let count = if is_required || segment_bytes > 0 {
        SMALL_FILES + bytes.div_ceil(FILE_BYTES)
    } else {
        0
    };
    for number in numbers(disk, data_dir).filter(|number| *number >= count) {
        small::remove_if_present(disk, &path_of(data_dir, number))?;
    }
    let start_file = data_dir.join(FOLDER).join(START_FILE);
    if count > 0 {
        restore(disk, data_dir, &start_file, START_FILE_BYTES)?;
    }
    for number in 0..count {
        let bytes = if number < SMALL_FILES {
            SMALL_FILE_BYTES
        } else {
            FILE_BYTES
        };
        restore(disk, data_dir, &path_of(data_dir, number), bytes)?;
    }
    journal.note_complete_reserve();
    pager.note_complete_reserve();
    Ok(())
}

/// Creates a file of the reserve, unless it is complete.
fn restore(disk: &dyn Disk, data_dir: &Path, path: &Path, bytes: u64) -> io::Result<()> {
    if file_bytes(disk, path) == Some(bytes) {
        return Ok(());
    }
    if disk.space(data_dir)?.available_bytes < FREE_BYTES_MIN {
        return Err(ErrorKind::StorageFull.into());
    }
    disk.create_dir_all(&data_dir.join(FOLDER))?;
    small::remove_if_present(disk, path)?;
    let file = disk.create(path)?;
    if file.overwrite_in_place() && file.allocate(bytes)? {
        return Ok(());
    }
    // A file system that compresses or deduplicates would not store zeros.
    let mut noise = vec![0; bytes as usize];
    leveret_host::random::fill(&mut noise)?;
    file.set_len(0)?;
    file.write_all_at(&mut [IoSlice::new(&noise)], 0)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use leveret_bytes::{GroupId, Location};

    use super::*;
    use crate::disk::sim::SimDisk;
    use crate::{JournalConfig, RecordKind};

    #[test]
    fn journal_on_a_full_copy_on_write_disk_works_only_with_the_reserve() {
        for has_reserve in [false, true] {
            let (disk, dir) = (SimDisk::new(), Path::new("data"));
            disk.set_copy_on_write(true);
            disk.set_capacity(1 << 30);
            let open = || {
                let mut config = JournalConfig::new(dir.join("journal"));
                config.segment_size_bytes = 1 << 20;
                let (disk, events) = (Arc::new(disk.clone()), Box::new(|_| {}));
                Journal::open_manual(config, disk, events, Location::ZERO, &mut |_| Ok(())).unwrap()
            };
            let append = |journal: &Journal| {
                journal.append(
                    RecordKind::Entry,
                    0,
                    GroupId(1),
                    1,
                    0,
                    vec![1; 10_000].into(),
                    true,
                )?;
                journal.wait_durable(journal.end())
            };
            let fill = || {
                let space = disk.space(dir).unwrap();
                disk.set_capacity(space.total_bytes - space.available_bytes);
            };
            let (journal, _) = open();
            journal.keep_watermark().unwrap();
            journal.step(true);
            if has_reserve {
                maintain_reserve(dir, &journal, &journal, false).unwrap();
            }
            fill();
            assert_eq!(append(&journal).is_ok(), has_reserve);
            if !has_reserve {
                continue;
            }
            let mut records = 1;
            while journal.has_room(10_000) {
                append(&journal).unwrap();
                records += 1;
            }
            disk.kill();
            fill();
            let (journal, report) = open();
            assert_eq!(report.records, records);
            fill();
            append(&journal).unwrap();
            assert!(maintain_reserve(dir, &journal, &journal, false).is_err());
            assert!(journal.is_starved());
            disk.set_capacity(1 << 30);
            maintain_reserve(dir, &journal, &journal, false).unwrap();
            assert!(!journal.is_starved());
        }
    }
}
