//! The inter-node listener and its TLS certificates.

use std::net::SocketAddr;
use std::sync::Arc;

use leveret_cluster::name::NodeAddress;
use leveret_cluster::peers::Peers;
use leveret_cluster::version;
use leveret_cluster::wire::encryption::Encryption;
use leveret_cluster::wire::tls::{Tls, TlsPolicy};
use leveret_config::{Config, ListenAddr, ListenHost, TcpOptions};
use leveret_storage::disk::HostDisk;
use leveret_tls::{CrlCheck, Files};

use crate::default_name;

/// The configured inter-node address, or else `port` of the configured interface.
fn listen_address(config: &Config, port: u16) -> ListenAddr {
    let interface = config.cluster.interface;
    config.cluster.listen.clone().unwrap_or(ListenAddr {
        host: interface.map_or(ListenHost::All, ListenHost::Ip),
        port,
    })
}

/// The address on which a node with a cookie listens for its peers.
pub fn inter_node_address(config: &Config) -> ListenAddr {
    let name = config.node.name.clone().unwrap_or_else(default_name);
    listen_address(config, super::port_between_nodes(config, &name))
}

/// Listens for peers on the configured address, or else on `port` of all interfaces. Returns the
/// bound addresses.
pub(crate) async fn listen_for_nodes(
    config: &Config,
    peers: &Peers,
    port: u16,
) -> Result<Vec<SocketAddr>, String> {
    // The data version decides whether a plain peer is refused. The start reports a damaged file.
    if let Ok(version) = version::read(&HostDisk, &config.node.data_dir) {
        peers.set_data_version(version);
    }
    let address = listen_address(config, port);
    // The configured buffer sizes apply to client connections only.
    let options = TcpOptions {
        send_buffer_bytes: None,
        receive_buffer_bytes: None,
        ..config.net.tcp.clone()
    };
    let listeners = leveret_net::listen(&address, &options).await;
    let mut bound = Vec::new();
    for listener in listeners.map_err(|e| format!("cluster.listen: {e}"))? {
        bound.extend(listener.local_addr());
        peers.listen(listener);
    }
    Ok(bound)
}

/// The configured protection of connections between nodes. Has the certificates watched.
pub(crate) fn encryption(config: &Config) -> Result<Encryption, String> {
    Ok(match load_inter_node_tls(config)?.inspect(Tls::watch) {
        Some(tls) => Encryption::Certificates(Arc::new(tls)),
        None if config.cluster.encrypts => Encryption::Generated,
        None => Encryption::Off,
    })
}

/// Reads the inter-node certificates, if any are configured.
pub(crate) fn load_inter_node_tls(config: &Config) -> Result<Option<Tls>, String> {
    let tls = &config.cluster.tls;
    match (&tls.ca_file, &tls.cert_file, &tls.key_file) {
        (None, None, None) => Ok(None),
        (Some(ca), Some(cert), key) => {
            let options = tls.files.clone();
            let mut files = Files::default();
            files.ca = Some(ca.clone());
            files.certificate = Some(cert.clone());
            files.key.clone_from(key);
            files.password = options.password;
            files.crl_check = CrlCheck::from_setting(options.crl_check.as_deref());
            files.crl_sources = options.crl_sources;
            let name = config.node.name.clone().unwrap_or_else(default_name);
            let host = NodeAddress::parse(&name, 0).ok().map(|own| own.host);
            Tls::load(files, host, policy(config))
                .map(Some)
                .map_err(|e| e.to_string())
        }
        _ => Err(
            "cluster.ssl_options: set both cacertfile and certfile, or none of the files"
                .to_owned(),
        ),
    }
}

fn policy(config: &Config) -> TlsPolicy {
    let (tls, mut policy) = (&config.cluster.tls, TlsPolicy::default());
    policy.suites = Some(tls.limits.suites());
    policy.depth = tls.limits.depth.and_then(|depth| depth.try_into().ok());
    policy.skips_hostname = !tls.checks_hostname;
    policy.skips_purpose = !tls.checks_purpose;
    policy.admits_generated_keys = !tls.requires_certificate;
    policy
}
