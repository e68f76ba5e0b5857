//! The key password and the revocation settings of a TLS endpoint.

use std::fmt;
use std::path::PathBuf;

use crate::{Config, Section};

/// What a TLS endpoint needs besides the paths of its certificate, key and CA file.
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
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

impl Config {
    /// The paths of `ssl_options.crl_sources`, which serve every `crl_check` key.
    pub(crate) fn crl_sources(&self) -> Vec<PathBuf> {
        let is_path =
            |key: &str| key.starts_with("ssl_options.crl_sources.") && key.ends_with(".path");
        let given = self.given.iter().filter(|(key, _)| is_path(key));
        given.map(|(_, path)| path.into()).collect()
    }
}

impl Section {
    /// The options of the TLS endpoint whose keys are in this section.
    pub fn tls_file_options(&self) -> TlsFileOptions {
        TlsFileOptions {
            password: self.get("password").map(str::to_owned),
            crl_check: self.get("crl_check").map(str::to_owned),
            crl_sources: self.crl_sources.clone(),
        }
    }
}
