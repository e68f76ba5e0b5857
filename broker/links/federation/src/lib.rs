//! Exchange and queue federation, with RabbitMQ's parameters, policies, headers and wire behaviour.
//!
//! A *link* fetches messages from one *upstream* broker for one exchange or queue of this broker,
//! the *downstream*. It is an AMQP client of both, and moves messages with the shovel's
//! [`Transfer`](leveret_transfer::Transfer). Links store nothing: they are derived from
//! the metadata, so any node can take one over.
//!
//! - `upstream` and `plan` derive the links from parameters and policies.
//! - `supervisor` runs the links that are assigned to this node.
//! - `link` reconnects one link; `exchange` and `queue` drive its connections.
//! - `headers` records each hop in the message.
//! - `status` lists and restarts the links of all nodes.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

mod exchange;
mod headers;
mod link;
mod plan;
mod queue;
mod status;
mod supervisor;
mod upstream;

pub use status::{HANDLERS, all_drops, all_links, local_links, restart_link};
pub use supervisor::supervise;
