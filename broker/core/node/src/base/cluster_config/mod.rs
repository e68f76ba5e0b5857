//! Derives the cluster runtime's settings from the node's configuration.

pub(crate) mod listener;

use leveret_bytes::{GroupId, MemberId};
use leveret_cluster::name::{BadName, NodeAddress, NodeName};
use leveret_cluster::peers::{Me, PeersConfig};
use leveret_cluster::raft::group::GroupConfig;
use leveret_cluster::timeouts::FailureTimeout;
use leveret_cluster::wire::hello::Cookie;
use leveret_cluster::wire::weak_cookie::Weakness;
use leveret_config::Config;

use crate::Base;

/// The default inter-node port, the same as RabbitMQ's.
pub(crate) const PORT_DEFAULT: u16 = 25672;

/// The inter-node addresses of the initial members in the configuration.
///
/// # Errors
/// Returns an error if an entry is not a valid node address.
pub fn founders(config: &Config) -> Result<Vec<NodeAddress>, String> {
    listed_nodes(config).map_err(|error| error.to_string())
}

/// The inter-node port of the named node according to the configuration.
pub fn port_between_nodes(config: &Config, name: &str) -> u16 {
    if let Some(listen) = &config.cluster.listen {
        return listen.port;
    }
    let listed = founders(config).unwrap_or_default();
    let own = listed.iter().find(|address| address.name.as_str() == name);
    own.map_or(PORT_DEFAULT, |address| address.port)
}

/// The configured failure-detection timeout.
pub(crate) fn silence(config: &Config) -> FailureTimeout {
    FailureTimeout::from_millis(config.cluster.silence_ms)
}

pub(crate) fn group_config(base: &Base, group: GroupId, me: MemberId) -> GroupConfig {
    GroupConfig {
        log_keep_bytes: base.config.cluster.log_keep_bytes,
        timing: leveret_cluster::raft::group::Timing::of(silence(&base.config)),
        ..GroupConfig::new(group, me)
    }
}

/// Loads the configured cookie, without which a node cannot talk to another.
pub(crate) fn load_cookie(config: &Config) -> Result<Cookie, String> {
    let second = config.cluster.second_cookie.as_deref().map(str::trim);
    let second = second.filter(|cookie| !cookie.is_empty()).map(Cookie::new);
    match &config.cluster.cookie_file {
        Some(path) => Cookie::watch(path, second).map_err(|e| format!("cookie file {e}")),
        None => Err("cluster.cookie_file: a cluster needs a secret. Set this key to a file with the same content on all nodes".to_owned()),
    }
}

/// Why one of the configured cookies can be guessed. Blocks.
pub fn cookie_weakness(config: &Config) -> Option<Weakness> {
    load_cookie(config).ok()?.weakness()
}

/// This node's inter-node address. A node that is not among the `configured` ones derives it from
/// its name.
pub(crate) fn own_address(
    config: &Config,
    name: &NodeName,
    configured: &[NodeAddress],
) -> NodeAddress {
    let listed = configured.iter().find(|address| address.name == *name);
    let listen = config.cluster.listen.as_ref();
    listed.cloned().unwrap_or_else(|| NodeAddress {
        host: name.host().trim_matches(['[', ']']).to_owned(),
        port: listen.map_or(PORT_DEFAULT, |address| address.port),
        name: name.clone(),
    })
}

/// Why this node cannot reach other nodes with its configuration.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// An entry in the list of nodes is invalid.
    #[error(transparent)]
    Name(#[from] BadName),
    /// The cookie or a certificate cannot be loaded.
    #[error("{0}")]
    Credentials(String),
    /// The inter-node port cannot be opened.
    #[error("{0}")]
    Listen(String),
    /// The system supplies no random numbers.
    #[error(transparent)]
    Random(#[from] std::io::Error),
}

/// The addresses in the configured list of nodes.
pub(crate) fn listed_nodes(config: &Config) -> Result<Vec<NodeAddress>, BadName> {
    let parse = |text: &String| NodeAddress::parse(text, PORT_DEFAULT);
    config.cluster.nodes.iter().map(parse).collect()
}

/// The settings for connections to other nodes, with the configured cookie and TLS.
pub(crate) fn peers_config(config: &Config, me: Me) -> Result<PeersConfig, SetupError> {
    let mut peers = PeersConfig::new(me, load_cookie(config).map_err(SetupError::Credentials)?);
    peers.encryption = listener::encryption(config).map_err(SetupError::Credentials)?;
    Ok(peers)
}
