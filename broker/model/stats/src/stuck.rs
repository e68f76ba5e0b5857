//! The statistics of stuck dead letters.

use serde::{Deserialize, Serialize};

/// The dead letters or due messages of one queue that cannot enter their targets.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StuckReport {
    /// Their number.
    pub messages: u64,
    /// The latest obstacle, for an operator. Control characters are escaped.
    pub cause: String,
    /// The stored size of those that give way before they fill the disk.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub expendable_bytes: u64,
}

fn is_zero(value: &u64) -> bool {
    *value == 0
}
