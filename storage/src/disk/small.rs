//! Small files that are replaced atomically. A crash leaves either the old or the new contents.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};

use super::Disk;

/// The temporary file for `path`. If a crash leaves it behind, the next [`replace`] removes it.
fn temporary(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push("-new");
    PathBuf::from(name)
}

/// Reads the file at `path`. Returns `None` if it does not exist.
///
/// # Errors
/// An I/O error, or the file is larger than `bytes_max`.
pub fn read(disk: &dyn Disk, path: &Path, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
    let file = match disk.open_to_read(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let length = usize::try_from(file.len()?).unwrap_or(usize::MAX);
    if length > bytes_max {
        let text = format!("{} is damaged: it is too long", path.display());
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(Some(bytes))
}

/// Atomically and durably replaces the file at `path`. Its directory must exist.
///
/// # Errors
/// An I/O error. A crash may then leave either the old or the new contents.
pub fn replace(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    prepare(disk, path, bytes)?;
    put(disk, path)
}

/// Writes and syncs the temporary file for `path`, so that [`put`] needs no further disk space.
///
/// # Errors
/// An I/O error.
pub fn prepare(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = temporary(path);
    crate::reserve::retry(disk, path.parent().unwrap_or(path), || {
        remove_if_present(disk, &temporary)?;
        let file = disk.create(&temporary)?;
        file.write_all_at(&mut [IoSlice::new(bytes)], 0)?;
        file.sync_data()
    })
}

/// Removes the file at `path`, if it exists, without syncing its directory.
///
/// # Errors
/// An I/O error.
pub fn remove_if_present(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    match disk.remove(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Durably renames the prepared temporary file to `path`.
///
/// # Errors
/// An I/O error, or no file was prepared.
pub fn put(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    disk.rename(&temporary(path), path)?;
    disk.sync_dir(path.parent().unwrap_or(path))
}

#[cfg(test)]
mod tests {
    use super::super::sim::{Fault, SimDisk};
    use super::*;

    #[test]
    fn a_crash_leaves_the_old_file_or_the_new_one() {
        let path = Path::new("d/file");
        for cut in 1.. {
            let disk = SimDisk::new();
            disk.create_dir_all(Path::new("d")).expect("no fault");
            assert_eq!(read(&disk, path, 3).expect("no fault"), None);
            replace(&disk, path, b"old").expect("no fault");
            disk.fail(cut, Fault::PowerCut);
            let done = replace(&disk, path, b"new").is_ok();
            let whole = !disk.power_is_cut();
            disk.crash(cut);
            let found = read(&disk, path, 3).expect("whole").expect("a file");
            assert!(found == b"new" || (found == b"old" && !done));
            replace(&disk, path, b"last").expect("whatever the crash left");
            assert!(read(&disk, path, 3).is_err());
            assert_eq!(
                read(&disk, path, 4).expect("no fault").as_deref(),
                Some(&b"last"[..])
            );
            if whole {
                break;
            }
        }
    }
}
