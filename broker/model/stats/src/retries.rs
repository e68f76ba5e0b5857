//! The statistics of delayed retry.

/// The messages of one queue that wait for a delayed retry.
#[derive(Debug, Clone, Copy)]
pub struct RetryReport {
    /// Their number.
    pub messages: u64,
    /// When the first is due, in milliseconds since the Unix epoch.
    pub next_ms: u64,
    /// When the last is due.
    pub last_ms: u64,
}
