//! The settings and the addresses of MQTT, STOMP, WebSockets and the stream protocol, which listen
//! only if a key or a plugin asks for it.

use leveret_config::{Config, Protocol, Protocols};
use leveret_ctl::enabled_plugins::implies;
use leveret_net::LocalAddr;
use leveret_node::Node;
use leveret_node::event_backlog::explicit_plugins;
use parking_lot::Mutex;

use super::plugin_list::PluginList;

/// The bound addresses. They remain while the node accepts no clients.
#[derive(Default)]
struct Addresses(Mutex<Vec<(Protocol, LocalAddr)>>);

/// The addresses of the optional listeners.
pub(crate) fn addresses(node: &Node) -> Vec<(Protocol, LocalAddr)> {
    node.extension::<Addresses>().0.lock().clone()
}

/// Records the addresses. If the listeners `are_open`, the peers can send stream clients here.
pub(super) fn set_addresses(node: &Node, all: Vec<(Protocol, LocalAddr)>, are_open: bool) {
    let open = all
        .iter()
        .filter(|(protocol, _)| are_open && *protocol == Protocol::Stream);
    let open = Vec::from_iter(open.map(|(_, at)| (at.address, at.tls)));
    *node.extension::<Addresses>().0.lock() = all;
    let is_in_container = !open.is_empty() && crate::deployment::is_in_container();
    node.sessions().set_stream_listeners(&open, is_in_container);
}

/// The settings of the protocols without the plugins that a command can disable.
pub(crate) fn configured(config: &Config, list: Option<&PluginList>) -> Protocols {
    list.map_or(&config.protocols, |list| &list.protocols)
        .clone()
}

/// The settings for the listeners of `protocol`, with the plugins that are enabled now.
pub(super) fn settings_of(
    config: &Config,
    list: Option<&PluginList>,
    protocol: Protocol,
) -> Protocols {
    let mut settings = configured(config, list);
    for plugin in Protocol::OPTIONAL {
        if list.is_some_and(|list| list.has(plugin.plugin())) {
            settings.enable(plugin);
        }
    }
    // Under `rabbitmq-server`, a plugin that only the data directory names stays on loopback,
    // because RabbitMQ would not open it at all.
    settings.all_interfaces &= list.is_none() || settings.of(protocol).is_enabled;
    let plugins = explicit_plugins(&config.node.data_dir).unwrap_or_default();
    for plugin in Protocol::OPTIONAL {
        if plugins.iter().any(|name| implies(name, plugin.plugin())) {
            settings.enable(plugin);
        }
    }
    settings
}
