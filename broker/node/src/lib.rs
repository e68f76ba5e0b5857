//! A broker node: metadata, queues, resource limits and, in a cluster, membership and failover.
//!
//! Protocol crates call [`Node`]. This crate knows no client protocol and no HTTP.

#![forbid(unsafe_code)]

pub mod admin;
mod admin_lock;
mod attributes;
pub mod auth;
mod clock;
pub mod cluster;
mod compat;
mod connections;
mod extensions;
mod in_flight;
mod in_use;
pub mod membership;
pub mod metadata;
mod node;
mod open;
pub mod outbox;
pub mod panic_scope;
pub mod pending_reply;
mod queues;
mod reply_routes;
mod resources;
mod serving_state;
pub mod trace;
pub mod traffic;

pub use admin_lock::{AdminGuard, AdminLock};
pub use attributes::Attributes;
pub use connections::{ConnectionInfo, Connections, Traffic};
pub use in_flight::InFlightBudget;
pub use in_use::InUse;
pub use metadata::Metadata;
pub(crate) use metadata::lives_up;
pub(crate) use node::NO_ROOM;
pub use node::{Node, Stop};
pub(crate) use open::default_name;
pub use open::{Imported, StartError, StartReport};
pub use queues::Route;
pub use queues::local::{After, QueueGroup, Submitted};
pub use queues::transaction::{Committed, Transaction};
pub use reply_routes::{ReplyRoutes, Taken};
pub use resources::alarms::{Alarms, Limits};
pub use resources::maintenance::{
    Maintenance, ProcessMemory, machine_memory_bytes, process_memory,
};
pub use serving_state::STOPPED;
pub use serving_state::{Presence, ServingState};
pub use traffic::counters::{Counters, Counts};
pub use traffic::exchange::{ExchangeFlow, ExchangeFlows};
