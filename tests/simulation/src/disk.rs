//! Adds time to a machine's [`SimDisk`]: syncs block their caller, and a process can halt at any
//! operation.

use std::future::pending;
use std::io::{self, ErrorKind, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_host::disk::{DirLock, Disk, DiskFile, EntryKind, Mapping, Space};
use leveret_storage::disk::sim::SimDisk;
use parking_lot::Mutex;

use crate::budgets::meter;
use crate::host::Hardware;
use crate::kernel::os::entropy;
use crate::kernel::{self, Process};

pub(crate) const JOURNAL_DIR: &str = "/data/journal";
pub(crate) const RESERVE_DIR: &str = "/data/reserve";
/// Only a fault leaves less free space than this.
const FULL_BYTES: u64 = 64 << 20;
const OUTLIER_MS: u64 = 40;
const STALL_POLL_MS: u64 = 20;
/// A node stops after 20 s without a completed write. It may have waited for an earlier sync too.
const FATAL_STALL_MS: u64 = 15_000;

/// The sum of [`Hardware::peak_disk_bytes`] over all machines.
pub(crate) static PEAK_BYTES: AtomicU64 = AtomicU64::new(0);

#[derive(Clone)]
pub(crate) struct TimedDisk(pub(crate) Arc<Mutex<Hardware>>);

impl TimedDisk {
    fn disk(&self) -> SimDisk {
        self.0.lock().disk.clone()
    }

    /// Runs an operation that changes the disk, unless the process is due to halt.
    fn change<T>(&self, operation: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let halt = self.0.lock().halt.take_if(|(left, _)| {
            *left -= 1;
            *left == 0
        });
        if halt.is_some_and(|(_, halted)| halted.send(()).is_ok()) {
            Process::current().kill();
            kernel::block_on(pending::<()>());
        }
        meter::system_call(operation).inspect_err(|error| {
            let is_fault = matches!(error.kind(), ErrorKind::Other | ErrorKind::StorageFull);
            self.0.lock().has_disk_failed |= is_fault;
        })
    }

    fn record_peak(&self) {
        let disk = self.disk();
        let len = |path: &PathBuf| disk.open(path).and_then(|file| file.len()).ok();
        let used: u64 = disk.paths().iter().filter_map(len).sum();
        let peak = &mut self.0.lock().peak_disk_bytes;
        let growth = used.saturating_sub(*peak);
        *peak += growth;
        PEAK_BYTES.fetch_add(growth, Ordering::Relaxed);
    }

    fn is_stalled(&self, is_journal: bool) -> bool {
        let hardware = self.0.lock();
        hardware.stalls > 0 || is_journal && hardware.journal_stalls > 0
    }

    fn sync(&self, is_journal: bool, operation: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let (longest, start) = (self.0.lock().sync_ms, kernel::now_ms());
        // An outlier lets the syncs of other files overtake this one.
        let outlier_ms = if entropy().is_multiple_of(50) && !self.0.lock().has_steady_syncs {
            entropy() % OUTLIER_MS
        } else {
            0
        };
        kernel::block_on(async {
            kernel::sleep(outlier_ms + longest - entropy() % (longest.div_ceil(2) + 1)).await;
            while self.is_stalled(is_journal) {
                self.0.lock().has_disk_failed |= kernel::now_ms() - start > FATAL_STALL_MS;
                kernel::sleep(STALL_POLL_MS).await;
            }
        });
        self.change(operation)
    }

    fn wrap(&self, path: &Path, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        let disk = self.clone();
        Arc::new(TimedFile {
            disk,
            file,
            is_journal: path.starts_with(JOURNAL_DIR),
        })
    }
}

impl Disk for TimedDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.disk().create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk().list(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.wrap(path, self.change(|| self.disk().create(path))?))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.wrap(path, self.disk().open(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.change(|| self.disk().rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.change(|| self.disk().remove(path))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.sync(false, || self.disk().sync_dir(dir))
    }

    fn space(&self, dir: &Path) -> io::Result<Space> {
        let space = meter::system_call(|| self.disk().space(dir))?;
        self.0.lock().has_seen_full_disk |= space.available_bytes < FULL_BYTES;
        Ok(space)
    }

    fn list_with_links(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk().list_with_links(dir)
    }

    fn kind(&self, path: &Path) -> io::Result<Option<EntryKind>> {
        self.disk().kind(path)
    }

    fn lock(&self, dir: &Path) -> io::Result<Box<dyn DirLock>> {
        self.disk().lock(dir)
    }
}

struct TimedFile {
    disk: TimedDisk,
    is_journal: bool,
    file: Arc<dyn DiskFile>,
}

impl DiskFile for TimedFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.change(|| self.file.set_len(len))
    }

    fn allocate(&self, len: u64) -> io::Result<bool> {
        let is_reserved = self.disk.change(|| self.file.allocate(len))?;
        self.disk.record_peak();
        Ok(is_reserved)
    }

    fn write_all_at(&self, buffers: &mut [IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.disk.change(|| self.file.write_all_at(buffers, offset))
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        meter::system_call(|| self.file.read_exact_at(buffer, offset))
    }

    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let one_in = self.disk.0.lock().cold_one_in;
        match entropy().checked_rem(one_in) {
            Some(0) => Err(ErrorKind::WouldBlock.into()),
            _ => self.read_exact_at(buffer, offset),
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.sync(self.is_journal, || self.file.sync_data())
    }

    fn overwrite_in_place(&self) -> bool {
        self.file.overwrite_in_place()
    }

    fn map(&self, len: u64) -> io::Result<Arc<dyn Mapping>> {
        self.file.map(len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peak_adds_machines_and_counts_reused_space_once() {
        let path = Path::new(JOURNAL_DIR).join("segment");
        for sizes in [[4096, 8192, 1024], [512, 512, 512]] {
            let disk = TimedDisk(Arc::default());
            disk.create_dir_all(Path::new(JOURNAL_DIR)).unwrap();
            for bytes in sizes {
                disk.create(&path).unwrap().allocate(bytes).unwrap();
                disk.remove(&path).unwrap();
            }
        }
        assert_eq!(PEAK_BYTES.load(Ordering::Relaxed), 8192 + 512);
    }
}
