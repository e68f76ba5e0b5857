//! Tests which connections are encrypted, and what a party in the middle achieves.

use std::sync::Arc;

use leveret_bytes::NodeId;
use leveret_cluster::peers::{DialError, Handlers, Inbound, Me, Peers, PeersConfig};
use leveret_cluster::wire::encryption::Encryption;
use leveret_cluster::wire::handshake::HandshakeError;
use leveret_cluster::wire::hello::Cookie;
use leveret_cluster::wire::sender::Lane;
use leveret_cluster::wire::tls::TlsPolicy;
use parking_lot::Mutex;
use rustls::pki_types::{PrivatePkcs8KeyDer, ServerName};
use rustls::{ClientConfig, NamedGroup, ServerConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::nodes::*;

const SECRET: &[u8] = b"a private token";

/// Starts a node that echoes requests.
async fn echoing(id: u64, encryption: Encryption) -> (Peers, u16) {
    let echo = |mut inbound: Inbound| async move {
        while let Ok(Some(frame)) = inbound.next().await {
            let answered = inbound
                .answers()
                .answer(Lane::Bulk, &frame.header, frame.body);
            answered.expect("room");
        }
    };
    let handlers = Handlers {
        founding: Arc::new(Serve(echo)),
        ..Handlers::default()
    };
    let config = PeersConfig {
        encryption,
        ..config(NodeId(id))
    };
    node(config, handlers).await
}

/// A process that has no cluster, like the CLI.
fn outsider() -> Peers {
    let me = Me::without_cluster(name(NodeId(1))).expect("random values");
    Peers::new(
        PeersConfig {
            me,
            ..config(NodeId(1))
        },
        Handlers::default(),
    )
}

/// Has node 2 at `port` echo the secret.
async fn ask(from: &Peers, port: u16) -> Result<(), DialError> {
    let (_, echo) = from
        .ask(&address(NodeId(2), port), 1, SECRET.to_vec(), LONG)
        .await?;
    assert_eq!(echo, SECRET);
    Ok(())
}

/// Asks through a network that passes each read through `edit`. Returns whether it saw the secret.
async fn ask_through(from: &Peers, port: u16, edit: fn(&mut [u8])) -> Result<bool, DialError> {
    let (listener, own_port) = bind().await;
    let seen = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&seen);
    tokio::spawn(async move {
        let (near_read, near_write) = listener.accept().await.expect("a dialler").0.into_split();
        let far = TcpStream::connect(local(port)).await.expect("a node");
        let (far_read, far_write) = far.into_split();
        for (mut read, mut write) in [(near_read, far_write), (far_read, near_write)] {
            let recorded = Arc::clone(&recorded);
            tokio::spawn(async move {
                let mut bytes = [0; 4096];
                while let Ok(count @ 1..) = read.read(&mut bytes).await {
                    edit(&mut bytes[..count]);
                    recorded.lock().extend_from_slice(&bytes[..count]);
                    let _ = write.write_all(&bytes[..count]).await;
                }
            });
        }
    });
    ask(from, own_port).await?;
    let seen = seen.lock();
    Ok(seen.windows(SECRET.len()).any(|part| part == SECRET))
}

#[tokio::test]
async fn settings_that_follow_each_other_connect_and_only_two_that_are_off_talk_plain() {
    let files = Certificates::new(&["127.0.0.1"]);
    let optional = TlsPolicy {
        admits_generated_keys: true,
        ..TlsPolicy::default()
    };
    let settings = [
        ("off", Encryption::Off),
        ("default", Encryption::Generated),
        ("optional", files.encryption("127.0.0.1", optional)),
        ("required", files.tls("127.0.0.1")),
    ];
    for (dialling, encryption) in &settings {
        let (dialler, _) = echoing(1, encryption.clone()).await;
        for (accepting, encryption) in &settings {
            let (_acceptor, port) = echoing(2, encryption.clone()).await;
            let expected = match [*dialling, *accepting] {
                ["off", "off"] => Some(true),
                ["required", "off" | "default"] | ["off" | "default", "required"] => None,
                _ => Some(false),
            };
            let is_plain = ask_through(&dialler, port, |_| {}).await.ok();
            assert_eq!(is_plain, expected, "{dialling} to {accepting}");
            if *dialling == "default" {
                let is_plain = ask_through(&outsider(), port, |_| {}).await.ok();
                assert_eq!(is_plain, expected, "an outsider to {accepting}");
            }
        }
    }
}

#[tokio::test]
async fn forged_hello_does_not_downgrade_a_connection_that_starts_plain() {
    let as_version_9: fn(&mut [u8]) = |bytes| {
        if let Some(at) = bytes.windows(8).position(|part| part == b"VERSIONS") {
            bytes[at + 10] = 9;
        }
    };
    let as_switched_off: fn(&mut [u8]) = |bytes| {
        if let Some(at) = bytes.windows(8).position(|part| part == b"VERSIONS") {
            bytes[at + 12] = 1;
        }
    };
    let dialler = outsider();
    for (encryption, edit) in [
        (Encryption::Generated, as_version_9),
        (Encryption::Off, as_switched_off),
    ] {
        let (_acceptor, port) = echoing(2, encryption).await;
        let asked = ask_through(&dialler, port, edit).await;
        assert!(matches!(asked, Err(DialError::Handshake(_))), "{asked:?}");
        ask(&dialler, port).await.expect("a direct connection");
    }
}

/// Ends the TLS of one connection, and passes its content on in a session of its own. Returns the
/// bytes that the acceptor sent in that session.
async fn relay_with_own_key(listener: tokio::net::TcpListener, port: u16) -> Vec<u8> {
    let own = rcgen::generate_simple_self_signed(["relay".to_owned()]).expect("a key");
    let key = PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
    let provider = Arc::new(leveret_tls::provider());
    let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(vec![own.cert.der().clone()], key.into())
        .expect("a configuration");
    let mut client = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(leveret_tls::Verifier::default()))
        .with_no_client_auth();
    server.alpn_protocols = vec![b"leveret-peer/2".to_vec()];
    client.alpn_protocols = server.alpn_protocols.clone();
    let near = listener.accept().await.expect("a dialler").0;
    let near = TlsAcceptor::from(Arc::new(server)).accept(near).await;
    let mut near = near.expect("the dialler takes any key");
    let far = TcpStream::connect(local(port)).await.expect("a node");
    let name = ServerName::try_from("relay").expect("a name");
    let far = TlsConnector::from(Arc::new(client))
        .connect(name, far)
        .await;
    let mut far = far.expect("the acceptor takes any client");
    let group = far.get_ref().1.negotiated_key_exchange_group();
    assert_eq!(group.expect("a group").name(), NamedGroup::X25519MLKEM768);
    let mut hello_and_proof = [0; 1024];
    let count = near.read(&mut hello_and_proof).await.expect("a record");
    assert_eq!(hello_and_proof[2..6], *b"LEVN");
    far.write_all(&hello_and_proof[..count])
        .await
        .expect("room");
    let mut answer = vec![0; 1024];
    let count = far.read(&mut answer).await.unwrap_or(0);
    answer.truncate(count);
    answer
}

#[tokio::test]
async fn relay_that_ends_the_session_gets_nothing_for_the_proof() {
    let (dialler, _) = echoing(1, Encryption::Generated).await;
    let (_acceptor, port) = echoing(2, Encryption::Generated).await;
    let (listener, relay_port) = bind().await;
    let relay = soon(relay_with_own_key(listener, port));
    let (answer, asked) = tokio::join!(relay, ask(&dialler, relay_port));
    assert_eq!(answer, b"");
    assert!(matches!(asked, Err(DialError::Handshake(_))), "{asked:?}");
    ask(&dialler, port).await.expect("a direct connection");
}

/// All nodes of this test share one address.
#[tokio::test]
async fn guesser_is_throttled_and_a_member_is_not() {
    let (acceptor, port) = echoing(2, Encryption::Generated).await;
    acceptor.set_peers([peer(NodeId(1), 1)]);
    let (member, _) = echoing(1, Encryption::Generated).await;
    let guessing = PeersConfig {
        cookie: Cookie::new("a guess"),
        ..config(NodeId(3))
    };
    let guesser = Peers::new(guessing, Handlers::default());
    let guess = async || {
        let asked = ask(&guesser, port).await;
        let is_refused = matches!(asked, Err(DialError::Handshake(HandshakeError::Stream(_))));
        assert!(is_refused, "{asked:?}");
    };
    let began = std::time::Instant::now();
    for _ in 0..2 {
        futures_util::future::join_all((0..15).map(|_| guess())).await;
        ask(&member, port).await.expect("a member");
    }
    // After a burst of 21, each guess waits 100 ms longer than the one before.
    assert!(began.elapsed().as_millis() >= 900, "{:?}", began.elapsed());
}
