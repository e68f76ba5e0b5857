//! The key password and the revocation settings of a TLS endpoint.

use std::fmt;
use std::path::PathBuf;

/// What a TLS endpoint needs besides the paths of its certificate, key and CA file.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct TlsFileOptions {
    /// The password of an encrypted key.
    pub password: Option<String>,
    /// The value of `crl_check`.
    pub crl_check: Option<String>,
    /// The node's directories and files with revocation lists.
    pub crl_sources: Vec<PathBuf>,
}

impl fmt::Debug for TlsFileOptions {
    /// Omits the password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "TlsFileOptions({:?}, {:?})",
            self.crl_check, self.crl_sources
        )
    }
}

impl TlsFileOptions {
    /// Fills the unset options from `other`.
    pub(crate) fn inherit(&mut self, other: &Self) {
        self.password = self.password.take().or_else(|| other.password.clone());
        self.crl_check = self.crl_check.take().or_else(|| other.crl_check.clone());
    }
}
