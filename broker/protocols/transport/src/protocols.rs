//! Chooses the state machine for an accepted socket.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use leveret_config::Protocol;
use leveret_net::proxy::ProxyError;
use leveret_net::{Accepted, Ending, Listeners, Refused, Serving};
use leveret_node::Node;
use leveret_node::session::{Peer, ProtocolConnection};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};

use super::probe::{OverTcp, Probe};
use super::task::{HANDSHAKE_TIMEOUT, Start, drive};
use super::{optional_proxy, websocket};

/// A socket or a WebSocket.
trait ByteStream: AsyncRead + AsyncWrite + OverTcp + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + OverTcp + Send + Unpin> ByteStream for S {}

/// The size of AMQP's protocol header.
const HEADER_BYTES: usize = 8;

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
        connection.client_mut().set_protocol(web_name);
    }
    connection
}

/// Accepts clients of `protocol` on `listeners`, and serves each in a task of the current runtime.
pub fn accept(listeners: Listeners, node: Arc<Node>, protocol: Protocol) -> Serving {
    let listeners = listeners.logging_to(node.base().refusal_log());
    listeners.accept(move |accepted| serve(Arc::clone(&node), accepted, protocol))
}

/// Serves an accepted connection until it closes.
async fn serve(node: Arc<Node>, accepted: Accepted, protocol: Protocol) {
    let certificate = accepted.tls.as_ref().and_then(|tls| tls.peer.as_ref());
    let mut peer = Peer {
        peer: accepted.peer,
        local: accepted.local,
        locality: accepted.locality,
        tls: accepted.tls.is_some(),
        certificate_name: certificate.and_then(|it| it.login_name.clone()),
        trusted: false,
        within: false,
        for_http: false,
    };
    let facts = accepted.tls.as_ref().map_or_else(Vec::new, |it| it.facts());
    let (slot, mut stream) = (Arc::new(accepted.slot), accepted.stream);
    let mut start = Start::now(&node, protocol);
    let limit = Duration::from_millis(start.login_by_ms.saturating_sub(node.now_ms()));
    if protocol == Protocol::Amqp {
        let opening = async {
            let net = &node.config().net;
            let header = read_header(&mut stream).await?;
            if !optional_proxy::has_begun(&header, &peer, net) {
                return Some(header);
            }
            // Boxed, so that the task of an open connection does not keep this memory.
            let read = Box::pin(optional_proxy::read(&header, &mut stream, &mut peer, net)).await;
            if let Err(error) = read {
                if !matches!(error, ProxyError::Io(_)) {
                    refuse(&node, &peer, &error.to_string());
                }
                return None;
            }
            read_header(&mut stream).await
        };
        start.input = match tokio::time::timeout(limit, opening).await {
            Ok(Some(header)) => header,
            Ok(None) => return,
            Err(_) => return refuse(&node, &peer, HANDSHAKE_TIMEOUT),
        };
        if !is_amqp_10(&start.input) {
            // Only AMQP 0-9-1 has a task of its own type, which calls it without indirection.
            let mut connection = Box::new(leveret_amqp::connection::Connection::new(
                node.sessions(),
                peer,
            ));
            connection.client_mut().set_slot(&slot);
            connection.client_mut().add_facts(facts);
            return drive(node, stream, Some(Probe::new()), connection, start).await;
        }
    }
    let mqtt = &node.sessions().protocols().mqtt;
    let has_id = protocol.carried() == Protocol::Mqtt && mqtt.client_id_from_certificate;
    let client_id = has_id.then(|| stream.certificate_name(mqtt.client_id_name));
    let (mut stream, http_login): (Box<dyn ByteStream>, _) = if protocol.is_web() {
        // Boxed, so that the task of an open connection does not keep this memory.
        let request = Box::pin(websocket::accept(
            stream,
            protocol,
            node.sessions().protocols(),
            &mut peer.locality,
        ));
        match tokio::time::timeout(limit, request).await {
            Ok(Ok((socket, login))) => (Box::new(socket), login),
            Ok(Err(error)) if error.kind() == ErrorKind::InvalidData => {
                return refuse(&node, &peer, &format!("WebSocket request: {error}"));
            }
            Ok(Err(_)) => return,
            Err(_) => return refuse(&node, &peer, HANDSHAKE_TIMEOUT),
        }
    } else {
        (Box::new(stream), None)
    };
    if protocol == Protocol::WebAmqp {
        let left = Duration::from_millis(start.login_by_ms.saturating_sub(node.now_ms()));
        start.input = match tokio::time::timeout(left, read_header(&mut stream)).await {
            Ok(Some(header)) => header,
            Ok(None) => return,
            Err(_) => return refuse(&node, &peer, HANDSHAKE_TIMEOUT),
        };
    }
    let mut connection = connect(&node, peer, protocol, &start.input, http_login);
    let client = connection.client_mut();
    client.set_certificate_client_id(client_id.flatten());
    client.set_slot(&slot);
    client.add_facts(facts);
    drive(node, stream, Some(Probe::new()), connection, start).await;
}

/// Logs why a socket is closed before it has a session.
fn refuse(node: &Node, peer: &Peer, reason: &str) {
    let refused = Refused::of_peer(Ending::Handshake, peer.peer, reason);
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
