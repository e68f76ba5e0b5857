//! `leveret backup`: pulls the file from the node in chunks, and verifies it on the way.

use std::fs::File;
use std::io::{self, Cursor, IsTerminal, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use leveret_ctl::protocol::{Failure, FailureCause, exit};
use leveret_host::Age;

use super::{Client, Options, PARTIAL_PREFIX, PARTIAL_SUFFIX, Progress, with_note};
use crate::format::{FormatError, Reader, Record, VERSION};
use crate::protocol::Step;

/// While clients publish, the backup pauses this many times as long as it has worked.
const PAUSE_FACTOR: u32 = 5;
/// How often a backup into a file starts again. Each time the node has handled one damaged segment.
const DAMAGE_RESTARTS_MAX: u32 = 16;
/// Limit on one pause, so that a stall of the node is not multiplied.
const PAUSE_MAX: Duration = Duration::from_secs(1);

#[allow(clippy::disallowed_methods, reason = "the operator's files")]
pub(super) fn run(options: &Options<'_>, progress: &mut Progress) -> Result<(), Failure> {
    let mut client = Client::new(options)?;
    let mut pull = |out: &mut dyn Write| pull(&mut client, options, out, progress);
    let summary = match options.file {
        Some(path) => {
            let is_file = path.metadata().ok().is_none_or(|file| file.is_file());
            let mut restarts = 0..if is_file { DAMAGE_RESTARTS_MAX } else { 0 };
            loop {
                match write_file(path, &mut pull) {
                    Err(failure)
                        if failure.cause() == Some(FailureCause::UnreadableMessage)
                            && restarts.next().is_some() =>
                    {
                        eprintln!(
                            "The node has found damaged data, so the backup starts again. Run \
                             `leveret ctl check_damage` afterwards."
                        );
                    }
                    written => break written?,
                }
            }
        }
        None if io::stdout().is_terminal() => {
            let text = "a backup is binary. Name a file, or redirect standard output";
            return Err(Failure::new(exit::USAGE, text));
        }
        None => {
            let output = io::stdout().as_fd().try_clone_to_owned();
            write_directly("standard output", output.map(File::from), pull)?
        }
    };
    progress.line(&summary);
    Ok(())
}

/// Writes to an open output, and syncs it if it stores the data.
#[allow(clippy::disallowed_methods, reason = "the operator's files")]
fn write_directly(
    name: &str,
    output: io::Result<File>,
    write: impl FnOnce(&mut dyn Write) -> Result<String, Failure>,
) -> Result<String, Failure> {
    let failed = |error| Failure::new(exit::CANNOT_CREATE, format!("cannot write {name}: {error}"));
    let mut output = output.map_err(failed)?;
    let summary = write(&mut output)?;
    let kind = output.metadata().map_err(failed)?.file_type();
    if kind.is_file() || kind.is_block_device() {
        output.sync_all().map_err(failed)?;
    }
    Ok(summary)
}

/// Writes under a temporary name with mode 0600, and renames the file once it is durable. A pipe or
/// a device is written directly.
#[allow(clippy::disallowed_methods, reason = "the operator's files")]
pub(super) fn write_file(
    path: &Path,
    write: impl FnOnce(&mut dyn Write) -> Result<String, Failure>,
) -> Result<String, Failure> {
    let failed = |error: io::Error| {
        let text = format!("cannot write {}: {error}", path.display());
        Failure::new(exit::CANNOT_CREATE, text)
    };
    if path.metadata().is_ok_and(|existing| !existing.is_file()) {
        let opened = File::options().write(true).open(path);
        return write_directly(&path.to_string_lossy(), opened, write);
    }
    // Follow a symbolic link instead of replacing it.
    let path = path.canonicalize().or_else(|_| std::path::absolute(path));
    let path = path.map_err(failed)?;
    let dir = path.parent().unwrap_or(&path);
    let mut builder = tempfile::Builder::new();
    builder.prefix(PARTIAL_PREFIX).suffix(PARTIAL_SUFFIX);
    let mut file = builder.tempfile_in(dir).map_err(failed)?;
    let summary = write(&mut file)?;
    file.as_file().sync_all().map_err(failed)?;
    file.persist(&path).map_err(|e| failed(e.error))?;
    let synced = File::open(dir).and_then(|dir| dir.sync_all());
    synced.map_err(failed)?;
    Ok(summary)
}

/// Copies one backup from the node to `out`, and returns its summary.
pub(super) fn pull(
    client: &mut Client,
    options: &Options<'_>,
    out: &mut dyn Write,
    progress: &mut Progress,
) -> Result<String, Failure> {
    let lease = options.seconds("lease");
    let opened = client.start(&Step::Open {
        vhost: options.vhost.clone(),
        lease_s: lease.as_secs(),
        format: Some(VERSION),
    })?;
    let (client, token) = (&*client, opened.token.unwrap_or_default());
    let mut download = Download {
        client,
        token: &token,
        out,
        chunk: Cursor::default(),
        is_paced: !options.matches.get_flag("full-speed"),
        is_busy: false,
        working_since: leveret_host::now(),
        failure: None,
    };
    let (running, ended) = channel::<()>();
    // A slow reader of the output can block this thread for longer than the lease.
    let renew = Step::Renew {
        token: token.clone(),
    };
    let renewing = client.clone();
    let renewer = leveret_host::thread::spawn("renew", move || {
        while leveret_host::sync::recv_timeout(&ended, lease / 4) == Err(RecvTimeoutError::Timeout)
        {
            // The next read reports a node that is gone.
            let _ = renewing.call(&renew, &[]);
        }
    });
    let renewer = renewer.map_err(|error| Failure::new(exit::SOFTWARE, error.to_string()))?;
    let checked = check(&mut download, progress);
    drop(running);
    let _ = renewer.join();
    let failure = download.failure.take();
    // The lease ends by itself if this fails.
    let _ = client.call(&Step::Close { token }, &[]);
    checked.map_err(|error| {
        let invalid = || Failure::new(exit::SOFTWARE, format!("the node's data {error}"));
        let note = "The backup is incomplete and cannot be restored. Run the command again.";
        with_note(failure.unwrap_or_else(invalid), note)
    })
}

/// Reads a whole backup, shows the progress, and returns a summary.
fn check(input: impl Read, progress: &mut Progress) -> Result<String, FormatError> {
    let mut reader = Reader::new(input)?;
    let (mut queues, mut total, mut done) = (0_u64, 0_u64, 0);
    while let Some(record) = reader.next()? {
        match record {
            Record::Definition(command) => {
                queues += u64::from(matches!(
                    *command,
                    leveret_topology::Command::DeclareQueue(_)
                ));
            }
            Record::Queue(queue) => total = total.saturating_add(queue.messages),
            Record::Note(..) => {}
            Record::Message(message) => {
                progress.update("Backing up", done, total);
                done += message.places.len() as u64;
            }
        }
    }
    let bytes = reader.length();
    Ok(format!(
        "Backed up {total} messages in {queues} queues, {bytes} bytes."
    ))
}

/// The bytes of a backup as they arrive. Each chunk is also written to `out`.
struct Download<'a> {
    client: &'a Client,
    token: &'a str,
    out: &'a mut dyn Write,
    chunk: Cursor<Vec<u8>>,
    is_paced: bool,
    /// Clients published during the last request.
    is_busy: bool,
    /// The end of the last pause, plus the time spent waiting for `out` since.
    working_since: Instant,
    /// The reason why a read failed.
    failure: Option<Failure>,
}

impl Download<'_> {
    fn fetch(&mut self) -> Result<(), Failure> {
        if self.is_paced && self.is_busy {
            leveret_host::thread::sleep((self.working_since.age() * PAUSE_FACTOR).min(PAUSE_MAX));
        }
        self.working_since = leveret_host::now();
        let token = self.token.to_owned();
        let done = self.client.call(&Step::Read { token }, &[])?;
        let writing_since = leveret_host::now();
        let written = self.out.write_all(&done.data);
        written.and_then(|()| self.out.flush()).map_err(|error| {
            Failure::new(
                exit::CANNOT_CREATE,
                format!("cannot write the backup: {error}"),
            )
        })?;
        self.working_since += writing_since.age();
        (self.chunk, self.is_busy) = (Cursor::new(done.data), done.is_busy);
        Ok(())
    }
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.position() == self.chunk.get_ref().len() as u64
            && let Err(failure) = self.fetch()
        {
            self.failure = Some(failure);
            return Err(io::ErrorKind::Other.into());
        }
        self.chunk.read(buffer)
    }
}
