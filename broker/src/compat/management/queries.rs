//! The released queries between nodes. An [`Ask`] has the JSON of the query with the same meaning.

use std::collections::BTreeMap;

use leveret_management::{Peek, TraceQuestion};
use leveret_node::Node;
use leveret_node::trace::TracePoll;
use leveret_stats::{Channels, Exchanges, Samples, Window};
use leveret_topology::OwnerId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use crate::admin::peers::answer_query as answer_here;
pub use crate::status::queries::{
    close, forget_logins, forget_samples, logins_of, nodes, peek, restart_shovel, shovels,
    traces_of,
};

/// A query about one node's local state. The variant names are part of the wire format.
#[derive(Debug, Serialize, Deserialize)]
pub enum Ask {
    /// Returns a `NodeReport`.
    Node,
    /// Returns a list of `ConnectionReport`, with time series for the selected connections.
    Connections(Option<Samples>),
    /// Returns a list of `DetailedChannel`, with time series for the window.
    Channels(Channels, Option<Window>),
    /// Returns a list of `ExchangeReport`, with time series for the window.
    Exchanges(Exchanges, Option<Window>),
    /// Returns a list of `VhostReport`, with time series of bytes and of messages.
    Vhosts {
        /// The window of the byte series.
        bytes: Option<Window>,
        /// The window of the message series.
        messages: Option<Window>,
    },
    /// Renews a message watch and returns the node's trace events.
    Trace(TracePoll),
    /// Closes this connection with this reason. Returns whether the node has the connection.
    Close(OwnerId, String),
    /// Returns a list of `ShovelReport`.
    Shovels,
    /// Restarts the shovel with this virtual host and name. Returns whether the node runs it.
    RestartShovel(String, String),
    /// Returns a list of `LoginReport`.
    Logins {
        /// Whether to break the counts down by address and user.
        by_source: bool,
    },
    /// Resets the login counts. Returns nothing.
    ForgetLogins,
    /// Resets the samples from which rates are computed. Returns nothing.
    ForgetSamples,
    /// A request to the node's trace files. Returns the result or an error text.
    Traces(TraceQuestion),
    /// Peeks at ready messages, by group and queue id. Returns them in the API's format, or nothing
    /// if the node is not the leader.
    Peek(u32, u64, Peek),
}

/// Sends a query to all peers and returns their answers by node id.
pub fn ask_all<T: DeserializeOwned>(node: &Node, ask: &Ask) -> BTreeMap<u64, T> {
    node.admin().peers().ask_all(ask)
}

/// Appends the peers' answers to this node's own list.
pub fn gather<T: DeserializeOwned>(node: &Node, what: &Ask, mut own: Vec<T>) -> Vec<T> {
    own.extend(ask_all::<Vec<T>>(node, what).into_values().flatten());
    own
}
