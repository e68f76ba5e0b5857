//! The destination of a shovel whose `dest-uri` is an HTTP URL.
//!
//! Such a URL often has a secret in its path or query, so errors and reports show only its origin.

use std::time::Duration;

use bytes::Bytes;
use hyper::http::uri::{Authority, PathAndQuery};
use serde_json::Value;

use super::shovel::COMPONENT;
use crate::amqp::uri::Uri;
use crate::http::{Error, Limits, Method, Server};
use crate::tls::{Connector, REMEDY, TlsOptions};
use crate::uri::{Parts, decode};

/// The default of `dest-timeout`, in seconds.
const TIMEOUT_S: u64 = 30;
/// The largest `dest-timeout`, in seconds.
pub(super) const TIMEOUT_S_MAX: u64 = 600;
const URL_BYTES_MAX: usize = 16 << 10;
/// The parameters of the URL's query that are meant for the shovel, and are not sent.
const TLS_PARAMETERS: [&str; 4] = ["cacertfile", "certfile", "keyfile", "verify"];

/// Whether a parameter of this component is a shovel that posts to a URL.
pub fn is_in(component: &str, value: &Value) -> bool {
    component == COMPONENT && url_in(value).is_some()
}

/// Leaves only the origin of the URL in a shovel's parameter, for a reader who may not set it.
pub fn hide_url(value: &mut Value) {
    if url_in(value).is_some() {
        let webhook = Webhook::of(value).ok().flatten();
        value["dest-uri"] = webhook.map(|webhook| webhook.shown).into();
    }
}

/// The first HTTP URL among the destinations of a shovel's parameter.
pub(super) fn url_in(value: &Value) -> Option<&str> {
    let given = value.get("dest-uri")?;
    let all = (given.as_array()).map_or(std::slice::from_ref(given), Vec::as_slice);
    all.iter().filter_map(Value::as_str).find(|uri| {
        uri.split_once("://").is_some_and(|(scheme, _)| {
            scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https")
        })
    })
}

/// A URL to which a shovel posts.
#[derive(Clone)]
pub struct Webhook {
    /// Its TLS connector is loaded by the first request.
    server: Server,
    path_and_query: String,
    tls: Option<TlsOptions>,
    /// The limit on one request, from the name lookup to the response's status.
    timeout: Duration,
    /// The scheme, host and port, for logs and status reports.
    pub shown: String,
}

impl std::fmt::Debug for Webhook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Webhook({})", self.shown)
    }
}

impl Webhook {
    /// The webhook of a shovel's parameter, or `None` if its destination is a broker.
    ///
    /// # Errors
    /// The URL is invalid. The error quotes no part of it.
    pub fn of(value: &Value) -> Result<Option<Webhook>, String> {
        let Some(url) = url_in(value) else {
            return Ok(None);
        };
        if value["dest-uri"]
            .as_array()
            .is_some_and(|all| all.len() > 1)
        {
            return Err("dest-uri should be one URL, or a list of AMQP URIs".to_owned());
        }
        let timeout_s = value["dest-timeout"].as_u64().unwrap_or(TIMEOUT_S);
        Webhook::parse(url, Duration::from_secs(timeout_s))
            .map(Some)
            .map_err(|why| format!("dest-uri is not a valid URL: {why}"))
    }

    fn parse(url: &str, timeout: Duration) -> Result<Webhook, String> {
        if url.len() > URL_BYTES_MAX || url.contains(|c: char| c.is_control() || c == ' ') {
            return Err("it is too long, or has a space or a control character".to_owned());
        }
        let parts = Parts::parse(url).map_err(|error| error.to_string())?;
        if parts.host.is_empty() || Authority::try_from(&*parts.host_and_port).is_err() {
            return Err("the host is missing or malformed".to_owned());
        }
        let query = parts.query.split('#').next().unwrap_or_default();
        let (own, sent): (Vec<&str>, Vec<&str>) = query
            .split('&')
            .partition(|pair| TLS_PARAMETERS.contains(&pair.split('=').next().unwrap_or_default()));
        let scheme = parts.scheme.to_ascii_lowercase();
        let tls = if scheme == "https" {
            let parsed = Uri::parse(&format!("amqps://?{}", own.join("&")));
            parsed.map_err(|_| "a TLS parameter is invalid")?.tls
        } else if own.is_empty() {
            None
        } else {
            return Err("TLS parameters need https".to_owned());
        };
        if tls.as_ref().is_some_and(|tls| tls.verify == Some(false)) {
            return Err("the server is always verified. Name its CA with cacertfile".to_owned());
        }
        let path = parts.path.strip_prefix('/').unwrap_or_default();
        let target = format!("/{path}?{}", sent.join("&"));
        let target = PathAndQuery::try_from(target.strip_suffix('?').unwrap_or(&target));
        let decoded = |part: &Option<String>| {
            decode(part.as_deref().unwrap_or_default()).map_err(|error| error.to_string())
        };
        Ok(Webhook {
            path_and_query: target.map_err(|error| error.to_string())?.to_string(),
            shown: format!("{scheme}://{}", parts.host_and_port),
            server: Server {
                port: parts.port.unwrap_or(if tls.is_some() { 443 } else { 80 }),
                tls: None,
                user: decoded(&parts.user)?,
                password: decoded(&parts.password)?,
                host: parts.host,
            },
            tls,
            timeout,
        })
    }

    /// Posts a body, and returns the response's status. It ignores the rest of the response.
    ///
    /// # Errors
    /// A certificate file is unusable, or no status has arrived within the timeout.
    pub async fn post(&mut self, headers: &[(&str, &str)], body: Bytes) -> Result<u16, String> {
        let with_remedy =
            |why: String| why.replace(REMEDY, "Name the server's CA with `cacertfile`");
        if let Some(options) = self.tls.as_ref().filter(|_| self.server.tls.is_none()) {
            self.server.tls = Some(Connector::load(options).await.map_err(with_remedy)?);
        }
        let limits = Limits {
            connect_timeout: self.timeout / 2,
            response_timeout: self.timeout,
            body_bytes_max: None,
        };
        let sent = (self.server).send(Method::POST, &self.path_and_query, headers, body, limits);
        let response = tokio::time::timeout(self.timeout, sent).await;
        match response.unwrap_or(Err(Error::Timeout)) {
            Ok(response) => Ok(response.status),
            Err(error) => {
                // The next request loads the files again, which may have been renewed.
                self.server.tls = None;
                Err(with_remedy(error.to_string()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tls_parameters_and_credentials_are_not_part_of_the_request_line() {
        let url = "HTTPS://ann:p%40ss@[::1]:8443/in/s3cret?a=1&cacertfile=/ca.pem&b=%20#part";
        let webhook = Webhook::of(&json!({"dest-uri": url})).unwrap().unwrap();
        assert_eq!(webhook.path_and_query, "/in/s3cret?a=1&b=%20");
        assert_eq!(webhook.shown, "https://[::1]:8443");
        assert_eq!(webhook.server.password, "p@ss");
        assert_eq!(webhook.tls.unwrap().ca_file, Some("/ca.pem".into()));
        let plain = Webhook::of(&json!({"dest-uri": ["http://h"]}));
        let plain = plain.unwrap().unwrap();
        assert_eq!((plain.server.port, &*plain.path_and_query), (80, "/"));
    }

    #[test]
    fn invalid_urls_are_refused_without_their_secrets() {
        for url in [
            "http:///s3cret",
            "http://h:s3cret",
            "http://h#s3cret",
            "http://h/s3cret\r\nHost: other",
            "http://u:s3cret%@h",
            "http://h/s3cret?cacertfile=ca.pem",
            "https://h/s3cret?verify=verify_none",
            "https://h?verify=s3cret",
        ] {
            let error = Webhook::of(&json!({"dest-uri": url})).unwrap_err();
            assert!(!error.contains("s3cret"), "{error}");
        }
    }
}
