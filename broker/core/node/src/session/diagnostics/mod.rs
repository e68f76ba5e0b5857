//! What a session reports to logs, events, statistics, traces and `doctor`.

pub(super) mod calls;
pub(super) mod endings;
pub(super) mod events;
pub(super) mod refusals;
pub(super) mod snapshot;
pub(super) mod statistics;
