//! Drives client connections over sockets and in-process pipes.

pub(crate) mod admission;
mod in_process;
pub(crate) mod optional;
mod protocols;
mod task;
mod websocket;

pub use in_process::dial;
pub(crate) use protocols::serve;
pub use protocols::serve_stream;
