//! Nodes on loopback, and waiting for conditions.

#![allow(dead_code, reason = "each test uses a part")]

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use leveret_bytes::NodeId;
use leveret_cluster::name::{NodeAddress, NodeName};
use leveret_cluster::peers::{
    Handler, Handlers, Inbound, Me, Peer, PeerState, Peers, PeersConfig, Timing,
};
use leveret_cluster::wire::encryption::Encryption;
use leveret_cluster::wire::hello::Cookie;
use leveret_cluster::wire::tls::{Tls, TlsPolicy};
use leveret_tls::Files;
use tokio::net::TcpListener;

pub const CLUSTER: [u8; 16] = *b"a cluster's uuid";

/// A timeout that suffices even on a slow host.
pub const LONG: Duration = Duration::from_secs(60);

static BOOTS: AtomicU64 = AtomicU64::new(1);

pub fn boot() -> u64 {
    u64::from(std::process::id()) << 32 | BOOTS.fetch_add(1, Ordering::Relaxed)
}

pub fn name(node: NodeId) -> NodeName {
    NodeName::parse(&format!("n{node}@127.0.0.1")).expect("a name")
}

pub fn me(node: NodeId) -> Me {
    Me {
        cluster: CLUSTER,
        node,
        disk_id: 1000 + node.0,
        boot: boot(),
        name: name(node),
    }
}

pub fn config(node: NodeId) -> PeersConfig {
    PeersConfig::new(me(node), Cookie::new("a secret"))
}

pub fn peer(node: NodeId, port: u16) -> Peer {
    Peer {
        node,
        disk_id: Some(1000 + node.0),
        address: address(node, port),
    }
}

pub fn address(node: NodeId, port: u16) -> NodeAddress {
    NodeAddress {
        name: name(node),
        host: "127.0.0.1".into(),
        port,
    }
}

pub async fn bind() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("an address").port();
    (listener, port)
}

pub fn local(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// A node that listens.
pub async fn node(config: PeersConfig, handlers: Handlers) -> (Peers, u16) {
    let (listener, port) = bind().await;
    let peers = Peers::new(config, handlers);
    peers.listen(listener);
    (peers, port)
}

/// Starts and connects node 1, with the configuration `first`, and node 2, with the handlers
/// `second`.
pub async fn connected(first: PeersConfig, second: Handlers) -> [Peers; 2] {
    let nodes = [
        node(first, Handlers::default()).await,
        node(config(NodeId(2)), second).await,
    ];
    introduce(&nodes);
    let nodes = nodes.map(|(peers, _)| peers);
    for peers in &nodes {
        all_up(peers).await;
    }
    nodes
}

pub fn introduce(nodes: &[(Peers, u16)]) {
    let all: Vec<Peer> = (1..)
        .zip(nodes)
        .map(|(n, (_, port))| peer(NodeId(n), *port))
        .collect();
    for (peers, _) in nodes {
        peers.set_peers(all.clone());
    }
}

pub async fn all_up(peers: &Peers) {
    until("all peers are up", || {
        let nodes = peers.nodes();
        nodes
            .iter()
            .all(|node| peers.state(*node).0 == PeerState::Up)
    })
    .await;
}

/// Timeouts of about a second, which still suffice for a healthy peer on a busy host.
pub fn short() -> Timing {
    Timing {
        handshake: Duration::from_secs(1),
        idle: Duration::from_millis(1500),
        ..Timing::default()
    }
}

#[track_caller]
pub fn until(what: &str, mut condition: impl FnMut() -> bool) -> impl Future<Output = ()> {
    let caller = std::panic::Location::caller();
    let what = what.to_owned();
    async move {
        let wait = async {
            while !condition() {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let waited = tokio::time::timeout(LONG, wait).await;
        assert!(waited.is_ok(), "{caller}: not in a minute: {what}");
    }
}

/// Awaits `future`, and panics after `LONG`.
#[track_caller]
pub fn soon<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let caller = std::panic::Location::caller();
    async move {
        match tokio::time::timeout(LONG, future).await {
            Ok(value) => value,
            Err(_) => panic!("{caller}: not in a minute"),
        }
    }
}

/// A handler made of a function.
pub struct Serve<F>(pub F);

impl<F, R> Handler for Serve<F>
where
    F: Fn(Inbound) -> R + Send + Sync + 'static,
    R: Future<Output = ()> + Send + 'static,
{
    fn serve(self: Arc<Self>, inbound: Inbound) -> BoxFuture<'static, ()> {
        Box::pin((self.0)(inbound))
    }
}

/// Files of TLS between nodes.
pub struct Certificates(tempfile::TempDir);

impl Certificates {
    /// Generates a CA and a certificate for each host.
    pub fn new(hosts: &[&str]) -> Certificates {
        let dir = tempfile::tempdir().expect("a directory");
        let key = rcgen::KeyPair::generate().expect("a key");
        let mut params = rcgen::CertificateParams::new(Vec::new()).expect("parameters");
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let ca = params.self_signed(&key).expect("an authority");
        std::fs::write(dir.path().join("ca.pem"), ca.pem()).expect("a file");
        let issuer = rcgen::Issuer::new(params, key);
        for host in hosts {
            let key = rcgen::KeyPair::generate().expect("a key");
            let params = rcgen::CertificateParams::new(vec![(*host).to_owned()]).expect("a host");
            let cert = params.signed_by(&key, &issuer).expect("a certificate");
            std::fs::write(dir.path().join(format!("{host}.pem")), cert.pem()).expect("a file");
            std::fs::write(dir.path().join(format!("{host}.key")), key.serialize_pem())
                .expect("a file");
        }
        Certificates(dir)
    }

    /// The configuration of a host.
    pub fn tls(&self, host: &str) -> Encryption {
        self.encryption(host, TlsPolicy::default())
    }

    /// The configuration of a host, with this policy.
    pub fn encryption(&self, host: &str, policy: TlsPolicy) -> Encryption {
        let file = |name: String| self.0.path().join(name);
        let mut files = Files::default();
        files.ca = Some(file("ca.pem".into()));
        files.certificate = Some(file(format!("{host}.pem")));
        files.key = Some(file(format!("{host}.key")));
        let tls = Tls::load(files, None, policy);
        Encryption::Certificates(Arc::new(tls.expect("a configuration")))
    }
}
