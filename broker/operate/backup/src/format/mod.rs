//! The backup file. `FORMAT.md` in this crate specifies its bytes.

mod message;
mod note;
mod reader;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

pub(crate) use message::{MessageRecord, Place};
pub(crate) use note::Note;
pub(crate) use reader::{FormatError, Reader, Record};

const MAGIC: &[u8; 8] = b"LVRTBKUP";
/// The newest version that this release writes and reads.
/// There is no version 3: no checksum covers the number, so any two must differ in two bits.
pub(crate) const VERSION: u32 = 4;
/// The version without chunks, which is written for a backup without streams.
pub(crate) const VERSION_2: u32 = 2;
/// The version without states, notes and pauses, which is only read.
const VERSION_1: u32 = 1;
/// Limit on a record's payload: the largest journal record, and room for the list of places.
pub(crate) const PAYLOAD_BYTES_MAX: usize = 288 << 20;

/// The type of a record. A file has its records in this order, but notes are among the messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum Kind {
    Start = 1,
    Definition = 2,
    Queue = 3,
    Message = 4,
    End = 5,
    Note = 6,
}

/// The first record of a file.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Start {
    /// A random name, by which a node recognizes a restore to resume.
    pub(crate) id: String,
    /// When the queues were captured, in milliseconds since the Unix epoch.
    pub(crate) created_ms: u64,
    /// The name of the cluster.
    pub(crate) cluster: String,
    /// The release that wrote the file.
    pub(crate) product_version: String,
    /// The only virtual host, or `None` in a backup of everything.
    pub(crate) vhost: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) source: Option<SourceQueues>,
}

/// Identifies the queues of a backup in the broker that it was taken from.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct SourceQueues {
    pub(crate) cluster_id: String,
    /// Later queues have higher ids.
    pub(crate) last_queue: u64,
}

/// Announces a queue's messages. Messages refer to queues by the order of these records.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct QueueRecord {
    pub(crate) vhost: String,
    pub(crate) name: String,
    pub(crate) messages: u64,
    /// The offset of a stream's next message. `None` for other queues.
    pub(crate) next_offset: Option<u64>,
    /// An operator has paused the queue's deliveries.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) paused: bool,
    /// The position from which the messages count with their overhead. `None` if none do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) overhead_from: Option<u64>,
}

/// Frames records. The caller may take the bytes out of `out` at any time.
#[derive(Debug)]
pub(crate) struct Writer {
    pub(crate) out: Vec<u8>,
    /// The running checksum of all records so far.
    checksum: u32,
}

impl Writer {
    /// Starts a file.
    pub(crate) fn new(version: u32, start: &Start) -> Writer {
        let out = [&MAGIC[..], &version.to_le_bytes()].concat();
        let mut writer = Writer { out, checksum: 0 };
        writer.json(Kind::Start, start);
        writer
    }

    /// Starts a record. [`Writer::put`] must add `length` bytes before [`Writer::end`].
    pub(crate) fn begin(&mut self, kind: Kind, length: usize) {
        let at = self.out.len();
        self.put(&[kind as u8]);
        self.put(&(length as u32).to_le_bytes());
        let header_checksum = crc32c::crc32c(&self.out[at..]);
        self.out.extend_from_slice(&header_checksum.to_le_bytes());
    }

    pub(crate) fn put(&mut self, bytes: &[u8]) {
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
        self.out.extend_from_slice(bytes);
    }

    pub(crate) fn end(&mut self) {
        self.out.extend_from_slice(&self.checksum.to_le_bytes());
    }

    /// Writes a whole record.
    pub(crate) fn record(&mut self, kind: Kind, payload: &[u8]) {
        self.begin(kind, payload.len());
        self.put(payload);
        self.end();
    }

    /// Writes a record whose payload is JSON.
    pub(crate) fn json(&mut self, kind: Kind, value: &impl Serialize) {
        // The records hold only strings and numbers, which always serialize.
        self.record(kind, &serde_json::to_vec(value).unwrap_or_default());
    }
}
