//! The inter-node transport: mutually authenticated, framed connections. See
//! `docs/internals/transport.md`.
//!
//! - [`hello`]: the encoding of a node's identity and its cookie proof.
//! - [`handshake`]: exchanges both over a stream, within size limits.
//! - [`frame`]: the frame encoding and `frame::FrameReader`.
//! - [`pieces`]: fragmentation of large bodies.
//! - `repeats`: leaves out the bytes that an earlier frame had.
//! - [`sender`]: two priority lanes of outgoing frames, and their writer task.
//! - [`encryption`]: whether a connection uses TLS, and TLS with generated keys.
//! - [`tls`]: the operator's certificates.
//!
//! All peer input is bounds-checked before use. A plain connection has no man-in-the-middle
//! protection after the handshake.

use leveret_host::net::TcpStream;

pub mod encryption;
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
pub mod weak_cookie;
mod yielding;

/// The read half of a connection.
pub type ReadHalf = Box<dyn tokio::io::AsyncRead + Send + Unpin>;

/// The write half of a connection.
pub type WriteHalf = Box<dyn tokio::io::AsyncWrite + Send + Unpin>;

/// Both halves of a connection.
pub type Stream = (ReadHalf, WriteHalf);

/// Splits a socket into its halves.
pub fn split(socket: impl Into<TcpStream>) -> Stream {
    match socket.into() {
        // These halves share no lock.
        TcpStream::Os(socket) => {
            let (read, write) = socket.into_split();
            (Box::new(read), Box::new(write))
        }
        simulated => {
            let (read, write) = tokio::io::split(simulated);
            (Box::new(read), Box::new(write))
        }
    }
}
