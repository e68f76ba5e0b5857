//! The limits of connections and messages, and those of memory and disk.

use crate::macros::settings;

settings! {
    /// Negotiated limits and other bounds.
    #[derive(Eq)]
    struct LimitsConfig {
        /// Proposed heartbeat interval in seconds; 0 is none.
        pub heartbeat_s: u16 = 60,
        /// Largest frame in bytes, its 8 bytes of envelope included; 0 is unlimited.
        pub frame_max: u32 = 131_072,
        /// Largest frame before tuning, in bytes.
        pub initial_frame_max: u32 = 4096,
        /// Channels of a connection; 0 is the protocol's 65535.
        pub channel_max: u16 = 2047,
        /// Largest body of a message in bytes.
        pub max_message_size: u64 = 134_217_728,
        /// The most uncommitted publishes of one channel.
        pub transaction_messages_max: Option<u64>,
    }

    /// When publishers are blocked, and when bodies leave memory.
    struct ResourcesConfig {
        /// Resident memory of the process at which publishers are blocked.
        pub memory_high_watermark: Limit = Limit::Relative(0.4),
        /// The share of the watermark that message bodies may take before they are only kept on
        /// disk.
        pub memory_paging_ratio: f64 = 0.5,
        /// The memory budget in bytes; `None` is the watermark times the paging ratio.
        pub memory_budget_bytes: Option<u64>,
        /// Overrides the detected memory of the machine, in bytes.
        pub total_memory_bytes: Option<u64>,
        /// Poll interval of the alarms, in milliseconds.
        pub monitor_interval_ms: u64 = 2_500,
        /// Free disk space under which publishers are blocked.
        pub disk_free_limit: Limit = Limit::Absolute(50_000_000),
    }
}

impl ResourcesConfig {
    /// Bytes of bodies to keep in memory, on a machine with `memory_bytes`.
    pub fn memory_budget(&self, memory_bytes: u64) -> u64 {
        self.memory_budget_bytes.unwrap_or_else(|| {
            let watermark = self.memory_high_watermark.bytes(memory_bytes);
            Limit::Relative(self.memory_paging_ratio).bytes(watermark)
        })
    }
}

/// A limit in bytes, or relative to the machine's memory.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Limit {
    /// Times the machine's memory.
    Relative(f64),
    /// Bytes.
    Absolute(u64),
}

impl Limit {
    /// The limit in bytes on a machine (or in a control group) with `memory_bytes` of memory.
    pub fn bytes(self, memory_bytes: u64) -> u64 {
        match self {
            Self::Absolute(bytes) => bytes,
            // A float cast saturates, so any checked ratio gives a number.
            Self::Relative(ratio) => (memory_bytes as f64 * ratio) as u64,
        }
    }
}
