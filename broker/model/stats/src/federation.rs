//! The status of federation links.

use serde::{Deserialize, Serialize};

/// The state of a federation link, under RabbitMQ's names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LinkState {
    /// The first attempt to connect is in progress.
    #[default]
    Starting,
    /// The link is connected, and its bindings are in place.
    Running,
    /// The link has failed. It stays in this state until a retry succeeds.
    Error,
}

impl LinkState {
    /// Every state.
    pub const ALL: [LinkState; 3] = [LinkState::Starting, LinkState::Running, LinkState::Error];

    /// The name in the API, the CLI and the metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            LinkState::Starting => "starting",
            LinkState::Running => "running",
            LinkState::Error => "error",
        }
    }
}

/// A federation link. No field contains a password.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkReport {
    /// Eight hexadecimal digits that stay the same when the link moves or restarts.
    pub id: String,
    /// The node that runs the link.
    pub node: String,
    /// The local virtual host.
    pub vhost: String,
    /// `exchange` or `queue`.
    pub kind: String,
    /// The local exchange or queue.
    pub name: String,
    /// The name of the upstream's parameter.
    pub upstream: String,
    /// The exchange or queue on the upstream.
    pub upstream_name: String,
    /// The upstream's URI without credentials.
    pub uri: String,
    /// The consumer tag of a queue link.
    pub consumer_tag: Option<String>,
    /// The link's state.
    pub state: LinkState,
    /// The last failure, in the state [`LinkState::Error`].
    pub error: Option<String>,
    /// Messages moved since the link started on this node.
    pub moved: u64,
    /// When the state last changed, in milliseconds since 1970.
    pub changed_ms: u64,
}
