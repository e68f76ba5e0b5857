//! The state machines that `leveret-cluster` drives with committed entries and snapshots.

mod metadata;
mod queue;

pub(crate) use metadata::NumberedCommand;
pub(crate) use metadata::{MetadataHost, MetadataMachine};
pub(crate) use queue::QueueMachine;
