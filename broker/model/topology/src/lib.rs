//! The metadata state machine: the equivalent of RabbitMQ's metadata store, and the routing tables
//! derived from it.
//!
//! [`Topology`] is the state. [`Command::apply`] applies a command to it and returns an [`Outcome`],
//! which lists the changes that the caller must act on. Every node applies all commands in the same
//! order. A connection validates an operation with the `check_` methods before it proposes the
//! command, and applying it repeats the checks whose result may have changed. [`Topology::route`]
//! finds a message's queues.
//!
//! Invariants:
//! - Nodes that applied the same commands have equal states and equal
//!   [snapshots](Topology::snapshot).
//! - The crate uses no I/O, clock or random source. Commands carry times, salts and placement.
//! - A refused command changes nothing.
//! - Reply texts for AMQP clients match RabbitMQ's.
//!
//! Messages and consumers belong to the queue state machine. The caller counts open connections for
//! the limit checks, and handles direct reply-to.

#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod access;
mod budget;
mod codec;
mod command;
mod compatibility;
mod dedup;
mod defaults;
mod definitions;
mod delay;
mod dispatch;
mod durability;
mod expectation;
mod history;
mod incoming;
pub mod json_input;
mod like;
mod limits;
mod lookup;
mod model;
mod ops;
mod outcome;
mod pattern;
mod paused_links;
mod pins;
mod placement;
mod policy;
mod refusal;
mod registry;
mod routing;
pub mod setting;
mod share;
mod snapshot;
mod sql;
mod state;
mod stored;
mod streams;
mod tasks;
mod term;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
pub mod wording;

pub use access::{
    AccessChange, AccessRequest, Actor, ExternalPermissions, HashingAlgorithm, INTERNAL_USER,
    PasswordHash, Permission, SALT_SIZE, TopicPermissions, User, UserLimits, UserPermissions,
};
pub use budget::{Budget, Interruption};
pub use codec::DecodeError;
pub use codec::parameters::{ShovelId, is_reserved_parameter};
pub(crate) use codec::restore_hold::is_restore_policy;
pub use codec::restore_hold::{HOLD_POLICY, RestoreHold};
pub use command::payloads::*;
pub use command::{ChangeSession, Command, DelayChoices, QueueChoices};
pub use compatibility::{Compatibility, QuorumRules};
pub use dedup::{DedupBy, DedupRule};
pub use defaults::{DEFAULT_PASSWORD, DefaultContent, GUEST};
pub use definitions::{
    DefinitionsError, Exported, ImportOptions, ImportPlan, ImportStep, OMITTED_FIELD,
    RABBITMQ_4_VERSION, RABBITMQ_VERSION, Sections, arguments_from_json, arguments_to_json,
    hide_passwords, keep_passwords, loses_password, needs_password, table_from_json,
};
pub use delay::{DELAY_HEADER, DelayedRetry, belongs_to_exchange, delay_ms};
pub use dispatch::{Dispatch, MessageKey, TimeoutAction};
pub use expectation::{Expectation, Replaceable};
pub use history::is_history_queue;
pub use like::LikePattern;
pub use limits::VhostLimits;
pub use model::{
    Arguments, Author, Binding, BindingId, DeadLetterStrategy, Destination, EffectiveQueueSettings,
    ExchangeInfo, ExchangePlugin, ExchangeType, ForgottenNode, Formed, HaMode, Key, Name, NodeInfo,
    NodeState, Overflow, OwnerId, QueueInfo, QueueType, Resource, ResourceKind, is_lasting,
    strip_cr_lf,
};
pub use ops::arguments::{check_consume_arguments, check_consumer_of, takes_queue_argument};
pub use ops::exchanges::{EVENT_EXCHANGE, LOG_EXCHANGE, check_not_default};
pub use ops::queues::{check_exclusive_access, in_use, not_empty};
pub use ops::unfinished::Unfinished;
pub use outcome::{BindingChange, Outcome, QueueChange};
pub use pattern::variables::{fill_pattern, shares_wildcard};
pub use pattern::{Pattern, PatternError, check_pattern, compile_pattern};
pub use paused_links::{LINK_IS_PAUSED, LinkId};
pub use pins::PIN_EXCHANGE;
pub use placement::moves::{
    Destination as MoveDestination, GroupHistory, MOVE_QUEUES_MAX, MoveChange, MoveObstacle,
    MovePlan, MoveTarget, Moves, OpenMove, Outlook, ReplicaChoice, SHARING_QUEUES_MAX, Wish,
};
pub use placement::{
    ADMISSIONS_MAX, Given, InitialMember, MemberRules, NodePlacement, PLACED_DURABLE,
    PLACED_TRANSIENT, PlacedGroup, PlacedReplica, PlacementChange, ReplicaClass, ReplicaRequest,
    ReplicaState,
};
pub use policy::{ApplyTo, Policy, QueueClass, parse_max_age, policy_keys};
pub use refusal::{Refusal, RefusalCause};
pub use routing::{
    HopLimit, MessageAttributes, NoAttributes, Publication, RECEIVED_FROM, Routing, has_visited,
};
pub use share::Tenant;
pub use snapshot::{FrozenTopology, SnapshotError};
pub use sql::{Operator, Scalar};
pub use state::{Topology, VHost};
pub use stored::{
    RetainedLimits, SESSION_BYTES_MAX, SessionChange, StoredMessage, StoredSession, StoredState,
    Will,
};
pub use streams::{
    DeclareSuperStream, PARTITION_ORDER, SuperStream, stream_arguments, stream_name,
};
pub use tasks::{ChangeTask, Task};

/// The reason with which a connection is closed when another one claims its stored session.
pub const SESSION_TAKEN_OVER: &str = "another connection has taken over the client id";

/// The reply text with which a mover gets a message back from an exchange without bindings.
pub const NO_BINDINGS: &str = "NO_ROUTE - the exchange has no bindings";
