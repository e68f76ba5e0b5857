//! Requests to one URL, and the redirects that they may follow.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::body::Bytes;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, LOCATION, ORIGIN, USER_AGENT};
use hyper::{Method, Request};
use leveret_client::http::Response;
use leveret_client::uri::{self, Parts};
use serde_json::Value;
use url::{Host, Position, Url};

use super::{Pool, with_query};
use crate::backend::{Denial, failed};

const REDIRECTS_MAX: usize = 5;

/// The content of a request.
#[derive(Clone, Copy)]
pub(crate) enum Call<'a> {
    /// GET of a public document. Only this call may be redirected to another origin.
    Document,
    /// GET with this query appended.
    Query(&'a str),
    /// POST of this form, with this `Origin` header if there is one.
    Form(&'a str, Option<&'a str>),
}

/// An HTTP or HTTPS URL.
#[derive(Clone)]
pub(crate) struct Endpoint {
    /// The URL without its credentials.
    url: Url,
    /// The `Authorization` header for the URL's origin.
    authorization: Option<String>,
    pool: Arc<Pool>,
}

/// Whether the URL uses HTTPS, or HTTP on loopback.
fn is_secure(url: &Url) -> bool {
    match (url.scheme(), url.host()) {
        ("http", Some(Host::Domain(name))) => name == "localhost",
        ("http", Some(Host::Ipv4(ip))) => ip.is_loopback(),
        ("http", Some(Host::Ipv6(ip))) => ip.is_loopback(),
        (scheme, _) => scheme == "https",
    }
}

/// The target of a redirect. An error quotes only its origin, because a query can hold a password.
fn redirect(from: &Url, location: &str, call: Call<'_>) -> Result<Url, String> {
    let to = from.join(location).ok();
    let to = to.filter(|to| matches!(to.scheme(), "http" | "https"));
    let to = to.ok_or("a redirect names no http or https URL")?;
    let why = match call {
        _ if to.origin() == from.origin() => return Ok(to),
        Call::Document if to.scheme() == "https" => return Ok(to),
        Call::Document if from.scheme() == "http" && is_secure(&to) => return Ok(to),
        Call::Document => "it does not use HTTPS",
        _ => "credentials are not sent to another origin",
    };
    let origin = to.origin().ascii_serialization();
    Err(format!(
        "refused a redirect to {origin}, because {why}. Configure the final URL"
    ))
}

impl Endpoint {
    /// Parses a URL. Credentials in it are sent as basic authentication, and no error quotes it.
    pub(crate) fn new(url: &str, pool: &Arc<Pool>) -> Result<Endpoint, String> {
        let parts = Parts::parse(url).map_err(|error| error.to_string())?;
        let default_port = match parts.scheme.as_str() {
            "https" if !parts.host.is_empty() => pool.tls().as_ref().map(|_| 443)?,
            "http" if !parts.host.is_empty() => 80,
            _ => return Err("expected an http or https URL".to_owned()),
        };
        let decoded = |part: &Option<String>| {
            uri::decode(part.as_deref().unwrap_or_default()).map_err(|error| error.to_string())
        };
        let credentials = format!("{}:{}", decoded(&parts.user)?, decoded(&parts.password)?);
        let server = uri::host_and_port(&parts.host, parts.port.unwrap_or(default_port));
        let url = format!(
            "{}://{server}{}",
            parts.scheme,
            with_query(&parts.path, &parts.query)
        );
        Ok(Endpoint {
            url: Url::parse(&url).map_err(|error| error.to_string())?,
            authorization: (credentials != ":")
                .then(|| format!("Basic {}", STANDARD.encode(credentials))),
            pool: Arc::clone(pool),
        })
    }

    /// Like [`Endpoint::new`], but refuses plain HTTP to another host.
    pub(crate) fn secure(url: &str, pool: &Arc<Pool>) -> Result<Endpoint, String> {
        let endpoint = Endpoint::new(url, pool)?;
        if is_secure(&endpoint.url) {
            Ok(endpoint)
        } else {
            Err("expected an https URL; http is accepted only on loopback".to_owned())
        }
    }

    fn request(&self, url: &Url, call: Call<'_>) -> Result<Request<Bytes>, String> {
        let target = &url[Position::BeforeHost..Position::AfterQuery];
        let mut request =
            Request::get(format!("{}://{target}", url.scheme())).header(USER_AGENT, "leveret");
        if let Some(authorization) = &self.authorization
            && url.origin() == self.url.origin()
        {
            request = request.header(AUTHORIZATION, authorization);
        }
        let mut body = Bytes::new();
        if let Call::Form(form, origin) = call {
            body = form.to_owned().into();
            request = request.method(Method::POST);
            request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
            if let Some(origin) = origin {
                request = request.header(ORIGIN, origin);
            }
        }
        request.body(body).map_err(|error| error.to_string())
    }

    async fn follow(&self, mut call: Call<'_>) -> Result<Response, String> {
        let mut url = self.url.clone();
        if let Call::Query(query) = call {
            url =
                Url::parse(&with_query(url.as_str(), query)).map_err(|error| error.to_string())?;
        }
        for _ in 0..=REDIRECTS_MAX {
            let (head, body) = self
                .pool
                .send(self.request(&url, call)?)
                .await?
                .into_parts();
            let status = head.status.as_u16();
            let location = head.headers.get(LOCATION).and_then(|it| it.to_str().ok());
            let (301..=303 | 307 | 308, Some(location)) = (status, location) else {
                return Ok(Response { status, body });
            };
            url = redirect(&url, location, call)?;
            if let (303, Call::Form(..)) = (status, call) {
                call = Call::Query("");
            }
        }
        Err(format!("more than {REDIRECTS_MAX} redirects"))
    }

    /// Sends a request, and follows its redirects. The caller bounds the time.
    pub(crate) async fn send(&self, call: Call<'_>) -> Result<Response, Denial> {
        self.follow(call).await.map_err(|why| self.failure(&why))
    }

    /// Fetches a public JSON document.
    pub(crate) async fn json(&self) -> Result<Value, Denial> {
        let response = self.send(Call::Document).await?;
        if response.status != 200 {
            return Err(self.failure(&format!("status {}", response.status)));
        }
        serde_json::from_slice(&response.body).map_err(|_| self.failure("the response is not JSON"))
    }

    /// A failure that names the server.
    pub(crate) fn failure(&self, why: &str) -> Denial {
        let host = self.url.host_str().unwrap_or_default();
        let port = self.url.port_or_known_default().unwrap_or_default();
        failed(format!("{host}:{port}: {why}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_documents_leave_their_origin_and_nothing_leaves_https() {
        for (from, location, document, credentials) in [
            ("https://a.test/x", "x/", true, true),
            ("https://a.test/x", "https://A.test:443/y", true, true),
            ("https://a.test/x", "//b.test/?s3cret", true, false),
            ("https://a.test/x", "https://a.test@b.test/", true, false),
            ("https://a.test/x", "https://a.test:444/", true, false),
            ("https://a.test/x", "http://a.test:443/", false, false),
            ("https://a.test/x", "http://localhost/", false, false),
            ("https://a.test/x", "blob:https://a.test/", false, false),
            ("http://localhost/", "http://[::1]:81/", true, false),
            ("http://localhost/", "http://b.test/", false, false),
        ] {
            let results = [Call::Document, Call::Query(""), Call::Form("", None)]
                .map(|call| redirect(&from.parse().unwrap(), location, call).map(drop));
            assert!(!format!("{results:?}").contains("s3cret"));
            assert_eq!(
                results.map(|it| it.is_ok()),
                [document, credentials, credentials],
                "{location}"
            );
        }
    }
}
