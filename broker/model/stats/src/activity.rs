//! The reports of a queue's wait times and publishers, and of a node's lifetime counters.
//!
//! Nodes send a [`QueueActivity`] as JSON, so its field names are part of the cluster protocol.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::Histogram;

/// The number of connections, and of users, that are tracked and shown for a queue.
pub const PUBLISHERS_MAX: usize = 10;

/// The times from publish to first delivery.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct WaitReport {
    /// The inclusive upper bound in milliseconds and the count of each bucket. The last bucket has
    /// no bound, and the counts are not cumulative.
    pub buckets: Vec<(Option<u64>, u64)>,
    /// The sum of the waits.
    pub sum_ms: u64,
    /// The longest wait.
    pub max_ms: u64,
}

impl WaitReport {
    /// The number of waits.
    pub fn count(&self) -> u64 {
        self.buckets.iter().map(|(_, count)| count).sum()
    }

    /// A time that `percent` of the waits did not exceed; `None` without waits.
    pub(crate) fn quantile_ms(&self, percent: u64) -> Option<u64> {
        let rank = self.count().saturating_mul(percent).div_ceil(100).max(1);
        let mut seen = 0;
        let (bound, _) = self.buckets.iter().find(|(_, count)| {
            seen += count;
            seen >= rank
        })?;
        Some(bound.unwrap_or(u64::MAX).min(self.max_ms))
    }

    /// The histogram in seconds.
    pub fn in_seconds(&self) -> Histogram {
        let seconds = |ms: u64| ms as f64 / 1000.0;
        let buckets = self.buckets.iter();
        Histogram {
            buckets: buckets
                .map(|(bound, count)| (bound.map_or(f64::INFINITY, seconds), *count))
                .collect(),
            sum: seconds(self.sum_ms),
        }
    }

    fn to_json(&self) -> Value {
        let buckets = self.buckets.iter();
        let buckets = buckets.map(|(bound, count)| json!({"up_to_ms": bound, "count": count}));
        json!({
            "count": self.count(), "sum_ms": self.sum_ms, "buckets": Value::from_iter(buckets),
            "p50_ms": self.quantile_ms(50), "p90_ms": self.quantile_ms(90),
            "p99_ms": self.quantile_ms(99), "max_ms": self.quantile_ms(100),
        })
    }
}

/// The messages that a user, or one of its connections, has published to a queue.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Publishes {
    /// The user.
    pub user: String,
    /// The messages since the publisher entered the queue's list.
    pub messages: u64,
    /// The messages a second, as a moving average over about a minute.
    pub rate: f64,
}

/// A connection that has published to a queue.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PublishingConnection {
    /// `peer -> local`.
    pub name: String,
    /// The name that the client gave to itself.
    pub client: Option<String>,
    /// The node that the client connected to.
    pub node: String,
    /// Whether the connection is still open.
    pub open: bool,
    /// Its user and its messages.
    #[serde(flatten)]
    pub publishes: Publishes,
}

/// A queue's waits and its busiest publishers, on one node or on several.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct QueueActivity {
    /// The waits, which only the leader knows.
    pub waits: Option<WaitReport>,
    /// The connections with the highest rates.
    pub connections: Vec<PublishingConnection>,
    /// The users with the highest rates.
    pub users: Vec<Publishes>,
    /// The nodes whose parts are missing.
    #[serde(skip)]
    pub missing_nodes: Vec<String>,
}

impl QueueActivity {
    /// Adds the part of another node. Call [`Self::rank`] after the last one.
    pub fn add(&mut self, part: QueueActivity) {
        self.waits = self.waits.take().or(part.waits);
        self.connections.extend(part.connections);
        for more in part.users {
            match self.users.iter_mut().find(|known| known.user == more.user) {
                Some(known) => {
                    known.messages += more.messages;
                    known.rate += more.rate;
                }
                None => self.users.push(more),
            }
        }
    }

    /// Keeps the publishers with the highest rates, in that order.
    pub fn rank(&mut self) {
        self.connections
            .sort_by(|a, b| b.publishes.rate.total_cmp(&a.publishes.rate));
        self.users.sort_by(|a, b| b.rate.total_cmp(&a.rate));
        self.connections.truncate(PUBLISHERS_MAX);
        self.users.truncate(PUBLISHERS_MAX);
        let connections = self
            .connections
            .iter_mut()
            .map(|client| &mut client.publishes);
        for publishes in connections.chain(&mut self.users) {
            publishes.rate = (publishes.rate * 100.0).round() / 100.0;
        }
    }

    /// The form that the HTTP API and the CLI show.
    pub fn to_json(&self) -> Value {
        json!({
            "wait": self.waits.as_ref().map(WaitReport::to_json),
            "connections": self.connections, "users": self.users,
            "missing_nodes": self.missing_nodes,
        })
    }
}

/// A node's counters since its start, including deleted queues and closed connections.
#[derive(Debug, Clone, Default)]
pub struct NodeTotals {
    /// Messages that were enqueued.
    pub published: u64,
    /// Messages that expired.
    pub expired: u64,
    /// Messages that a length limit dropped.
    pub dropped: u64,
    /// Messages that were read back from disk.
    pub disk_reads: u64,
    /// Messages that were written to disk.
    pub disk_writes: u64,
    /// The waits of the delivered messages.
    pub waits: WaitReport,
    /// The bytes received and sent, and the socket reads and writes.
    pub sockets: [u64; 4],
}
