//! A client for management APIs, discovery services and webhooks: one request per connection.
//! It follows no redirect.

use std::io::{self, ErrorKind};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::Request;
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper_util::rt::TokioIo;
use leveret_host::net::{TcpStream, lookup};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

pub use hyper::Method;

use crate::tls::Connector;
use crate::uri::host_and_port;

/// The interval of TCP keepalive probes while a response is pending.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// A request fails once the server's host has acknowledged nothing for this time.
const DEAD_HOST_TIMEOUT: Duration = Duration::from_secs(60);

/// An HTTP server and the credentials to use there.
#[derive(Clone)]
pub struct Server {
    /// A host name or an IP address, without brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// The TLS settings; `None` for plain HTTP.
    pub tls: Option<Connector>,
    /// The user name.
    pub user: String,
    /// The password.
    pub password: String,
}

impl std::fmt::Debug for Server {
    /// Omits the credentials.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Server({})", host_and_port(&self.host, self.port))
    }
}

/// Bounds on one request.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Timeout for resolving the host, and for connecting to each of its addresses.
    pub connect_timeout: Duration,
    /// Timeout from the TCP connection to the end of the response.
    pub response_timeout: Duration,
    /// Largest response body in bytes. With `None`, a request ends at the status, and has no body.
    pub body_bytes_max: Option<usize>,
}

/// A complete response, with any status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The body.
    pub body: Bytes,
}

/// Why a request got no complete response.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Name resolution, TCP or TLS failed before the response began.
    #[error(transparent)]
    Unreachable(io::Error),
    /// [`Limits::response_timeout`] passed.
    #[error("timed out waiting for a response")]
    Timeout,
    /// The server closed the connection without a response.
    #[error("the server closed the connection without a response")]
    Closed,
    /// The path is not valid in a request, or the response is malformed, truncated or too large.
    #[error("{0}")]
    Invalid(String),
}

impl From<hyper::Error> for Error {
    fn from(error: hyper::Error) -> Error {
        let source = std::error::Error::source(&error);
        match source.and_then(|source| source.downcast_ref::<io::Error>()) {
            // rustls reports a close without `close_notify` this way.
            Some(io) if io.kind() == ErrorKind::UnexpectedEof => Error::Closed,
            Some(io) => Error::Unreachable(io::Error::new(io.kind(), io.to_string())),
            None if error.is_incomplete_message() || error.is_canceled() => Error::Closed,
            None => Error::Invalid(error.to_string()),
        }
    }
}

impl Server {
    /// Sends one request over a new connection. `path` starts with `/` and is percent-encoded.
    /// `headers` are the names and values of further headers. The content type defaults to JSON.
    ///
    /// # Errors
    /// No complete response arrived within `limits`.
    pub async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
        limits: Limits,
    ) -> Result<Response, Error> {
        let mut request = Request::builder().method(method).uri(path);
        if !headers.iter().any(|(name, _)| CONTENT_TYPE == *name) {
            request = request.header(CONTENT_TYPE, "application/json");
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        if !self.user.is_empty() || !self.password.is_empty() {
            let credentials = STANDARD.encode(format!("{}:{}", self.user, self.password));
            request = request.header(AUTHORIZATION, format!("Basic {credentials}"));
        }
        let host = host_and_port(&self.host, self.port);
        let default_port = if self.tls.is_some() { ":443" } else { ":80" };
        let request = request
            .header(HOST, host.strip_suffix(default_port).unwrap_or(&host))
            .body(Full::new(body))
            .map_err(|error| Error::Invalid(error.to_string()))?;
        let socket = self.connect(limits.connect_timeout).await;
        let socket = socket.map_err(Error::Unreachable)?;
        let response = async {
            let Some(tls) = &self.tls else {
                return exchange(socket, request, limits.body_bytes_max).await;
            };
            let socket = socket.into_os().map_err(Error::Unreachable)?;
            let stream = tls.handshake(socket, &self.host).await;
            let stream = stream.map_err(Error::Unreachable)?;
            exchange(stream, request, limits.body_bytes_max).await
        };
        let response = timeout(limits.response_timeout, response).await;
        response.unwrap_or(Err(Error::Timeout))
    }

    /// Like [`Server::send`], for a thread that is not inside a tokio runtime.
    ///
    /// # Errors
    /// As [`Server::send`].
    #[allow(clippy::disallowed_methods, reason = "only in a real process")]
    pub fn send_blocking(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
        limits: Limits,
    ) -> Result<Response, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(Error::Unreachable)?;
        let response = runtime.block_on(self.send(method, path, &[], body, limits));
        // Dropping the runtime would wait for a name lookup that has timed out.
        runtime.shutdown_background();
        response
    }

    /// Tries each address of the host in turn.
    pub(crate) async fn connect(&self, limit: Duration) -> io::Result<TcpStream> {
        let timed_out = |_| io::Error::new(ErrorKind::TimedOut, "timed out connecting");
        let addresses = timeout(limit, lookup(&self.host, self.port)).await;
        let mut last_error = io::Error::new(ErrorKind::NotFound, "the host has no address");
        for address in addresses.map_err(timed_out)?? {
            let attempt = timeout(limit, TcpStream::connect(address)).await;
            match attempt.map_err(timed_out).flatten() {
                Ok(socket) => {
                    socket.configure(|it| it.set_tcp_nodelay(true))?;
                    socket.set_keepalive(KEEPALIVE_INTERVAL)?;
                    socket.set_user_timeout(DEAD_HOST_TIMEOUT)?;
                    return Ok(socket);
                }
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<Full<Bytes>>,
    body_bytes_max: Option<usize>,
) -> Result<Response, Error> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let response = async {
        let response = sender.send_request(request).await?;
        let status = response.status().as_u16();
        let Some(body_bytes_max) = body_bytes_max else {
            let body = Bytes::new();
            return Ok(Response { status, body });
        };
        match Limited::new(response.into_body(), body_bytes_max)
            .collect()
            .await
        {
            Ok(body) => Ok(Response {
                status,
                body: body.to_bytes(),
            }),
            Err(error) => Err(Error::Invalid(error.to_string())),
        }
    };
    tokio::pin!(response);
    // The connection future does the I/O. When it ends, it has already handed its response or its
    // error to the response future.
    tokio::select! {
        biased;
        response = &mut response => return response,
        _ = connection => {}
    }
    response.await
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const LIMITS: Limits = Limits {
        connect_timeout: Duration::from_secs(60),
        response_timeout: Duration::from_secs(60),
        body_bytes_max: Some(4),
    };

    async fn listen() -> (TcpListener, Server) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Server {
            host: "127.0.0.1".into(),
            port: listener.local_addr().unwrap().port(),
            tls: None,
            user: "ann".into(),
            password: "s3cret".into(),
        };
        (listener, server)
    }

    /// Posts `{}` to a server that replies with `reply` and closes. Returns the request too.
    async fn post(reply: &str) -> (String, Result<Response, Error>) {
        let (listener, server) = listen().await;
        let serve = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"{}") {
                assert_ne!(socket.read_buf(&mut request).await.unwrap(), 0);
            }
            socket.write_all(reply.as_bytes()).await.unwrap();
            String::from_utf8(request).unwrap()
        };
        tokio::join!(
            serve,
            server.send(Method::POST, "/a", &[], "{}".into(), LIMITS)
        )
    }

    #[tokio::test]
    async fn responses_of_every_framing_are_read() {
        for reply in [
            "HTTP/1.1 401 No\r\ncontent-length: 2\r\n\r\nno",
            "HTTP/1.1 401 No\r\ntransfer-encoding: chunked\r\n\r\n2\r\nno\r\n0\r\n\r\n",
            "HTTP/1.0 401 No\r\n\r\nno",
        ] {
            let (request, response) = post(reply).await;
            assert!(request.starts_with("POST /a HTTP/1.1\r\n"), "{request}");
            assert!(request.contains("Basic YW5uOnMzY3JldA=="), "{request}");
            let response = response.unwrap();
            assert_eq!((response.status, &*response.body), (401, &b"no"[..]));
        }
    }

    #[tokio::test]
    async fn malformed_truncated_and_oversized_responses_are_errors() {
        for reply in [
            "AMQP\0\0\t\x01",
            "HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nno",
            "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nlarge",
        ] {
            let (_, response) = post(reply).await;
            assert!(matches!(response, Err(Error::Invalid(_))), "{response:?}");
        }
        assert!(matches!(post("").await.1, Err(Error::Closed)));
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn connection_probes_for_a_dead_host() {
        let (_listener, server) = listen().await;
        let socket = server.connect(LIMITS.connect_timeout).await.unwrap();
        let checked = socket.configure(|it| {
            assert!(it.keepalive()?);
            assert_eq!(it.tcp_keepalive_time()?, KEEPALIVE_INTERVAL);
            assert_eq!(it.tcp_keepalive_interval()?, KEEPALIVE_INTERVAL);
            assert_eq!(it.tcp_user_timeout()?, Some(DEAD_HOST_TIMEOUT));
            Ok(())
        });
        checked.unwrap();
    }

    #[tokio::test]
    async fn silent_server_times_out() {
        let (_listener, server) = listen().await;
        let limits = Limits {
            response_timeout: Duration::from_millis(1),
            ..LIMITS
        };
        let response = server
            .send(Method::GET, "/", &[], Bytes::new(), limits)
            .await;
        assert!(matches!(response, Err(Error::Timeout)), "{response:?}");
        assert!(!format!("{server:?}").contains("s3cret"));
    }
}
