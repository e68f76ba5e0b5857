//! Requests to the HTTP API of a broker, one connection each.

use std::time::Duration;

use bytes::Bytes;
use leveret_client::amqp::uri::Uri;
use leveret_client::http::{Limits, Method, Response, Server};
use leveret_client::tls::Connector;
use serde_json::Value;

use super::address::Address;
use super::{count, text};

const LIMITS: Limits = Limits {
    connect_timeout: Duration::from_secs(30),
    // A broker imports the definitions of many queues one by one.
    response_timeout: Duration::from_secs(1800),
    body_bytes_max: Some(1 << 30),
};

/// Makes Leveret report its statistics despite `management.disable_stats`.
const TOOL_HEADER: (&str, &str) = ("x-leveret-tool", "migrate");

/// The interval of the probes that tell a busy broker from one that does not answer.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// Timeout for one probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns when the broker leaves a trivial request unanswered. Any other result of a probe says
/// nothing about the request that is in progress.
async fn await_silence(server: &Server) {
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let probe = server.send(Method::GET, "/api/whoami", &[], Bytes::new(), LIMITS);
        if tokio::time::timeout(PROBE_TIMEOUT, probe).await.is_err() {
            return;
        }
    }
}

/// The API of a broker.
#[derive(Debug)]
pub struct Http {
    address: Address,
}

/// A name as a segment of a path.
pub fn quote(name: &str) -> String {
    percent_encoding::utf8_percent_encode(name, percent_encoding::NON_ALPHANUMERIC).to_string()
}

/// The segment that limits a listing to one virtual host, if one is named.
pub fn in_vhost(vhost: Option<&str>) -> String {
    vhost.map_or_else(String::new, |vhost| format!("/{}", quote(vhost)))
}

impl Http {
    /// A client for the broker at `address`.
    pub fn new(address: Address) -> Http {
        Http { address }
    }

    /// The user and the password.
    pub fn login(&self) -> (&str, &str) {
        self.address.login()
    }

    /// The JSON at a path below `/api`.
    ///
    /// # Errors
    /// The broker cannot be reached, or refuses.
    pub async fn get(&self, path: &str) -> Result<Value, String> {
        self.json(Method::GET, path, Bytes::new()).await
    }

    /// Like [`Self::post`], and returns the JSON of the response.
    pub async fn ask(&self, path: &str, body: &Value) -> Result<Value, String> {
        self.json(Method::POST, path, body.to_string().into()).await
    }

    async fn json(&self, method: Method, path: &str, body: Bytes) -> Result<Value, String> {
        let body = self.send(method, path, body).await?;
        let place = self.address.place();
        serde_json::from_slice(&body).map_err(|e| format!("{place}{path}: no JSON: {e}"))
    }

    /// Sends JSON to a path below `/api`.
    ///
    /// # Errors
    /// The broker cannot be reached, or refuses.
    pub(crate) async fn post(&self, path: &str, body: &Value) -> Result<(), String> {
        let body = serde_json::to_vec(body).map_err(|e| e.to_string())?;
        self.send(Method::POST, path, body.into()).await.map(|_| ())
    }

    /// Creates the object at a path below `/api` if it is missing.
    ///
    /// # Errors
    /// The broker cannot be reached, or refuses.
    pub async fn put(&self, path: &str) -> Result<(), String> {
        let body = Bytes::from_static(b"{}");
        self.send(Method::PUT, path, body).await.map(|_| ())
    }

    /// The status of the response to a GET of a path below `/api`.
    pub(crate) async fn status(&self, path: &str) -> Result<u16, String> {
        Ok(self.exchange(Method::GET, path, Bytes::new()).await?.status)
    }

    async fn send(&self, method: Method, path: &str, body: Bytes) -> Result<Bytes, String> {
        let place = self.address.place();
        let response = self.exchange(method, path, body).await;
        let Response { status, body } = response.map_err(|e| format!("{place}{path}: {e}"))?;
        if (200..300).contains(&status) {
            return Ok(body);
        }
        let said: Value = serde_json::from_slice(&body).unwrap_or_default();
        let reason = match said.get("reason") {
            Some(Value::String(reason)) => reason.clone(),
            Some(other) => other.to_string(),
            None => String::new(),
        };
        Err(format!("{place}{path}: status {status}: {}", reason.trim()))
    }

    async fn exchange(&self, method: Method, path: &str, body: Bytes) -> Result<Response, String> {
        let (user, password) = self.address.login();
        let server = Server {
            host: self.address.host().to_owned(),
            port: self.address.port(),
            tls: match self.address.tls() {
                Some(options) => Some(Connector::load(options).await?),
                None => None,
            },
            user: user.to_owned(),
            password: password.to_owned(),
        };
        let path = format!("/api{path}");
        tokio::select! {
            biased;
            response = server.send(method, &path, &[TOOL_HEADER], body, LIMITS) => {
                response.map_err(|error| error.to_string())
            }
            () = Box::pin(await_silence(&server)) => Err("the broker does not answer".to_owned()),
        }
    }

    /// The AMQP URI of the same node.
    ///
    /// # Errors
    /// The broker is unreachable or has no suitable AMQP listener.
    pub async fn amqp(&self) -> Result<Uri, String> {
        let overview = self.get("/overview").await?;
        self.listener(&overview, "amqp")?.ok_or_else(|| {
            format!(
                "{} names no listener for AMQP (is the user an administrator?)",
                self.address.place()
            )
        })
    }

    /// The URI of the same node's listener for a protocol, given the node's `/overview`.
    ///
    /// # Errors
    /// The address asks for TLS, and the protocol has only a plain listener.
    pub fn listener(&self, overview: &Value, protocol: &str) -> Result<Option<Uri>, String> {
        let node = text(overview, "node");
        let listeners = overview.get("listeners").and_then(Value::as_array);
        let port_of = |protocol: &str| {
            let of = |l: &&Value| text(l, "protocol") == protocol && text(l, "node") == node;
            let found = listeners?.iter().find(of)?;
            u16::try_from(count(found, "port")).ok()
        };
        let plain = port_of(protocol).map(|port| (port, false));
        let tls = port_of(&format!("{protocol}/ssl")).map(|port| (port, true));
        let needs_tls = self.address.tls().is_some();
        if needs_tls && tls.is_none() && plain.is_some() {
            return Err(format!(
                "{} has no TLS listener for the protocol {protocol}, which amqp+https needs. Add \
                 one, or use amqp+http to send the password and the messages unencrypted",
                self.address.place()
            ));
        }
        let chosen = if needs_tls { tls } else { plain.or(tls) };
        Ok(chosen.map(|(port, tls)| self.address.amqp(port, tls)))
    }

    /// Whether the user has the `impersonator` tag, which preserving another user's `user_id`
    /// requires.
    ///
    /// # Errors
    /// The broker is unreachable or refuses the request.
    pub(crate) async fn may_impersonate(&self) -> Result<bool, String> {
        let who = self.get("/whoami").await?;
        let tags: Vec<&str> = match who.get("tags") {
            Some(Value::Array(tags)) => tags.iter().filter_map(Value::as_str).collect(),
            Some(Value::String(tags)) => tags.split(',').map(str::trim).collect(),
            _ => Vec::new(),
        };
        Ok(tags.contains(&"impersonator"))
    }
}
