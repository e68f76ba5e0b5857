//! The settings of peer discovery without a list of nodes.

use crate::auth::ClientTls;
use crate::config::PeerDiscovery;
use crate::configuration::Config;
use crate::macros::settings;
use crate::named::Named;

/// A server at which the members of a cluster register.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistryKind {
    /// etcd, with its API v3.
    Etcd,
    /// A Consul agent.
    Consul,
}

settings! {
    /// The keys below `cluster_formation` that the released form lacks.
    struct DiscoverySettings {
        /// The registry that `peer_discovery_backend` names.
        pub registry: Option<RegistryKind>,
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
        let is_unsized_set = self.cluster.discovery == PeerDiscovery::Kubernetes
            && self.target_cluster_size.is_none();
        self.cluster.nodes.is_empty() && (self.discovery.registry.is_some() || is_unsized_set)
    }
}
