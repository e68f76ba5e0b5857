//! The inter-node transport: mutually authenticated, framed connections. See
//! `docs/internals/transport.md`.
//!
//! - [`hello`]: the encoding of a node's identity and its cookie proof.
//! - [`handshake`]: exchanges both over a stream, within size limits.
//! - [`frame`]: the frame encoding and `frame::FrameReader`.
//! - [`pieces`]: fragmentation of large bodies.
//! - `repeats`: leaves out the bytes that an earlier frame had.
//! - [`sender`]: two priority lanes of outgoing frames, and their writer task.
//! - [`tls`]: plain or mutual-TLS streams.
//!
//! All peer input is bounds-checked before use. As in Erlang, the cookie only controls who may
//! connect. Without TLS, a connection has no man-in-the-middle protection after the handshake.

pub mod frame;
pub mod fuzzing;
pub mod handshake;
pub mod hello;
pub(crate) mod lane;
pub mod pieces;
pub(crate) mod repeats;
mod rotation;
pub mod sender;
pub mod tls;
mod tls_stream;
mod yielding;

/// The read half of a connection.
pub type ReadHalf = Box<dyn tokio::io::AsyncRead + Send + Unpin>;

/// The write half of a connection.
pub type WriteHalf = Box<dyn tokio::io::AsyncWrite + Send + Unpin>;
