//! Moves a closed store to `set-aside/NUMBER`, a data directory that starts by itself.

use std::io;
use std::path::{Path, PathBuf};

use leveret_storage::disk::{Disk, HostDisk, small};

use super::reset;

pub(crate) const FOLDER: &str = "set-aside";

pub(crate) fn folder(data_dir: &Path, number: u64) -> PathBuf {
    data_dir.join(FOLDER).join(number.to_string())
}

/// The first number from `number` on that has no folder.
pub(crate) fn unused_number(data_dir: &Path, mut number: u64) -> io::Result<u64> {
    while HostDisk.kind(&folder(data_dir, number))?.is_some() {
        number += 1;
    }
    Ok(number)
}

/// Moves the store's files to `target`. After a crash, another call moves the remaining ones.
pub(crate) fn move_store(data_dir: &Path, target: &Path) -> io::Result<()> {
    // The stored times count in the store's queue time, which need not be the cluster's.
    for part in reset::STORE.iter().chain(reset::CLOCK) {
        let (from, to) = (data_dir.join(part.folder), target.join(part.folder));
        move_files(&from, &to, part.is_own)?;
    }
    Ok(())
}

/// The folder that [`standalone_store`] creates.
pub(crate) fn next_folder(data_dir: &Path) -> io::Result<PathBuf> {
    Ok(folder(data_dir, unused_number(data_dir, 1)?))
}

/// Sets a standalone node's store aside, and returns its folder. It can be repeated after a crash,
/// and returns `None` if nothing was left to do.
pub(super) fn standalone_store(data_dir: &Path, has_store: bool) -> io::Result<Option<PathBuf>> {
    let target = next_folder(data_dir)?;
    let partial = target.with_extension("partial");
    if !has_store && HostDisk.kind(&partial)?.is_none() {
        return Ok(None);
    }
    move_store(data_dir, &partial)?;
    HostDisk.rename(&partial, &target)?;
    HostDisk.sync_dir(&data_dir.join(FOLDER))?;
    Ok(Some(target))
}

pub(crate) fn copy_durably(from: &Path, to: &Path) -> io::Result<()> {
    const CHUNK_BYTES: u64 = 1 << 20;
    let source = HostDisk.open_to_read(from)?;
    small::remove_if_present(&HostDisk, to)?;
    let (copy, length) = (HostDisk.create(to)?, source.len()?);
    for offset in (0..length).step_by(CHUNK_BYTES as usize) {
        let mut chunk = vec![0; CHUNK_BYTES.min(length - offset) as usize];
        source.read_exact_at(&mut chunk, offset)?;
        copy.write_all_at(&mut [io::IoSlice::new(&chunk)], offset)?;
    }
    copy.sync_data()
}

/// Moves the files of one folder, which may be a mount point.
fn move_files(from: &Path, to: &Path, is_own: fn(&str) -> bool) -> io::Result<()> {
    if HostDisk.kind(from)?.is_none() {
        return Ok(());
    }
    HostDisk.create_dir_all(to)?;
    for name in HostDisk.list(from)?.iter().filter(|name| is_own(name)) {
        let (old, new) = (from.join(name), to.join(name));
        match HostDisk.rename(&old, &new) {
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                copy_durably(&old, &new)?;
                HostDisk.sync_dir(to)?;
                HostDisk.remove(&old)?;
            }
            moved => moved?,
        }
    }
    HostDisk.sync_dir(to)?;
    HostDisk.sync_dir(from)
}
