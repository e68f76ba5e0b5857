//! The temporary data directory. Its node holds a lock on it, so that a later node can recognise
//! and remove the directory of one that was killed.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A directory's name is this prefix and [`SUFFIX_DIGITS`] hexadecimal digits.
const PREFIX: &str = "leveret-ephemeral-";
const SUFFIX_DIGITS: usize = 16;

/// A directory that changed more recently is kept. A living node has no lock just after it has
/// created its directory, and during a restart in place, which begins by changing the directory.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

/// After a failure, the store's threads may still create a file while the directory is removed.
const REMOVE_ATTEMPTS: usize = 10;

/// A locked directory. Dropping it removes the directory with its content.
pub(crate) struct Directory {
    path: PathBuf,
    _lock: File,
}

impl Directory {
    /// Creates a directory in `TMPDIR` that only this user can enter.
    pub(crate) fn create() -> Result<Directory, String> {
        let random = getrandom::u64().map_err(|e| format!("cannot get a random name: {e}"))?;
        let path = std::env::temp_dir().join(format!("{PREFIX}{random:0SUFFIX_DIGITS$x}"));
        let created = std::path::absolute(&path).and_then(|path| {
            leveret_host::private::directory().create(&path)?;
            Ok(path)
        });
        Directory::lock(created.map_err(|e| {
            let path = path.display();
            format!("cannot create the data directory {path}: {e}. Set TMPDIR to a writable one")
        })?)
    }

    /// Locks a directory that this process has created. Another node may hold the lock briefly,
    /// while it looks for abandoned directories.
    pub(crate) fn lock(path: PathBuf) -> Result<Directory, String> {
        let locked = File::open(&path).and_then(|file| file.lock_shared().map(|()| file));
        let lock = locked.map_err(|e| format!("cannot lock {}: {e}", path.display()))?;
        Ok(Directory { path, _lock: lock })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // If all attempts fail, a later node finds the directory abandoned.
        for _ in 0..REMOVE_ATTEMPTS {
            if fs::remove_dir_all(&self.path).is_ok() {
                return;
            }
        }
    }
}

/// Starts a thread that removes this user's abandoned directories from `TMPDIR`. The next node
/// tries again after any failure.
pub(crate) fn remove_abandoned_in_background() {
    let _ = std::thread::Builder::new()
        .name("cleanup".into())
        .spawn(|| {
            let entries = fs::read_dir(std::env::temp_dir()).into_iter().flatten();
            for entry in entries.flatten() {
                if entry.file_name().to_str().is_some_and(is_generated) {
                    let _ = remove_if_abandoned(&entry.path());
                }
            }
        });
}

fn is_generated(name: &str) -> bool {
    name.strip_prefix(PREFIX).is_some_and(|suffix| {
        suffix.len() == SUFFIX_DIGITS && suffix.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

fn remove_if_abandoned(path: &Path) -> std::io::Result<()> {
    let found = fs::symlink_metadata(path)?;
    if !found.is_dir() || found.uid() != rustix::process::geteuid().as_raw() {
        return Ok(());
    }
    let directory = File::open(path)?;
    directory.try_lock()?;
    let age = directory.metadata()?.modified()?.elapsed();
    if age.is_ok_and(|age| age >= ABANDONED_AFTER) {
        fs::remove_dir_all(path)
    } else {
        Ok(())
    }
}
