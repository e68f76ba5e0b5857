//! Interfaces between Leveret's own crates. They are not offered to programs, and may change in any
//! release.

pub use crate::admin::dry_run::{DryRun, Extent, QueueLoss};
pub use crate::admin::leaders::{hand_over_leadership, keep_leadership};
pub use crate::admin::moves::{PlannedMove, QueueMoves};
pub use crate::admin::peers::PeerCalls;
pub use crate::admin::queues::check_delete;
pub use crate::admin::redundancy::{
    MirrorReport, await_stop_risk, check_mirrors, needed_nodes, synchronise,
};
pub use crate::admin::serving::prepare_stop;
pub use crate::base::Configured;
pub use crate::base::cluster_config::port_between_nodes;
pub use crate::base::readiness::StartObstacles;
pub use crate::base::scaling::worker_threads;
pub use crate::base::stop::cancel_blocked_threads;
pub use crate::clients::connections::service_of;
pub use crate::clients::connections::streams::{
    ListedPublisher, ListedSubscription, StreamClients,
};
pub use crate::membership::drain::StopClearance;
pub use crate::membership::formation::grow::finish_conversion;
pub use crate::membership::formation::listener::wait_before_first_start;
pub use crate::metadata::restrictions::check_restrictions;
pub use crate::metadata::submit::SubmitCommands;
pub use crate::queues::amended::count_headers;
pub use crate::queues::dead_letter::finish_dead_letters;
pub use crate::queues::reports::activity::ActivityReports;
pub use crate::queues::reports::contents::{QueueCensus, QueueCounts};
pub use crate::queues::reports::selected::{ChangedViews, changed_views, queue_rows};
pub use crate::replicas::group_majorities::risk::name_queues;
pub use crate::replicas::rpc::{AdminRequest, NodeQuery};
pub use crate::session::access::{bound_arguments, name_dynamic_queue};
pub use crate::session::channel::late::LateResponses;
pub use crate::session::channel::reply_to::subscribe_reply_queue;
pub use crate::session::driver::vhost_block::MaxBytesBlock;
pub use crate::session::full_queues::full_queue_names;
pub use crate::session::originals::{deliver_originals, fit_properties, stores_all_originals};
pub use crate::session::renewal::{RenewalError, log_in_again};
pub use crate::session::returns::OrderedReturns;
pub use crate::session::sasl::sasl_credentials;
pub use crate::session::stream_access::{MetadataView, StreamAccess};
pub use crate::session::stream_listing::{
    count_stream_error, list_stream_publisher, list_stream_subscription,
};
pub use crate::startup::config_check::{check_config, source_mode, try_definitions};
pub use crate::startup::listed::open_listed;
pub use crate::startup::markers::{apply_join_file, may_be_member};
pub use crate::startup::member::open_member;
pub use crate::startup::start_standalone;
pub use crate::tools::backup::fill::RestoreQueues;
pub use crate::tools::backup::stream_import::{ImportError, StreamImport};
pub use crate::tools::calls::Calls;
pub use crate::tools::definitions::import_if_changed;
pub use crate::tools::event_exchange::{LogSink, log_sink};
pub use crate::tools::messages::resume::resume_jobs;
pub use crate::wiring::node::admin_handler::{RequestHandler, set_request_handler};
pub use crate::wiring::node::calls_of;
pub use crate::wiring::node::queries::{answer_message_tools, answer_node_query};

/// Publishers, readers, consumer groups and stored offsets of streams.
pub mod streams {
    pub use leveret_queue::internal::{GroupRole, StreamStats, StreamTracking};

    pub use crate::queues::partitions::place_partition;
    pub use crate::queues::replay_blocks::{
        BlockChunk, BlockEncoder, BlockMessages, StreamMessage,
    };
    pub use crate::queues::streams::{StreamAdmin, StreamError};
    pub use crate::session::channel::streams::OffsetSpec;
    pub use crate::session::channel::streams::member::GroupMember;
    pub use crate::session::channel::streams::publisher::{StreamPublisher, StreamRecord};
    pub use crate::session::channel::streams::reader::StreamReader;
    pub use crate::session::channel::streams::tracking::{
        publisher_sequence, resolve_offset, store_offset, stored_offset, stream_stats,
    };
}
