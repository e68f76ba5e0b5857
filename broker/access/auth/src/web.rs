//! The URLs and TLS settings of the services that backends call.

mod endpoint;
mod pool;

use leveret_client::tls::{Connector, CrlCheck, TlsOptions};
use leveret_config::ClientTls;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

pub(crate) use endpoint::{Call, Endpoint};
pub(crate) use pool::Pool;

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// A TLS client, or the reason why there is none. The reason matters only if TLS is needed.
pub(crate) type Tls = Result<Connector, String>;

/// Loads the TLS client that `options` describes. It verifies servers unless told otherwise.
/// An error names `key`.
pub fn load_tls(options: &ClientTls, key: &str) -> Tls {
    let mut tls = TlsOptions::from(options);
    tls.crl_check.get_or_insert(CrlCheck::Off);
    Connector::load_blocking(&tls)
        .inspect(Connector::watch)
        .map_err(|why| format!("`{key}`: {why}"))
}

/// Percent-encodes one value.
pub fn encode(value: impl AsRef<[u8]>) -> String {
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
