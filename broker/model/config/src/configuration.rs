//! The configuration that a node works with.
//!
//! A new setting is one field here, with its default, and one row in [`crate::keys`].

use std::collections::BTreeMap;

use crate::auth::AuthSettings;
use crate::config::*;
use crate::discovery::DiscoverySettings;
use crate::ignored::Ignored;
use crate::logging::LogSettings;
use crate::macros::settings;
use crate::named::Named;
use crate::service::Service;
use crate::{
    Behaviour, DeadLetterSettings, EventExchangeSettings, InterNodeTls, PlacementSettings,
    Protocols, Restrictions, ScrubSettings, TlsFileOptions, TlsLimits,
};

settings! {
    /// Every setting of a node, parsed and checked.
    struct Config {
        /// The sockets and what is allowed before a connection is open.
        pub net: NetConfig,
        /// Certificates of the TLS listeners.
        pub tls: TlsConfig,
        /// Login mechanisms and the default user.
        pub access: AccessConfig,
        /// Negotiated limits and other bounds.
        pub limits: LimitsConfig,
        /// When publishers are blocked, and when bodies leave memory.
        pub resources: ResourcesConfig,
        /// Defaults of new queues, timers of consumers.
        pub queues: QueuesConfig,
        /// Definitions to import at startup.
        pub definitions: DefinitionsConfig,
        /// Where the log goes and how much of it.
        pub log: LogConfig,
        /// The log's rotation, categories and further outputs.
        pub logging: LogSettings,
        /// Names and data of this node.
        pub node: NodeConfig,
        /// The journal.
        pub journal: JournalConfig,
        /// The other nodes.
        pub cluster: ClusterConfig,
        /// The HTTP API.
        pub management: HttpConfig = HttpConfig::loopback(15672, ""),
        /// The cross-origin requests that the HTTP API allows.
        pub cors: CorsSettings,
        /// The statistics that the HTTP API leaves out.
        pub api_statistics: ApiStatistics,
        /// The metrics endpoint.
        pub prometheus: HttpConfig = HttpConfig::loopback(15692, "/metrics"),
        /// The authentication backends.
        pub auth: AuthSettings,
        /// The restrictions on clients and users.
        pub restrictions: Restrictions,
        /// The protocols beside AMQP 0-9-1.
        pub protocols: Protocols,
        /// The behaviour of new queues and published messages.
        pub behaviour: Behaviour,
        /// The prefetch of a client that sets none.
        pub default_prefetch: DefaultPrefetch,
        /// A classic declare of an existing quorum queue may have other properties.
        pub relaxes_quorum_redeclares: bool,
        /// The most uncommitted publishes of one channel.
        pub transaction_messages_max: Option<u64>,
        /// The bounds on dead letters in flight.
        pub dead_letters: DeadLetterSettings,
        /// The event exchange.
        pub event_exchange: EventExchangeSettings,
        /// The default of a shovel's `src-predeclared` and `dest-predeclared`.
        pub has_predeclared_shovel_queues: bool,
        /// A message from MQTT gets its publisher's client id in a header.
        pub annotates_mqtt_client_ids: bool,
        /// A delivery gets the time at which the node sends it in a header.
        pub stamps_deliveries: bool,
        /// Events are AMQP 1.0 messages.
        pub has_amqp10_events: bool,
        /// The scrubber.
        pub scrub: ScrubSettings,
        /// The placement of replicas.
        pub placement: PlacementSettings,
        /// The replica count of a new quorum queue that asks for none.
        pub quorum_replicas: Option<u8>,
        /// The versions, cipher suites and checks of TLS between nodes.
        pub inter_node_tls: InterNodeTls,
        /// The key password and the revocation lists of TLS between nodes.
        pub inter_node_files: TlsFileOptions,
        /// A further cookie that the node accepts during a rotation.
        pub second_cookie: Option<String>,
        /// An alarm on one node blocks the publishers of all nodes.
        pub has_cluster_wide_alarms: bool,
        /// The number of members that the cluster is to have.
        pub target_cluster_size: Option<u64>,
        /// The ordinal of the StatefulSet's first pod.
        pub first_pod_ordinal: u64,
        /// Peer discovery without a list of nodes.
        pub discovery: DiscoverySettings,
        /// How long the host's clock may take to be corrected after a reboot, in milliseconds.
        pub clock_settle_ms: u64 = 60_000,
        /// A worker may busy-poll between closely spaced inputs.
        pub busy_polls: bool = true,
        /// The workers that stay active without a load.
        pub active_workers_min: usize = 1,
        /// The node measures the processor time of its locks and peer connections.
        pub measures_serial_parts: bool,
        /// The labels of this node, which reports show.
        pub node_tags: Named<String>,
        /// The labels of the cluster.
        pub cluster_tags: Named<String>,
        /// The settings that the operator has chosen, where that differs from leaving the default.
        pub explicit: Explicit,
        /// Settings that were accepted and have no effect, for the server to log. In file order.
        pub ignored: Vec<Ignored>,
        /// The file that was named, if one was, with its whole path.
        pub files: Vec<String>,
        /// The configured keys and values as written, in the order of the key table. They serve
        /// reports, and sources of defaults that must not replace a given key.
        pub given: Vec<(String, String)>,
        /// The origin of each entry of `given`.
        pub(crate) origins: Vec<String>,
        /// One line for each setting or file that does not do what its author may expect.
        pub warnings: Vec<String>,
    }

    /// RabbitMQ's `default_consumer_prefetch`.
    #[derive(Copy)]
    struct DefaultPrefetch {
        /// The limit on unacknowledged deliveries; 0 is unlimited.
        pub count: u32,
        /// The consumers of a channel share the limit.
        pub is_global: bool,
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

    /// Which settings are given, for those that act differently when they are absent.
    struct Explicit {
        /// The compatibility mode.
        pub compatibility: bool,
        /// The number of queue groups.
        pub queue_groups: bool,
        /// The leader locator.
        pub leader_locator: bool,
        /// The disk alarm's threshold.
        pub disk_free_limit: bool,
        /// The frame size before tuning.
        pub initial_frame_max: bool,
        /// The level of the log's default category.
        pub log_level: bool,
        /// The switch of the console.
        pub console: bool,
        /// The level of the console.
        pub console_level: bool,
        /// The level of the log file.
        pub file_level: bool,
        /// The log's file or its directory, as an Erlang parameter.
        pub log_parameter: bool,
        /// The list of SASL mechanisms.
        pub mechanisms: bool,
        /// The switch of the event exchange.
        pub event_exchange: bool,
        /// Whether plugins listen on all interfaces.
        pub all_interfaces: bool,
        /// The given switches of the protocols' plugins.
        pub plugins: BTreeMap<Service, bool>,
        /// The address of the HTTP API.
        pub management: ExplicitAddress,
        /// The address of the metrics endpoint.
        pub prometheus: ExplicitAddress,
    }

    /// Which parts of an HTTP service's address are given.
    #[derive(Copy)]
    struct ExplicitAddress {
        /// The port without TLS.
        pub port: bool,
        /// The interface of that port.
        pub interface: bool,
        /// One interface for both ports, in the old form of the keys.
        pub shared_interface: bool,
    }
}

/// The settings of one protocol's listeners.
#[derive(Debug, Clone)]
pub struct ListenerSettings {
    /// The addresses and the socket options.
    pub net: NetConfig,
    /// The certificates.
    pub tls: TlsConfig,
    /// The allowed TLS versions, cipher suites and client chains.
    pub limits: TlsLimits,
}

impl Config {
    /// The listeners of AMQP.
    pub fn amqp_listener(&self) -> ListenerSettings {
        ListenerSettings {
            net: self.net.clone(),
            tls: self.tls.clone(),
            limits: self.restrictions.amqp_tls.clone(),
        }
    }
}
