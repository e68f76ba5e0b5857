//! The options of TLS between nodes, apart from its files.

use crate::config::{Config, TlsVersion};
use crate::restrictions::Draft;
use crate::tls_limits::TlsLimits;

pub(crate) const VERSIONS: &str = "cluster.ssl_options.versions";

/// What a node allows in TLS connections to and from its peers.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct InterNodeTls {
    /// The versions, the cipher suites and the length of a peer's chain.
    pub limits: TlsLimits,
    /// A peer's certificate must name the host that was dialled.
    pub checks_hostname: bool,
    /// The certificate of a connecting peer must permit client authentication.
    pub checks_purpose: bool,
}

impl Default for InterNodeTls {
    fn default() -> Self {
        Self {
            limits: TlsLimits::default(),
            checks_hostname: true,
            checks_purpose: true,
        }
    }
}

impl Config {
    /// Derives the options of TLS between nodes. Without a list of versions or cipher suites, the
    /// only version is 1.3.
    pub fn inter_node_tls(&self) -> InterNodeTls {
        let mut tls = Draft::of_given(self).inter_node_tls;
        if self.section(VERSIONS).is_empty() && tls.limits.ciphers_key().is_none() {
            tls.limits.allow_version(VERSIONS, Some(TlsVersion::V1_3));
        }
        tls
    }
}
