//! A backup and its verification in one call, for a node's schedule.

use std::ffi::OsStr;
use std::io::{self, Write};
use std::path::Path;

use leveret_ctl::protocol::{Failure, exit};
use leveret_ctl::remote::Remote;

use super::input::Input;
use super::{Client, Options, Progress, backup, commands};

/// Asks before each write of so many bytes. An error fails the backup.
type MakeSpace<'a> = &'a mut dyn FnMut(u64) -> io::Result<()>;

/// Does what `leveret backup FILE` and `leveret restore --verify FILE` do, and returns a summary. A
/// file that fails its verification stays.
pub(crate) fn write_verified(
    remote: Remote,
    path: &Path,
    make_space: MakeSpace<'_>,
) -> Result<String, Failure> {
    let [command, _] = commands();
    let words = [OsStr::new("backup"), OsStr::new("--"), path.as_os_str()];
    let matches = command.try_get_matches_from(words);
    let options = Options {
        file: Some(path),
        vhost: None,
        matches: &matches.map_err(|error| Failure::new(exit::SOFTWARE, error.to_string()))?,
        remote: Some(remote),
    };
    let mut client = Client::new(&options)?;
    let mut progress = Progress::new(true);
    let summary = backup::write_file(path, |out| {
        let mut out = Bounded { out, make_space };
        backup::pull(&mut client, &options, &mut out, &mut progress)
    })?;
    Input::open(&options)?.scan(None, &mut progress)?;
    Ok(summary)
}

struct Bounded<'a, 'b> {
    out: &'a mut dyn Write,
    make_space: MakeSpace<'b>,
}

impl Write for Bounded<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (self.make_space)(bytes.len() as u64)?;
        self.out.write_all(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
