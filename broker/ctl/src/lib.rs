//! `leveret ctl`: the operator's command line of a running node, and the node's side of it.
//!
//! The verbs, flags, output and exit codes are rabbitmqctl's (RabbitMQ 3.10), so that what calls it can call this. The
//! client ([`client`]) reads the command line, checks it against the table of verbs, and sends one line of JSON over
//! the Unix socket `ctl.sock` in the data directory; the node ([`CtlServer`]) answers with one line ([`protocol`]).
//! Whoever may open the socket may do everything: it belongs to the user that runs the node, mode 0600, and the peer's
//! identity is checked besides.
//!
//! Invariants: a change is answered when it is durable; a request is at most [`protocol::REQUEST_BYTES_MAX`] long; nothing of
//! a request is logged but its verb, since arguments may be passwords.
//!
//! The binary is also each of RabbitMQ's command line tools, when it is called by its name ([`Tool`]). A command that names another node of
//! the cluster (`-n`) is passed on by the node whose socket it came over (`elsewhere`). A node on another machine is asked over its HTTP API
//! (`remote`), by whoever has a name and password there, or over the port between nodes, by whoever has the cookie (`distant`).
//!
//! Deliberately absent: `eval`, Erlang distribution, configuration encryption (`encode`, `decode`).

#![forbid(unsafe_code)]

mod args;
mod banner;
pub mod client;
pub mod columns;
pub mod dial;
mod distant;
pub mod environment;
pub mod format;
mod log_stream;
pub mod offline;
pub mod protocol;
mod remote;
mod report;
pub mod thresholds;
mod tools;
mod trace;
mod valid;
pub mod verbs;
mod wait;

pub use dial::DATA_VARIABLE;
pub use offline::salt;
pub use tools::Tool;
