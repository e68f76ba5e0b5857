//! A broker node: metadata, queues, resource limits and, in a cluster, membership and failover.
//!
//! A protocol crate publishes through a [`Publisher`], consumes through a [`Subscription`] and
//! calls [`Node`] for everything else. These work the same on a standalone node and in a cluster.
//! This crate contains no client protocol and no HTTP.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

pub mod accounts;
pub mod admin;
mod admin_lock;
mod alarms;
mod attributes;
pub mod audit;
pub mod auth;
pub mod backup;
mod base;
mod clock;
pub mod cluster;
mod cluster_id;
mod compat;
mod config_check;
mod connections;
pub mod damage;
mod dedup;
pub mod events;
mod extensions;
mod in_flight;
mod in_use;
pub mod lease;
pub mod link_tls;
mod machines;
pub mod membership;
pub mod metadata;
mod node;
pub mod outbox;
pub mod panic_scope;
mod peers;
pub mod pending_reply;
pub mod placement;
pub mod publisher;
mod queues;
mod random;
mod readiness;
mod recovery;
mod reply_routes;
mod resources;
mod restrictions;
mod routing;
mod serving_state;
mod start_error;
mod startup;
mod stop;
mod submission;
mod subscription;
mod topology;
pub mod trace;
pub mod traffic;
mod upgrade;

pub use admin_lock::{AdminGuard, AdminLock};
pub use alarms::{Alarms, Limits};
pub use attributes::Attributes;
pub use base::Base;
pub(crate) use base::DISK_FULL;
pub use clock::{QueueTime, wall_ms};
pub use config_check::check_config;
pub use connections::{ConnectionInfo, Connections, Traffic};
pub use dedup::DuplicateChecks;
pub use in_flight::InFlightBudget;
pub use in_use::InUse;
pub use leveret_cluster::GroupId;
pub use leveret_host::machine::{ProcessMemory, machine_memory_bytes, process_memory};
pub use leveret_queue::Settle;
pub use leveret_replication::blocking::run_blocking;
pub use leveret_replication::session::Refused;
pub use node::Node;
pub use peers::OwnerStatus;
pub use publisher::Publisher;
pub use queues::dead_letter::stuck::{stuck_reports, stuck_reports_everywhere};
pub use queues::delayed::Delayed;
pub use queues::follow_up::FollowUp;
pub use queues::local::{QueueGroup, Submitted};
pub use queues::route_entries::{EntrySink, enqueue_route, groups_of};
pub use queues::transaction::Transaction;
pub use readiness::Readiness;
pub use reply_routes::{ReplyRoutes, Taken};
pub use resources::allocator::{Allocator, release_thread_pages};
pub use resources::incoming::Reservation;
pub use resources::maintenance::Maintenance;
pub use restrictions::check_restrictions;
pub use routing::Route;
pub use serving_state::{Presence, STOPPED, ServingState};
pub use start_error::{StartError, StartReport};
pub(crate) use startup::default_name;
pub use startup::definitions::Imported;
pub use stop::Stop;
pub use submission::{CommitPoint, Committed, Receipt, Submission};
pub use subscription::Subscription;
pub(crate) use topology::lives_up;
pub use topology::log::Metadata;
pub use traffic::counters::{Counters, Counts};
pub use traffic::exchange::{ExchangeFlow, ExchangeFlows};
pub use upgrade::{NEEDS_REVIEW, set_build};
