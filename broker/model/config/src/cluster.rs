//! The settings of a cluster's member.

use std::net::IpAddr;
use std::path::PathBuf;

use crate::macros::settings;
use crate::{ListenAddr, Named, TlsFileOptions, TlsLimits};

/// The key of the TLS versions between nodes.
pub(crate) const VERSIONS: &str = "cluster.ssl_options.versions";

settings! {
    /// The other nodes.
    #[derive(Eq)]
    struct ClusterConfig {
        /// Where the other nodes reach this one; `None` until clustered.
        pub listen: Option<ListenAddr>,
        /// The interface of the inter-node listener, unless `listen` is set.
        pub interface: Option<IpAddr>,
        /// A file with the secret that all nodes share.
        pub cookie_file: Option<PathBuf>,
        /// A further cookie that the node accepts during a rotation.
        pub second_cookie: Option<String>,
        /// Traffic between nodes is encrypted. Without this, it is plain if the peer agrees.
        pub encrypts: bool = true,
        /// The operator's certificates for TLS between nodes.
        pub tls: ClusterTls,
        /// Queue groups per durability class in a cluster that this node bootstraps.
        pub queue_groups: u8 = 8,
        /// Log entries within this many bytes of the journal's end are kept after a checkpoint.
        pub log_keep_bytes: u64 = 128 << 20,
        /// How fast snapshots are sent, all together, in bytes a second.
        pub catch_up_bytes_per_second: u64 = 100 << 20,
        /// The failure-detection timeout, in milliseconds.
        pub silence_ms: u64 = 900,
        /// The behaviour of a node that is cut off from the majority.
        pub partition_handling: PartitionHandling,
        /// Milliseconds until a node in a minority disconnects its clients, if its mode does so.
        pub minority_grace_ms: u64 = 2000,
        /// The nodes of `classic_config`, this one may be among them.
        pub nodes: Vec<String>,
        /// An alarm on one node blocks the publishers of all nodes.
        pub shares_alarms: bool,
        /// The placement of replicas.
        pub placement: PlacementSettings,
        /// The labels of the cluster, which reports show.
        pub tags: Named<String>,
    }

    /// TLS between nodes. The files are PEM.
    #[derive(Eq)]
    struct ClusterTls {
        /// Authorities that certificates of other nodes are checked against.
        pub ca_file: Option<PathBuf>,
        /// This node's certificate and its chain.
        pub cert_file: Option<PathBuf>,
        /// Its private key.
        pub key_file: Option<PathBuf>,
        /// The key's password, and the revocation lists that peers are checked against.
        pub files: TlsFileOptions,
        /// The versions, the cipher suites and the length of a peer's chain.
        pub limits: TlsLimits,
        /// A peer's certificate must name the host that was dialled.
        pub checks_hostname: bool = true,
        /// The certificate of a connecting peer must permit client authentication.
        pub checks_purpose: bool = true,
        /// A peer must have a certificate too.
        pub requires_certificate: bool = true,
    }

    /// Where replicas go, and when they move.
    #[derive(Eq)]
    struct PlacementSettings {
        /// The node's failure domain; empty if it has none.
        pub zone: String,
        /// The replica count of a queue that asks for none. `None` means every node.
        pub default_replicas: Option<u8>,
        /// The replica count of a new quorum queue that asks for none. It replaces
        /// `default_replicas`.
        pub quorum_replicas: Option<u8>,
        /// Milliseconds for which a node is down before its replicas are rebuilt. `None` means
        /// never.
        pub replace_after_ms: Option<u64>,
        /// Milliseconds from the end of one move to the start of a move that only evens out the
        /// nodes.
        pub move_interval_ms: u64 = 1000,
    }
}

/// The behaviour of a node that is cut off from the majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PartitionHandling {
    /// Keep its connections, blocked.
    Ignore,
    /// Close its connections and refuse new ones until it is back.
    #[default]
    PauseMinority,
}
