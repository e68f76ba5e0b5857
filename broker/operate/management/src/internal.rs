//! Interfaces between Leveret's own crates. They are not offered to programs, and can change in any
//! release.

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
pub use crate::queue_figures::{Cursors, GroupChanges, QueueRow, SampledFigures};
pub use crate::recent_log::{LogLine, LogQuery, Severity};
pub use crate::subjects::{
    Calls, Cluster, Commands, Connections, Links, LocalNode, Messages, Metadata, Queues, Security,
    Settings, Streams, Traffic,
};
