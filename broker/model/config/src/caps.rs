//! Valid values that a node does not use as they are written.

use crate::Config;
use crate::ignored::{Consequence, Ignored};

/// The largest effective `max_message_size` of a standalone node.
pub const STANDALONE_MESSAGE_BYTES_MAX: u64 = 240 << 20;
/// The largest effective `max_message_size` in a cluster.
pub const CLUSTER_MESSAGE_BYTES_MAX: u64 = 60 << 20;
/// The longest effective `memory_monitor_interval`.
pub const MONITOR_INTERVAL_MS_MAX: u64 = 10_000;
/// The most connections of an HTTP service.
pub const HTTP_CONNECTIONS_MAX: u64 = 256;
/// The largest effective `management.http.max_body_size`. A body is held in memory whole.
pub const HTTP_BODY_BYTES_MAX: u64 = 1 << 30;
/// The longest effective timeout of an authentication backend.
pub const BACKEND_TIMEOUT_MS_MAX: u64 = 60_000;

impl Config {
    /// One line for each given value that is capped, replaced, or useless without another key.
    pub fn altered_values(&self, is_clustered: bool) -> Vec<String> {
        let given = self.given.iter().zip(&self.origins);
        let followed =
            given.filter(|((key, _), _)| !self.ignored.iter().any(|ignored| ignored.key == *key));
        let lines = followed.filter_map(|((key, value), origin)| {
            let words = Vec::from_iter(key.split('.'));
            let effective = self.effective_value(&words, value, is_clustered)?;
            Some(format!("{origin}: `{key} = {value}` counts as {effective}"))
        });
        let mut inactive = self.inactive();
        inactive.retain(|setting| setting.consequence == Consequence::NoEffect);
        lines.chain(inactive.iter().map(Ignored::warning)).collect()
    }

    fn effective_value(&self, key: &[&str], value: &str, is_clustered: bool) -> Option<String> {
        // A valid value that is no number is `infinity`.
        let (number, size) = (
            value.parse().unwrap_or(u64::MAX),
            self.limits.max_message_size,
        );
        let (asked, max, unit) = match key {
            ["max_message_size"] if is_clustered => (
                size,
                CLUSTER_MESSAGE_BYTES_MAX,
                "bytes, the limit in a cluster",
            ),
            ["max_message_size"] => (size, STANDALONE_MESSAGE_BYTES_MAX, "bytes"),
            ["heartbeat"] => (number, u16::MAX.into(), "seconds"),
            ["max_channels_per_connection"] => (number, u16::MAX.into(), "channels"),
            ["memory_monitor_interval"] => (number, MONITOR_INTERVAL_MS_MAX, "ms"),
            ["consumer_timeout"] => (number, self.queues.consumer_timeout_ms?, "ms"),
            ["management" | "prometheus", _, "max_connections"] => {
                (number, HTTP_CONNECTIONS_MAX, "connections")
            }
            ["management", "http", "max_body_size"] => (number, HTTP_BODY_BYTES_MAX, "bytes"),
            ["auth_http", "request_timeout"] | ["auth_ldap", "timeout"] => {
                (number, BACKEND_TIMEOUT_MS_MAX, "ms")
            }
            ["cluster", "default_replicas"] | ["quorum_queue", "initial_cluster_size"] => {
                return (number == 2).then(|| "3, because two replicas survive no failure".into());
            }
            ["cluster_partition_handling"] if matches!(value, "autoheal" | "pause_if_all_down") => {
                return Some("`pause_minority`".into());
            }
            _ => return None,
        };
        (asked > max).then(|| format!("{max} {unit}"))
    }
}
