//! The watermark file, which says how far the journal is durable (`FORMAT.md` section 4).
//!
//! A record proves only earlier records durable, so damage in the last ones looks like a torn write.
//! This file supplies the missing proof. It is not part of a segment, so a lost sector or segment
//! does not take the proof with it.
//!
//! The writer updates the file after each sync and before it reports that sync, so the update
//! survives a kill. It syncs the file only once the journal is idle. A power cut can therefore leave
//! an earlier location, but never one that was not durable.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_bytes::Location;
use leveret_host::Age;

use super::Journal;
use crate::disk::{Disk, DiskFile, small};
use crate::reserve;

const FILE: &str = "watermark";
/// The file has two equal copies, each in its own sector.
const COPY_BYTES: usize = 512;
const FILE_BYTES: usize = 2 * COPY_BYTES;
/// The time without an update after which the file is synced.
const IDLE: Duration = Duration::from_secs(1);

fn checksum(uuid: &[u8; 16], location: &[u8; 8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(uuid), location).to_le_bytes()
}

fn encode(uuid: &[u8; 16], location: Location) -> [u8; FILE_BYTES] {
    let (mut bytes, location) = ([0; FILE_BYTES], location.0.to_le_bytes());
    bytes[..8].copy_from_slice(&location);
    bytes[8..12].copy_from_slice(&checksum(uuid, &location));
    bytes.copy_within(..12, COPY_BYTES);
    bytes
}

/// The location in the watermark file of the journal in `dir`. Returns `None` if the file is
/// missing or has no intact copy for this uuid.
pub fn read_watermark(disk: &dyn Disk, dir: &Path, uuid: &[u8; 16]) -> Option<Location> {
    let bytes = small::read(disk, &dir.join(FILE), FILE_BYTES).ok()??;
    let copies = bytes.chunks(COPY_BYTES).filter_map(|copy| {
        let (location, rest) = copy.split_first_chunk()?;
        let is_intact = rest.starts_with(&checksum(uuid, location));
        is_intact.then(|| Location(u64::from_le_bytes(*location)))
    });
    copies.max()
}

/// Syncs the watermark file in `dir`, if there is one. A killed process leaves its last update in
/// the page cache. Errors are ignored, because the caller already reports one.
pub(super) fn sync_watermark(disk: &dyn Disk, dir: &Path) {
    let _ = disk.open(&dir.join(FILE)).and_then(|file| file.sync_data());
}

/// The open watermark file.
pub(super) struct Watermark {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    file: Arc<dyn DiskFile>,
    uuid: [u8; 16],
    /// The time of the last update, unless the file was synced since.
    updated: Option<Instant>,
}

impl Watermark {
    /// Writes `location`, which must be durable and must not lie within a unit.
    /// Without disk space the file keeps an earlier location, as after a power cut.
    pub(super) fn update(&mut self, location: Location) -> io::Result<()> {
        self.updated = Some(leveret_host::now());
        let bytes = encode(&self.uuid, location);
        let write = || self.file.write_all_at(&mut [IoSlice::new(&bytes)], 0);
        match reserve::retry(&*self.disk, &self.dir, write) {
            Err(error) if reserve::is_lack_of_space(&error) => Ok(()),
            result => result,
        }
    }

    /// The time until the file is to be synced, or `None` if it needs no sync.
    pub(super) fn sync_due_in(&self) -> Option<Duration> {
        self.updated.map(|at| IDLE.saturating_sub(at.age()))
    }

    /// Returns the file if it was updated since the last call. The caller must sync it.
    pub(super) fn take_unsynced(&mut self) -> Option<Arc<dyn DiskFile>> {
        self.updated.take().map(|_| Arc::clone(&self.file))
    }
}

impl Journal {
    /// Whether the journal has an intact watermark file.
    pub fn has_watermark(&self) -> bool {
        let (disk, dir) = self.directory();
        read_watermark(disk, dir, &self.uuid()).is_some()
    }

    /// Keeps the watermark file up to date until the journal is closed, so that the next start can
    /// tell damage in the last synced records from a torn write. Blocks.
    ///
    /// # Errors
    /// The file cannot be created or written.
    pub fn keep_watermark(&self) -> io::Result<()> {
        let ((disk, dir), uuid) = (self.directory(), self.uuid());
        let path = dir.join(FILE);
        if !self.has_watermark() {
            let location = self.writer.lock().durable_units_end();
            small::replace(disk, &path, &encode(&uuid, location))?;
        }
        let watermark = Watermark {
            disk: Arc::clone(&self.shared.disk),
            dir: dir.to_owned(),
            file: disk.open(&path)?,
            uuid,
            updated: None,
        };
        self.writer.lock().keep_watermark(watermark)?;
        self.wake_writer();
        Ok(())
    }
}
