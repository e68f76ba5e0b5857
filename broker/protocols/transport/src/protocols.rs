//! Chooses the state machine for an accepted socket.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use leveret_config::Protocol;
use leveret_net::proxy::ProxyError;
use leveret_net::{Accepted, Ending, HealthCheck, Listeners, Refused, Serving, Stream};
use leveret_node::Node;
use leveret_node::session::{Peer, ProtocolConnection};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};

use super::probe::{OverTcp, Probe};
use super::task::{HANDSHAKE_TIMEOUT, Start, drive};
use super::websocket;

/// A socket or a WebSocket.
trait ByteStream: AsyncRead + AsyncWrite + OverTcp + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + OverTcp + Send + Unpin> ByteStream for S {}

/// The size of AMQP's protocol header.
const HEADER_BYTES: usize = 8;

/// The check of the packaged HAProxy files. A plain AMQP listener gives the same answer to every
/// protocol header that it does not know.
const HEALTH_CHECK: HealthCheck = HealthCheck {
    request: *b"AMQP\0\0\0\0",
    answer: *b"AMQP\0\0\x09\x01",
    full_suffix: b"full",
};

fn is_amqp_10(header: &[u8]) -> bool {
    matches!(header, [b'A', b'M', b'Q', b'P', _, 1, 0, 0])
}

/// The state machine for a client of `protocol`. `header` is that of AMQP.
fn connect(
    node: &Arc<Node>,
    peer: Peer,
    protocol: Protocol,
    header: &[u8],
    http_login: Option<(String, Vec<u8>)>,
) -> Box<dyn ProtocolConnection> {
    let sessions = node.sessions();
    let (mut connection, web_name): (Box<dyn ProtocolConnection>, _) = match protocol.carried() {
        Protocol::Mqtt => return Box::new(leveret_mqtt::Connection::new(sessions, peer, protocol)),
        Protocol::Stomp => {
            return Box::new(leveret_stomp::Connection::new(
                sessions, peer, protocol, http_login,
            ));
        }
        Protocol::Stream => {
            return Box::new(leveret_stream::Connection::new(sessions, peer));
        }
        _ if is_amqp_10(header) => (
            Box::new(leveret_amqp10::Connection::new(sessions, peer)),
            "Web AMQP 1-0",
        ),
        _ => (
            Box::new(leveret_amqp::connection::Connection::new(sessions, peer)),
            "Web AMQP 0-9-1",
        ),
    };
    if protocol.is_web() {
        connection.client_mut().login.set_protocol(web_name);
    }
    connection
}

/// Accepts clients of `protocol` on `listeners`, and serves each in a task of the current runtime.
pub fn accept(listeners: &Listeners, node: Arc<Node>, protocol: Protocol) -> Serving {
    let listeners = listeners.behind_balancer(HEALTH_CHECK);
    let listeners = listeners.logging_to(node.base().refusal_log());
    listeners.accept(move |accepted| serve(Arc::clone(&node), accepted, protocol))
}

/// Reads the PROXY header that a plain connection may begin with, unless its listener requires one.
/// Returns `None` if the connection is of no use.
async fn read_optional_proxy_header(
    node: &Node,
    accepted: &mut Accepted,
    protocol: Protocol,
) -> Option<()> {
    let net = &accepted.net;
    if net.proxy_protocol {
        return Some(());
    }
    let origin = &mut accepted.origin;
    if let Stream::Tcp(socket) = &mut accepted.stream
        && let Err(error) = origin.read_optional_header(socket, net).await
    {
        if !matches!(error, ProxyError::Io(_)) {
            refuse(node, origin.peer, &error.to_string());
        }
        return None;
    }
    // Nodes advertise a balancer's address for a stream only if all clients come through it.
    if protocol == Protocol::Stream {
        let own = accepted.stream.socket().local_addr().ok()?;
        origin.local = (own.ip().to_canonical(), own.port()).into();
    }
    Some(())
}

/// Serves an accepted connection until it closes.
async fn serve(node: Arc<Node>, mut accepted: Accepted, protocol: Protocol) {
    let mut start = Start::now(&node, protocol);
    let login_by_ms = start.login_by_ms;
    let time_left = || Duration::from_millis(login_by_ms.saturating_sub(node.now_ms()));
    // Boxed, so that the task of an open connection does not keep this memory.
    let preface = Box::pin(read_optional_proxy_header(&node, &mut accepted, protocol));
    match tokio::time::timeout(time_left(), preface).await {
        Ok(Some(())) => {}
        Ok(None) => return,
        Err(_) => return refuse(&node, accepted.origin.peer, HANDSHAKE_TIMEOUT),
    }
    let certificate = accepted.tls.as_ref().and_then(|tls| tls.peer.as_ref());
    let mut peer = Peer {
        peer: accepted.origin.peer,
        local: accepted.origin.local,
        locality: accepted.origin.locality,
        tls: accepted.tls.is_some(),
        certificate_name: certificate.and_then(|it| it.login_name.clone()),
        trusted: false,
        within: false,
        for_http: false,
    };
    // A write to a Unix socket fails as soon as its client is gone.
    let is_tcp = !accepted.origin.is_unix;
    let facts = accepted.tls.as_ref().map_or_else(Vec::new, |it| it.facts());
    let (slot, mut stream) = (Arc::new(accepted.slot), accepted.stream);
    if protocol == Protocol::Amqp {
        start.input = match tokio::time::timeout(time_left(), read_header(&mut stream)).await {
            Ok(Some(header)) => header,
            Ok(None) => return,
            Err(_) => return refuse(&node, peer.peer, HANDSHAKE_TIMEOUT),
        };
        if !is_amqp_10(&start.input) {
            // Only AMQP 0-9-1 has a task of its own type, which calls it without indirection.
            let mut connection = Box::new(leveret_amqp::connection::Connection::new(
                node.sessions(),
                peer,
            ));
            connection.client_mut().login.set_slot(&slot);
            connection.client_mut().login.add_facts(facts);
            return drive(node, stream, is_tcp.then(Probe::new), connection, start).await;
        }
    }
    let protocols = node.sessions().protocols();
    let mqtt = &protocols.mqtt;
    let has_id = protocol.carried() == Protocol::Mqtt && mqtt.client_id_from_certificate;
    let client_id = has_id.then(|| stream.certificate_name(mqtt.client_id_name));
    let (mut stream, http_login): (Box<dyn ByteStream>, _) = if protocol.is_web() {
        // Boxed, so that the task of an open connection does not keep this memory.
        let request = Box::pin(websocket::accept(
            stream,
            protocol,
            &protocols,
            &mut peer.locality,
        ));
        match tokio::time::timeout(time_left(), request).await {
            Ok(Ok((socket, login))) => (Box::new(socket), login),
            Ok(Err(error)) if error.kind() == ErrorKind::InvalidData => {
                return refuse(&node, peer.peer, &format!("WebSocket request: {error}"));
            }
            Ok(Err(_)) => return,
            Err(_) => return refuse(&node, peer.peer, HANDSHAKE_TIMEOUT),
        }
    } else {
        (Box::new(stream), None)
    };
    if protocol == Protocol::WebAmqp {
        start.input = match tokio::time::timeout(time_left(), read_header(&mut stream)).await {
            Ok(Some(header)) => header,
            Ok(None) => return,
            Err(_) => return refuse(&node, peer.peer, HANDSHAKE_TIMEOUT),
        };
    }
    drop(protocols);
    let mut connection = connect(&node, peer, protocol, &start.input, http_login);
    let client = connection.client_mut();
    client.login.set_certificate_client_id(client_id.flatten());
    client.login.set_slot(&slot);
    client.login.add_facts(facts);
    drive(node, stream, is_tcp.then(Probe::new), connection, start).await;
}

/// Logs why a socket is closed before it has a session.
fn refuse(node: &Node, peer: SocketAddr, reason: &str) {
    let refused = Refused::of_peer(Ending::Handshake, peer, reason);
    node.base().refusal_log().report(refused);
}

/// Reads the protocol header.
async fn read_header(stream: &mut (impl AsyncRead + Unpin)) -> Option<Vec<u8>> {
    let mut header = Vec::with_capacity(HEADER_BYTES);
    while header.len() < HEADER_BYTES {
        stream
            .read_buf(&mut header)
            .await
            .ok()
            .filter(|read| *read > 0)?;
    }
    Some(header)
}

/// Serves an AMQP 0-9-1 connection on any byte stream.
pub async fn serve_stream<S>(node: Arc<Node>, stream: S, peer: Peer)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let connection = Box::new(leveret_amqp::connection::Connection::new(
        node.sessions(),
        peer,
    ));
    let start = Start::now(&node, Protocol::Amqp);
    drive(node, stream, None, connection, start).await;
}
