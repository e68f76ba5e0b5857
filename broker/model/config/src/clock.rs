//! How long a node distrusts the host's clock after a reboot.

use crate::Config;
use crate::restrictions::Draft;

/// The value of `leveret.clock_settle_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SettleMs(pub(crate) u64);

impl Default for SettleMs {
    fn default() -> Self {
        SettleMs(60_000)
    }
}

impl Config {
    /// How long the host's clock may take to be corrected after a reboot, in milliseconds.
    pub fn clock_settle_ms(&self) -> u64 {
        Draft::of_given(self).clock_settle_ms.0
    }
}
