//! The trail's file: one entry on each line, as JSON.

use std::io::{self, IoSlice};
use std::path::Path;
use std::sync::Arc;

use leveret_storage::disk::{Disk, DiskFile, HostDisk, small};

use crate::Entry;

/// Limit on the bytes that are read. The largest file that a node writes is smaller.
const BYTES_MAX: u64 = 64 << 20;
/// The number of entries in one write.
const CHUNK_ENTRIES: usize = 64;

/// Passes each readable entry to `keep`. Returns the number of lines.
///
/// # Errors
/// The file is unreadable or has a damaged line, so it must be replaced before an append.
pub(crate) fn read(path: &Path, mut keep: impl FnMut(Entry)) -> io::Result<usize> {
    let file = match HostDisk.open_to_read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        file => file?,
    };
    let mut bytes = vec![0; file.len()?.min(BYTES_MAX) as usize];
    file.read_exact_at(&mut bytes, 0)?;
    let (mut lines, mut damaged) = (0, 0);
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        let is_whole = serde_json::from_slice(line).map(&mut keep).is_ok();
        damaged += usize::from(!is_whole || !line.ends_with(b"\n"));
        lines += 1;
    }
    match damaged {
        0 => Ok(lines),
        _ => Err(io::Error::other(format!(
            "{damaged} of {lines} lines are damaged"
        ))),
    }
}

fn write(file: &dyn DiskFile, entries: &[Arc<Entry>]) -> io::Result<()> {
    for chunk in entries.chunks(CHUNK_ENTRIES) {
        let mut out = Vec::new();
        for entry in chunk {
            serde_json::to_writer(&mut out, &**entry)?;
            out.push(b'\n');
        }
        file.write_all_at(&mut [IoSlice::new(&out)], file.len()?)?;
    }
    Ok(())
}

/// Appends entries, without a sync.
pub(crate) fn append(path: &Path, entries: &[Arc<Entry>]) -> io::Result<()> {
    let file = match HostDisk.open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => HostDisk.create(path)?,
        file => file?,
    };
    write(&*file, entries)
}

/// Replaces the file atomically.
pub(crate) fn replace(path: &Path, entries: &[Arc<Entry>]) -> io::Result<()> {
    let new = path.with_extension("new");
    small::remove_if_present(&HostDisk, &new)?;
    let file = HostDisk.create(&new)?;
    write(&*file, entries)?;
    file.sync_data()?;
    HostDisk.rename(&new, path)
}
