//! Reads a backup as a stream and checks everything that the format promises.

use std::io::Read;

use leveret_amqp_codec::{PropertiesError, PropertiesRef};
use leveret_topology::Command;

use super::{
    Kind, MAGIC, MessageRecord, Note, PAYLOAD_BYTES_MAX, QueueRecord, Start, VERSION, VERSION_1,
    VERSION_2,
};

/// The reason why a file cannot be read.
#[derive(Debug)]
pub(crate) enum FormatError {
    Io(std::io::Error),
    NotABackup,
    /// The file has this version, which this release does not read.
    Version(u32),
    /// The file ends after `length` bytes, within or before the record that starts at `at`.
    Truncated {
        at: u64,
        length: u64,
    },
    /// The record that starts at `at` is invalid.
    Damaged {
        at: u64,
        reason: String,
    },
}

impl std::fmt::Display for FormatError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            FormatError::Io(error) => write!(f, "cannot be read: {error}"),
            FormatError::NotABackup => f.write_str(
                "is not a Leveret backup: byte 0 does not start `LVRTBKUP`. If the file is \
                 compressed or encrypted, unpack it first",
            ),
            FormatError::Version(version) => write!(
                f,
                "has format version {version} at byte 8, and this release reads up to version \
                 {VERSION}. Use the release that wrote it, or a newer one"
            ),
            FormatError::Truncated { at, length } => write!(
                f,
                "is truncated: it ends after {length} bytes, and the record at byte {at} is \
                 incomplete or missing"
            ),
            FormatError::Damaged { at, reason } => {
                write!(f, "is damaged in the record at byte {at}: {reason}")
            }
        }
    }
}

/// A record after the first and before the last.
#[derive(Debug, PartialEq)]
pub(crate) enum Record<'a> {
    Definition(Box<Command>),
    Queue(QueueRecord),
    Message(MessageRecord<'a>),
    /// A note and the number of its queue.
    Note(u32, Note),
}

/// Splits a file into records and verifies their checksums.
struct Frames<R> {
    input: R,
    /// The bytes read so far.
    length: u64,
    /// The offset of the current record.
    at: u64,
    checksum: u32,
    payload: Vec<u8>,
}

impl<R: Read> Frames<R> {
    fn damaged(&self, reason: impl std::fmt::Display) -> FormatError {
        let (at, reason) = (self.at, reason.to_string());
        FormatError::Damaged { at, reason }
    }

    /// Reads `count` bytes into `payload`, which grows only as they arrive.
    fn read(&mut self, count: usize) -> Result<(), FormatError> {
        self.payload.clear();
        let mut input = self.input.by_ref().take(count as u64);
        let read = input.read_to_end(&mut self.payload);
        self.length += read.map_err(FormatError::Io)? as u64;
        if self.payload.len() == count {
            Ok(())
        } else {
            Err(FormatError::Truncated {
                at: self.at,
                length: self.length,
            })
        }
    }

    /// Removes the last four bytes of `payload` and returns their value.
    fn pop_u32(&mut self) -> u32 {
        let last = self.payload.last_chunk().copied().unwrap_or_default();
        self.payload.truncate(self.payload.len().saturating_sub(4));
        u32::from_le_bytes(last)
    }

    fn read_file_header(&mut self) -> Result<(), FormatError> {
        let read = self.read(MAGIC.len());
        if !MAGIC.starts_with(&self.payload) {
            return Err(FormatError::NotABackup);
        }
        read?;
        self.read(4)?;
        match self.pop_u32() {
            VERSION_1 | VERSION_2 | VERSION => Ok(()),
            other => Err(FormatError::Version(other)),
        }
    }

    /// Reads the next record into `payload`.
    fn next(&mut self) -> Result<Kind, FormatError> {
        use Kind::{Definition, End, Message, Queue, Start};
        self.at = self.length;
        self.read(9)?;
        if self.pop_u32() != crc32c::crc32c(&self.payload) {
            return Err(self.damaged("the checksum of its header is wrong"));
        }
        self.checksum = crc32c::crc32c_append(self.checksum, &self.payload);
        let length = self.pop_u32() as usize;
        let mut kinds = [Start, Definition, Queue, Message, End, Kind::Note].into_iter();
        let kind = kinds.find(|kind| self.payload == [*kind as u8]);
        let kind = kind.ok_or_else(|| self.damaged("its type is unknown"))?;
        if length > PAYLOAD_BYTES_MAX {
            return Err(self.damaged(format!("its length of {length} bytes is too large")));
        }
        self.read(length + 4)?;
        let expected = self.pop_u32();
        self.checksum = crc32c::crc32c_append(self.checksum, &self.payload);
        if self.checksum == expected {
            Ok(kind)
        } else {
            Err(self.damaged("its checksum is wrong"))
        }
    }

    fn json<T: serde::de::DeserializeOwned>(&self) -> Result<T, FormatError> {
        serde_json::from_slice(&self.payload).map_err(|error| self.damaged(error))
    }
}

/// What a queue's remaining messages must satisfy.
struct Expected {
    /// The number of messages that are still missing.
    messages: u64,
    /// The position of the next message, or its minimum in a stream.
    position: u64,
    next_offset: Option<u64>,
    /// The offset of the last record with a message for the queue.
    last_record: u64,
}

/// Reads the records of a backup.
pub(crate) struct Reader<R> {
    frames: Frames<R>,
    start: Start,
    last_kind: Kind,
    queues: Vec<Expected>,
}

impl<R: Read> Reader<R> {
    /// Reads the file's header and first record.
    pub(crate) fn new(input: R) -> Result<Reader<R>, FormatError> {
        let mut frames = Frames {
            input,
            length: 0,
            at: 0,
            checksum: 0,
            payload: Vec::new(),
        };
        frames.read_file_header()?;
        if frames.next()? != Kind::Start {
            return Err(frames.damaged("the start record is missing"));
        }
        Ok(Reader {
            start: frames.json()?,
            frames,
            last_kind: Kind::Definition,
            queues: Vec::new(),
        })
    }

    pub(crate) fn start(&self) -> &Start {
        &self.start
    }

    /// The number of bytes read so far.
    pub(crate) fn length(&self) -> u64 {
        self.frames.length
    }

    /// Returns the next record, or `None` once the whole file has proved valid. The caller must
    /// stop after `None` or an error.
    pub(crate) fn next(&mut self) -> Result<Option<Record<'_>>, FormatError> {
        let kind = self.frames.next()?;
        let section = if kind == Kind::Note {
            Kind::Message
        } else {
            kind
        };
        if section < std::mem::replace(&mut self.last_kind, section) {
            return Err(self.frames.damaged("it is out of order"));
        }
        match kind {
            Kind::Definition => self.definition().map(Some),
            Kind::Queue => self.queue().map(Some),
            Kind::Message => self.message().map(Some),
            Kind::Note => self.note().map(Some),
            Kind::Start | Kind::End => self.end().map(|()| None),
        }
    }

    fn definition(&self) -> Result<Record<'_>, FormatError> {
        let frames = &self.frames;
        let command = Command::decode(&frames.payload).map_err(|error| frames.damaged(error))?;
        match crate::definitions::phase(&command) {
            Some(_) => Ok(Record::Definition(Box::new(command))),
            None => Err(frames.damaged("its command is not a definition")),
        }
    }

    fn queue(&mut self) -> Result<Record<'_>, FormatError> {
        let queue: QueueRecord = self.frames.json()?;
        if queue.next_offset.is_some_and(|at| at >= i64::MAX as u64) {
            return Err(self.frames.damaged("its stream offset is too large"));
        }
        self.queues.push(Expected {
            messages: queue.messages,
            position: 0,
            next_offset: queue.next_offset,
            last_record: 0,
        });
        Ok(Record::Queue(queue))
    }

    fn note(&self) -> Result<Record<'_>, FormatError> {
        let read = self
            .frames
            .payload
            .split_first_chunk()
            .and_then(|(queue, note)| {
                let queue = u32::from_le_bytes(*queue);
                self.queues.get(queue as usize)?;
                Some(Record::Note(queue, Note::decode(note)?))
            });
        read.ok_or_else(|| self.frames.damaged("its note is malformed"))
    }

    fn message(&mut self) -> Result<Record<'_>, FormatError> {
        let frames = &self.frames;
        let message = MessageRecord::decode(&frames.payload).filter(|m| !m.places.is_empty());
        let message = message.ok_or_else(|| frames.damaged("its message is malformed"))?;
        if let Some(chunk) = message.chunk() {
            if !chunk.is_valid() {
                return Err(frames.damaged("its chunk is malformed"));
            }
        } else {
            // The headers are not judged: the firehose nests them deeper than a publisher may.
            use PropertiesError::{Trailing, Truncated, UnknownFlags};
            let plain = PropertiesRef::new(message.properties).without_original();
            let properties =
                PropertiesRef::new(plain.as_deref().unwrap_or(message.properties)).validate();
            if matches!(properties, Err(Trailing | Truncated | UnknownFlags(_))) {
                return Err(frames.damaged("its message has malformed properties"));
            }
        }
        for place in &message.places {
            let queue = self.queues.get_mut(place.queue as usize);
            let queue = queue.filter(|queue| match message.chunk_end {
                Some(_) => queue.messages > 0 && queue.next_offset.is_some(),
                None => queue.messages > 0 && queue.last_record != frames.at,
            });
            let queue = queue.ok_or_else(|| frames.damaged("no queue expects its message"))?;
            let is_next = match queue.next_offset {
                Some(end) => (queue.position..end).contains(&place.position),
                None => queue.position == place.position,
            };
            if !is_next {
                return Err(frames.damaged("its message is out of order"));
            }
            queue.messages -= 1;
            queue.position = place.position + 1;
            queue.last_record = frames.at;
        }
        Ok(Record::Message(message))
    }

    fn end(&mut self) -> Result<(), FormatError> {
        let frames = &mut self.frames;
        if !frames.payload.is_empty() || self.queues.iter().any(|queue| queue.messages > 0) {
            return Err(frames.damaged("it ends the backup before all messages have come"));
        }
        frames.at = frames.length;
        match frames.read(1) {
            Ok(()) => Err(frames.damaged("data follows the end of the backup")),
            Err(FormatError::Truncated { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
