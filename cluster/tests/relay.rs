//! Tests relaying between two nodes whose direct link is broken.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use leveret_bytes::NodeId;
use leveret_cluster::peers::{
    Handlers, Inbound, PeerState, Peers, PeersConfig, RequestError, Timing,
};
use leveret_cluster::wire::hello::Purpose;
use leveret_cluster::wire::sender::Lane;
use tokio::net::{TcpSocket, TcpStream};

use crate::nodes::*;

/// A proxy to port `to` that accepts connections, but forwards only those made after the flag is
/// set.
async fn broken(to: u16) -> (u16, Arc<AtomicBool>) {
    let (listener, port) = bind().await;
    let whole = Arc::new(AtomicBool::new(false));
    let is_whole = Arc::clone(&whole);
    tokio::spawn(async move {
        let mut lost = Vec::new();
        while let Ok((mut near, _)) = listener.accept().await {
            if !is_whole.load(Ordering::Relaxed) {
                lost.push(near);
                continue;
            }
            tokio::spawn(async move {
                let mut far = TcpStream::connect(local(to)).await?;
                tokio::io::copy_bidirectional(&mut near, &mut far).await
            });
        }
    });
    (port, whole)
}

fn impatient(node: NodeId, tls: Option<&Certificates>) -> PeersConfig {
    let mut config = config(node);
    config.timing = Timing {
        straight: Duration::from_millis(100),
        ..Timing::default()
    };
    config.encryption = tls.map(|files| files.tls("127.0.0.1")).unwrap_or_default();
    config
}

async fn echo(mut inbound: Inbound) {
    while let Ok(Some(frame)) = inbound.next().await {
        let body = frame.body.clone();
        // The peer retries if the reply is dropped.
        let _ = inbound.answers().answer(Lane::Bulk, &frame.header, body);
    }
}

/// Starts nodes 1 to 3. Node 1 cannot reach node 3 directly until the flag is set.
async fn three(tls: Option<&Certificates>) -> ([Peers; 3], Arc<AtomicBool>) {
    let handlers = Handlers {
        session: Arc::new(Serve(echo)),
        ..Handlers::default()
    };
    let (first, first_port) = node(impatient(NodeId(1), tls), Handlers::default()).await;
    let (second, second_port) = node(impatient(NodeId(2), tls), Handlers::default()).await;
    let (third, third_port) = node(impatient(NodeId(3), tls), handlers).await;
    let (port, whole) = broken(third_port).await;
    let known = |third_port| {
        [
            peer(NodeId(1), first_port),
            peer(NodeId(2), second_port),
            peer(NodeId(3), third_port),
        ]
    };
    first.set_peers(known(port));
    second.set_peers(known(third_port));
    third.set_peers(known(third_port));
    all_up(&second).await;
    all_up(&third).await;
    until("node 1 has node 2", || {
        first.state(NodeId(2)).0 == PeerState::Up
    })
    .await;
    ([first, second, third], whole)
}

/// Waits for all links to node 3, and checks that it echoes a request.
async fn asks(peers: &Peers) {
    until("there are all links", || {
        let linked = |purpose: &Purpose| peers.link(NodeId(3), *purpose).is_some();
        Purpose::OF_MEMBERS.iter().all(linked) && peers.state(NodeId(3)).0 == PeerState::Up
    })
    .await;
    let body = Bytes::from(vec![7; 5 << 20]);
    loop {
        let about = (1, 0);
        let asked = peers.request(
            NodeId(3),
            Purpose::Session,
            Lane::Bulk,
            about,
            body.clone(),
            LONG,
        );
        match asked.await {
            Ok(answer) => return assert!(answer.body == body),
            // The connection is switching routes.
            Err(RequestError::Broken | RequestError::NotConnected) => {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            Err(error) => panic!("{error}"),
        }
    }
}

async fn until_the_network_is_whole(tls: Option<&Certificates>) {
    let ([first, _second, third], whole) = three(tls).await;
    assert_eq!(first.state(NodeId(3)).0, PeerState::Unknown);
    first.reach_through(NodeId(3), NodeId(2));
    asks(&first).await;
    assert_eq!(first.through(NodeId(3)), Some(NodeId(2)));
    whole.store(true, Ordering::Relaxed);
    until("it is reached without it", || {
        first.through(NodeId(3)).is_none()
    })
    .await;
    asks(&first).await;
    third.stop().await;
    until("it is gone", || first.state(NodeId(3)).0 == PeerState::Gone).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relay_is_used_until_direct_link_recovers() {
    until_the_network_is_whole(None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relay_carries_end_to_end_tls() {
    until_the_network_is_whole(Some(&Certificates::new(&["127.0.0.1"]))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exit_of_relayed_peer_is_detected() {
    let ([first, _second, third], _) = three(None).await;
    first.reach_through(NodeId(3), NodeId(2));
    asks(&first).await;
    third.stop().await;
    until("it is gone", || first.state(NodeId(3)).0 == PeerState::Gone).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_relay_is_abandoned() {
    let ([first, second, third], whole) = three(None).await;
    let me = third.me();
    second.set_peers([]);
    first.reach_through(NodeId(3), NodeId(2));
    until("it is given up", || first.through(NodeId(3)).is_none()).await;
    whole.store(true, Ordering::Relaxed);
    asks(&first).await;
    assert_eq!(first.state(NodeId(3)).1.expect("a peer").boot, me.boot);
}

/// Node 3 connects to node 1, whose connections to node 3 are refused. There is no other node.
async fn reverse_connections_carry_requests(tls: Option<&Certificates>) {
    let handlers = Handlers {
        session: Arc::new(Serve(echo)),
        ..Handlers::default()
    };
    let (first, first_port) = node(impatient(NodeId(1), tls), Handlers::default()).await;
    let (third, third_port) = node(impatient(NodeId(3), tls), handlers).await;
    let closed = TcpSocket::new_v4().expect("a socket");
    closed.bind(local(0)).expect("a port");
    let closed_port = closed.local_addr().expect("an address").port();
    first.set_peers([peer(NodeId(3), closed_port)]);
    third.set_peers([peer(NodeId(1), first_port), peer(NodeId(3), third_port)]);
    all_up(&third).await;
    until("a refusal is seen", || {
        first.needs_reverse_connection(NodeId(3))
    })
    .await;
    first.reach_through(NodeId(3), NodeId(3));
    asks(&first).await;
    assert_eq!(first.through(NodeId(3)), Some(NodeId(3)));
    third.stop().await;
    until("it is gone", || first.state(NodeId(3)).0 == PeerState::Gone).await;
    until("it is not asked", || {
        !first.needs_reverse_connection(NodeId(3))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_whose_port_refuses_connections_opens_them_itself() {
    reverse_connections_carry_requests(None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reverse_connection_carries_tls() {
    reverse_connections_carry_requests(Some(&Certificates::new(&["127.0.0.1"]))).await;
}
