//! The options of TLS between nodes, apart from its files.

use crate::tls_limits::TlsLimits;

pub(crate) const VERSIONS: &str = "cluster.ssl_options.versions";

/// What a node allows in TLS connections to and from its peers.
#[derive(Debug, Clone, PartialEq, Eq)]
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
