//! A broker node: metadata, queues, resource limits and, in a cluster, membership and failover.
//!
//! A protocol crate serves each client through a [`session::ClientSession`], which works the same
//! on a standalone node and in a cluster.
//! This crate contains no client protocol and no HTTP.
//!
//! Each folder uses only the folders in later rows:
//!
//! | folder | job |
//! |---|---|
//! | `startup` | Opens the data directory, and starts a standalone node or a cluster member. |
//! | `wiring` | [`Node`] and `ClusterNode`, which build the parts. |
//! | `admin` | The operator's interface. |
//! | `membership` | Joining, leaving, placing replicas, draining and upgrading. |
//! | `maintenance` | The background threads: checkpoints, reclaim and alarms. |
//! | `recovery` | Journal replay, damaged data, and repair from peers. |
//! | `tools` | Backups, definitions, message tools and the event exchange. |
//! | `session` | Serves one client. |
//! | `metadata` | Orders and applies changes of virtual hosts, users, exchanges and queues. |
//! | `queues` | The queue groups, local or replicated. |
//! | `replicas` | The Raft groups, leases, leadership and failure detection. |
//! | `base` | Configuration, clocks, topology and alarms. |
//! | `clients` | The registry, outboxes and counters of open connections. |
//!
//! `compat` keeps the items of earlier releases, and may use every folder.
//!
//! A module `internal` and hidden methods added to a type after 0.5.0 are internal, and may change.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

pub mod admin;
mod base;
mod clients;
mod compat;
#[doc(hidden)]
pub mod internal;
mod maintenance;
#[doc(hidden)]
pub mod membership;
pub mod metadata;
mod queues;
mod recovery;
mod replicas;
pub mod session;
mod startup;
mod tools;
mod wiring;

// The public modules at their released paths. Other crates use these paths, not those of the folders.
pub use base::{data_dir, event_backlog as events, panic_scope, scheduler};
pub use clients::{outbox, pending_reply, traffic};
#[doc(inline)]
pub use membership::{formation, members, placement};
pub use metadata::link_tls;
pub use recovery::local_damage as damage;
pub use replicas::lease;
pub use session::{principal as auth, publisher};
pub use tools::{backup, messages};
pub use wiring::{cluster_node as cluster, trace};

pub use base::Base;
pub use base::admin_lock::{AdminGuard, AdminLock};
pub use base::alarms::{Alarms, Limits};
pub use base::blocking_wait::NoMajority;
pub use base::clock::{QueueTime, wall_ms};
pub use base::cluster_config::SetupError;
pub use base::readiness::Readiness;
pub use base::resources::allocator::{Allocator, release_thread_pages};
pub use base::resources::incoming::Reservation;
pub use base::resources::monitor::ResourceMonitor;
pub use base::serving_state::{Presence, STOPPED, ServingState};
pub use base::start_error::{StartError, StartReport};
pub use base::stop::Stop;
pub use base::topology::log::Metadata;
pub(crate) use base::{DISK_FULL, default_name};
pub use clients::connections::{ConnectionInfo, Connections, Traffic};
pub use clients::in_use::InUse;
pub use clients::reply_routes::{ReplyRoutes, Taken};
pub use clients::submission::{CommitPoint, Committed, Receipt, Submission};
pub use clients::traffic::channel::Route;
pub use clients::traffic::counters::{Counters, Counts};
pub use clients::traffic::exchange::{ExchangeFlow, ExchangeFlows};
pub use compat::config::{check_config, check_restrictions, worker_threads};
pub use compat::requests::AdminHandler;
#[doc(hidden)]
pub use compat::upper_layers::UpperLayers;
pub use leveret_cluster::GroupId;
pub use leveret_host::machine::{ProcessMemory, machine_memory_bytes, process_memory};
pub use leveret_queue::Settle;
pub use leveret_replication::blocking::run_blocking;
pub use leveret_replication::session::Refused;
pub use maintenance::Maintenance;
pub use maintenance::storage::Storage;
pub use membership::upgrade::{NEEDS_REVIEW, Upgrade, UpgradeError, set_build};
pub use metadata::MetadataLog;
pub use metadata::restrictions::{PasswordError, Rules};
pub use queues::Queues;
pub use queues::attributes::Attributes;
pub use queues::dedup::DuplicateChecks;
pub use queues::delayed::Delayed;
pub use queues::follow_up::FollowUp;
pub use queues::local::{QueueGroup, Submitted};
pub use queues::reports::QueueReports;
pub use queues::route_entries::{EntrySink, enqueue_route, groups_of};
pub use queues::subscription::Subscription;
pub use queues::transaction::Transaction;
pub use queues::vhost_bytes::VhostBytes;
pub use session::in_flight::InFlightBudget;
pub use session::peers::OwnerStatus;
pub use session::publisher::Publisher;
pub use startup::config_check::DefinitionsTrial;
pub use startup::member::Member;
pub use startup::unused::is_unused_store;
pub use tools::backup::Backup;
pub use tools::definitions::{Definitions, ImportError, Imported};
pub use tools::event_exchange::EventExchange;
pub use wiring::node::Node;
pub use wiring::node::admin_handler::external_commands;
