//! The settings of AMQP 1.0, MQTT, STOMP and WebSockets.
//!
//! A protocol that is off can have a [deferred](crate::deferred) problem. The setting may be a
//! restriction, so no command can then open the protocol's ports.

use std::net::{IpAddr, Ipv4Addr};

use crate::ignored::{Consequence, Ignored};
use crate::macros::settings;
use crate::{
    CertLogin, Config, ListenAddr, ListenHost, ListenerSettings, Protocol, SanKind, StreamSettings,
    TcpOptions, TlsConfig, TlsFileOptions,
};

settings! {
    /// The settings of all protocols beside AMQP 0-9-1.
    #[derive(Eq)]
    struct Protocols {
        /// AMQP 1.0.
        pub amqp10: Amqp10Settings,
        /// MQTT.
        pub mqtt: MqttSettings,
        /// STOMP.
        pub stomp: StompSettings,
        /// The stream protocol.
        pub stream: StreamSettings,
        /// An enabled plugin listens on all interfaces unless its keys name one.
        pub all_interfaces: bool,
        pub(crate) anonymous_user: String = "guest".into(),
        pub(crate) anonymous_password: String = "guest".into(),
        pub(crate) each: [ProtocolSettings; 7],
    }

    /// The settings of AMQP 1.0.
    #[derive(Eq)]
    struct Amqp10Settings {
        /// Maximum sessions of a connection.
        pub session_max: u16 = 64,
        /// Maximum links of a session.
        pub link_max: u32 = 256,
        /// The virtual host of a client that names none, in place of `default_vhost`.
        pub default_vhost: Option<String>,
        /// The addresses of RabbitMQ 3 are accepted.
        pub permits_v1_addresses: bool = true,
        /// The credit of a publisher's link.
        pub link_credit: u32 = 2048,
        /// The transfers that a session may have in flight.
        pub incoming_window: u32 = 4096,
    }

    /// The settings of MQTT.
    #[derive(Eq)]
    struct MqttSettings {
        /// The virtual host of a client that names none.
        pub vhost: String = "/".into(),
        /// The topic exchange.
        pub exchange: String = "amq.topic".into(),
        /// Maximum unacknowledged deliveries of a client.
        pub prefetch: u16 = 10,
        /// A colon in a user name does not separate a virtual host.
        pub ignores_colons_in_username: bool,
        /// A client with a certificate logs in with it.
        pub ssl_cert_login: bool,
        /// A refused operation ends the connection.
        pub disconnect_on_unauthorized: bool = true,
        /// Lasting sessions use quorum queues.
        pub quorum_queues: bool,
        /// The longest session expiry; `u32::MAX` is unlimited.
        pub max_session_expiry_s: u32 = 86_400,
        /// That limit spares a session that has messages, because no key has set it.
        pub keeps_sessions_with_messages: bool = true,
        /// The messages that may wait for a clean QoS 0 subscriber; 0 is unlimited.
        pub mailbox_soft_limit: u32 = 200,
        /// The largest packet before the login.
        pub max_packet_size_unauthenticated: u32 = 64 << 10,
        /// The largest packet after the login.
        pub max_packet_size_authenticated: u32 = 16 << 20,
        /// The dot of a Sparkplug namespace becomes `___` in a routing key.
        pub sparkplug: bool,
        /// Maximum topic aliases of a client.
        pub topic_alias_maximum: u16 = 16,
        /// Maximum number of retained messages.
        pub retained_max_messages: u64 = 100_000,
        /// Maximum bytes of retained messages.
        pub retained_max_bytes: u64 = 64 << 20,
        /// The client id must be a name in the client's certificate.
        pub client_id_from_certificate: bool,
        /// That name: its field, and the kind and index of an alternative name.
        pub client_id_name: (CertLogin, SanKind, usize),
    }

    /// The settings of STOMP.
    #[derive(Eq)]
    struct StompSettings {
        /// The virtual host of a client that names none.
        pub default_vhost: String = "/".into(),
        /// The exchange of `/topic/` destinations.
        pub topic_exchange: String = "amq.topic".into(),
        /// NACK requeues unless its frame says otherwise.
        pub nack_requeues: bool = true,
        /// A line feed follows each frame.
        pub ends_frames_with_lf: bool = true,
        /// CONNECTED has no `server` header.
        pub hide_server_info: bool,
        /// A first frame other than CONNECT logs in without credentials.
        pub implicit_connect: bool,
        /// A client with a certificate logs in with it.
        pub ssl_cert_login: bool,
        /// The largest frame before the login.
        pub max_frame_size_unauthenticated: u32 = 64 << 10,
        /// The largest frame after the login.
        pub max_frame_size: u32 = 4 << 20,
        /// WebSocket messages are binary, not text.
        pub binary_frames: bool,
        /// The WebSocket request's `Authorization` header stands in for missing credentials.
        pub use_http_auth: bool,
    }

    /// The listeners and logins of one protocol.
    #[derive(Eq)]
    struct ProtocolSettings {
        /// The protocol's plugin is enabled.
        pub is_enabled: bool,
        /// The time for a login, in place of `handshake_timeout`.
        pub login_timeout_ms: Option<u64>,
        /// The path of the WebSocket.
        pub path: String = "/ws".into(),
        /// The origins from which browsers may open a WebSocket. Empty allows all.
        pub origins: Vec<String>,
        /// The `Strict-Transport-Security` header of the reply that opens a WebSocket.
        pub hsts_policy: Option<String>,
        /// The largest WebSocket frame.
        pub frame_bytes_max: Option<u64>,
        /// Without and with TLS.
        pub(crate) endpoints: [Endpoint; 2],
        /// Every connection begins with a PROXY header.
        pub proxy_protocol: bool,
        /// The limit on the open connections of this protocol.
        pub connections_max: Option<u64>,
        pub(crate) tcp: TcpOptions,
        pub(crate) tls: TlsConfig,
        /// `tls.verify_peer` is given, and replaces that of AMQP.
        pub(crate) has_own_verify: bool,
        pub(crate) allows_anonymous: bool = true,
        pub(crate) anonymous_user: Option<String>,
        pub(crate) anonymous_password: Option<String>,
    }
}

/// Addresses, given as a list or as an interface and a port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub(crate) listed: Option<Vec<ListenAddr>>,
    pub(crate) ip: Option<IpAddr>,
    pub(crate) port: Option<u16>,
}

impl Endpoint {
    fn addresses(&self, all_interfaces: bool, default_port: Option<u16>) -> Vec<ListenAddr> {
        let host = match self.ip {
            None if all_interfaces => ListenHost::All,
            ip => ListenHost::Ip(ip.unwrap_or(Ipv4Addr::LOCALHOST.into())),
        };
        let single = self
            .port
            .or(default_port)
            .map(|port| ListenAddr { host, port });
        self.listed.clone().unwrap_or(Vec::from_iter(single))
    }
}

impl Protocols {
    /// The listeners and logins of `protocol`.
    pub fn of(&self, protocol: Protocol) -> &ProtocolSettings {
        &self.each[protocol as usize]
    }

    pub(crate) fn of_mut(&mut self, protocol: Protocol) -> &mut ProtocolSettings {
        &mut self.each[protocol as usize]
    }

    /// The user and the password of a client without credentials, if it may log in.
    pub fn anonymous_login(&self, protocol: Protocol) -> Option<(&str, &str)> {
        let service = match protocol.carried() {
            // The stream protocol has no keys for logins, and follows those of AMQP.
            Protocol::Stream => self.of(Protocol::Amqp),
            carried => self.of(carried),
        };
        let user = service
            .anonymous_user
            .as_ref()
            .unwrap_or(&self.anonymous_user);
        let password = service
            .anonymous_password
            .as_ref()
            .unwrap_or(&self.anonymous_password);
        (service.allows_anonymous && user != "none").then_some((user, password))
    }

    /// Enables the plugin of `protocol` and, as RabbitMQ does, that of the protocol it carries.
    pub fn enable(&mut self, protocol: Protocol) {
        self.of_mut(protocol).is_enabled = true;
        self.of_mut(protocol.carried()).is_enabled = true;
    }

    /// The addresses, without and with TLS, that the plugin and the keys of `protocol` ask for.
    pub(crate) fn addresses(&self, protocol: Protocol) -> [Vec<ListenAddr>; 2] {
        let service = self.of(protocol);
        let [plain, secure] = &service.endpoints;
        let has_default = service.is_enabled || plain.ip.is_some();
        let all_interfaces = self.all_interfaces && service.is_enabled;
        [
            plain.addresses(
                all_interfaces,
                has_default.then_some(protocol.default_port()),
            ),
            secure.addresses(all_interfaces, None),
        ]
    }

    pub(crate) fn is_requested(&self, protocol: Protocol) -> bool {
        self.addresses(protocol).iter().any(|list| !list.is_empty())
    }

    /// The file options of every protocol's TLS listener.
    pub(crate) fn tls_files(&mut self) -> impl Iterator<Item = &mut TlsFileOptions> {
        self.each.iter_mut().map(|service| &mut service.tls.files)
    }
}

impl Config {
    /// Whether the interface of the protocol's listener without TLS is given.
    pub fn names_interface(&self, protocol: Protocol) -> bool {
        let [plain, _] = &self.protocols.of(protocol).endpoints;
        plain.listed.is_some() || plain.ip.is_some()
    }

    /// Enables a plugin that only the data directory names, for a report.
    pub fn assume_enabled(&mut self, plugin: Protocol, stays_on_loopback: bool) {
        for protocol in [plugin, plugin.carried()] {
            let service = self.protocols.of_mut(protocol);
            if stays_on_loopback && !service.is_enabled {
                for endpoint in &mut service.endpoints {
                    endpoint.ip.get_or_insert(Ipv4Addr::LOCALHOST.into());
                }
            }
            service.is_enabled = true;
        }
    }

    /// The bad setting that keeps the listeners of `protocol` closed, if `protocols` requests them.
    pub fn obstacle(&self, protocol: Protocol, protocols: &Protocols) -> Option<&Ignored> {
        let found = self.ignored.iter().find(|setting| {
            let family = setting.key.split('.').next().unwrap_or_default();
            setting.consequence == Consequence::ClosesPorts && protocol.has_keys_in(family)
        });
        found.filter(|_| protocols.is_requested(protocol))
    }

    /// The configured listeners of an optional protocol, if it has any.
    pub fn listener(&self, protocol: Protocol) -> Option<ListenerSettings> {
        self.listener_with(protocol, &self.protocols)
    }

    /// Like [`Self::listener`], with the plugins that `protocols` enables.
    pub fn listener_with(
        &self,
        protocol: Protocol,
        protocols: &Protocols,
    ) -> Option<ListenerSettings> {
        if !protocols.is_requested(protocol) || self.obstacle(protocol, protocols).is_some() {
            return None;
        }
        let service = protocols.of(protocol);
        let mut net = self.net.clone();
        [net.tcp_listeners, net.tls_listeners] = protocols.addresses(protocol);
        net.unix = Default::default();
        net.proxy_protocol = service.proxy_protocol;
        net.connection_max = service.connections_max;
        net.tcp = service.tcp.clone();
        let own = &service.tls;
        let mut tls = own.inheriting(&self.tls);
        if own.has_certificate() || service.has_own_verify {
            tls.verify_peer = own.verify_peer;
            tls.require_peer_cert = false;
        }
        tls.require_peer_cert |= own.require_peer_cert;
        tls.verify_peer |= own.require_peer_cert;
        Some(ListenerSettings { net, tls })
    }
}

#[cfg(test)]
mod tests;
