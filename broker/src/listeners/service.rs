//! The services that have listeners, and what the settings and the plugins ask of each.

use leveret_config::{Config, ListenerSettings, Protocol};

use super::http::Endpoint;
use super::optional;
use super::plugin_list::PluginList;

/// A protocol of clients, or an endpoint of HTTP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Service {
    Clients(Protocol),
    Http(Endpoint),
}

impl Service {
    pub(super) const AMQP: Service = Service::Clients(Protocol::Amqp);

    /// All services, starting with AMQP.
    pub(super) fn all() -> impl DoubleEndedIterator<Item = Service> {
        let clients = std::iter::once(Protocol::Amqp).chain(Protocol::OPTIONAL);
        let http = [Endpoint::Api, Endpoint::Metrics].map(Service::Http);
        clients.map(Service::Clients).chain(http)
    }

    pub(super) fn is_http(self) -> bool {
        matches!(self, Service::Http(_))
    }

    /// The settings of the service's listeners; `None` if it is turned off.
    pub(super) fn settings(
        self,
        config: &Config,
        plugins: Option<&PluginList>,
    ) -> Option<ListenerSettings> {
        match self {
            Service::AMQP => Some(config.amqp_listener()),
            Service::Clients(protocol) => {
                config.listener_with(protocol, &optional::settings_of(config, plugins, protocol))
            }
            Service::Http(endpoint) => endpoint.listener(config, plugins),
        }
    }

    /// Whether a node must not start without the service's listeners. Only a running node can undo
    /// the `enable` of a plugin, and a second broker on a host needs no keys for HTTP.
    pub(super) fn is_configured(self, config: &Config) -> bool {
        match self {
            Service::AMQP => true,
            Service::Clients(protocol) => config.listener(protocol).is_some(),
            Service::Http(endpoint) => !endpoint.is_default(config),
        }
    }

    /// The service's name in the log.
    pub(super) fn name(self, tls: bool) -> &'static str {
        match self {
            Service::AMQP => "AMQP",
            Service::Clients(protocol) => protocol.listener(tls),
            Service::Http(endpoint) => endpoint.protocol(false),
        }
    }

    /// Names the plugin in an error of its listeners.
    pub(super) fn explain(self, error: &str) -> String {
        match self {
            Service::AMQP | Service::Http(_) => error.to_owned(),
            Service::Clients(protocol) => format!("{}: {error}", protocol.plugin()),
        }
    }

    /// Logs that the node runs without the service's listeners.
    pub(super) fn log_failure(self, error: &str) {
        match self {
            Service::Clients(protocol) => tracing::error!(
                plugin = protocol.plugin(),
                %error,
                "cannot open the listeners of a protocol; continuing without them. Free the port \
                 or correct the settings, then run `leveret ctl reload_config`"
            ),
            Service::Http(endpoint) => {
                let protocol = endpoint.protocol(false);
                tracing::warn!(
                    %error,
                    "cannot bind the default {protocol} listener; continuing without it. Free \
                     the port or configure another"
                );
            }
        }
    }
}
