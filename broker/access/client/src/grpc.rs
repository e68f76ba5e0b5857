//! A gRPC client: one call per connection, with one message in each direction.
//!
//! The caller encodes and decodes the messages. tonic would add tower's stack and a code generator
//! for the same few calls.

use std::io;

use bytes::{BufMut, Bytes};
use hyper::header::{CONTENT_TYPE, HeaderMap, TE};
use hyper::{Request, StatusCode};
use percent_encoding::percent_decode;
use tokio::time::timeout;

use crate::amqp::Wire;
use crate::http::{Error, Limits, Server};
use crate::uri::host_and_port;

/// A message follows a byte that says whether it is compressed, and its length in four bytes.
const PREFIX_BYTES: usize = 5;
const HEADER_BYTES_MAX: u32 = 16 << 10;

/// The kind of a gRPC method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MethodKind {
    /// It takes one message, and returns one.
    Unary,
    /// It answers each message of a stream. The stream stays open until the first answer, because
    /// a proxy may take its end for a cancellation.
    Streaming,
}

/// A server's refusal of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// gRPC's status code, which is never 0.
    pub code: u32,
    /// The server's explanation.
    pub message: String,
}

/// The response's message, or the refusal.
pub type Reply = Result<Bytes, Status>;

impl From<h2::Error> for Error {
    fn from(error: h2::Error) -> Error {
        match error.get_io() {
            Some(cause) => Error::Unreachable(io::Error::new(cause.kind(), cause.to_string())),
            None => Error::Invalid(format!("HTTP/2: {error}")),
        }
    }
}

impl Server {
    /// Calls the gRPC method at `path`, such as `/package.Service/Method`, over a new connection.
    /// `metadata` is the name and value of a further header. The server's `user` is not sent.
    ///
    /// # Errors
    /// No complete gRPC response arrived within `limits`.
    pub async fn call(
        &self,
        path: &str,
        kind: MethodKind,
        metadata: Option<(&str, &str)>,
        message: &[u8],
        limits: Limits,
    ) -> Result<Reply, Error> {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let authority = host_and_port(&self.host, self.port);
        let mut request = Request::post(format!("{scheme}://{authority}{path}"))
            .header(CONTENT_TYPE, "application/grpc")
            .header(TE, "trailers");
        if let Some((name, value)) = metadata {
            request = request.header(name, value);
        }
        let request = request.body(()).map_err(invalid)?;
        let body = frame(message)?;
        let socket = self.connect(limits.connect_timeout).await;
        let socket = socket.map_err(Error::Unreachable)?;
        let reply = async {
            let stream: Box<dyn Wire> = match &self.tls {
                None => Box::new(socket),
                Some(tls) => {
                    let socket = socket.into_os().map_err(Error::Unreachable)?;
                    let stream = tls.for_http2().handshake(socket, &self.host).await;
                    Box::new(stream.map_err(Error::Unreachable)?)
                }
            };
            let body_bytes_max = limits.body_bytes_max.unwrap_or_default();
            exchange(stream, request, kind, body, body_bytes_max).await
        };
        let reply = timeout(limits.response_timeout, reply).await;
        reply.unwrap_or(Err(Error::Timeout))
    }
}

fn invalid(cause: impl ToString) -> Error {
    Error::Invalid(cause.to_string())
}

fn frame(message: &[u8]) -> Result<Bytes, Error> {
    let mut framed = vec![0];
    framed.put_u32(message.len().try_into().map_err(invalid)?);
    framed.put_slice(message);
    Ok(framed.into())
}

fn is_one_message(body: &[u8]) -> bool {
    matches!(
        body.split_first_chunk::<PREFIX_BYTES>(),
        Some(([0, length @ ..], message)) if u32::from_be_bytes(*length) as usize == message.len()
    )
}

/// The only message of a response's body.
fn unframe(body: Vec<u8>) -> Result<Bytes, Error> {
    if !is_one_message(&body) {
        return Err(invalid("the response is not one uncompressed gRPC message"));
    }
    Ok(Bytes::from(body).slice(PREFIX_BYTES..))
}

async fn exchange(
    stream: Box<dyn Wire>,
    request: Request<()>,
    kind: MethodKind,
    body: Bytes,
    body_bytes_max: usize,
) -> Result<Reply, Error> {
    let mut builder = h2::client::Builder::new();
    builder.max_header_list_size(HEADER_BYTES_MAX);
    let (sender, connection) = builder.handshake(stream).await?;
    // The connection closes when the last sender is dropped.
    let mut sender = sender.ready().await?;
    let (response, mut output) = sender.send_request(request, false)?;
    output.send_data(body, kind == MethodKind::Unary)?;
    let reply = read_reply(response, kind, body_bytes_max);
    tokio::pin!(reply);
    // The connection future does the I/O, and knows the cause of a failure best.
    tokio::select! {
        biased;
        reply = &mut reply => return reply,
        closed = connection => closed?,
    }
    reply.await
}

async fn read_reply(
    response: h2::client::ResponseFuture,
    kind: MethodKind,
    body_bytes_max: usize,
) -> Result<Reply, Error> {
    let (head, mut input) = response.await?.into_parts();
    if head.status != StatusCode::OK {
        return Err(invalid(format!("HTTP status {}", head.status)));
    }
    let mut body = Vec::new();
    while let Some(chunk) = input.data().await.transpose()? {
        if body.len() + chunk.len() > body_bytes_max {
            return Err(invalid("the response is too large"));
        }
        input.flow_control().release_capacity(chunk.len())?;
        body.extend_from_slice(&chunk);
        if kind == MethodKind::Streaming && is_one_message(&body) {
            return unframe(body).map(Ok);
        }
    }
    // A response without a message has its status in the headers.
    let trailers = input.trailers().await?.unwrap_or(head.headers);
    match refusal(&trailers)? {
        Some(status) => Ok(Err(status)),
        None => unframe(body).map(Ok),
    }
}

fn refusal(trailers: &HeaderMap) -> Result<Option<Status>, Error> {
    let code = trailers.get("grpc-status");
    let code = code.and_then(|code| code.to_str().ok()?.parse().ok());
    let code = code.ok_or_else(|| invalid("the response has no gRPC status"))?;
    let message = trailers.get("grpc-message");
    let message = percent_decode(message.map_or(&[], |text| text.as_bytes()));
    let message = message.decode_utf8_lossy().into_owned();
    Ok((code != 0).then_some(Status { code, message }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn body_must_be_exactly_one_uncompressed_message() {
        let framed = frame(b"abc").unwrap().to_vec();
        assert_eq!(unframe(framed.clone()).unwrap(), "abc");
        let compressed = [&[1], &framed[1..]].concat();
        for body in [vec![], framed[..7].to_vec(), framed.repeat(2), compressed] {
            assert!(unframe(body).is_err());
        }
    }
}
