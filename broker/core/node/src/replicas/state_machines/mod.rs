//! The state machines that `leveret-cluster` drives with committed entries and snapshots.

mod metadata;
mod queue;

pub(crate) use metadata::NumberedCommand;
pub use metadata::{MetadataHost, MetadataMachine};
pub use queue::QueueMachine;
