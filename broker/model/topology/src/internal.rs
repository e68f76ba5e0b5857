//! Interfaces between Leveret's own crates. They are not offered to programs, and can change in any
//! release.

pub use crate::budget::{Budget, Interruption};
pub use crate::codec::parameters::{ShovelId, is_reserved_parameter};
pub use crate::codec::restore_hold::RestoreHold;
pub use crate::command::{
    ChangeSession, Command, DelayChoices, NewExchange, NewQueue, QueueChoices,
};
pub use crate::compatibility::{Compatibility, QuorumRules};
pub use crate::definitions::{ImportPlan, ImportStep, plan_import};
pub use crate::delay::belongs_to_exchange;
pub use crate::history::is_history_queue;
pub use crate::like::LikePattern;
pub use crate::model::PluginType;
pub use crate::ops::exchanges::LOG_EXCHANGE;
pub use crate::ops::unfinished::Unfinished;
pub use crate::pattern::variables::{fill_pattern, shares_wildcard};
pub use crate::paused_links::{LINK_IS_PAUSED, LinkId};
pub use crate::pins::PIN_EXCHANGE;
pub use crate::placement::moves::{
    Destination as MoveDestination, GroupHistory, MOVE_QUEUES_MAX, MoveChange, MoveObstacle,
    MovePlan, MoveTarget, Moves, OpenMove, ReplicaChoice, SHARING_QUEUES_MAX, Wish,
};
pub use crate::routing::Routing;
pub use crate::sql::{Operator, Scalar};
pub use crate::streams::{
    DeclareSuperStream, PARTITION_ORDER, SuperStream, stream_arguments, stream_name,
};
pub use crate::tasks::{ChangeTask, Task};

/// The table of queue arguments and policy keys.
pub mod setting {
    pub use crate::setting::*;
}
