//! The input of a restore: a backup that is checked completely before any node is contacted.

#![allow(clippy::disallowed_methods, reason = "the operator's files")]

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, IsTerminal, Read, Seek};

use leveret_ctl::protocol::{Failure, exit};
use leveret_topology::{Command, QueueType, Topology};

use super::{Options, Progress};
use crate::definitions::{describe, may_skip, retain_vhost, split};
use crate::format::{FormatError, QueueRecord, Reader, Record, Start};
use crate::protocol::Totals;

const BUFFER_BYTES: usize = 256 << 10;

/// An open backup.
pub(super) struct Input {
    /// The file's name for messages.
    name: String,
    file: File,
    is_seekable: bool,
}

/// The part of a backup that is to be restored, without its messages.
pub(super) struct Contents {
    pub(super) start: Start,
    /// The one virtual host to restore, if any.
    pub(super) vhost: Option<String>,
    pub(super) early: Vec<Command>,
    pub(super) late: Vec<Command>,
    /// The file's queues by number. `None` stands for a queue of another virtual host.
    pub(super) queues: Vec<Option<QueueRecord>>,
    /// The totals of each of `queues`.
    pub(super) totals: Vec<Totals>,
    /// A queue has a pause, a note or a message with a state.
    pub(super) has_states: bool,
}

impl Contents {
    pub(super) fn messages(&self) -> u64 {
        self.queues.iter().flatten().map(|q| q.messages).sum()
    }

    pub(super) fn summary(&self) -> String {
        let count = |is: fn(&Command) -> bool| self.early.iter().filter(|c| is(c)).count();
        format!(
            "{} messages in {} queues of {} virtual hosts",
            self.messages(),
            count(|command| matches!(command, Command::DeclareQueue(_))),
            count(|command| matches!(command, Command::PutVhost(_))),
        )
    }
}

impl Input {
    pub(super) fn open(options: &Options<'_>) -> Result<Input, Failure> {
        use std::os::fd::AsFd;
        let (name, file) = match options.file {
            Some(path) => (path.display().to_string(), File::open(path)),
            None if io::stdin().is_terminal() => {
                let text = "a backup is binary. Name a file, or redirect standard input";
                return Err(Failure::new(exit::USAGE, text));
            }
            None => {
                let stdin = io::stdin().as_fd().try_clone_to_owned();
                ("standard input".to_owned(), stdin.map(File::from))
            }
        };
        let file = file.map_err(|error| {
            Failure::new(exit::DATA_ERROR, format!("cannot open {name}: {error}"))
        })?;
        let is_seekable = file.metadata().is_ok_and(|metadata| metadata.is_file());
        Ok(Input {
            name,
            file,
            is_seekable,
        })
    }

    /// Copies a pipe to a temporary file without a name, so that it can be read more than once.
    pub(super) fn make_seekable(&mut self) -> Result<(), Failure> {
        if self.is_seekable {
            return Ok(());
        }
        let copy = tempfile::tempfile().and_then(|mut copy| {
            io::copy(&mut self.file, &mut copy)?;
            Ok(copy)
        });
        self.file = copy.map_err(|error| {
            let (name, dir) = (&self.name, std::env::temp_dir());
            let text = format!(
                "cannot copy {name} to {}: {error}. Set TMPDIR to a directory with enough space",
                dir.display()
            );
            Failure::new(exit::CANNOT_CREATE, text)
        })?;
        self.is_seekable = true;
        Ok(())
    }

    pub(super) fn invalid(&self, reason: impl std::fmt::Display) -> Failure {
        Failure::new(exit::DATA_ERROR, format!("{} {reason}", self.name))
    }

    /// Starts to read at the beginning.
    pub(super) fn reader(&self) -> Result<Reader<impl Read>, Failure> {
        let mut file = &self.file;
        if self.is_seekable {
            let rewound = file.rewind().map_err(FormatError::Io);
            rewound.map_err(|error| self.invalid(error))?;
        }
        Reader::new(BufReader::with_capacity(BUFFER_BYTES, file)).map_err(|e| self.invalid(e))
    }

    /// Reads and checks the whole file.
    pub(super) fn scan(
        &self,
        vhost: Option<String>,
        progress: &mut Progress,
    ) -> Result<Contents, Failure> {
        let mut reader = self.reader()?;
        let start = reader.start().clone();
        let vhost = vhost.or_else(|| start.vhost.clone());
        let (mut commands, mut queues, mut totals) =
            (Vec::new(), Vec::<Option<QueueRecord>>::new(), Vec::new());
        let (mut has_states, mut total, mut done) = (false, 0_u64, 0);
        while let Some(record) = reader.next().map_err(|error| self.invalid(error))? {
            match record {
                Record::Definition(command) => commands.push(*command),
                Record::Queue(queue) => {
                    total = total.saturating_add(queue.messages);
                    let is_wanted = vhost.as_ref().is_none_or(|name| *name == queue.vhost);
                    has_states |= is_wanted && queue.paused;
                    queues.push(is_wanted.then_some(queue));
                    totals.push(Totals::default());
                }
                Record::Note(queue, _) => has_states |= queues[queue as usize].is_some(),
                Record::Message(message) => {
                    progress.update("Verifying", done, total);
                    done += message.places.len() as u64;
                    // The reader has checked the numbers of the queues.
                    let mut uncounted_chunk = message.chunk();
                    for place in message
                        .places
                        .iter()
                        .filter(|place| queues[place.queue as usize].is_some())
                    {
                        let (sum, bytes) =
                            (&mut totals[place.queue as usize], message.body.len() as u64);
                        sum.messages += 1;
                        sum.dead_letters += u64::from(place.state.is_dead_letter());
                        if message.chunk_end.is_none() {
                            sum.body_bytes += bytes;
                            sum.body_bytes_max = sum.body_bytes_max.max(bytes);
                        } else if let Some(chunk) = uncounted_chunk.take() {
                            sum.body_bytes += bytes;
                            sum.body_bytes_max = chunk.body_bytes_max(sum.body_bytes_max);
                        }
                        has_states |= place.has_state();
                    }
                }
            }
        }
        if let Some(name) = &vhost {
            retain_vhost(&mut commands, name);
            if commands.is_empty() {
                return Err(self.invalid(format!("has no virtual host {name:?}")));
            }
        }
        let (early, late) = split(commands);
        let contents = Contents {
            start,
            vhost,
            early,
            late,
            queues,
            totals,
            has_states,
        };
        rehearse(&contents).map_err(|reason| self.invalid(reason))?;
        Ok(contents)
    }
}

/// Runs the definitions on an empty topology, and checks that they define the file's queues.
fn rehearse(contents: &Contents) -> Result<(), String> {
    let mut topology = Topology::new();
    for (index, command) in (1..).zip(contents.early.iter().chain(&contents.late)) {
        if let Err(refusal) = command.apply(&mut topology, index)
            && !may_skip(command, &refusal)
        {
            let (object, reason) = (describe(command), refusal.text);
            return Err(format!("has an invalid definition of {object}: {reason}"));
        }
    }
    let mut seen = BTreeSet::new();
    for queue in contents.queues.iter().flatten() {
        let QueueRecord { vhost, name, .. } = queue;
        let is_stream = topology
            .queue(vhost, name)
            .map(|q| q.kind == QueueType::Stream);
        if is_stream != Some(queue.next_offset.is_some()) || !seen.insert((vhost, name)) {
            return Err(format!(
                "has messages that do not match the definition of queue {name:?} of vhost {vhost:?}"
            ));
        }
    }
    Ok(())
}
