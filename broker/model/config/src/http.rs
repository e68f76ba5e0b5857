//! The settings of the HTTP API and of the metrics endpoint.

use std::net::{IpAddr, Ipv4Addr};

use crate::macros::settings;
use crate::{ListenAddr, ListenHost, TlsConfig, UnixSocket};

settings! {
    /// An HTTP service: the API or the metrics endpoint.
    struct HttpConfig {
        /// The interface; `None` is all.
        pub ip: Option<IpAddr>,
        /// The plain port, when there is one.
        pub port: Option<u16>,
        /// The Unix socket.
        pub unix: UnixSocket,
        /// The first segment of every path.
        pub path: String,
        /// Whether the metrics at `path` have series for each queue, connection and channel.
        pub per_object: bool,
        /// The TLS port, when there is one.
        pub tls_port: Option<u16>,
        /// The interface of the TLS port; `None` is [`HttpConfig::ip`].
        pub tls_ip: Option<IpAddr>,
        /// The TLS settings that the service's own keys give; see [`HttpConfig::effective_tls`].
        pub(crate) tls: TlsConfig,
        /// The cross-origin requests that the API allows.
        pub cors: CorsSettings,
        /// The statistics that the API leaves out.
        pub statistics: ApiStatistics,
    }

    /// The keys below `management.cors`.
    struct CorsSettings {
        /// The allowed origins. `*` stands for all.
        pub origins: Vec<String>,
        /// How long a browser may cache a preflight.
        pub max_age_s: u64 = 1800,
    }

    /// The query parameters that the HTTP API treats as set in each request.
    #[derive(Copy)]
    struct ApiStatistics {
        /// `disable_stats`.
        pub is_disabled: bool,
        /// `enable_queue_totals`.
        pub has_queue_totals: bool,
    }
}

impl HttpConfig {
    /// A plain listener on the loopback interface.
    pub(crate) fn loopback(port: u16, path: &str) -> Self {
        Self {
            ip: Some(Ipv4Addr::LOCALHOST.into()),
            port: Some(port),
            path: path.to_owned(),
            ..Self::default()
        }
    }

    /// The plain address, if there is one.
    pub fn tcp_listener(&self) -> Option<ListenAddr> {
        Some(listen_addr(self.ip, self.port?))
    }

    /// The TLS address, if there is one.
    pub fn tls_listener(&self) -> Option<ListenAddr> {
        Some(listen_addr(self.tls_ip.or(self.ip), self.tls_port?))
    }

    /// The settings of the TLS port. Without a certificate of its own, it has that of AMQP, and
    /// verifies at least the clients that AMQP does.
    pub fn effective_tls(&self, amqp: &TlsConfig) -> TlsConfig {
        let own = &self.tls;
        let mut tls = own.inheriting(amqp);
        if own.has_certificate() {
            tls.ca_file.clone_from(&own.ca_file);
            tls.verify_peer = false;
            tls.require_peer_cert = false;
        }
        tls.verify_peer |= own.verify_peer;
        tls.require_peer_cert |= own.require_peer_cert;
        tls
    }
}

fn listen_addr(ip: Option<IpAddr>, port: u16) -> ListenAddr {
    let host = ip.map_or(ListenHost::All, ListenHost::Ip);
    ListenAddr { host, port }
}
