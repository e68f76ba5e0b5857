//! The keys of peer discovery by etcd and by Consul.

use super::KeySpec;
use super::net::{CRL_MODES, ONLY_CA_FILE, PASSWORD, REVOCATION, client_limits};
use crate::PeerDiscovery;
use crate::draft::Draft;
use crate::kind::Kind;
use crate::reader::Key;

/// The key that selects the kind of peer discovery.
pub(crate) const BACKEND: &str = "cluster_formation.peer_discovery_backend";
/// Why a node ignores a key for which [`is_unused`] holds.
pub(crate) const UNUSED: &str = "`cluster_formation.peer_discovery_backend` names another backend.";

/// Whether `key` belongs to a registry other than `backend`, the value of [`BACKEND`]. The value of
/// such a key is not checked.
pub(crate) fn is_unused(key: &str, backend: &str) -> bool {
    let family = key.strip_prefix("cluster_formation.");
    let registry = family.and_then(|rest| rest.split('.').next());
    registry.is_some_and(|name| matches!(name, "etcd" | "consul") && !backend.ends_with(name))
}

/// Whether `key` selects or configures TLS for a registry. Without it, the node would send its
/// credentials in the clear, or trust other CAs.
pub(crate) fn protects_registry(key: &Key) -> bool {
    matches!(key.words(), [family, registry, option, ..]
        if family == "cluster_formation"
            && matches!(registry.as_str(), "etcd" | "consul")
            && matches!(option.as_str(), "scheme" | "ssl_options"))
}

/// Turns TLS on for etcd if any of its `ssl_options` is given, even one without an effect of its
/// own. RabbitMQ does the same.
pub(crate) fn follow_etcd_tls_options(draft: &mut Draft) {
    let given = draft.given.iter().map(|(key, _)| key);
    let mut keys = given.chain(draft.ignored.iter().map(|ignored| &ignored.key));
    let has_option = keys.any(|key| key.starts_with("cluster_formation.etcd.ssl_options."));
    let is_backend = draft.discovery.backend == PeerDiscovery::Etcd;
    draft.discovery.etcd.is_https |= is_backend && has_option;
}

/// A [`Kind`] that stores its value in a field of the discovery settings.
macro_rules! set {
    (Port, $($field:ident).+) => {
        Kind::Int(1, u16::MAX as u64, "a port", |c, n| c.discovery.$($field).+ = n as u16)
    };
    (Seconds from $least:literal, $($field:ident).+) => {
        Kind::Int($least, u32::MAX as u64, "seconds", |c, n| store(&mut c.discovery.$($field).+, n as u32))
    };
    (NoItems, $($field:ident).+) => {
        Kind::Choice(&[("none", |c| c.discovery.$($field).+ = Default::default())])
    };
    (Item, $($field:ident).+) => {
        Kind::Text(|c, text| *c.config.discovery.$($field).+.entry(&c.name) = text)
    };
    ($kind:ident, $($field:ident).+) => {
        Kind::$kind(|c, value| store(&mut c.discovery.$($field).+, value))
    };
}

fn store<T>(field: &mut T, value: impl Into<T>) {
    *field = value.into();
}

/// Builds a registry's table from `"rest" "default" KIND, "meaning";`, and adds its TLS keys.
macro_rules! keys {
    ($registry:ident => $($rest:literal $default:literal $kind:expr, $meaning:expr;)*) => {
        keys!(@rows $registry =>
            $($rest $default $kind, $meaning;)*
            "ssl_options.cacertfile" "" set!(Existing, $registry.tls.cacertfile), "The CA certificates that verify the server; the system's when not given.";
            "ssl_options.certfile" "" set!(Existing, $registry.tls.certfile), "The client certificate.";
            "ssl_options.keyfile" "" set!(Existing, $registry.tls.keyfile), "The client certificate's private key.";
            "ssl_options.password" "" set!(Text, $registry.tls.files.password), PASSWORD;
            "ssl_options.verify" "" Kind::OneOf(&["verify_peer", "verify_none"], |c, mode| c.discovery.$registry.tls.verify = Some(mode == "verify_peer")), "`verify_peer` when not given.";
            "ssl_options.sni" "" set!(Text, $registry.tls.sni), "The name to request and verify instead of the host, or `disable`.";
            "ssl_options.crl_check" "" Kind::OneOf(CRL_MODES, |c, mode| c.discovery.$registry.tls.files.crl_check = Some(mode.into())), REVOCATION;
            "ssl_options.cacerts.$name" "" Kind::Absent(&[]), ONLY_CA_FILE;
            "ssl_options.supported_groups.$group" "" Kind::Absent(&[]), "Leveret cannot limit the groups of the key exchange.";
        )
    };
    (@rows $registry:ident => $($rest:literal $default:literal $kind:expr, $meaning:expr;)*) => {
        &[$(KeySpec::used(
            concat!("cluster_formation.", stringify!($registry), ".", $rest),
            $default,
            $kind,
            $meaning,
        )),*]
    };
}

pub(super) const ETCD: &[KeySpec] = keys! { etcd =>
    "endpoints.$index" "" set!(Item, etcd.endpoints), "A server, as `host:port`; `localhost:2379` when none is given. Any of `ssl_options` turns TLS on.";
    "endpoints" "" set!(NoItems, etcd.endpoints), "Drops those servers.";
    "host" "" set!(Text, etcd.host), "A further server.";
    "port" "2379" set!(Port, etcd.port), "Its port.";
    "scheme" "http" Kind::OneOf(&["http", "https"], |c, scheme| c.discovery.etcd.is_https = scheme == "https"), "`https` turns TLS on. RabbitMQ ignores this key.";
    "key_prefix" "rabbitmq" set!(Text, etcd.key_prefix), "`PREFIX` in the keys below `/rabbitmq/discovery/PREFIX/clusters/NAME/`, which the node reads and writes. RabbitMQ ignores this key.";
    "cluster_name" "default" set!(Text, etcd.cluster_name), "`NAME` in those keys.";
    "node_ttl" "61" set!(Seconds from 0, etcd.node_ttl), "How long a registration outlasts its node; at least 15.";
    "username" "" set!(Text, etcd.username), "The user in etcd. Without it or its password, the client certificate names the user.";
    "password" "" set!(Text, etcd.password), "Its password.";
};

pub(super) const ETCD_LIMITS: &[KeySpec] =
    client_limits!("cluster_formation.etcd.ssl_options.", |c| c
        .discovery
        .etcd
        .tls);
pub(super) const CONSUL_LIMITS: &[KeySpec] =
    client_limits!("cluster_formation.consul.ssl_options.", |c| c
        .discovery
        .consul
        .tls);

pub(super) const CONSUL: &[KeySpec] = keys! { consul =>
    "host" "localhost" set!(Text, consul.host), "The agent.";
    "port" "8500" set!(Port, consul.port), "Its port.";
    "scheme" "http" Kind::OneOf(&["http", "https"], |c, scheme| c.discovery.consul.is_https = scheme == "https"), "Its protocol.";
    "acl_token" "" set!(Text, consul.acl_token), "It must read nodes, and write the service and the keys below `lock_prefix`.";
    "lock_prefix" "rabbitmq" set!(Text, consul.lock_prefix), "`PREFIX` in the key `PREFIX/NAME/SERVICE/founder`.";
    "cluster_name" "default" set!(Text, consul.cluster_name), "`NAME` in that key, and a tag of the service.";
    "svc" "rabbitmq" set!(Text, consul.svc), "The service's name.";
    "svc_id" "" set!(Text, consul.svc_id), "Its id; the name and the address when not given.";
    "svc_addr" "" set!(Text, consul.svc_addr), "Its address.";
    "svc_addr_auto" "false" set!(Flag, consul.svc_addr_auto), "The address is the host's name.";
    "svc_addr_use_nodename" "false" set!(Flag, consul.svc_addr_use_nodename), "That name comes from the node's name.";
    "svc_addr_nic" "" set!(Text, consul.svc_addr_nic), "An interface, whose IPv4 address replaces those.";
    "svc_port" "5672" set!(Port, consul.svc_port), "The service's port.";
    "svc_tags.$name" "" set!(Item, consul.svc_tags), "A tag.";
    "svc_meta.$name" "" set!(Item, consul.svc_meta), "An item of metadata.";
    "svc_tags" "" set!(NoItems, consul.svc_tags), "Drops the tags.";
    "svc_meta" "" set!(NoItems, consul.svc_meta), "Drops the items.";
    "svc_ttl" "30" set!(Seconds from 1, consul.svc_ttl), "How long the health check passes after the node's last report.";
    "deregister_after" "" set!(Seconds from 0, consul.deregister_after), "Consul removes a service whose check has failed for this long; 0 is never.";
    "include_nodes_with_warnings" "false" set!(Flag, consul.include_nodes_with_warnings), "Discovery also asks nodes whose checks warn.";
    "use_longname" "false" set!(Flag, consul.use_longname), "A service without a node name or address is on `AGENT.node.SUFFIX`, as it is if this node's name has a domain.";
    "domain_suffix" "consul" set!(Text, consul.domain_suffix), "That suffix.";
};
