//! Tests the authentication and rejection of incoming connections.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use leveret_bytes::NodeId;
use leveret_cluster::peers::{DialError, Handlers, PeerState, Peers, PeersConfig};
use leveret_cluster::wire::encryption::Encryption;
use leveret_cluster::wire::frame::{Header, OutFrame};
use leveret_cluster::wire::handshake::{self, HandshakeError};
use leveret_cluster::wire::hello::{Cookie, Hello, Purpose, Role};
use leveret_cluster::wire::{ReadHalf, WriteHalf, split};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, Join};
use tokio::net::TcpStream;

use crate::common::report_duration;
use crate::nodes::*;

fn hello(node: NodeId, purpose: Purpose) -> Hello {
    let me = me(node);
    // The nonce announces version 10, and that the node has encryption off.
    let mut nonce = [9; 32];
    nonce[..13].copy_from_slice(b"VERSIONS\x0a\0\x0a\0\x01");
    Hello {
        purpose,
        cluster: me.cluster,
        node,
        disk_id: me.disk_id,
        boot: me.boot,
        name: me.name,
        nonce,
    }
}

/// The configuration of a node that has encryption off.
fn plain(node: NodeId) -> PeersConfig {
    PeersConfig {
        encryption: Encryption::Off,
        ..config(node)
    }
}

/// Starts node 1 with node 2 as its peer. Also returns a count of the connections being served.
async fn victim(config: PeersConfig) -> (Peers, u16, Arc<AtomicUsize>) {
    let served = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&served);
    let handler = Arc::new(Serve(
        move |mut inbound: leveret_cluster::peers::Inbound| {
            let count = Arc::clone(&count);
            async move {
                count.fetch_add(1, Ordering::Relaxed);
                while let Ok(Some(_)) = inbound.next().await {}
                count.fetch_sub(1, Ordering::Relaxed);
            }
        },
    ));
    let handlers = Handlers {
        raft: handler.clone(),
        session: handler,
        ..Handlers::default()
    };
    let (peers, port) = node(config, handlers).await;
    // Nothing listens on that port: only incoming connections are tested.
    peers.set_peers([peer(NodeId(2), 1)]);
    (peers, port, served)
}

async fn dial(port: u16) -> TcpStream {
    TcpStream::connect(local(port)).await.expect("a connection")
}

/// Everything up to the end of the stream.
async fn rest(stream: &mut (impl AsyncRead + Unpin)) -> Vec<u8> {
    let mut bytes = Vec::new();
    match soon(stream.read_to_end(&mut bytes)).await {
        Ok(_) => {}
        Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset),
    }
    bytes
}

/// Shakes hands with encryption off, and returns the stream.
async fn shake(port: u16, hello: &Hello) -> Result<Join<ReadHalf, WriteHalf>, HandshakeError> {
    let stream = split(dial(port).await);
    let route = ("127.0.0.1", &Encryption::Off);
    let cookie = Cookie::new("a secret");
    let connected = soon(handshake::dial(stream, route, hello, &cookie, |_| Ok(()))).await?;
    Ok(tokio::io::join(connected.read, connected.write))
}

/// Asserts that a valid peer can still connect.
async fn still_works(port: u16, served: &AtomicUsize) {
    let stream = shake(port, &hello(NodeId(2), Purpose::Session))
        .await
        .expect("a peer");
    until("the peer is served", || served.load(Ordering::Relaxed) == 1).await;
    drop(stream);
    until("it has left", || served.load(Ordering::Relaxed) == 0).await;
}

#[tokio::test]
async fn wrong_cookie_gets_no_proof_or_verdict() {
    let (_peers, port, served) = victim(plain(NodeId(1))).await;
    let mut stream = dial(port).await;
    let first = hello(NodeId(2), Purpose::Raft).encode();
    stream.write_all(&first).await.expect("room");
    let mut theirs = vec![0; 2];
    stream.read_exact(&mut theirs).await.expect("their length");
    theirs.resize(
        2 + usize::from(u16::from_le_bytes([theirs[0], theirs[1]])),
        0,
    );
    stream
        .read_exact(&mut theirs[2..])
        .await
        .expect("their hello");
    let proof = Cookie::new("a guess").prove(Role::Dialler, &first, &theirs);
    stream.write_all(&proof).await.expect("room");
    assert_eq!(rest(&mut stream).await, b"");
    assert_eq!(served.load(Ordering::Relaxed), 0);

    let other = PeersConfig {
        cookie: Cookie::new("a guess"),
        ..config(NodeId(2))
    };
    let guessing = Peers::new(other, Handlers::default());
    let asked = guessing
        .ask(&address(NodeId(1), port), 1, Vec::new(), LONG)
        .await;
    assert!(
        matches!(&asked, Err(DialError::Handshake(HandshakeError::Stream(_)))),
        "{asked:?}"
    );
    still_works(port, &served).await;
}

#[tokio::test]
async fn proof_cannot_be_replayed() {
    let (_peers, port, served) = victim(plain(NodeId(1))).await;
    // Record a valid handshake, as an eavesdropper would.
    let mut stream = dial(port).await;
    let mine = hello(NodeId(2), Purpose::Session).encode();
    stream.write_all(&mine).await.expect("room");
    let mut theirs = vec![0; 2];
    stream.read_exact(&mut theirs).await.expect("their length");
    theirs.resize(
        2 + usize::from(u16::from_le_bytes([theirs[0], theirs[1]])),
        0,
    );
    stream
        .read_exact(&mut theirs[2..])
        .await
        .expect("their hello");
    let proof = Cookie::new("a secret").prove(Role::Dialler, &mine, &theirs);
    stream.write_all(&proof).await.expect("room");
    stream.write_all(&[0]).await.expect("room");
    until("the good one is served", || {
        served.load(Ordering::Relaxed) == 1
    })
    .await;
    // Replay the dialler's proof, then reflect the acceptor's.
    let mut answer = [0; 33];
    stream
        .read_exact(&mut answer)
        .await
        .expect("proof and verdict");
    for proof in [&proof[..], &answer[..32]] {
        let mut again = dial(port).await;
        let whole = [&mine[..], proof, &[0]].concat();
        again.write_all(&whole).await.expect("room");
        let received = rest(&mut again).await;
        assert!(received.len() <= theirs.len(), "no proof and no verdict");
    }
    assert_eq!(served.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn garbage_and_huge_lengths_are_closed() {
    let (_peers, port, served) = victim(plain(NodeId(1))).await;
    let requests: [&[u8]; 5] = [
        b"GET / HTTP/1.1\r\nHost: example\r\n\r\n",
        b"AMQP\0\0\x09\x01",
        &[0xff; 5000],
        &[0; 100],
        &[88, 0, b'L', b'E', b'V', b'N', 9, 9],
    ];
    for request in requests {
        let mut stream = dial(port).await;
        stream.write_all(request).await.expect("room");
        stream.shutdown().await.expect("its end");
        assert_eq!(rest(&mut stream).await, b"");
    }
    assert_eq!(served.load(Ordering::Relaxed), 0);
    // Frames are validated after authentication too.
    let header = Header::default();
    let good = OutFrame::new(header, vec![1, 2, 3])
        .expect("a frame")
        .to_vec();
    let mut checksum = good.clone();
    checksum[21] ^= 1;
    let mut huge = good.clone();
    huge[..4].copy_from_slice(&u32::MAX.to_le_bytes());
    let mut flags = good.clone();
    flags[5] = 0x80;
    for bad in [checksum, huge, flags] {
        let mut stream = shake(port, &hello(NodeId(2), Purpose::Raft))
            .await
            .expect("a peer");
        stream.write_all(&good).await.expect("room");
        until("it is served", || served.load(Ordering::Relaxed) == 1).await;
        stream.write_all(&bad).await.expect("room");
        assert_eq!(rest(&mut stream).await, b"");
        until("it is closed", || served.load(Ordering::Relaxed) == 0).await;
    }
    still_works(port, &served).await;
}

#[tokio::test]
async fn rejected_peer_gets_reason() {
    let (peers, port, served) = victim(plain(NodeId(1))).await;
    let good = hello(NodeId(2), Purpose::Raft);
    let cases = [
        (
            Hello {
                cluster: [1; 16],
                ..good.clone()
            },
            "another cluster",
        ),
        (
            Hello {
                cluster: [0; 16],
                ..good.clone()
            },
            "is not a member of a cluster yet",
        ),
        (
            Hello {
                node: NodeId(7),
                ..good.clone()
            },
            "has no member with node id 7",
        ),
        (
            Hello {
                name: name(NodeId(5)),
                ..good.clone()
            },
            "node id 2 belongs to n2@127.0.0.1",
        ),
        (
            Hello {
                disk_id: 1,
                ..good.clone()
            },
            "forget_cluster_node",
        ),
        (
            Hello {
                boot: peers.me().boot,
                disk_id: peers.me().disk_id,
                ..good.clone()
            },
            "this node itself",
        ),
        (
            Hello {
                name: name(NodeId(1)),
                ..good.clone()
            },
            "both nodes are named n1@127.0.0.1",
        ),
    ];
    for (wrong, reason) in cases {
        let refused = shake(port, &wrong).await.map(drop);
        let Err(HandshakeError::Refused {
            reason: refusal, ..
        }) = refused
        else {
            panic!("{refused:?}");
        };
        assert!(refusal.contains(reason), "{refusal}");
    }
    assert_eq!(served.load(Ordering::Relaxed), 0);
    still_works(port, &served).await;
}

#[tokio::test]
async fn release_that_cannot_encrypt_is_refused_unless_encryption_is_off() {
    let mut tool = hello(NodeId(3), Purpose::Founding);
    tool.nonce[..12].copy_from_slice(b"VERSIONS\x09\0\x09\0");
    for (config, is_refused) in [(config(NodeId(1)), true), (plain(NodeId(1)), false)] {
        let (_peers, port, _) = victim(config).await;
        let refusal = shake(port, &tool)
            .await
            .err()
            .map(|error| error.to_string());
        let is_named = refusal.map(|text| text.contains("plain connections are refused"));
        assert_eq!(is_named, is_refused.then_some(true));
    }
}

#[tokio::test]
async fn wrong_node_at_address_is_rejected() {
    let nodes = connected(config(NodeId(1)), Handlers::default()).await;
    let (third, port) = node(config(NodeId(3)), Handlers::default()).await;
    third.set_peers([peer(NodeId(1), 1), peer(NodeId(2), 1)]);
    // Node 1 believes that node 2 is where node 3 listens.
    let one = &nodes[0];
    one.set_peers([]);
    one.set_peers([peer(NodeId(2), port), peer(NodeId(3), port)]);
    until("node 3 is up", || one.state(NodeId(3)).0 == PeerState::Up).await;
    assert!(one.link(NodeId(2), Purpose::Raft).is_none());
    let asked = one
        .ask(&address(NodeId(2), port), 1, Vec::new(), LONG)
        .await;
    let Err(DialError::Handshake(HandshakeError::Unfit { reason, .. })) = asked else {
        panic!("{asked:?}");
    };
    assert!(reason.contains("n2@127.0.0.1"), "{reason}");
}

#[tokio::test]
async fn slow_handshakes_end_and_are_bounded() {
    let slow = PeersConfig {
        timing: short(),
        ..plain(NodeId(1))
    };
    let (_peers, port, served) = victim(slow).await;
    let begin = std::time::Instant::now();
    let mut held = Vec::new();
    for _ in 0..100 {
        let mut stream = dial(port).await;
        // The connection may have been closed already: there are too many.
        let _ = stream.write_all(&[88]).await;
        held.push(stream);
    }
    for stream in &mut held {
        assert_eq!(rest(stream).await, b"");
    }
    report_duration(
        "close of stalled handshakes",
        begin.elapsed(),
        LONG.as_secs_f64(),
    );
    still_works(port, &served).await;
}

#[tokio::test]
async fn idle_connection_is_closed() {
    let slow = PeersConfig {
        timing: short(),
        ..plain(NodeId(1))
    };
    let (_peers, port, served) = victim(slow).await;
    let mut stream = shake(port, &hello(NodeId(2), Purpose::Raft))
        .await
        .expect("a peer");
    until("it is served", || served.load(Ordering::Relaxed) == 1).await;
    // A partial frame does not keep the connection open.
    stream.write_all(&[0; 10]).await.expect("room");
    assert_eq!(rest(&mut stream).await, b"");
    until("it is closed", || served.load(Ordering::Relaxed) == 0).await;
}

#[tokio::test]
async fn tls_requires_certificates_on_both_sides() {
    let (ours, others) = (
        Certificates::new(&["127.0.0.1", "example"]),
        Certificates::new(&["127.0.0.1"]),
    );
    let with = |node, encryption| PeersConfig {
        encryption,
        ..config(node)
    };
    let (one, first) = node(with(NodeId(1), ours.tls("127.0.0.1")), Handlers::default()).await;
    let (two, second) = node(with(NodeId(2), ours.tls("127.0.0.1")), Handlers::default()).await;
    for peers in [&one, &two] {
        peers.set_peers([peer(NodeId(1), first), peer(NodeId(2), second)]);
    }
    all_up(&one).await;
    all_up(&two).await;
    // Frames larger than a TLS record.
    let link = one.link(NodeId(2), Purpose::Raft).expect("a link");
    link.push(
        leveret_cluster::wire::sender::Lane::Bulk,
        1,
        0,
        vec![7; 3 << 20],
    )
    .expect("room");
    link.sender().close();
    soon(link.sender().ended()).await;

    let strangers = [
        ("no TLS", with(NodeId(3), Encryption::Off)),
        (
            "another authority",
            with(NodeId(3), others.tls("127.0.0.1")),
        ),
    ];
    for (what, stranger) in strangers {
        let asking = Peers::new(stranger, Handlers::default());
        let asked = asking
            .ask(&address(NodeId(1), first), 1, Vec::new(), LONG)
            .await;
        assert!(
            matches!(asked, Err(DialError::Handshake(_))),
            "{what}: {asked:?}"
        );
    }
    // A node whose certificate names another host can dial, but cannot be dialled.
    let (_four, fourth) = node(with(NodeId(4), ours.tls("example")), Handlers::default()).await;
    let asked = one
        .ask(&address(NodeId(4), fourth), 1, Vec::new(), LONG)
        .await;
    assert!(
        matches!(asked, Err(DialError::Handshake(HandshakeError::Stream(_)))),
        "{asked:?}"
    );
    let plain = Peers::new(plain(NodeId(5)), Handlers::default());
    let (listener, fifth) = bind().await;
    plain.listen(listener);
    let asked = one
        .ask(
            &address(NodeId(5), fifth),
            1,
            Vec::new(),
            Duration::from_secs(20),
        )
        .await;
    assert!(asked.is_err(), "a plain peer is not taken");
}
