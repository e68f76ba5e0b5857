//! The listeners of the HTTP API and of the metrics endpoint.
//!
//! Under `rabbitmq-server`, an endpoint without a configured interface listens on loopback until
//! its plugin is enabled, and then on all interfaces.

use std::net::Ipv4Addr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use leveret_config::{Config, ExplicitAddress, HttpConfig, ListenerSettings};
use leveret_host::sync::WaitMutex;
use leveret_management::{CONNECTIONS_MAX, Http};
use leveret_net::{Listeners, Serving};
use leveret_node::Node;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::plugin_list::{self, PluginList};

/// How long a client may read nothing of a response. The whole response stays in memory until then,
/// and metrics need no login.
const UNREAD_TIMEOUT_MS: u64 = 60_000;

/// The listener configuration of the API or of the metrics endpoint.
pub(crate) fn listener(
    config: &Config,
    http: &HttpConfig,
    connections_max: Option<u64>,
) -> ListenerSettings {
    let mut net = config.net.clone();
    net.tcp_listeners = http.tcp_listener().into_iter().collect();
    net.tls_listeners = http.tls_listener().into_iter().collect();
    let connections_max = connections_max.unwrap_or(CONNECTIONS_MAX);
    net.connection_max = Some(connections_max.min(CONNECTIONS_MAX));
    net.tcp.unread_timeout_ms = Some(UNREAD_TIMEOUT_MS);
    net.proxy_protocol = false;
    let tls = http.effective_tls(&config.tls);
    ListenerSettings { net, tls }
}

/// If the plugin of `family` is enabled, moves each port of `http` that has no configured interface
/// to all interfaces.
pub(crate) fn apply_plugin(
    explicit: ExplicitAddress,
    family: &str,
    plugins: &PluginList,
    http: &mut HttpConfig,
) {
    // The old form of the keys has one interface for both ports.
    if !plugins.has(&format!("rabbitmq_{family}")) || explicit.shared_interface {
        return;
    }
    if !explicit.interface {
        http.ip = None;
    } else if http.tls_port.is_some() && http.ip.is_some_and(|ip| !ip.is_unspecified()) {
        // As in RabbitMQ, the plain port's interface does not restrict the TLS port.
        http.tls_ip = http.tls_ip.or(Some(Ipv4Addr::UNSPECIFIED.into()));
    }
}

/// The HTTP API or the metrics endpoint.
#[derive(Clone)]
pub(crate) struct Endpoint {
    /// The first word of its keys.
    pub(crate) family: &'static str,
    /// RabbitMQ's name for its listener without TLS.
    pub(crate) protocol: &'static str,
    pub(crate) http: HttpConfig,
    pub(crate) explicit: ExplicitAddress,
    pub(crate) connections_max: Option<u64>,
    pub(crate) service: Http,
}

impl Endpoint {
    /// Whether nothing but the defaults asks for this endpoint.
    fn is_default(&self) -> bool {
        let http = &self.http;
        let is_like = |default: &HttpConfig| {
            http.tcp_listener() == default.tcp_listener()
                && http.path == default.path
                && http.per_object == default.per_object
        };
        let defaults = Config::default();
        (is_like(&defaults.management) || is_like(&defaults.prometheus))
            && http.tls_port.is_none()
            && self.explicit == ExplicitAddress::default()
    }

    /// Closes the `previous` listeners and opens this endpoint's, in a task of `runtime`. Blocks.
    fn open(
        &self,
        node: &Node,
        runtime: &Handle,
        previous: Option<Serving>,
    ) -> Result<Serving, String> {
        let settings = listener(node.config(), &self.http, self.connections_max);
        let log = Arc::clone(node.base().refusal_log());
        let service = self.service.clone();
        let (sender, receiver) = std::sync::mpsc::channel();
        leveret_host::spawn_on(runtime, async move {
            if let Some(previous) = previous {
                previous.stop().await;
            }
            let open = Listeners::bind(&settings).await.map(|listeners| {
                listeners.logging_to(&log).accept(move |accepted| {
                    let service = service.clone();
                    async move {
                        let _slot = accepted.slot;
                        service.serve(accepted.stream, accepted.origin.peer).await;
                    }
                })
            });
            // The receiver waits below, so the send cannot fail.
            let _ = sender.send(open);
        });
        let open = leveret_host::sync::recv_timeout(&receiver, Duration::MAX)
            .map_err(|_| "the runtime of the HTTP API ended".to_owned())?
            .map_err(|error| error.to_string())?;
        for local in open.local_addrs() {
            let protocol = self.protocol;
            tracing::info!(address = %local.address, tls = local.tls, "listening for {protocol}");
        }
        Ok(open)
    }
}

/// The endpoints with their listeners. Dropping it closes them.
pub(crate) struct HttpListeners {
    runtime: Handle,
    all: WaitMutex<Vec<(Endpoint, Option<Serving>)>>,
}

impl std::fmt::Debug for HttpListeners {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("HttpListeners")
    }
}

/// The node's way to its listeners. It is weak, because they hold the node.
#[derive(Default)]
struct Slot(Mutex<Weak<HttpListeners>>);

/// Opens the listeners of `endpoints` on `runtime`. Blocks.
///
/// # Errors
/// A configured address cannot be bound, or a certificate cannot be used.
pub(crate) fn open(
    node: &Node,
    runtime: &Handle,
    endpoints: [Endpoint; 2],
) -> Result<Arc<HttpListeners>, String> {
    let mut all = Vec::new();
    for endpoint in endpoints {
        if endpoint.http.port.is_none() && endpoint.http.tls_port.is_none() {
            continue;
        }
        let serving = match endpoint.open(node, runtime, None) {
            Ok(serving) => Some(serving),
            // A taken default port is not fatal, so that a second broker on the host needs no
            // settings.
            Err(error) if endpoint.is_default() => {
                let protocol = endpoint.protocol;
                tracing::warn!(
                    %error,
                    "cannot bind the default {protocol} listener; continuing without it. Free \
                     the port or configure another"
                );
                None
            }
            Err(error) => return Err(error),
        };
        all.push((endpoint, serving));
    }
    record_addresses(node, &all);
    let (runtime, all) = (runtime.clone(), WaitMutex::new(all));
    let listeners = Arc::new(HttpListeners { runtime, all });
    *node.extension::<Slot>().0.lock() = Arc::downgrade(&listeners);
    Ok(listeners)
}

/// Moves each endpoint whose plugin was just enabled to all interfaces. Blocks.
///
/// # Errors
/// The port is taken on another interface. The endpoint then returns to its previous address.
pub(crate) fn follow_plugins(node: &Node) -> Result<(), String> {
    let listeners = node.extension::<Slot>().0.lock().upgrade();
    let Some((listeners, plugins)) = listeners.zip(plugin_list::get()) else {
        return Ok(());
    };
    let runtime = &listeners.runtime;
    let mut result = Ok(());
    let mut all = listeners.all.lock();
    for (endpoint, serving) in all.iter_mut() {
        let mut moved = endpoint.clone();
        apply_plugin(endpoint.explicit, endpoint.family, plugins, &mut moved.http);
        if moved.http == endpoint.http {
            continue;
        }
        match moved.open(node, runtime, serving.take()) {
            Ok(open) => (*endpoint, *serving) = (moved, Some(open)),
            Err(error) => {
                *serving = endpoint.open(node, runtime, None).ok();
                result = Err(error);
            }
        }
    }
    record_addresses(node, &all);
    result
}

fn record_addresses(node: &Node, all: &[(Endpoint, Option<Serving>)]) {
    let mut addresses = Vec::new();
    for (endpoint, serving) in all {
        for local in serving.iter().flat_map(Serving::local_addrs) {
            let protocol = if local.tls {
                endpoint.protocol.replacen("http", "https", 1)
            } else {
                endpoint.protocol.to_owned()
            };
            addresses.push((local.address, protocol));
        }
    }
    node.admin().addresses().set_http_listeners(addresses);
}
