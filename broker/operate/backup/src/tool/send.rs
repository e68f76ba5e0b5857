//! Sends the messages of a backup to a node, in batches.

use std::ops::Range;
use std::time::Duration;

use leveret_ctl::protocol::{Failure, exit};
use rustc_hash::FxHashMap;

use super::Progress;
use super::input::{Contents, Input};
use crate::format::{MessageRecord, Note, QueueRecord, Record};
use crate::protocol::{Done, QueueName};

/// Size at which a batch of messages is sent.
const BATCH_BYTES: usize = 2 << 20;
/// The number of messages in chunks at which a batch is sent. Compressed ones take almost no bytes.
const BATCH_CHUNK_MESSAGES: usize = 1 << 16;
/// Limit on the data in one request. With base64 and the names of queues, a request stays below the
/// HTTP API's limit of 20 MB.
const PART_BYTES: usize = 4 << 20;
/// The number of queues at which a batch is sent.
pub(super) const BATCH_QUEUES: usize = 4096;
/// How often the restore starts over after temporary failures, such as a leader change.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The steps that carry data, which each kind of restore names in its own way.
pub(super) trait Target {
    fn stage(&self, token: Option<String>, data: &[u8]) -> Result<Done, Failure>;
    fn write(
        &self,
        token: Option<String>,
        queues: Vec<QueueName>,
        overhead_from: Vec<Option<u64>>,
        messages: Range<u64>,
        data: &[u8],
    ) -> Result<Done, Failure>;
    fn note(&self, queue: QueueName, data: &[u8]) -> Result<Done, Failure>;
    /// Sees each note of the restored queues, also those that an earlier command has sent.
    fn observe(&self, _note: &Note) {}
}

pub(super) fn name_of(queue: &QueueRecord) -> QueueName {
    (queue.vhost.clone(), queue.name.clone())
}

/// Runs `step` again after a temporary failure.
pub(super) fn with_retries<T>(
    progress: &mut Progress,
    mut step: impl FnMut(&mut Progress) -> Result<T, Failure>,
) -> Result<T, Failure> {
    for _ in 1..ATTEMPTS_MAX {
        match step(progress) {
            Err(failure) if failure.code == exit::TEMPORARY => {
                let reason = failure.text.trim_start_matches("Error:").trim();
                progress.line(&format!("Retrying, because {reason}."));
                leveret_host::thread::sleep(RETRY_DELAY);
            }
            result => return result,
        }
    }
    step(progress)
}

/// Sends all messages except the first `skip` of each queue, and the notes of the queues that
/// skip none.
pub(super) fn send_messages(
    input: &Input,
    contents: &Contents,
    target: &impl Target,
    mut skip: Vec<u64>,
    progress: &mut Progress,
) -> Result<(), Failure> {
    let (mut done, total) = (skip.iter().sum::<u64>(), contents.messages());
    if done > 0 {
        progress.line(&format!("Resuming: {done} messages are already restored."));
    }
    let mut reader = input.reader()?;
    if *reader.start() != contents.start {
        return Err(input.invalid("has changed since it was verified"));
    }
    let mut batch = RestoreBatch::default();
    while let Some(record) = reader.next().map_err(|error| input.invalid(error))? {
        if let Record::Note(number, note) = &record
            && let Some(Some(queue)) = contents.queues.get(*number as usize)
        {
            target.observe(note);
            if skip.get(*number as usize) == Some(&0) {
                for remark in target.note(name_of(queue), &note.encode())?.remarks {
                    progress.line(&remark);
                }
            }
        }
        let Record::Message(mut message) = record else {
            continue;
        };
        message.places.retain_mut(|place| {
            let number = place.queue as usize;
            match (contents.queues.get(number), skip.get_mut(number)) {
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
        if batch.data.len() >= BATCH_BYTES
            || batch.chunk_messages >= BATCH_CHUNK_MESSAGES
            || batch.queues.len() >= BATCH_QUEUES
        {
            std::mem::take(&mut batch).send(target, done)?;
            progress.update("Restoring", done, total);
        }
    }
    batch.send(target, done)
}

/// The messages of one [`Target::write`].
#[derive(Default)]
struct RestoreBatch {
    queues: Vec<QueueName>,
    /// The value in the record of each of `queues`.
    overhead_from: Vec<Option<u64>>,
    /// Indexes of `queues` by the queue's number in the file.
    numbers: FxHashMap<u32, u32>,
    data: Vec<u8>,
    /// The places of all its messages.
    places: u64,
    /// Those of them that are in chunks.
    chunk_messages: usize,
}

impl RestoreBatch {
    /// `done` counts the messages up to the end of this batch.
    fn send(self, target: &impl Target, done: u64) -> Result<(), Failure> {
        let mut parts = self.data.chunks(PART_BYTES);
        let Some(last) = parts.next_back() else {
            return Ok(());
        };
        let mut token = None;
        for part in parts {
            token = target.stage(token, part)?.token;
        }
        let messages = done - self.places..done;
        target
            .write(token, self.queues, self.overhead_from, messages, last)
            .map(drop)
    }

    fn number_of(&mut self, number_in_file: u32, queue: &QueueRecord) -> u32 {
        *self.numbers.entry(number_in_file).or_insert_with(|| {
            self.queues.push(name_of(queue));
            self.overhead_from.push(queue.overhead_from);
            self.queues.len() as u32 - 1
        })
    }

    fn add(&mut self, message: &MessageRecord<'_>) {
        self.places += message.places.len() as u64;
        self.chunk_messages += message.chunk_end.map_or(0, |_| message.places.len());
        let at = self.data.len();
        self.data.extend_from_slice(&[0; 4]);
        message.encode_head(&mut self.data);
        self.data.extend_from_slice(message.body);
        let length = (self.data.len() - at - 4) as u32;
        self.data[at..at + 4].copy_from_slice(&length.to_le_bytes());
    }
}
