//! The settings of the worker threads that are not in [`NodeConfig`](crate::NodeConfig).

use crate::config::Config;
use crate::restrictions::Draft;

impl Config {
    /// Whether a worker may busy-poll between closely spaced inputs. Call it once and keep the
    /// result.
    pub fn busy_polls(&self) -> bool {
        !Draft::of_given(self).never_busy_polls
    }
}
