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
//! | `base` | Config, clocks, topology and alarms. |
//! | `clients` | The registry, outboxes and counters of open connections. |

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

pub mod admin;
mod base;
mod clients;
mod maintenance;
mod membership;
mod metadata;
mod queues;
mod recovery;
mod replicas;
pub mod session;
mod startup;
mod tools;
mod wiring;

pub use admin::moves::{PlannedMove, QueueMoves};
pub use admin::plan::Requester;
pub use admin::plan::nodes::DryRun;
pub use admin::queues::check_delete;
pub use admin::redundancy::MirrorReport;
pub use base::Base;
pub use base::admin_lock::{AdminGuard, AdminLock};
pub use base::alarms::{Alarms, Limits};
pub use base::blocking_wait::NoMajority;
pub use base::clock::{QueueTime, wall_ms};
pub use base::cluster_config::listener::inter_node_address;
pub use base::cluster_config::{SetupError, cookie_weakness, port_between_nodes};
pub use base::readiness::Readiness;
pub use base::resources::allocator::{Allocator, release_thread_pages};
pub use base::resources::incoming::Reservation;
pub use base::resources::monitor::ResourceMonitor;
pub use base::scaling::worker_threads;
pub use base::serving_state::{DRAINED, Presence, STOPPED, ServingState};
pub use base::start_error::{StartError, StartReport};
pub use base::stop::Stop;
pub use base::topology::log::Metadata;
pub use base::{data_dir, event_backlog, panic_scope, scheduler};
pub use clients::connections::streams::{ListedPublisher, ListedSubscription, StreamClients};
pub use clients::connections::{ConnectionInfo, Connections, Traffic, listener_of};
pub use clients::in_use::InUse;
pub(crate) use clients::reply_routes::ReplyRoutes;
pub use clients::reply_routes::Taken;
pub use clients::submission::{CommitPoint, Committed, Receipt, Submission};
pub use clients::traffic::counters::{Counters, Counts};
pub use clients::traffic::exchange::{ExchangeFlow, ExchangeFlows};
pub use clients::{outbox, pending_reply, traffic};
pub use maintenance::Maintenance;
pub use maintenance::storage::Storage;
pub use membership::drain::StopClearance;
pub use membership::formation::discovery::pods::pod_names;
pub use membership::formation::discovery::registration::Registration;
pub use membership::formation::discovery::{discovers_as_member, wait_as_first_pod};
pub use membership::formation::grow::finish_conversion;
pub use membership::formation::listener::wait_before_first_start;
pub use membership::upgrade::migration::{NEEDS_REVIEW, check_peers};
pub use membership::upgrade::{Upgrade, UpgradeError, set_build};
pub use membership::{formation, members, placement};
pub use metadata::MetadataLog;
pub use metadata::link_tls;
pub use metadata::restrictions::{PasswordError, Rules, check_restrictions};
pub use queues::Queues;
pub use queues::amended::count_headers;
pub use queues::attributes::Attributes;
pub use queues::dedup::DuplicateChecks;
pub(crate) use queues::delayed::Delayed;
pub use queues::follow_up::FollowUp;
pub use queues::local::QueueGroup;
pub use queues::reports::QueueReports;
pub use queues::reports::activity::ActivityReports;
pub use queues::reports::contents::{QueueCensus, QueueCounts};
pub use queues::reports::selected::ChangedViews;
pub(crate) use queues::route_entries::{EntrySink, enqueue_route, groups_of};
pub use queues::subscription::Subscription;
pub use queues::transaction::{CommitPause, Transaction, WaitingParts};
pub use queues::vhost_bytes::VhostBytes;
pub use queues::x_death::Dying;
pub use recovery::local_damage;
pub use replicas::group_majorities::risk::name_queues;
pub use replicas::rpc::query;
pub use session::consume::originals::fit_properties;
pub use session::flow::in_flight::InFlightBudget;
pub use session::login::renewal::RenewalError;
pub use startup::config_check::{DefinitionsTrial, check_config};
pub use startup::listed::open_listed;
pub use startup::markers::{apply_join_file, may_be_member};
pub use startup::member::{Member, open_member};
pub use startup::start_standalone;
pub use startup::unused::is_unused_store;
pub use tools::backup::stream_import::{StreamImport, StreamImportError};
pub use tools::calls::Calls;
pub use tools::definitions::{Definitions, ImportError, Imported, announce_default_password};
pub use tools::event_exchange::{EventExchange, LogSink};
pub use tools::{backup, messages};
pub use wiring::node::Node;
pub use wiring::node::admin_handler::{AdminHandler, RunCommand, external_commands};
pub use wiring::node::query_table;
pub use wiring::node::reconfigure::Reconfiguration;
pub use wiring::{cluster_node, trace};

pub(crate) use base::{DISK_FULL, default_name};
pub(crate) use clients::traffic::channel::Route;
pub(crate) use tools::backup::Backup;

/// Publishers, readers, consumer groups and stored offsets of streams.
pub mod streams {
    pub use crate::queues::streams::{StreamAdmin, StreamError};
    pub use crate::session::streams::OffsetSpec;
    pub use crate::session::streams::addresses::{StreamAddress, StreamLocator, StreamNodes};
    pub use crate::session::streams::member::GroupMember;
    pub use crate::session::streams::metadata::{
        MetadataView, declare_partition, declare_super_stream, read_metadata,
    };
    pub use crate::session::streams::monitor::StreamMonitor;
    pub use crate::session::streams::publisher::StreamPublisher;
    pub use crate::session::streams::reader::{StreamMessage, StreamReader};
    pub use crate::session::streams::suspended::SuspendedRequest;
    pub use crate::session::streams::tracking::{
        publisher_sequence, resolve_offset, store_offset, stored_offset, stream_stats,
    };
}
