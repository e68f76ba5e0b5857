//! The settings of the scrubber.

/// How often and how fast a node verifies its stored data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrubSettings {
    /// Milliseconds from the end of one scrub to the start of the next. 0 turns periodic scrubs off.
    pub interval_ms: u64,
    /// The limit on the bytes that a scrub reads per second.
    pub bytes_per_second: u64,
}

impl Default for ScrubSettings {
    fn default() -> Self {
        ScrubSettings {
            interval_ms: 24 * 60 * 60 * 1000,
            bytes_per_second: 32 << 20,
        }
    }
}
