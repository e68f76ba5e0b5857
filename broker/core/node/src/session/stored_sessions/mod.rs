//! MQTT's stored sessions, wills and retained messages.

pub(super) mod claim;
mod overdue;
pub(super) mod pauses;
mod reaper;
pub(super) mod subscriptions;
pub(super) mod wills;
