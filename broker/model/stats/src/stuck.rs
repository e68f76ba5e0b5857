//! The statistics of stuck dead letters.

use serde::{Deserialize, Serialize};

/// The dead letters or due messages of one queue that cannot enter their targets.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StuckReport {
    /// Their number.
    pub messages: u64,
    /// The obstacle of most of them, for an operator. Control characters are escaped.
    pub cause: String,
}
