//! Drives client connections over sockets, WebSockets and in-process pipes.
//!
//! One task serves each connection, whatever its protocol. [`accept`] and [`dial`] are not generic,
//! so the tasks are compiled here, with this crate's optimisation level.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

mod in_process;
mod probe;
mod protocols;
mod task;
mod websocket;

pub use in_process::dial;
pub use protocols::{accept, serve_stream};
