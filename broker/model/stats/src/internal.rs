//! Interfaces between Leveret's own crates. They are not offered to programs, and can change in any
//! release.

pub use crate::activity::{
    NodeTotals, PUBLISHERS_MAX, Publishes, PublishingConnection, QueueActivity, WaitReport,
};
pub use crate::connection::{ConnectionProfile, ConnectionStatus};
pub use crate::streams::{
    StreamConsumerReport, StreamEndpoint, StreamPublisherReport, StreamTrackingReport,
};
