//! Features for operators that work on queues and metadata: backups, imports of definitions, the
//! message tools, the view of calls and the event exchange.
//!
//! This folder may use `session` and the later rows of the table in `lib.rs`.

pub mod backup;
pub(crate) mod calls;
pub(crate) mod definitions;
pub(crate) mod event_exchange;
pub mod messages;
