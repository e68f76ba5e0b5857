//! Frames, chunks and batches of RabbitMQ's stream protocol, for both a broker and a client.
//!
//! A parsed frame borrows its messages from the input, so parsing allocates nothing for each
//! message. No allocation is sized by a count from the input. The crate has no I/O and no clock.
//!
//! `rabbitmq-stream-protocol` is not used because it is a client's codec, which decodes each message
//! into an owned tree. A broker has to keep the published bytes.
//!
//! A module `internal` and hidden methods added to a type after 0.5.0 are internal, and may change.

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
#[doc(hidden)]
pub mod fuzzing;
#[doc(hidden)]
pub mod internal;
mod lz4;
mod numbers;
mod request;
mod response;
mod server_frame;
mod stored;
#[cfg(test)]
mod tests;
