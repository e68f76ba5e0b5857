//! The listeners of the HTTP API and of the metrics endpoint.
//!
//! Under `rabbitmq-server`, an endpoint without a configured interface listens on loopback until
//! its plugin is enabled, and then on all interfaces.

use std::net::Ipv4Addr;
use std::sync::Arc;

use leveret_config::{Config, ExplicitAddress, HttpConfig, ListenerSettings};
use leveret_management::{Api, CONNECTIONS_MAX, Http};
use leveret_net::{Listeners, Serving};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::plugin_list::PluginList;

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
    net.unix = http.unix.clone();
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Endpoint {
    Api,
    Metrics,
}

impl Endpoint {
    /// RabbitMQ's name for a listener.
    pub(super) fn protocol(self, tls: bool) -> &'static str {
        match (self, tls) {
            (Endpoint::Api, false) => "http",
            (Endpoint::Api, true) => "https",
            (Endpoint::Metrics, false) => "http/prometheus",
            (Endpoint::Metrics, true) => "https/prometheus",
        }
    }

    /// The first word of its keys, its settings, and which of them are given.
    fn keys(self, config: &Config) -> (&'static str, &HttpConfig, ExplicitAddress) {
        match self {
            Endpoint::Api => ("management", &config.management, config.explicit.management),
            Endpoint::Metrics => ("prometheus", &config.prometheus, config.explicit.prometheus),
        }
    }

    /// The settings of its listeners, if it has any.
    pub(super) fn listener(
        self,
        config: &Config,
        plugins: Option<&PluginList>,
    ) -> Option<ListenerSettings> {
        let (family, http, explicit) = self.keys(config);
        let mut http = http.clone();
        if let Some(plugins) = plugins {
            apply_plugin(explicit, family, plugins, &mut http);
        }
        let connections_max = match self {
            Endpoint::Api => config.restrictions.api.connections_max,
            Endpoint::Metrics => config.restrictions.metrics_connections_max,
        };
        let listens = http.port.or(http.tls_port).is_some() || http.unix.path.is_some();
        listens.then(|| listener(config, &http, connections_max))
    }

    /// Whether nothing but the defaults asks for this endpoint.
    pub(super) fn is_default(self, config: &Config) -> bool {
        let (_, http, explicit) = self.keys(config);
        let is_like = |default: &HttpConfig| {
            http.tcp_listener() == default.tcp_listener()
                && http.path == default.path
                && http.per_object == default.per_object
        };
        let defaults = Config::default();
        (is_like(&defaults.management) || is_like(&defaults.prometheus))
            && http.tls_port.is_none()
            && http.unix.path.is_none()
            && explicit == ExplicitAddress::default()
    }
}

/// The services behind the HTTP listeners.
pub(crate) struct HttpServices {
    /// The runtime of their sockets and tasks; `None` is that of AMQP.
    pub(super) runtime: Option<Handle>,
    api: Arc<Api>,
    /// By [`Endpoint`].
    current: [watch::Sender<Http>; 2],
}

fn routes(api: &Arc<Api>, config: &Config) -> [Http; 2] {
    [
        Http::api(api, &config.management),
        Http::metrics(api, &config.prometheus),
    ]
}

impl HttpServices {
    pub(crate) fn new(api: Arc<Api>, config: &Config, runtime: Option<Handle>) -> HttpServices {
        HttpServices {
            runtime,
            current: routes(&api, config).map(watch::Sender::new),
            api,
        }
    }

    /// Serves further requests with `config`, which the node has already taken.
    pub(super) fn follow(&self, config: &Config) {
        for (current, service) in self.current.iter().zip(routes(&self.api, config)) {
            current.send_replace(service);
        }
    }

    pub(super) fn accept(&self, endpoint: Endpoint, listeners: &Listeners) -> Serving {
        let _context = self.runtime.as_ref().map(Handle::enter);
        let current = self.current[endpoint as usize].subscribe();
        listeners.accept(move |accepted| {
            let current = current.clone();
            async move {
                let _slot = accepted.slot;
                Http::serve(current, accepted.stream, accepted.origin).await;
            }
        })
    }
}
