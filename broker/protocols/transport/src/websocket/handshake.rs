//! The HTTP request that opens a WebSocket.

use std::io;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leveret_config::{Protocol, ProtocolSettings, Protocols};
use leveret_net::Locality;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tungstenite::handshake::machine::TryParse;
use tungstenite::handshake::server::{Request, Response, create_response, write_response};
use tungstenite::http::header::{
    AUTHORIZATION, ORIGIN, SEC_WEBSOCKET_PROTOCOL, STRICT_TRANSPORT_SECURITY,
};
use tungstenite::http::{HeaderValue, StatusCode};

use super::{Decoder, WebSocket};

/// The largest request. Browsers add the cookies of the host.
const REQUEST_BYTES_MAX: u64 = 32 << 10;

type Refusal = (StatusCode, String);

fn bad_request(why: impl ToString) -> Refusal {
    (StatusCode::BAD_REQUEST, why.to_string())
}

/// Answers the request, and narrows the connection's `locality` by its headers. Returns the
/// WebSocket, and the request's user and password. A refusal is an error of the kind `InvalidData`.
/// An answered health check is an error of another kind.
pub(crate) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
    protocol: Protocol,
    settings: &Protocols,
    locality: &mut Locality,
) -> io::Result<(WebSocket<S>, Option<(String, Vec<u8>)>)> {
    let (service, is_stomp) = (settings.of(protocol), protocol == Protocol::WebStomp);
    // The port check of a load balancer sends nothing, and is no refused request.
    let first = [stream.read_u8().await?];
    let request = read_request(&mut first.as_slice().chain(&mut stream), &service.path).await;
    let checked = request.and_then(|request| {
        *locality = locality.with_request(request.headers(), &service.origins);
        Ok((respond(&request, service, protocol)?, basic_login(&request)))
    });
    let (response, login) = match checked {
        Ok(checked) => checked,
        Err((status, why)) => {
            let response = format!(
                "HTTP/1.1 {status}\r\nConnection: close\r\nSec-WebSocket-Version: 13\r\n\
                 Content-Type: text/plain\r\nContent-Length: {}\r\n\r\n{why}",
                why.len()
            );
            stream.write_all(response.as_bytes()).await?;
            stream.shutdown().await?;
            if status.is_success() {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
    };
    let mut bytes = Vec::new();
    write_response(&mut bytes, &response).map_err(io::Error::other)?;
    stream.write_all(&bytes).await?;
    stream.flush().await?;
    let socket = WebSocket {
        stream,
        decoder: Decoder::new(is_stomp, service.frame_bytes_max),
        prefers_text: is_stomp && !settings.stomp.binary_frames,
        prefix: Vec::new(),
        owed: 0,
        has_sent_close: false,
    };
    Ok((socket, login))
}

/// Whether `head` is a load balancer's whole request for the root or for the WebSocket's `path`.
/// A request that has lost its `Upgrade` at a proxy still has other headers of a WebSocket.
fn is_health_check(head: &[u8], path: &str) -> bool {
    let Some(head) = head.strip_suffix(b"\r\n\r\n") else {
        return false;
    };
    let head = String::from_utf8_lossy(head);
    let mut words = head.split(' ');
    let asks_for_socket =
        |line: String| line.starts_with("upgrade:") || line.starts_with("sec-websocket-");
    matches!(words.next(), Some("GET" | "HEAD" | "OPTIONS"))
        && words.next().is_some_and(|to| to == "/" || to == path)
        && !head
            .lines()
            .map(str::to_ascii_lowercase)
            .any(asks_for_socket)
}

/// A health check is refused with the status 200.
async fn read_request(
    stream: &mut (impl AsyncRead + Unpin),
    path: &str,
) -> Result<Request, Refusal> {
    let (mut stream, mut bytes) = (stream.take(REQUEST_BYTES_MAX), Vec::with_capacity(1024));
    while stream.read_buf(&mut bytes).await.map_err(bad_request)? > 0 {
        if is_health_check(&bytes, path) {
            return Err((StatusCode::OK, String::new()));
        }
        match Request::try_parse(&bytes).map_err(bad_request)? {
            Some((size, request)) if size == bytes.len() => return Ok(request),
            Some(_) => return Err(bad_request("the client sent data before the response")),
            None => {}
        }
    }
    Err(bad_request("the request is incomplete or too large"))
}

fn respond(
    request: &Request,
    service: &ProtocolSettings,
    protocol: Protocol,
) -> Result<Response, Refusal> {
    if request.uri().path() != service.path {
        return Err((
            StatusCode::NOT_FOUND,
            "there is no WebSocket at this path".into(),
        ));
    }
    // Only browsers send an origin, and other clients could claim any.
    if let Some(origin) = request
        .headers()
        .get(ORIGIN)
        .filter(|_| !service.origins.is_empty())
    {
        let allows =
            |it: &String| it == "*" || it.as_bytes().eq_ignore_ascii_case(origin.as_bytes());
        if !service.origins.iter().any(allows) {
            return Err((
                StatusCode::FORBIDDEN,
                "the origin is not in allow_origins".into(),
            ));
        }
    }
    let mut response = create_response(request).map_err(bad_request)?;
    if let Some(Ok(policy)) = service.hsts_policy.as_deref().map(HeaderValue::from_str) {
        response
            .headers_mut()
            .insert(STRICT_TRANSPORT_SECURITY, policy);
    }
    let known: &[&str] = match protocol {
        Protocol::WebAmqp => &["amqp", "AMQPWSB10"],
        Protocol::WebStomp => &["v12.stomp", "v11.stomp", "v10.stomp"],
        _ => &["mqtt", "mqttv3.1"],
    };
    let lists = request.headers().get_all(SEC_WEBSOCKET_PROTOCOL).iter();
    let lists = lists.filter_map(|list| list.to_str().ok());
    let offered: Vec<&str> = lists
        .flat_map(|list| list.split(','))
        .map(str::trim)
        .collect();
    if let Some(name) = known.iter().find(|name| offered.contains(name)) {
        response
            .headers_mut()
            .insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(name));
    } else if protocol == Protocol::WebMqtt {
        return Err(bad_request("the client must offer the subprotocol mqtt"));
    }
    Ok(response)
}

fn basic_login(request: &Request) -> Option<(String, Vec<u8>)> {
    let (scheme, encoded) = request
        .headers()
        .get(AUTHORIZATION)?
        .to_str()
        .ok()?
        .split_once(' ')?;
    let decoded = String::from_utf8(STANDARD.decode(encoded.trim()).ok()?).ok()?;
    let (user, password) = decoded.split_once(':')?;
    scheme
        .eq_ignore_ascii_case("basic")
        .then(|| (user.to_owned(), password.into()))
}
