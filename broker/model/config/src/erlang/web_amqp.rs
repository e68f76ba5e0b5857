//! The addresses in the parameters of `rabbitmq_web_amqp`. Release 0.5.0 ignored them, and an
//! upgrade must open no port that was closed.

use crate::Protocol;
use crate::files::Settings;
use crate::ignored::Consequence;
use crate::kind;
use crate::protocols::Protocols;
use crate::reader::Key;

/// The keys of the interfaces without and with TLS.
const INTERFACE_KEYS: [&str; 2] = ["web_amqp.tcp.ip", "web_amqp.ssl.ip"];

/// Whether `key` can open a port of AMQP over WebSockets.
pub(super) fn is_address(key: &Key) -> bool {
    matches!(key.words(), [family, _, last]
        if family == "web_amqp" && matches!(last.as_str(), "ip" | "port"))
}

impl Settings {
    /// Adds each withheld interface that narrows a listener on all interfaces, and ignores the
    /// other withheld addresses. `protocols` gets the interfaces in any case, because the plugin
    /// can be enabled later.
    pub(crate) fn add_narrowing_addresses(&mut self, protocols: &mut Protocols) {
        let endpoints = &mut protocols.of_mut(Protocol::WebAmqp).endpoints;
        for (endpoint, name) in endpoints.iter_mut().zip(INTERFACE_KEYS) {
            let key = Key::dotted(name);
            let last = self.withheld_addresses.iter().rfind(|set| set.key == key);
            endpoint.narrowed_to = last.and_then(|set| kind::ip(&set.value).ok());
        }
        let is_on = |name: &str| {
            let last = self.all.iter().rfind(|set| set.key == Key::dotted(name));
            last.is_some_and(|set| matches!(set.value.to_lowercase().as_str(), "true" | "on"))
        };
        let is_open = is_on("leveret.plugins.web_amqp") && is_on("leveret.plugins.all_interfaces");
        let (narrowing, others): (Vec<_>, Vec<_>) = std::mem::take(&mut self.withheld_addresses)
            .into_iter()
            .partition(|address| {
                let is_interface = address.key.words().last().is_some_and(|last| last == "ip");
                is_open && is_interface && self.all.iter().all(|set| set.key != address.key)
            });
        self.all.extend(narrowing);
        for address in others {
            let why = "As an Erlang parameter, it opens no port. Set this key in rabbitmq.conf.";
            self.ignore(
                address.key.to_string(),
                &address.origin,
                (why, Consequence::Visible),
            );
        }
    }
}
