//! `leveret restore`: sends a verified backup to a node, and skips what is already there.

use std::time::Duration;

use leveret_ctl::protocol::{Failure, exit};
use leveret_topology::internal::Command;
use rustc_hash::FxHashMap;

use super::input::{Contents, Input};
use super::{Client, Options, Progress, with_note};
use crate::format::{MessageRecord, QueueRecord, Record};
use crate::protocol::{Done, QueueName, RestoreId, RestoreStep, Step};

/// Size at which a batch of messages is sent.
const BATCH_BYTES: usize = 2 << 20;
/// Limit on the data in one request. With base64 and the names of queues, a request stays below the
/// HTTP API's limit of 20 MB.
const PART_BYTES: usize = 4 << 20;
/// The number of queues at which a batch is sent.
const BATCH_QUEUES: usize = 4096;
/// Definitions per request.
const DEFINITIONS_MAX: usize = 256;
/// How often the restore starts over after temporary failures, such as a leader change.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) fn run(options: &Options<'_>, progress: &mut Progress) -> Result<(), Failure> {
    let mut input = Input::open(options)?;
    if options.matches.get_flag("verify") {
        let contents = input.scan(options.vhost.clone(), progress)?;
        let (summary, cluster) = (contents.summary(), &contents.start.cluster);
        progress.line(&format!("The backup of {cluster:?} is intact: {summary}."));
        return Ok(());
    }
    let mut client = Client::new(options)?;
    let unchanged = |failure| with_note(failure, "Nothing was changed.");
    input.make_seekable().map_err(unchanged)?;
    let scanned = input.scan(options.vhost.clone(), progress);
    let contents = scanned.map_err(unchanged)?;
    let id = RestoreId {
        backup: contents.start.id.clone(),
        vhost: contents.vhost.clone(),
    };
    let body_bytes_max = contents.body_bytes_max;
    let begin = Step::Restore(id.clone(), RestoreStep::Begin { body_bytes_max });
    let is_filled = client.start(&begin)?.is_filled;
    let restore = Restore {
        client,
        id,
        input,
        contents,
    };
    restore.complete(is_filled, progress).map_err(|failure| {
        let note = "The restore is unfinished, and its virtual hosts refuse clients. Run the same \
            command again to resume it.";
        with_note(failure, note)
    })?;
    progress.line(&format!("Restored {}.", restore.contents.summary()));
    Ok(())
}

/// A restore that the node has accepted.
struct Restore {
    client: Client,
    id: RestoreId,
    input: Input,
    contents: Contents,
}

fn name_of(queue: &QueueRecord) -> QueueName {
    (queue.vhost.clone(), queue.name.clone())
}

impl Restore {
    fn call(&self, step: RestoreStep, data: &[u8]) -> Result<Done, Failure> {
        self.client
            .call(&Step::Restore(self.id.clone(), step), data)
    }

    fn complete(&self, mut is_filled: bool, progress: &mut Progress) -> Result<(), Failure> {
        let mut attempt = 1;
        while !is_filled {
            match self.fill(progress) {
                Ok(()) => is_filled = true,
                Err(failure) if failure.code == exit::TEMPORARY && attempt < ATTEMPTS_MAX => {
                    let reason = failure.text.trim_start_matches("Error:").trim();
                    progress.line(&format!("Retrying, because {reason}."));
                    attempt += 1;
                    leveret_host::thread::sleep(RETRY_DELAY);
                }
                Err(failure) => return Err(failure),
            }
        }
        let finish = RestoreStep::Finish(self.contents.late.clone());
        self.call(finish, &[]).map(drop)
    }

    /// Creates the queues and sends the messages that they lack.
    fn fill(&self, progress: &mut Progress) -> Result<(), Failure> {
        // Retained messages can be large, so each command with them is a request of its own.
        let is_small = |command: &Command| match command {
            Command::ChangeSession(session) => !session.client_id.is_empty(),
            _ => true,
        };
        let runs = self
            .contents
            .early
            .chunk_by(|a, b| is_small(a) && is_small(b));
        for commands in runs.flat_map(|run| run.chunks(DEFINITIONS_MAX)) {
            self.call(RestoreStep::Define(commands.to_vec()), &[])?;
        }
        for queue in self.contents.queues.iter().flatten() {
            if let (0, Some(offset @ 1..)) = (queue.messages, queue.next_offset) {
                self.call(RestoreStep::SetOffset(name_of(queue), offset), &[])?;
            }
        }
        let present = self.count()?;
        let done: u64 = present.iter().sum();
        if done > 0 {
            progress.line(&format!("Resuming: {done} messages are already restored."));
        }
        self.send_messages(present, progress)?;
        if self.count()?.iter().sum::<u64>() != self.contents.messages() {
            let text = "queues lost messages during the restore";
            return Err(Failure::new(exit::TEMPORARY, text));
        }
        Ok(())
    }

    /// Returns the number of messages that each queue of the file has on the target.
    fn count(&self) -> Result<Vec<u64>, Failure> {
        let mut present = vec![0; self.contents.queues.len()];
        let queues = self.contents.queues.iter().zip(&mut present);
        let queues = queues.filter_map(|(queue, count)| Some((queue.as_ref()?, count)));
        let mut queues: Vec<_> = queues.filter(|(queue, _)| queue.messages > 0).collect();
        for chunk in queues.chunks_mut(BATCH_QUEUES) {
            let names = chunk.iter().map(|(queue, _)| name_of(queue)).collect();
            let counts = self.call(RestoreStep::Count(names), &[])?.counts;
            for ((queue, present), count) in chunk.iter_mut().zip(counts) {
                if count > queue.messages {
                    let QueueRecord { vhost, name, .. } = queue;
                    let text = format!(
                        "queue {name:?} of vhost {vhost:?} has more messages than the backup. Delete it"
                    );
                    return Err(Failure::new(exit::UNAVAILABLE, text));
                }
                **present = count;
            }
        }
        Ok(present)
    }

    /// Sends all messages except the first `skip` of each queue.
    fn send_messages(&self, mut skip: Vec<u64>, progress: &mut Progress) -> Result<(), Failure> {
        let (mut done, total) = (skip.iter().sum(), self.contents.messages());
        let mut reader = self.input.reader()?;
        if *reader.start() != self.contents.start {
            return Err(self.input.invalid("has changed since it was verified"));
        }
        let mut batch = Batch::default();
        while let Some(record) = reader.next().map_err(|error| self.input.invalid(error))? {
            let Record::Message(mut message) = record else {
                continue;
            };
            message.places.retain_mut(|place| {
                let number = place.queue as usize;
                match (self.contents.queues.get(number), skip.get_mut(number)) {
                    (Some(Some(queue)), Some(0)) => {
                        place.queue = batch.number_of(place.queue, queue);
                        return true;
                    }
                    (Some(Some(_)), Some(left)) => *left -= 1,
                    _ => {}
                }
                false
            });
            if !message.places.is_empty() {
                done += message.places.len() as u64;
                batch.add(&message);
            }
            if batch.data.len() >= BATCH_BYTES || batch.queues.len() >= BATCH_QUEUES {
                self.send(std::mem::take(&mut batch))?;
                progress.update("Restoring", done, total);
            }
        }
        self.send(batch)
    }

    fn send(&self, batch: Batch) -> Result<(), Failure> {
        let mut parts = batch.data.chunks(PART_BYTES);
        let Some(last) = parts.next_back() else {
            return Ok(());
        };
        let mut token = None;
        for part in parts {
            token = self.call(RestoreStep::Stage { token }, part)?.token;
        }
        let queues = batch.queues;
        self.call(RestoreStep::Write { token, queues }, last)
            .map(drop)
    }
}

/// The messages of one [`RestoreStep::Write`].
#[derive(Default)]
struct Batch {
    queues: Vec<QueueName>,
    /// Indexes of `queues` by the queue's number in the file.
    numbers: FxHashMap<u32, u32>,
    data: Vec<u8>,
}

impl Batch {
    fn number_of(&mut self, number_in_file: u32, queue: &QueueRecord) -> u32 {
        *self.numbers.entry(number_in_file).or_insert_with(|| {
            self.queues.push(name_of(queue));
            self.queues.len() as u32 - 1
        })
    }

    fn add(&mut self, message: &MessageRecord<'_>) {
        let at = self.data.len();
        self.data.extend_from_slice(&[0; 4]);
        message.encode_head(&mut self.data);
        self.data.extend_from_slice(message.body);
        let length = (self.data.len() - at - 4) as u32;
        self.data[at..at + 4].copy_from_slice(&length.to_le_bytes());
    }
}
