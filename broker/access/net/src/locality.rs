//! Decides whether a client is local: directly connected, from the node's own host.
//!
//! Only a local client can log in as one of `loopback_users`, or anonymously. Every protocol and the
//! HTTP API ask here. A loopback address is not enough, because proxies and browsers on the host
//! connect for others. A proxy that adds no header cannot be told from a client.

use std::net::IpAddr;
use std::sync::LazyLock;

use http::header::{HOST, ORIGIN};
use http::{HeaderMap, HeaderName, Uri};
use leveret_config::{AccessConfig, NetConfig};

use crate::proxy::Addresses;

/// The headers by which proxies name themselves or their clients, besides `X-Forwarded-*`.
const PROXY_HEADERS: [&str; 7] = [
    "cf-connecting-ip",
    "forwarded",
    "true-client-ip",
    "via",
    "x-client-ip",
    "x-envoy-external-address",
    "x-real-ip",
];

/// Whether a client is local, or else why not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Locality {
    /// The client is on the node's host.
    Local,
    /// The client's address is not on loopback.
    OtherHost,
    /// A proxy has passed the connection or the request on.
    Proxied,
    /// A browser acts for a page of another site.
    OtherSite,
    /// The request names another host, as it does after DNS rebinding.
    OtherHostName,
}

impl Locality {
    /// The locality of a socket's other end.
    pub fn of_address(address: IpAddr) -> Locality {
        if address.to_canonical().is_loopback() {
            Locality::Local
        } else {
            Locality::OtherHost
        }
    }

    /// The locality of a client behind the PROXY header that `proxy` has sent. Only a listed proxy
    /// on the node's host can vouch for a local client.
    pub fn behind_proxy(proxy: IpAddr, header: Option<Addresses>, net: &NetConfig) -> Locality {
        let is_listed = net
            .proxy_trusted
            .iter()
            .any(|listed| listed.contains(proxy));
        match header {
            Some(addresses) if is_listed => {
                Locality::of_address(addresses.seen_through(proxy).0.ip())
            }
            _ => Locality::Proxied,
        }
    }

    /// The locality of an HTTP request on a connection with this locality. `own_origins` are the
    /// operator's sites; `*` among them makes no site its own.
    #[must_use]
    pub fn with_request(self, headers: &HeaderMap, own_origins: &[String]) -> Locality {
        let is_of_proxy = |name: &HeaderName| {
            name.as_str().starts_with("x-forwarded-") || PROXY_HEADERS.contains(&name.as_str())
        };
        let mut hosts = headers.get_all(HOST).iter();
        if self != Locality::Local {
            self
        } else if headers.keys().any(is_of_proxy) {
            Locality::Proxied
        } else if !hosts.all(|host| names_this_host(host.as_bytes())) {
            Locality::OtherHostName
        } else if is_of_other_site(headers, own_origins) {
            Locality::OtherSite
        } else {
            Locality::Local
        }
    }

    /// Checks that a client with this locality may log in as `user`.
    ///
    /// # Errors
    /// The reason for the log.
    pub fn admit(self, access: &AccessConfig, user: &str, password: &[u8]) -> Result<(), String> {
        let reason = match self {
            Locality::Local => return Ok(()),
            _ if !access.confines(user, password) => return Ok(()),
            Locality::OtherHost => "",
            Locality::Proxied => ", and not through a proxy",
            Locality::OtherSite => ", and not from a page of another site",
            Locality::OtherHostName => ", and not under another host name",
        };
        Err(format!(
            "user '{user}' can only connect via localhost{reason}"
        ))
    }
}

fn is_of_other_site(headers: &HeaderMap, own_origins: &[String]) -> bool {
    let Some(origin) = headers.get(ORIGIN) else {
        // A browser sends no origin for an image or a link.
        let site = headers.get("sec-fetch-site");
        return site.is_some_and(|site| site == "cross-site");
    };
    let is_named = |own: &String| own.as_bytes().eq_ignore_ascii_case(origin.as_bytes());
    !own_origins.iter().any(is_named) && !names_this_host(origin.as_bytes())
}

/// Whether an origin or a `Host` header has a name that no other site can have.
fn names_this_host(place: &[u8]) -> bool {
    static OWN_NAME: LazyLock<String> = LazyLock::new(leveret_host::machine::host_name);
    let uri = Uri::try_from(place).ok();
    let Some(host) = uri.as_ref().and_then(Uri::host) else {
        return false;
    };
    if let Ok(address) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
        return address.to_canonical().is_loopback() || address.is_unspecified();
    }
    let host = host.trim_end_matches('.');
    let last_label = host.rsplit('.').next().unwrap_or(host);
    let short_name = OWN_NAME.split('.').next().unwrap_or_default();
    // RFC 6761 reserves all names below `localhost` for loopback.
    last_label.eq_ignore_ascii_case("localhost")
        || host.eq_ignore_ascii_case(&OWN_NAME)
        || host.eq_ignore_ascii_case(short_name)
}

#[cfg(test)]
mod tests {
    use leveret_config::Config;

    use super::Locality::{Local, OtherHost, OtherHostName, OtherSite, Proxied};
    use super::*;

    #[test]
    fn request_is_local_only_without_signs_of_a_proxy_or_another_site() {
        let own = ["https://app.example".to_owned(), "*".to_owned()];
        for (name, value, expected) in [
            ("host", "localhost:15672", Local),
            ("host", "LOCALHOST.", Local),
            ("host", "mq.localhost", Local),
            ("host", "127.0.0.2:1", Local),
            ("host", "[::1]:15672", Local),
            ("host", "0.0.0.0:15672", Local),
            ("host", &leveret_host::machine::host_name(), Local),
            ("host", "localhost.example", OtherHostName),
            ("host", "127.0.0.1.example", OtherHostName),
            ("host", "notlocalhost", OtherHostName),
            ("host", "192.0.2.1:15672", OtherHostName),
            ("host", "app.example", OtherHostName),
            ("host", "", OtherHostName),
            ("origin", "http://localhost:3000", Local),
            ("origin", "https://APP.example", Local),
            ("origin", "https://app.example:444", OtherSite),
            ("origin", "https://localhost@other.example", OtherSite),
            ("origin", "null", OtherSite),
            ("sec-fetch-site", "none", Local),
            ("sec-fetch-site", "cross-site", OtherSite),
            ("forwarded", "for=127.0.0.1", Proxied),
            ("x-forwarded-for", "127.0.0.1", Proxied),
            ("x-forwarded-proto", "https", Proxied),
            ("x-real-ip", "192.0.2.1", Proxied),
            ("via", "1.1 cache", Proxied),
        ] {
            let headers = HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())]);
            assert_eq!(
                Local.with_request(&headers, &own),
                expected,
                "{name}: {value}"
            );
            assert_eq!(OtherHost.with_request(&headers, &own), OtherHost);
        }
    }

    #[test]
    fn only_a_listed_proxy_on_the_host_vouches_for_a_local_client() {
        for (listed, proxy, client, expected) in [
            ("127.0.0.1", "127.0.0.1", Some("127.0.0.1:1"), Local),
            ("127.0.0.1", "127.0.0.1", Some("192.0.2.7:1"), OtherHost),
            ("127.0.0.1", "127.0.0.1", None, Proxied),
            ("192.0.2.1", "192.0.2.1", Some("127.0.0.1:1"), OtherHost),
            ("192.0.2.1", "127.0.0.1", Some("127.0.0.1:1"), Proxied),
        ] {
            let text = format!("leveret.proxy_protocol.trusted.1 = {listed}");
            let net = Config::from_text(&text, "test").unwrap().net;
            let header = client.map(|client| Addresses {
                source: client.parse().unwrap(),
                destination: "127.0.0.1:2".parse().unwrap(),
            });
            let proxy = proxy.parse().unwrap();
            assert_eq!(Locality::behind_proxy(proxy, header, &net), expected);
            let unlisted = NetConfig::default();
            assert_eq!(Locality::behind_proxy(proxy, header, &unlisted), Proxied);
        }
    }
}
