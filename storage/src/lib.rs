//! Leveret's storage layer: the journal and its checkpoints.
//!
//! A node has one [`Journal`], a directory of append-only segments with a single writer. One
//! `fdatasync` commits the pending records of all callers. A [`Location`](leveret_bytes::Location) addresses a record, and
//! also serves as the durable watermark. Readers get unwritten records from memory and written ones
//! through `pread`. The crate's `FORMAT.md` specifies the file format.
//!
//! The crate is independent of AMQP and Raft: a record has a kind, a group, an index, a term and a
//! payload. It has no retention policy; the caller decides which segments to remove.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![deny(unsafe_code)]

pub mod checkpoint;
pub mod disk;
mod error;
pub mod fuzzing;
pub mod index_file;
mod journal;
pub mod record;
mod reserve;

pub use disk::in_flight::has_calls_in_flight;
pub use error::{AppendError, Damage, Failure, JournalError, ReadError, ReplayError};
pub use journal::append::{NewRecord, Wait};
pub use journal::buffers::release_read_buffers;
pub use journal::config::{JournalConfig, SyncPolicy};
pub use journal::damage::{DamageRegister, DamagedRange};
pub use journal::recovery::{Cut, RecoveryReport};
pub use journal::segment::SegmentInfo;
pub use journal::stats::{Histogram, HistogramCell, JournalStats};
pub use journal::walk::{Verify, Walk};
pub use journal::writer::set_writer_sleep_hook;
pub use journal::{Journal, Progress, offline};
pub use record::{Record, RecordHeader, RecordKind};
pub use reserve::{maintain_reserve, release_start_reserve};
