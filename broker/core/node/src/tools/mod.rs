//! Features for operators that work on queues and metadata: backups, imports of definitions, the
//! message tools and the event exchange.
//!
//! This group uses `session` and the groups below it.

pub mod backup;
pub(crate) mod definitions;
pub(crate) mod event_exchange;
pub mod messages;
