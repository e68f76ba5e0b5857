//! Frames, chunks and batches of RabbitMQ's stream protocol, for both a broker and a client.
//!
//! A parsed frame borrows its messages from the input, so parsing allocates nothing for each
//! message. No allocation is sized by a count from the input. The crate has no I/O and no clock.
//!
//! `rabbitmq-stream-protocol` is not used because it is a client's codec, which decodes each message
//! into an owned tree. A broker has to keep the published bytes.

#![allow(
    missing_docs,
    reason = "commands, fields and codes have the names of the protocol's reference"
)]
#![deny(clippy::disallowed_types)]
#![forbid(unsafe_code)]

mod batch;
mod chunk;
mod client_frame;
mod copied;
mod entry;
mod field;
mod frame;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod lz4;
mod numbers;
mod request;
mod response;
mod server_frame;
mod stored;
#[cfg(test)]
mod tests;

pub use batch::{BatchError, Compression, Records, SubEntryBatch};
pub use chunk::{CHUNK_HEADER_BYTES, Chunk, ChunkWriter};
pub use client_frame::ClientFrame;
pub use copied::CopiedMessage;
pub use entry::{Entry, Publish, Published, put_publish};
pub use field::Malformed;
pub use frame::{FrameTooLarge, SIZE_BYTES, next_frame};
pub use numbers::{Code, Key};
pub use request::{CommandVersion, OffsetSpec, Request};
pub use response::{Broker, Response, ResponseBody, StreamMetadata};
pub use server_frame::ServerFrame;
pub use stored::{CHUNK_BYTES_MAX, NewChunk, StoredChunk};
