//! The URLs and TLS settings of the services that backends call.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use leveret_client::http::{Limits, Response, Server};
use leveret_client::tls::{Connector, TlsOptions};
use leveret_client::uri::{self, Parts};
use leveret_config::Section;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use serde_json::Value;

use crate::backend::{Denial, failed};

/// Largest response body.
const BODY_BYTES_MAX: usize = 1 << 20;
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// A TLS client, or the reason why there is none. The reason matters only if TLS is needed.
pub(crate) type Tls = Result<Connector, String>;

/// Loads the TLS client that `options` describes. It verifies servers unless told otherwise.
pub(crate) fn load_tls(options: &Section) -> Tls {
    let path = |key| options.get(key).map(PathBuf::from);
    let verify = options.get("verify").or(options.get("peer_verification"));
    Connector::load_blocking(&TlsOptions {
        ca_file: path("cacertfile"),
        cert_file: path("certfile"),
        key_file: path("keyfile"),
        verify: Some(verify != Some("verify_none")),
        server_name: options
            .get("sni")
            .filter(|name| *name != "none")
            .map(str::to_owned),
    })
    .map_err(|why| format!("`{}`: {why}", options.key("")))
}

/// Percent-encodes one value.
pub(crate) fn encode(value: impl AsRef<[u8]>) -> String {
    percent_encode(value.as_ref(), RESERVED).to_string()
}

/// Encodes a form or a query.
pub(crate) fn form<K: AsRef<[u8]>, V: AsRef<[u8]>>(pairs: &[(K, V)]) -> String {
    let pairs = pairs
        .iter()
        .map(|(name, value)| format!("{}={}", encode(name), encode(value)));
    pairs.collect::<Vec<_>>().join("&")
}

/// Appends an encoded query to a URL or a path.
pub(crate) fn with_query(url: &str, query: &str) -> String {
    match (query.is_empty(), url.contains('?')) {
        (true, _) => url.to_owned(),
        (false, true) => format!("{url}&{query}"),
        (false, false) => format!("{url}?{query}"),
    }
}

/// An HTTP or HTTPS URL.
#[derive(Clone)]
pub(crate) struct Endpoint {
    server: Server,
    /// The path with the query.
    path: String,
}

impl Endpoint {
    /// Parses a URL. Credentials in it are sent as basic authentication, and no error quotes it.
    pub(crate) fn new(url: &str, tls: &Tls) -> Result<Endpoint, String> {
        let parts = Parts::parse(url).map_err(|error| error.to_string())?;
        let (tls, default_port) = match parts.scheme.as_str() {
            "https" if !parts.host.is_empty() => (Some(tls.clone()?), 443),
            "http" if !parts.host.is_empty() => (None, 80),
            _ => return Err("expected an http or https URL".to_owned()),
        };
        let decoded = |part: &Option<String>| {
            uri::decode(part.as_deref().unwrap_or_default()).map_err(|error| error.to_string())
        };
        let path = if parts.path.is_empty() {
            "/"
        } else {
            &parts.path
        };
        Ok(Endpoint {
            path: with_query(path, &parts.query),
            server: Server {
                user: decoded(&parts.user)?,
                password: decoded(&parts.password)?,
                port: parts.port.unwrap_or(default_port),
                host: parts.host,
                tls,
            },
        })
    }

    /// Like [`Endpoint::new`], but refuses plain HTTP to another host.
    pub(crate) fn secure(url: &str, tls: &Tls) -> Result<Endpoint, String> {
        let endpoint = Endpoint::new(url, tls)?;
        let Server { host, tls, .. } = &endpoint.server;
        let is_local = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        match tls.is_some() || is_local {
            true => Ok(endpoint),
            false => Err("expected an https URL; http is accepted only on loopback".to_owned()),
        }
    }

    /// Sends GET with `query` appended, or POST if there is a `form`. The caller bounds the time.
    pub(crate) async fn send(
        &self,
        query: &str,
        form: Option<String>,
        connect_timeout: Duration,
    ) -> Result<Response, Denial> {
        let limits = Limits {
            connect_timeout,
            response_timeout: Duration::MAX,
            body_bytes_max: BODY_BYTES_MAX,
        };
        let path = with_query(&self.path, query);
        let response = self.server.send_form(&path, form, limits).await;
        response.map_err(|error| self.failure(&error.to_string()))
    }

    /// Fetches a JSON document.
    pub(crate) async fn json(&self, connect_timeout: Duration) -> Result<Value, Denial> {
        let response = self.send("", None, connect_timeout).await?;
        if response.status != 200 {
            return Err(self.failure(&format!("status {}", response.status)));
        }
        serde_json::from_slice(&response.body).map_err(|_| self.failure("the response is not JSON"))
    }

    /// A failure that names the server.
    pub(crate) fn failure(&self, why: &str) -> Denial {
        failed(format!(
            "{}: {why}",
            uri::host_and_port(&self.server.host, self.server.port)
        ))
    }
}
