//! Derives the cluster runtime's settings from the node's configuration.

use leveret_cluster::name::NodeAddress;
use leveret_cluster::raft::group::GroupConfig;
use leveret_cluster::silence::Silence;
use leveret_config::Config;

use crate::Node;

/// The default inter-node port, the same as RabbitMQ's.
pub(crate) const PORT_DEFAULT: u16 = 25672;

/// The inter-node addresses of the initial members in the configuration.
///
/// # Errors
/// Returns an error if an entry is not a valid node address.
pub fn founders(config: &Config) -> Result<Vec<NodeAddress>, String> {
    let parse = |text: &String| NodeAddress::parse(text, PORT_DEFAULT).map_err(|e| e.to_string());
    config.cluster.nodes.iter().map(parse).collect()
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
pub(crate) fn silence(config: &Config) -> Silence {
    Silence::from_millis(config.cluster.silence_ms)
}

pub(crate) fn group_config(node: &Node, group: leveret_cluster::GroupId, me: u64) -> GroupConfig {
    GroupConfig {
        log_keep_bytes: node.config().cluster.log_keep_bytes,
        timing: leveret_cluster::raft::group::Timing::of(silence(node.config())),
        ..GroupConfig::new(group, me)
    }
}
