//! Interfaces between Leveret's own crates. They are not offered to programs, and can change in any
//! release.

pub use crate::budget::{Budget, Interruption, key_check_steps};
pub use crate::call_view::has_call_view;
pub use crate::codec::arguments::client_arguments;
pub use crate::codec::parameters::{
    ShovelId, imported_hash, is_reserved_parameter, kept_cluster_name, restore_marker,
    shovel_position, shovel_positions,
};
pub use crate::codec::restore_hold::RestoreHold;
pub use crate::command::{
    ChangeSession, Command, DelayChoices, NewExchange, NewQueue, QueueChoices,
};
pub use crate::compatibility::{Compatibility, QuorumRules, policy_fits};
pub use crate::defaults::default_commands;
pub use crate::definitions::{ImportPlan, ImportStep, plan_import};
pub use crate::delay::{belongs_to_exchange, own_queue_of};
pub use crate::history::{history_of, is_history_queue};
pub use crate::like::LikePattern;
pub use crate::limits::check_ending_queues;
pub use crate::model::PluginType;
pub use crate::ops::exchanges::LOG_EXCHANGE;
pub use crate::ops::policies::{check_policy_count, names_to_match};
pub use crate::ops::queues::declared_settings;
pub use crate::ops::unfinished::Unfinished;
pub use crate::pattern::variables::{fill_pattern, shares_wildcard};
pub use crate::paused_links::{LINK_IS_PAUSED, LinkId, paused_links};
pub use crate::pins::{PIN_EXCHANGE, is_pinned, pins_queues};
pub use crate::placement::moves::{
    Destination as MoveDestination, GroupHistory, MOVE_QUEUES_MAX, MoveChange, MoveObstacle, Moves,
    OpenMove, ReplicaChoice, Wish, can_start_move, destination, is_misplaced, recoveries,
    replica_count, requested_replicas,
};
pub use crate::placement::queue_count;
pub use crate::routing::Routing;
pub use crate::sql::{Operator, Scalar};
pub use crate::streams::{
    DeclareSuperStream, PARTITION_ORDER, SuperStream, partitions_of, stream_arguments, stream_name,
};
pub use crate::tasks::{ChangeTask, Task, task, tasks};
