//! One request to a registry's server.

use std::time::Duration;

use leveret_client::grpc::{MethodKind, Reply};
use leveret_client::http::{Limits, Method, Response, Server};
use leveret_client::tls::Connector;
use leveret_client::uri::host_and_port;
use serde_json::Value;

const LIMITS: Limits = Limits {
    connect_timeout: Duration::from_secs(3),
    response_timeout: Duration::from_secs(10),
    body_bytes_max: Some(4 << 20),
};
/// The characters of a response that an error quotes.
const QUOTED_CHARS_MAX: usize = 200;

pub(super) struct Endpoint {
    product: &'static str,
    server: Server,
}

impl Endpoint {
    pub(super) fn new(
        product: &'static str,
        host: &str,
        port: u16,
        tls: Option<Connector>,
    ) -> Endpoint {
        let server = Server {
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
            tls,
            user: String::new(),
            password: String::new(),
        };
        Endpoint { product, server }
    }

    /// Returns the response, whatever its status. `token` is a header's name and value.
    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        token: Option<(&str, &str)>,
        body: String,
    ) -> Result<Response, String> {
        let sent = self
            .server
            .send(method, path, token.as_slice(), body.into(), LIMITS);
        sent.await.map_err(|error| self.failure(error))
    }

    /// Returns the reply to a gRPC call, also if it is a refusal.
    pub(super) async fn call(
        &self,
        path: &str,
        kind: MethodKind,
        token: Option<(&str, &str)>,
        message: &[u8],
    ) -> Result<Reply, String> {
        let called = self.server.call(path, kind, token, message, LIMITS).await;
        called.map_err(|error| self.failure(error))
    }

    /// The error for a request that the server has refused with `status` and `text`.
    pub(super) fn refusal(&self, status: u32, text: &str) -> String {
        let text: String = text.trim().chars().take(QUOTED_CHARS_MAX).collect();
        self.failure(format_args!("status {status}: {text:?}"))
    }

    /// The JSON of a successful response. An empty body is null.
    pub(super) fn json(&self, response: &Response) -> Result<Value, String> {
        match (response.status, serde_json::from_slice(&response.body)) {
            (200, Ok(value)) => Ok(value),
            (200, Err(_)) if response.body.is_empty() => Ok(Value::Null),
            (status, _) => {
                Err(self.refusal(status.into(), &String::from_utf8_lossy(&response.body)))
            }
        }
    }

    pub(super) fn failure(&self, cause: impl std::fmt::Display) -> String {
        let address = host_and_port(&self.server.host, self.server.port);
        format!("cannot use {} at {address}: {cause}", self.product)
    }
}
