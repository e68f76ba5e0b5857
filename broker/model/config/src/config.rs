//! The configuration of a node, in groups.
//!
//! A new setting is one field of a group, with its default, and one row in [`crate::keys`].
//!
//! Defaults are RabbitMQ 3.10's where the meaning is the same. Three are not: a node listens only
//! on loopback, it logs to the console, and its partition handling is `pause_minority`.

use std::collections::BTreeMap;

use leveret_topology::Compatibility;

use crate::macros::settings;
use crate::{
    AccessConfig, AuthSettings, BackupConfig, ClusterConfig, DefinitionsConfig, DiscoverySettings,
    EventExchangeSettings, HttpConfig, Ignored, Interceptors, JournalConfig, LimitsConfig,
    ListenerSettings, LogConfig, NetConfig, NodeConfig, Protocol, Protocols, QueuesConfig,
    ResourcesConfig, Restrictions, ShovelSettings, TlsConfig,
};

settings! {
    /// Every setting of a node, parsed and checked.
    struct Config {
        /// The sockets and what is allowed before a connection is open.
        pub net: NetConfig,
        /// TLS of the AMQP listeners, from which other listeners inherit.
        pub tls: TlsConfig,
        /// Login mechanisms and the default user.
        pub access: AccessConfig,
        /// Negotiated limits and other bounds.
        pub limits: LimitsConfig,
        /// When publishers are blocked, and when bodies leave memory.
        pub resources: ResourcesConfig,
        /// Queues and their consumers.
        pub queues: QueuesConfig,
        /// Definitions to import at startup.
        pub definitions: DefinitionsConfig,
        /// Where the log goes and how much of it.
        pub log: LogConfig,
        /// The names, the files and the threads of this node.
        pub node: NodeConfig,
        /// The journal.
        pub journal: JournalConfig,
        /// Backup and restore.
        pub backup: BackupConfig,
        /// The other nodes.
        pub cluster: ClusterConfig,
        /// How the node finds its cluster.
        pub discovery: DiscoverySettings,
        /// The HTTP API.
        pub management: HttpConfig = HttpConfig::loopback(15672, ""),
        /// The metrics endpoint.
        pub prometheus: HttpConfig = HttpConfig::loopback(15692, "/metrics"),
        /// The authentication backends.
        pub auth: AuthSettings,
        /// The restrictions on clients and users.
        pub restrictions: Restrictions,
        /// The protocols beside AMQP 0-9-1.
        pub protocols: Protocols,
        /// The headers that the node adds to messages.
        pub interceptors: Interceptors,
        /// The static shovels, and the defaults of all shovels.
        pub shovels: ShovelSettings,
        /// The event exchange.
        pub event_exchange: EventExchangeSettings,
        /// The value of `leveret.compatibility`.
        pub(crate) compatibility: &'static Compatibility = Compatibility::RABBITMQ_3,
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
        /// The list of SASL mechanisms.
        pub mechanisms: bool,
        /// The switch of the event exchange.
        pub event_exchange: bool,
        /// Whether plugins listen on all interfaces.
        pub all_interfaces: bool,
        /// The given switches of the protocols' plugins.
        pub plugins: BTreeMap<Protocol, bool>,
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

impl Config {
    /// The listeners of AMQP.
    pub fn amqp_listener(&self) -> ListenerSettings {
        ListenerSettings {
            net: self.net.clone(),
            tls: self.tls.clone(),
        }
    }
}
