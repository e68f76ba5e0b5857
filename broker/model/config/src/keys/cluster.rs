//! The other nodes, the HTTP API and the metrics.

use super::KeySpec;
use super::net::{CIPHERS, DEPTH_MAX};
use crate::cluster::VERSIONS;
use crate::draft::Draft;
use crate::kind::Kind;
use crate::{PartitionHandling, PeerDiscovery, TlsVersion};

pub(super) const NOT_FOR_DISCOVERY: &str = "Leveret's peer discovery does not use this.";
const ALL_INTERFACES: &str = "The listener's interface.";
const SOME_CERTIFICATE: &str = "PEM file of the TLS port's certificate; that of `ssl_options` when neither it nor the key is given.";
const PORT_MAX: u64 = u16::MAX as u64;
const BACKENDS: &[&str] = &[
    "classic_config",
    "rabbit_peer_discovery_classic_config",
    "dns",
    "rabbit_peer_discovery_dns",
    "k8s",
    "kubernetes",
    "rabbit_peer_discovery_k8s",
    "etcd",
    "rabbit_peer_discovery_etcd",
    "consul",
    "rabbit_peer_discovery_consul",
];

fn allow_between_nodes(draft: &mut Draft, version: Option<TlsVersion>) {
    draft.cluster.tls.limits.allow_version(VERSIONS, version);
}

/// Selects the backend with this short name or module name.
fn use_backend(draft: &mut Draft, name: &str) {
    draft.discovery.backend = match name.trim_start_matches("rabbit_peer_discovery_") {
        "dns" => PeerDiscovery::Dns,
        "k8s" | "kubernetes" => PeerDiscovery::Kubernetes,
        "etcd" => PeerDiscovery::Etcd,
        "consul" => PeerDiscovery::Consul,
        _ => PeerDiscovery::ClassicConfig,
    };
}

pub(super) const KEYS: &[KeySpec] = &[
    KeySpec::used(
        "cluster.listen",
        "",
        Kind::Listen(|c, addr| c.cluster.listen = Some(addr)),
        "Leveret's own: where the other nodes reach this one. By default, the node listens on all interfaces, on the port of its own entry in the list of nodes.",
    ),
    KeySpec::used(
        "cluster.cookie_file",
        "",
        Kind::Existing(|c, path| c.cluster.cookie_file = Some(path)),
        "Leveret's own: a file with the secret that all nodes share. A cluster needs one. A node that has it and no list of nodes listens for other nodes too, as it may be a member that lost its disk; its first start waits 4 s for them to contact it.",
    ),
    KeySpec::used(
        "cluster.second_cookie",
        "",
        Kind::Text(|c, cookie| c.cluster.second_cookie = Some(cookie)),
        "Leveret's own: a further cookie that the node accepts, and tries on a peer that refuses the first. It serves to [rotate the cookie](../operate/cookie.md#rotate-the-cookie).",
    ),
    KeySpec::used(
        "cluster.encryption",
        "true",
        Kind::Flag(|c, on| c.cluster.encrypts = on),
        "Leveret's own: [encrypts](../operate/tls-nodes.md) the traffic between nodes. A connection is plain only if both of its nodes have `false`.",
    ),
    KeySpec::used(
        "cluster.ssl_options.cacertfile",
        "",
        Kind::Existing(|c, path| c.cluster.tls.ca_file = Some(path)),
        "Leveret's own: PEM file of the authorities that the other nodes' certificates are checked against. With this and `certfile`, a peer needs a certificate besides the cookie. The files are read again when they changed (`leveret.tls_reload_interval`), and on SIGHUP.",
    ),
    KeySpec::used(
        "cluster.ssl_options.certfile",
        "",
        Kind::Existing(|c, path| c.cluster.tls.cert_file = Some(path)),
        "Leveret's own: PEM file of this node's certificate and its chain. It names the host that the others connect to, and is for both sides of a connection.",
    ),
    KeySpec::used(
        "cluster.ssl_options.keyfile",
        "",
        Kind::Existing(|c, path| c.cluster.tls.key_file = Some(path)),
        "Leveret's own: PEM file of this node's private key; `certfile` when not given.",
    ),
    super::net::password("cluster.ssl_options.password", |c, text| {
        c.cluster.tls.files.password = Some(text)
    }),
    super::net::crl_check("cluster.ssl_options.crl_check", |c, mode| {
        c.cluster.tls.files.crl_check = Some(mode.into())
    }),
    KeySpec::used(
        "cluster.ssl_options.versions.$version",
        "",
        Kind::Choice(&[
            ("tlsv1.3", |c| {
                allow_between_nodes(c, Some(TlsVersion::V1_3))
            }),
            ("tlsv1.2", |c| {
                allow_between_nodes(c, Some(TlsVersion::V1_2))
            }),
            ("tlsv1.1", |c| allow_between_nodes(c, None)),
            ("tlsv1", |c| allow_between_nodes(c, None)),
        ]),
        "Leveret's own: TLS versions between nodes; 1.3 alone when neither versions nor ciphers are given. Those before 1.2 are never offered.",
    ),
    KeySpec::used(
        "cluster.ssl_options.ciphers.$cipher",
        "",
        Kind::Text(|c, names| {
            let limits = &mut c.cluster.tls.limits;
            limits.allow_ciphers("cluster.ssl_options.ciphers", &names);
        }),
        CIPHERS,
    ),
    KeySpec::used(
        "cluster.ssl_options.depth",
        "",
        Kind::Int(0, DEPTH_MAX, "certificates", |c, n| {
            c.cluster.tls.limits.depth = Some(n)
        }),
        "Leveret's own: the most intermediate certificates in another node's chain.",
    ),
    KeySpec::used(
        "cluster.ssl_options.check_hostname",
        "true",
        Kind::Flag(|c, on| c.cluster.tls.checks_hostname = on),
        "Leveret's own: a node's certificate must name the host that the others dial. Its chain is always verified.",
    ),
    KeySpec::used(
        "cluster.ssl_options.check_purpose",
        "true",
        Kind::Flag(|c, on| c.cluster.tls.checks_purpose = on),
        "Leveret's own: a connecting node's certificate must permit client authentication. With `false`, one for servers is accepted too.",
    ),
    KeySpec::used(
        "cluster.ssl_options.require_certificate",
        "true",
        Kind::Flag(|c, on| c.cluster.tls.requires_certificate = on),
        "Leveret's own: with `false`, a node with a certificate also connects to nodes that have only the cookie, [during a change](../operate/tls-nodes.md#change-to-certificates-and-back).",
    ),
    KeySpec::used(
        "cluster.queue_groups",
        "",
        Kind::Int(1, 32, "groups", |c, n| {
            c.explicit.queue_groups = true;
            c.cluster.queue_groups = n as u8;
        }),
        "Leveret's own: the number of Raft groups for durable queues, and of those for the others. Each works on one core at a time. When not given, a cluster has 8, and the queues for calls may [share one](../operate/sizing.md#cpu). The cluster permanently uses the value of the initial member whose name sorts first. A standalone node has 4 groups, or more if this key asks for more.",
    ),
    KeySpec::used(
        "cluster.zone",
        "",
        Kind::Header(|c, zone| c.cluster.placement.zone = zone),
        "Leveret's own: this node's failure domain, such as a rack or an availability zone. The replicas of a queue are spread over zones. A node without one counts as a zone of its own.",
    ),
    KeySpec::used(
        "quorum_queue.initial_cluster_size",
        "",
        Kind::Int(1, u64::MAX, "replicas", |c, n| {
            c.cluster.placement.quorum_replicas = Some(u8::try_from(n).unwrap_or(u8::MAX))
        }),
        "The replica count of a quorum queue that is declared through this node and asks for none; 2 becomes 3. It comes before `cluster.default_replicas`. Existing queues do not change.",
    ),
    KeySpec::used(
        "cluster.default_replicas",
        "",
        Kind::Int(1, 255, "replicas", |c, n| {
            c.cluster.placement.default_replicas = Some(n as u8)
        }),
        "Leveret's own: the replica count of a new queue that asks for none; 2 becomes 3. Without it, such a queue is on every node. The highest value of any node counts.",
    ),
    KeySpec::used(
        "cluster.replace_after",
        "",
        Kind::Duration(|c, ms| {
            c.cluster.placement.replace_after_ms = Some(ms).filter(|ms| *ms > 0)
        }),
        "Leveret's own: how long a node is down before its replicas are rebuilt on other nodes. Without it, or with 0, only `forget_cluster_node` and `shrink` rebuild them. Set the same on all nodes.",
    ),
    KeySpec::used(
        "cluster.move_interval",
        "1s",
        Kind::Duration(|c, ms| c.cluster.placement.move_interval_ms = ms),
        "Leveret's own: the pause before each move that evens out the replicas over nodes or zones. Rebuilding a missing replica does not wait for it. Set the same on all nodes.",
    ),
    KeySpec::used(
        "cluster.catch_up_bytes_per_second",
        "100MiB",
        Kind::Bytes(1 << 16, 1 << 40, |c, n| {
            c.cluster.catch_up_bytes_per_second = n
        }),
        "Leveret's own: the total rate at which this node sends snapshots to new nodes and to nodes that are far behind.",
    ),
    KeySpec::used(
        "cluster.log_keep_bytes",
        "128MiB",
        Kind::Bytes(0, 1 << 40, |c, n| c.cluster.log_keep_bytes = n),
        "Leveret's own: log that stays in the journal behind a checkpoint, so that a node that was away for a while gets what it missed and nothing else.",
    ),
    KeySpec::used(
        "cluster.silence_ms",
        "900",
        Kind::Int(900, 5000, "milliseconds", |c, n| c.cluster.silence_ms = n),
        "Leveret's own: the failure-detection timeout. After it, an unreachable node's queues get other leaders, and its unacknowledged messages are redelivered. Clients pause for about this long if a node hangs or is cut off; the end of a process is noticed at once. Raise it if the log often says `node was heard late`, or `node is silent` for a healthy node. Set the same on all nodes; it can be changed one node at a time.",
    ),
    KeySpec::used(
        "cluster.minority_grace_ms",
        "2000",
        Kind::Int(2000, 8000, "milliseconds", |c, n| {
            c.cluster.minority_grace_ms = n
        }),
        "Leveret's own: how long a node in a minority keeps its clients blocked before it disconnects them. Health checks do not wait for it. It cannot be longer: after 10 s the others count the node as down, and its clients must reconnect in any case.",
    ),
    KeySpec::used(
        "cluster.alarm_scope",
        "node",
        Kind::Choice(&[
            ("node", |c| c.cluster.shares_alarms = false),
            ("cluster", |c| c.cluster.shares_alarms = true),
        ]),
        "Leveret's own: whom a memory or disk alarm affects. With `node`, the other nodes continue without the node that has it, as long as they are a majority. With `cluster`, it blocks the publishers of all nodes, as in RabbitMQ. Set the same on all nodes.",
    ),
    KeySpec::used(
        "cluster_partition_handling",
        "pause_minority",
        Kind::Choice(&[
            ("pause_minority", |c| {
                c.cluster.partition_handling = PartitionHandling::PauseMinority
            }),
            ("ignore", |c| {
                c.cluster.partition_handling = PartitionHandling::Ignore
            }),
            ("autoheal", |c| {
                c.cluster.partition_handling = PartitionHandling::PauseMinority
            }),
            ("pause_if_all_down", |c| {
                c.cluster.partition_handling = PartitionHandling::PauseMinority;
            }),
        ]),
        "The behaviour of a node in a minority: disconnect its clients after `cluster.minority_grace_ms`, or keep them, blocked (`ignore`). The last two mean `pause_minority`. (RabbitMQ's default: `ignore`.)",
    ),
    KeySpec::used(
        super::formation::BACKEND,
        "classic_config",
        Kind::OneOf(BACKENDS, use_backend),
        "How a node without `cluster_formation.classic_config.nodes.*` [finds its cluster](#peer-discovery).",
    ),
    KeySpec::used(
        "cluster_formation.registration.enabled",
        "true",
        Kind::Flag(|c, on| c.discovery.registers = on),
        "A member registers itself in etcd or Consul.",
    ),
    KeySpec::list(
        "cluster_formation.classic_config.nodes.$node",
        "",
        (
            |c| c.cluster.nodes.clear(),
            Kind::Text(|c, node| c.cluster.nodes.push(node)),
        ),
        "The initial members of the cluster, including this node, as `name@host` or `name@host:port` (the port between nodes, 25672 when not given). Without any, the node is standalone.",
    ),
    KeySpec::used(
        "cluster_formation.target_cluster_size_hint",
        "",
        Kind::Int(0, u64::MAX, "nodes", |c, n| {
            c.discovery.target_size = Some(n)
        }),
        "With the backend `k8s` or `dns`: the number of pods of the StatefulSet that form the cluster. The health check `reached-target-cluster-size` also waits for this many members.",
    ),
    KeySpec::used(
        "cluster_formation.k8s.ordinal_start",
        "",
        Kind::Int(0, u64::MAX, "an ordinal", |c, n| {
            c.discovery.first_pod_ordinal = n
        }),
        "The ordinal of the StatefulSet's first pod; 0 when not given.",
    ),
    KeySpec::used(
        "cluster_formation.k8s.seed_node",
        "",
        Kind::Text(|c, node| c.discovery.seed_node = Some(node)),
        "Without a size: the node that takes the first pod's part.",
    ),
    KeySpec::accepted(
        "cluster_formation.dns.hostname",
        Kind::Text(|_, _| ()),
        NOT_FOR_DISCOVERY,
    ),
];

pub(super) const HTTP_KEYS: &[KeySpec] = &[
    KeySpec::used(
        "management.ssl.port",
        "",
        Kind::Int(0, PORT_MAX, "a port", |c, n| {
            // The plain listener then stays open only if its port is configured.
            c.management.port = None;
            c.management.tls_port = u16::try_from(n).ok();
        }),
        "The HTTP API with TLS.",
    ),
    KeySpec::used(
        "management.ssl.ip",
        "",
        Kind::Ip(|c, ip| c.management.tls_ip = Some(ip)),
        "The interface of the TLS port. When not given: all if `rabbitmq-server` has the plugin enabled, and otherwise that of the plain port.",
    ),
    KeySpec::used(
        "management.ssl.certfile",
        "",
        Kind::Existing(|c, path| c.management.tls.cert_file = Some(path)),
        SOME_CERTIFICATE,
    ),
    KeySpec::used(
        "management.ssl.keyfile",
        "",
        Kind::Existing(|c, path| c.management.tls.key_file = Some(path)),
        "PEM file of that certificate's private key.",
    ),
    KeySpec::used(
        "management.ssl.cacertfile",
        "",
        Kind::Existing(|c, path| c.management.tls.ca_file = Some(path)),
        "PEM file of the authorities that client certificates are checked against. It also completes the server's chain.",
    ),
    KeySpec::used(
        "management.ssl.verify",
        "verify_none",
        Kind::Choice(&[
            ("verify_none", |c| c.management.tls.verify_peer = false),
            ("verify_peer", |c| c.management.tls.verify_peer = true),
        ]),
        "Whether clients are asked for a certificate, which is then checked.",
    ),
    KeySpec::used(
        "management.ssl.fail_if_no_peer_cert",
        "false",
        Kind::Flag(|c, on| c.management.tls.require_peer_cert = on),
        "Whether clients without a certificate are refused. Needs `verify_peer`.",
    ),
    KeySpec::used(
        "management.listener.port",
        "",
        Kind::Int(0, PORT_MAX, "a port", |c, n| {
            c.explicit.management.port = true;
            c.management.port = u16::try_from(n).ok();
        }),
        "The old name of `management.tcp.port`.",
    ),
    KeySpec::used(
        "management.listener.ip",
        "",
        Kind::Ip(|c, ip| {
            c.explicit.management.shared_interface = true;
            c.management.ip = Some(ip);
        }),
        "The old name of `management.tcp.ip`.",
    ),
    KeySpec::used(
        "management.tcp.port",
        "15672",
        Kind::Int(0, PORT_MAX, "a port", |c, n| {
            c.explicit.management.port = true;
            c.management.port = u16::try_from(n).ok();
        }),
        "The HTTP API; 0 takes any free port. Only with TLS when `management.ssl.port` is given and this is not.",
    ),
    KeySpec::used(
        "management.tcp.ip",
        "127.0.0.1",
        Kind::Ip(|c, ip| {
            c.explicit.management.interface = true;
            c.management.ip = Some(ip);
        }),
        ALL_INTERFACES,
    ),
    KeySpec::used(
        "management.listener.ssl",
        "false",
        Kind::Choice(&[
            ("false", |_| ()),
            ("true", |c| {
                if c.management.tls_port.is_none() {
                    c.management.tls_port = c.management.port.take();
                }
            }),
        ]),
        "The old form of TLS: the port of `management.listener.port` has it, if there is no `management.ssl.port`.",
    ),
    KeySpec::used(
        "management.tcp",
        "",
        Kind::Choice(&[("none", |c| c.management.port = None)]),
        "Leveret's own: no plain listener of the HTTP API.",
    ),
    KeySpec::used(
        "management.path_prefix",
        "",
        Kind::Text(|c, path| c.management.path = path),
        "The first segment of every path of the HTTP API.",
    ),
    KeySpec::used(
        "prometheus.ssl.port",
        "",
        Kind::Int(0, PORT_MAX, "a port", |c, n| {
            // The plain listener then stays open only if its port is configured.
            c.prometheus.port = None;
            c.prometheus.tls_port = u16::try_from(n).ok();
        }),
        "Metrics with TLS.",
    ),
    KeySpec::used(
        "prometheus.ssl.ip",
        "",
        Kind::Ip(|c, ip| c.prometheus.tls_ip = Some(ip)),
        "The interface of the TLS port. When not given: all if `rabbitmq-server` has the plugin enabled, and otherwise that of the plain port.",
    ),
    KeySpec::used(
        "prometheus.ssl.certfile",
        "",
        Kind::Existing(|c, path| c.prometheus.tls.cert_file = Some(path)),
        SOME_CERTIFICATE,
    ),
    KeySpec::used(
        "prometheus.ssl.keyfile",
        "",
        Kind::Existing(|c, path| c.prometheus.tls.key_file = Some(path)),
        "PEM file of that certificate's private key.",
    ),
    KeySpec::used(
        "prometheus.ssl.cacertfile",
        "",
        Kind::Existing(|c, path| c.prometheus.tls.ca_file = Some(path)),
        "PEM file of the authorities that client certificates are checked against. It also completes the server's chain.",
    ),
    KeySpec::used(
        "prometheus.ssl.verify",
        "verify_none",
        Kind::Choice(&[
            ("verify_none", |c| c.prometheus.tls.verify_peer = false),
            ("verify_peer", |c| c.prometheus.tls.verify_peer = true),
        ]),
        "Whether clients are asked for a certificate, which is then checked.",
    ),
    KeySpec::used(
        "prometheus.ssl.fail_if_no_peer_cert",
        "false",
        Kind::Flag(|c, on| c.prometheus.tls.require_peer_cert = on),
        "Whether clients without a certificate are refused. Needs `verify_peer`.",
    ),
    KeySpec::used(
        "prometheus.tcp.port",
        "15692",
        Kind::Int(0, PORT_MAX, "a port", |c, n| {
            c.explicit.prometheus.port = true;
            c.prometheus.port = u16::try_from(n).ok();
        }),
        "Metrics for Prometheus; 0 takes any free port. Only with TLS when `prometheus.ssl.port` is given and this is not.",
    ),
    KeySpec::used(
        "prometheus.tcp.ip",
        "127.0.0.1",
        Kind::Ip(|c, ip| {
            c.explicit.prometheus.interface = true;
            c.prometheus.ip = Some(ip);
        }),
        ALL_INTERFACES,
    ),
    KeySpec::used(
        "prometheus.tcp",
        "",
        Kind::Choice(&[("none", |c| c.prometheus.port = None)]),
        "Leveret's own: no plain listener of metrics.",
    ),
    KeySpec::used(
        "prometheus.path",
        "/metrics",
        Kind::Text(|c, path| c.prometheus.path = path),
        "Where metrics are.",
    ),
    KeySpec::used(
        "prometheus.return_per_object_metrics",
        "false",
        Kind::Flag(|c, on| c.prometheus.per_object = on),
        "Whether `/metrics` has what `/metrics/per-object` has: each queue, connection and channel by itself.",
    ),
];
