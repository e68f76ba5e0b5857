//! The folder of the scheduled backups: their names, how many stay, and the space that they get.
//!
//! A file gets its name only once it is verified, so the names are the only record. Files with other
//! names are the operator's, and stay.

#![allow(clippy::disallowed_methods, reason = "the operator's files")]

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use chrono::{DateTime, NaiveDateTime};
use leveret_storage::disk::{Disk, HostDisk};

use crate::tool::{PARTIAL_PREFIX, PARTIAL_SUFFIX};

/// The name of a backup, with the UTC time at which it began. The names sort by that time.
const NAME_FORMAT: &str = "leveret-%Y%m%dT%H%M%SZ.backup";

/// A verified backup.
struct Kept {
    time_ms: u64,
    bytes: u64,
    path: PathBuf,
}

/// The backups that a folder had when it was listed.
pub(super) struct Folder {
    dir: PathBuf,
    /// The newest is first.
    kept: Vec<Kept>,
}

impl Folder {
    /// Lists `dir`. One that cannot be read counts as empty, and the next backup reports the error.
    /// A file from after `now_ms` does not count, so that a wrong clock does not stop the backups.
    pub fn list(dir: &Path, now_ms: u64) -> Folder {
        let as_backup = |entry: fs::DirEntry| {
            let time = NaiveDateTime::parse_from_str(entry.file_name().to_str()?, NAME_FORMAT);
            Some(Kept {
                time_ms: time.ok()?.and_utc().timestamp_millis().try_into().ok()?,
                bytes: entry.metadata().ok().filter(fs::Metadata::is_file)?.len(),
                path: entry.path(),
            })
        };
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        let mut kept = Vec::from_iter(entries.filter_map(as_backup));
        kept.retain(|backup| backup.time_ms <= now_ms);
        kept.sort_unstable_by_key(|backup| std::cmp::Reverse(backup.time_ms));
        Folder {
            dir: dir.to_owned(),
            kept,
        }
    }

    /// When the newest backup began, in milliseconds since 1970.
    pub fn newest_ms(&self) -> Option<u64> {
        self.kept.first().map(|backup| backup.time_ms)
    }

    /// Deletes the oldest backups beyond `count`.
    pub fn keep(&mut self, count: u64) -> io::Result<()> {
        while self.kept.len() as u64 > count {
            self.delete_oldest()?;
        }
        Ok(())
    }

    fn delete_oldest(&mut self) -> io::Result<()> {
        let oldest = self.kept.pop();
        oldest.map_or(Ok(()), |oldest| fs::remove_file(oldest.path))
    }

    /// Deletes the oldest backups, but never the newest, until the free space is `reserve_bytes` plus
    /// the size of the backups. They thus take at most half of the space above the reserve. A backup
    /// in progress has `written_bytes`, and is about to write `next_bytes`.
    ///
    /// # Errors
    /// Returns `StorageFull` if the space is still too small.
    pub fn make_space(
        &mut self,
        reserve_bytes: u64,
        written_bytes: u64,
        next_bytes: u64,
    ) -> io::Result<()> {
        loop {
            let available_bytes = HostDisk.space(&self.dir)?.available_bytes;
            let free_bytes = available_bytes.saturating_sub(next_bytes);
            let kept_bytes: u64 = self.kept.iter().map(|backup| backup.bytes).sum();
            let needed_bytes =
                reserve_bytes.saturating_add(kept_bytes + written_bytes + next_bytes);
            if free_bytes >= needed_bytes {
                return Ok(());
            }
            let [_, .., oldest] = &self.kept[..] else {
                let text = format!(
                    "its disk would have {free_bytes} bytes free, and must keep {needed_bytes}. \
                     Free space, or set leveret.backup.dir to a folder on another disk"
                );
                return Err(io::Error::new(io::ErrorKind::StorageFull, text));
            };
            tracing::warn!(
                file = %oldest.path.display(),
                free_bytes,
                "deleting the oldest backup early because its disk is short of space. Free space, \
                 or set leveret.backup.dir to a folder on another disk"
            );
            self.delete_oldest()?;
        }
    }

    /// Creates the folder, and deletes the files of interrupted backups. Returns the path at which
    /// the next backup awaits its verification.
    pub fn prepare(&self) -> io::Result<PathBuf> {
        leveret_host::private::create_dir_all(&self.dir)?;
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let name = entry.file_name();
            let name = name.to_string_lossy();
            if name.starts_with(PARTIAL_PREFIX) && name.ends_with(PARTIAL_SUFFIX) {
                fs::remove_file(entry.path())?;
            }
        }
        let name = format!("{PARTIAL_PREFIX}unverified{PARTIAL_SUFFIX}");
        Ok(self.dir.join(name))
    }

    /// Durably gives a verified file the name of a backup that began at `time_ms`.
    pub fn add(&self, file: &Path, time_ms: u64) -> io::Result<PathBuf> {
        let time = DateTime::from_timestamp_millis(time_ms.cast_signed()).unwrap_or_default();
        let path = self.dir.join(time.format(NAME_FORMAT).to_string());
        fs::rename(file, &path)?;
        File::open(&self.dir)?.sync_all()?;
        Ok(path)
    }
}
