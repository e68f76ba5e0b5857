//! The statistics of stuck dead letters.

use serde::{Deserialize, Serialize};

/// The dead letters or due messages of one queue that cannot enter their targets.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StuckReport {
    /// Their number.
    pub messages: u64,
    /// The latest obstacle, for an operator. Control characters are escaped.
    pub cause: String,
}

impl StuckReport {
    /// Creates a report.
    pub fn new(messages: u64, cause: String) -> StuckReport {
        StuckReport { messages, cause }
    }
}
