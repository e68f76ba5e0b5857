//! The settings of peer discovery.

use crate::Config;
use crate::auth::ClientTls;
use crate::macros::settings;
use crate::named::Named;

/// How a node without a list of nodes finds its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PeerDiscovery {
    /// It does not.
    #[default]
    ClassicConfig,
    /// By the names of a StatefulSet's pods, whose number is given.
    Dns,
    /// By the names of a StatefulSet's pods.
    Kubernetes,
    /// In etcd, with its API v3.
    Etcd,
    /// At a Consul agent.
    Consul,
}

impl PeerDiscovery {
    /// Whether the members' names follow from those of a StatefulSet's pods.
    pub fn is_stateful_set(self) -> bool {
        matches!(self, Self::Dns | Self::Kubernetes)
    }

    /// Whether the members register at a server.
    pub fn is_registry(self) -> bool {
        matches!(self, Self::Etcd | Self::Consul)
    }
}

settings! {
    /// The keys below `cluster_formation`, apart from the list of nodes.
    struct DiscoverySettings {
        /// The value of `peer_discovery_backend`.
        pub backend: PeerDiscovery,
        /// The number of members that the cluster is to have.
        pub target_size: Option<u64>,
        /// The ordinal of the StatefulSet's first pod.
        pub first_pod_ordinal: u64,
        /// A member registers itself.
        pub registers: bool = true,
        /// The node that founds a StatefulSet's cluster in place of the lowest ordinal.
        pub seed_node: Option<String>,
        /// The keys below `etcd`.
        pub etcd: EtcdSettings,
        /// The keys below `consul`.
        pub consul: ConsulSettings,
    }

    /// The keys below `cluster_formation.etcd`. Each field has its key's name.
    #[allow(missing_docs, reason = "the key table describes the fields")]
    struct EtcdSettings {
        pub endpoints: Named<String>,
        pub host: Option<String>,
        pub port: u16 = 2379,
        /// `scheme` or any of `ssl_options` asks for TLS.
        pub is_https: bool,
        pub key_prefix: String = "rabbitmq".into(),
        pub cluster_name: String = "default".into(),
        pub node_ttl: u32 = 61,
        pub username: Option<String>,
        pub password: Option<String>,
        pub tls: ClientTls,
    }

    /// The keys below `cluster_formation.consul`. Each field has its key's name.
    #[allow(missing_docs, reason = "the key table describes the fields")]
    struct ConsulSettings {
        pub host: String = "localhost".into(),
        pub port: u16 = 8500,
        pub is_https: bool,
        pub acl_token: Option<String>,
        pub cluster_name: String = "default".into(),
        pub lock_prefix: String = "rabbitmq".into(),
        pub svc: String = "rabbitmq".into(),
        pub svc_id: Option<String>,
        pub svc_addr: Option<String>,
        pub svc_addr_auto: bool,
        pub svc_addr_nic: Option<String>,
        pub svc_addr_use_nodename: bool,
        pub svc_port: u16 = 5672,
        pub svc_ttl: u32 = 30,
        pub svc_tags: Named<String>,
        pub svc_meta: Named<String>,
        pub deregister_after: Option<u32>,
        pub include_nodes_with_warnings: bool,
        pub use_longname: bool,
        pub domain_suffix: String = "consul".into(),
        pub tls: ClientTls,
    }
}

impl Config {
    /// Whether the node looks for its cluster without a list of initial members: in a registry, or
    /// among the pods of a StatefulSet whose size it does not know.
    pub fn discovers_peers(&self) -> bool {
        let backend = self.discovery.backend;
        let is_unsized_set =
            backend == PeerDiscovery::Kubernetes && self.discovery.target_size.is_none();
        self.cluster.nodes.is_empty() && (backend.is_registry() || is_unsized_set)
    }
}
