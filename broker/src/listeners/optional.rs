//! The listeners of MQTT, STOMP, WebSockets and the stream protocol. They open and close with those
//! of AMQP, and when an operator switches their plugins.
//!
//! A listener that the configuration asks for stops the start if it cannot open. Any other failure
//! is logged and reported by `doctor`, because only a running node can undo an `enable`.

use std::sync::{Arc, OnceLock, Weak};

use leveret_config::{NetConfig, Protocol, Protocols};
use leveret_ctl::enabled_plugins::implies;
use leveret_net::{ConnectionLimit, Listeners, LocalAddr, Serving, Stopped};
use leveret_node::event_backlog::explicit_plugins;
use leveret_node::outbox::CloseCause;
use leveret_node::{Node, listener_of};
use litemap::LiteMap;
use tokio::runtime::Handle;

use super::{admission, plugin_list};

/// The state of the optional listeners, as an extension of the node.
#[derive(Default)]
struct OptionalListeners {
    server: OnceLock<(Weak<Node>, Handle)>,
    sockets: tokio::sync::Mutex<Sockets>,
    /// The bound addresses. They remain while the node accepts no clients.
    addresses: parking_lot::Mutex<LiteMap<Protocol, Vec<LocalAddr>>>,
}

#[derive(Default)]
struct Sockets {
    /// The node's limit on connections, while it accepts clients.
    limit: Option<ConnectionLimit>,
    /// The settings of the sockets in the following maps.
    settings: LiteMap<Protocol, NetConfig>,
    /// The sockets that the start has bound, until they accept.
    bound: LiteMap<Protocol, Listeners>,
    open: LiteMap<Protocol, Serving>,
    stopped: LiteMap<Protocol, Stopped>,
}

/// The addresses of the optional listeners.
pub(crate) fn addresses(node: &Node) -> Vec<(Protocol, LocalAddr)> {
    let all = node.extension::<OptionalListeners>().addresses.lock();
    let each = all
        .iter()
        .map(|(protocol, all)| all.iter().map(|at| (*protocol, *at)));
    each.flatten().collect()
}

/// Binds the listeners that the configuration asks for. They accept clients after [`open`].
///
/// # Errors
/// An address or a certificate cannot be used.
pub(crate) async fn bind(node: &Node) -> Result<(), String> {
    let mut sockets = node.extension::<OptionalListeners>().sockets.lock().await;
    for protocol in Protocol::OPTIONAL {
        if let Some(listener) = node.config().listener(protocol) {
            let bound = Listeners::bind(&listener).await;
            let bound = bound.map_err(|error| format!("{}: {error}", protocol.plugin()))?;
            sockets.bound.insert(protocol, bound);
            sockets.settings.insert(protocol, listener.net);
        }
    }
    Ok(())
}

/// Opens the listeners. Their connections count towards `limit`.
pub(crate) async fn open(node: &Arc<Node>, limit: ConnectionLimit) {
    let state = node.extension::<OptionalListeners>();
    state
        .server
        .get_or_init(|| (Arc::downgrade(node), Handle::current()));
    state.sockets.lock().await.limit = Some(limit);
    reconcile(node).await;
}

/// Closes the listeners. Their connections stay open.
pub(crate) async fn close(node: &Node) {
    let mut sockets = node.extension::<OptionalListeners>().sockets.lock().await;
    sockets.limit = None;
    sockets.bound.clear();
    while let Some((&protocol, _)) = sockets.open.first()
        && let Some(open) = sockets.open.remove(&protocol)
    {
        let stopped = open.stop().await;
        sockets.stopped.insert(protocol, stopped);
    }
    announce_streams(node, &sockets);
}

/// Tells the peers where this node accepts stream clients, so that they can send clients here.
fn announce_streams(node: &Node, sockets: &Sockets) {
    let is_open = sockets.open.contains_key(&Protocol::Stream);
    let all = addresses(node).into_iter();
    let open = all.filter(|(protocol, _)| is_open && *protocol == Protocol::Stream);
    let open = Vec::from_iter(open.map(|(_, at)| (at.address, at.tls)));
    let is_in_container = is_open && crate::deployment::is_in_container();
    node.sessions().set_stream_listeners(&open, is_in_container);
}

/// Applies a change of the enabled plugins. Blocks.
pub(crate) fn follow_plugins(node: &Node) {
    let server = node.extension::<OptionalListeners>().server.get();
    if let Some((node, runtime)) =
        server.and_then(|(node, runtime)| Some((node.upgrade()?, runtime)))
    {
        let done = leveret_host::spawn_on(runtime, async move { reconcile(&node).await });
        // The task is cancelled only when the node stops.
        let _ = leveret_host::block_on(runtime, done);
    }
}

/// The settings of the protocols without the plugins that a command can disable.
pub(crate) fn configured(node: &Node) -> Protocols {
    match plugin_list::get() {
        Some(list) => list.protocols.clone(),
        None => node.sessions().protocols().as_ref().clone(),
    }
}

/// The settings for the listeners of `protocol`, with the plugins that are enabled now.
fn settings_of(node: &Node, protocol: Protocol) -> Protocols {
    let mut settings = configured(node);
    for plugin in Protocol::OPTIONAL {
        if plugin_list::get().is_some_and(|list| list.has(plugin.plugin())) {
            settings.enable(plugin);
        }
    }
    // Under `rabbitmq-server`, a plugin that only the data directory names stays on loopback,
    // because RabbitMQ would not open it at all.
    settings.all_interfaces &= plugin_list::get().is_none() || settings.of(protocol).is_enabled;
    let plugins = explicit_plugins(&node.config().node.data_dir).unwrap_or_default();
    for plugin in Protocol::OPTIONAL {
        if plugins.iter().any(|name| implies(name, plugin.plugin())) {
            settings.enable(plugin);
        }
    }
    settings
}

/// Opens the listeners that the settings and the plugins ask for, and closes the others.
async fn reconcile(node: &Arc<Node>) {
    let state = node.extension::<OptionalListeners>();
    let mut sockets = state.sockets.lock().await;
    for protocol in Protocol::OPTIONAL {
        let settings = settings_of(node, protocol);
        let wanted = node.config().listener_with(protocol, &settings);
        if sockets.settings.get(&protocol) != wanted.as_ref().map(|listener| &listener.net) {
            sockets.settings.remove(&protocol);
            sockets.bound.remove(&protocol);
            sockets.stopped.remove(&protocol);
            if let Some(open) = sockets.open.remove(&protocol) {
                open.stop().await;
            }
        }
        let Some(listener) = wanted else {
            state.addresses.lock().remove(&protocol);
            match node.config().obstacle(protocol, &settings) {
                Some(setting) => admission::record_bad_setting(node, protocol, setting),
                None => admission::forget(node, protocol),
            }
            let reason = "broker forced connection closure with reason 'plugin disabled'";
            node.connections().close_where(
                |connection| listener_of(connection.protocol()) == protocol,
                reason,
                CloseCause::Requested,
            );
            continue;
        };
        let Some(limit) = sockets
            .limit
            .clone()
            .filter(|_| !sockets.open.contains_key(&protocol))
        else {
            continue;
        };
        let bound = sockets.bound.remove(&protocol);
        let bound = match (bound, sockets.stopped.get(&protocol)) {
            (Some(bound), _) => Ok(bound),
            (None, Some(stopped)) => Listeners::again(stopped).await,
            (None, None) => Listeners::bind(&listener).await,
        };
        sockets.settings.insert(protocol, listener.net);
        admission::record(node, protocol, bound.as_ref());
        let addresses = bound
            .as_ref()
            .map(Listeners::local_addrs)
            .unwrap_or_default();
        for at in &addresses {
            tracing::info!(address = %at.address, "listening for {}", protocol.listener(at.tls));
        }
        state.addresses.lock().insert(protocol, addresses);
        match bound {
            Ok(listeners) => {
                let node = Arc::clone(node);
                let serving = leveret_transport::accept(listeners.within(limit), node, protocol);
                sockets.open.insert(protocol, serving);
            }
            Err(error) => tracing::error!(
                plugin = protocol.plugin(),
                %error,
                "cannot open the listeners of a protocol; continuing without them. Free the port \
                 or correct the settings, then restart the node"
            ),
        }
    }
    announce_streams(node, &sockets);
}
