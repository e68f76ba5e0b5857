//! The disk implementation that uses the operating system's files.

#![allow(clippy::disallowed_methods, reason = "the real disk")]

use std::fs::{self, File, FileType, OpenOptions, TryLockError};
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use leveret_host::private;

use super::in_flight::Call;
use super::mapping::{RealMapping, start_loading};
use super::residency::is_cold;
use super::system;
use super::{Advice, DirLock, Disk, DiskFile, EntryKind, Mapping, Space};

/// The most buffers one `pwritev` takes (Linux `UIO_MAXIOV`).
const BUFFERS_PER_WRITE_MAX: usize = 1024;

/// The name of a directory's lock file.
const LOCK_NAME: &str = "lock";
/// How long to wait for another process's lock. A killed process loses `/proc/PID/exe`, by which
/// Pacemaker's agent detects it, before its files are closed.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// The operating system's file system.
pub(super) struct OsDisk;

struct RealFile {
    file: File,
    /// The file system has rejected `RWF_NOWAIT` for this file.
    lacks_nowait: AtomicBool,
}

fn open(path: &Path, options: &mut OpenOptions) -> io::Result<Arc<dyn DiskFile>> {
    let file = options.read(true).open(path)?;
    let lacks_nowait = AtomicBool::new(false);
    Ok(Arc::new(RealFile { file, lacks_nowait }))
}

fn list(dir: &Path, is_wanted: fn(FileType) -> bool) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if is_wanted(entry.file_type()?) {
            names.extend(entry.file_name().into_string());
        }
    }
    Ok(names)
}

struct RealLock(#[allow(dead_code, reason = "held for the lock on it")] File);

impl DirLock for RealLock {}

impl Disk for OsDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        if dir.is_dir() {
            return Ok(());
        }
        if let Some(parent) = dir.parent().filter(|p| !p.as_os_str().is_empty()) {
            self.create_dir_all(parent)?;
        }
        match private::directory().create(dir) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => {}
            other => other?,
        }
        let parent = dir.parent().filter(|p| !p.as_os_str().is_empty());
        self.sync_dir(parent.unwrap_or(Path::new(".")))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        list(dir, |kind| kind.is_file())
    }

    fn list_with_links(&self, dir: &Path) -> io::Result<Vec<String>> {
        list(dir, |kind| !kind.is_dir())
    }

    fn kind(&self, path: &Path) -> io::Result<Option<EntryKind>> {
        Ok(match fs::symlink_metadata(path) {
            Ok(found) if found.is_file() => Some(EntryKind::File(found.len())),
            Ok(found) if found.is_symlink() => Some(EntryKind::Link),
            Ok(_) => Some(EntryKind::Other),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        })
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        open(path, private::file().create_new(true))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        open(path, File::options().write(true))
    }

    fn open_to_read(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        open(path, &mut File::options())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    fn space(&self, dir: &Path) -> io::Result<Space> {
        let stat = rustix::fs::statvfs(dir)?;
        Ok(Space {
            available_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
            total_bytes: stat.f_blocks.saturating_mul(stat.f_frsize),
        })
    }

    fn lock(&self, dir: &Path) -> io::Result<Box<dyn DirLock>> {
        let file = private::file()
            .read(true)
            .create(true)
            .truncate(false)
            .open(dir.join(LOCK_NAME))?;
        let begun = Instant::now();
        let locked = loop {
            match file.try_lock() {
                Err(TryLockError::WouldBlock) if begun.elapsed() < LOCK_TIMEOUT => {
                    thread::sleep(Duration::from_millis(10));
                }
                locked => break locked,
            }
        };
        match locked {
            Ok(()) => Ok(Box::new(RealLock(file))),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(e)) => Err(e),
        }
    }
}

impl DiskFile for RealFile {
    fn len(&self) -> io::Result<u64> {
        let _call = Call::begin();
        Ok(self.file.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let _call = Call::begin();
        self.file.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<bool> {
        let _call = Call::begin();
        let is_reserved = system::reserve(&self.file, len)?;
        if !is_reserved {
            self.file.set_len(len)?;
        }
        Ok(is_reserved)
    }

    fn write_all_at(&self, mut buffers: &mut [IoSlice<'_>], mut offset: u64) -> io::Result<()> {
        let _call = Call::begin();
        IoSlice::advance_slices(&mut buffers, 0);
        while !buffers.is_empty() {
            let window = &buffers[..buffers.len().min(BUFFERS_PER_WRITE_MAX)];
            let written = match rustix::io::pwritev(&self.file, window, offset) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => written,
                Err(rustix::io::Errno::INTR) => continue,
                Err(e) => return Err(e.into()),
            };
            offset += written as u64;
            IoSlice::advance_slices(&mut buffers, written);
        }
        Ok(())
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let _call = Call::begin();
        self.file.read_exact_at(buffer, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        let _call = Call::begin();
        // On macOS the standard library calls `F_FULLFSYNC`, which also empties the disk's cache.
        self.file.sync_data()
    }

    fn map(&self, len: u64) -> io::Result<Arc<dyn Mapping>> {
        Ok(Arc::new(RealMapping::new(&self.file, len)?))
    }

    fn read_cached_at(&self, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
        use rustix::io::Errno;
        while !buffer.is_empty() {
            if self.lacks_nowait.load(Relaxed) {
                return match is_cold(&self.file, offset, buffer.len()) {
                    Ok(true) => Err(io::ErrorKind::WouldBlock.into()),
                    Ok(false) | Err(_) => self.read_exact_at(buffer, offset),
                };
            }
            match system::read_without_waiting(&self.file, buffer, offset) {
                Ok(0) => return self.read_exact_at(buffer, offset),
                Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::PERM) => {
                    self.lacks_nowait.store(true, Relaxed);
                }
                Ok(read) => (buffer, offset) = (&mut buffer[read..], offset + read as u64),
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn overwrite_in_place(&self) -> bool {
        system::overwrite_in_place(&self.file)
    }

    fn disable_read_ahead(&self) {
        system::disable_read_ahead(&self.file);
    }

    fn advise(&self, range: Range<u64>, advice: Advice) {
        if advice != Advice::DontNeed && self.lacks_nowait.load(Relaxed) {
            let len = range.end.saturating_sub(range.start) as usize;
            let _ = start_loading(&self.file, range.start, len);
        }
        system::advise(&self.file, range, advice);
    }
}
