//! Interfaces between Leveret's own crates. They are not offered to programs, and may change in any
//! release.

pub use crate::admin::dry_run::{DryRun, Extent, QueueLoss};
pub use crate::admin::moves::{PlannedMove, QueueMoves};
pub use crate::admin::policy_preview::PolicyPreview;
pub use crate::admin::queues::check_delete;
pub use crate::admin::redundancy::MirrorReport;
pub use crate::base::cluster_config::listener::inter_node_address;
pub use crate::base::cluster_config::port_between_nodes;
pub use crate::base::scaling::worker_threads;
pub use crate::base::serving_state::DRAINED;
pub use crate::clients::connections::service_of;
pub use crate::clients::connections::streams::{
    ListedPublisher, ListedSubscription, StreamClients,
};
pub use crate::membership::drain::StopClearance;
pub use crate::membership::formation::discovery::pods::pod_names;
pub use crate::membership::formation::discovery::registration::Registration;
pub use crate::membership::formation::discovery::{discovers_as_member, wait_as_first_pod};
pub use crate::membership::formation::grow::finish_conversion;
pub use crate::membership::formation::listener::wait_before_first_start;
pub use crate::metadata::restrictions::check_restrictions;
pub use crate::queues::amended::count_headers;
pub use crate::queues::reports::activity::ActivityReports;
pub use crate::queues::reports::contents::{QueueCensus, QueueCounts};
pub use crate::queues::reports::selected::ChangedViews;
pub use crate::replicas::group_majorities::risk::name_queues;
pub use crate::replicas::rpc::{AdminRequest, NodeQuery};
pub use crate::session::originals::fit_properties;
pub use crate::session::renewal::RenewalError;
pub use crate::session::stream_access::MetadataView;
pub use crate::startup::config_check::check_config;
pub use crate::startup::listed::open_listed;
pub use crate::startup::markers::{apply_join_file, may_be_member};
pub use crate::startup::member::open_member;
pub use crate::startup::start_standalone;
pub use crate::tools::backup::stream_import::{ImportError, StreamImport};
pub use crate::tools::calls::Calls;
pub use crate::tools::event_exchange::LogSink;
pub use crate::wiring::node::admin_handler::RequestHandler;

/// Publishers, readers, consumer groups and stored offsets of streams.
pub mod streams {
    pub use leveret_queue::internal::{GroupRole, StreamStats, StreamTracking};

    pub use crate::queues::streams::{StreamAdmin, StreamError};
    pub use crate::session::channel::streams::OffsetSpec;
    pub use crate::session::channel::streams::member::GroupMember;
    pub use crate::session::channel::streams::publisher::{StreamPublisher, StreamRecord};
    pub use crate::session::channel::streams::reader::{StreamMessage, StreamReader};
    pub use crate::session::channel::streams::suspended::SuspendedRequest;
    pub use crate::session::stream_addresses::{StreamAddress, StreamLocator, StreamNodes};
}
