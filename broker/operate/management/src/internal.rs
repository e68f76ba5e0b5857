//! Interfaces between Leveret's own crates. They are not offered to programs, and can change in any
//! release.

pub use crate::activity::ActivitySource;
pub use crate::api::{
    CommandSink, CommandStream, ConnectionSource, NeededNodes, set_activity_source,
    set_call_source, set_command_sink, set_command_stream, set_connection_source, set_needed_nodes,
    set_queue_source, set_stream_source, stop_api,
};
pub use crate::call_source::CallSource;
pub use crate::handlers::ctl::VISIBLE_VHOSTS;
pub use crate::handlers::health::queue_at_risk;
pub use crate::handlers::vhosts::vhost_state;
pub use crate::operations::parameters::parameters_of;
pub use crate::operations::permissions::{PermissionKind, PermissionsHandle};
pub use crate::operations::policies::policies_of;
pub use crate::operations::replicas::{check_membership, grows_only_even};
pub use crate::operations::super_streams::Partitioning;
pub use crate::operations::users::UserHandle;
pub use crate::operations::vhosts::{VhostChange, VhostHandle};
pub use crate::operations::{Backend, OperationError, Operations, named_limits};
pub use crate::queue_source::{Cursors, GroupChanges, QueueRow, QueueSource, SampledFigures};
pub use crate::stream_source::StreamSource;

/// Lets the pages of other origins use an API.
pub fn with_cors(
    mut http: crate::Http,
    cors: &leveret_config::internal::CorsSettings,
) -> crate::Http {
    http.cors = cors.clone().into();
    http
}
