//! The trail's file: one entry on each line, as JSON.

use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use crate::Entry;

/// Limit on the bytes that are read. The largest file that a node writes is smaller.
const BYTES_MAX: u64 = 64 << 20;

/// Passes each readable entry to `keep`. Returns the number of lines.
///
/// # Errors
/// The file is unreadable or has a damaged line, so it must be replaced before an append.
pub(crate) fn read(path: &Path, mut keep: impl FnMut(Entry)) -> io::Result<usize> {
    let mut reader = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        file => BufReader::new(file?.take(BYTES_MAX)),
    };
    let (mut line, mut lines, mut damaged) = (Vec::new(), 0, 0);
    while reader.read_until(b'\n', &mut line)? > 0 {
        let is_whole = serde_json::from_slice(&line).map(&mut keep).is_ok();
        damaged += usize::from(!is_whole || !line.ends_with(b"\n"));
        lines += 1;
        line.clear();
    }
    match damaged {
        0 => Ok(lines),
        _ => Err(io::Error::other(format!(
            "{damaged} of {lines} lines are damaged"
        ))),
    }
}

fn write(options: &mut OpenOptions, path: &Path, entries: &[Arc<Entry>]) -> io::Result<File> {
    let mut out = BufWriter::new(options.create(true).mode(0o600).open(path)?);
    for entry in entries {
        serde_json::to_writer(&mut out, &**entry)?;
        out.write_all(b"\n")?;
    }
    Ok(out.into_inner()?)
}

/// Appends entries, without a sync.
pub(crate) fn append(path: &Path, entries: &[Arc<Entry>]) -> io::Result<()> {
    write(File::options().append(true), path, entries).map(drop)
}

/// Replaces the file atomically.
pub(crate) fn replace(path: &Path, entries: &[Arc<Entry>]) -> io::Result<()> {
    let new = path.with_extension("new");
    write(File::options().write(true).truncate(true), &new, entries)?.sync_all()?;
    std::fs::rename(new, path)
}
