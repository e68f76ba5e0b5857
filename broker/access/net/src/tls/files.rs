//! From PEM files to a rustls configuration.

use std::path::PathBuf;
use std::sync::Arc;

use leveret_config::{TlsConfig, TlsLimits};
use leveret_tls::{Credentials, CrlCheck, FileError, Files, Loaded, Verifier};
use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::server::NoServerSessionStorage;
use rustls::sign::SingleCertAndKey;
use rustls::{ServerConfig, SignatureAlgorithm};

use super::sessions::Sessions;

/// The TLS configuration cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file is not configured.
    #[error("`{0}` is not set")]
    Missing(&'static str),
    /// A file cannot be used.
    #[error("{}: {reason}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The reason why the file is unusable.
        reason: String,
    },
    /// The parts do not fit together: no cipher suite suits the key, for one.
    #[error("{0}")]
    Parts(String),
}

impl From<FileError> for TlsError {
    fn from(FileError { path, reason }: FileError) -> Self {
        TlsError::File { path, reason }
    }
}

/// The configuration of a listener's new connections.
pub struct Acceptor {
    pub(super) config: ServerConfig,
    pub(super) verifier: Arc<Verifier>,
    /// `None` if `reuse_sessions` is off.
    pub(super) sessions: Option<Arc<Mutex<Sessions>>>,
    /// The DNS names of the certificate, in lower case.
    pub(super) names: Vec<String>,
    credentials: Credentials,
}

impl std::fmt::Debug for Acceptor {
    /// Omits the sessions' secrets.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.config.fmt(f)
    }
}

impl Loaded for Acceptor {
    fn credentials(&self) -> Option<&Credentials> {
        Some(&self.credentials)
    }
}

/// The files that a listener reads.
pub(super) fn files(config: &TlsConfig) -> Result<Files, TlsError> {
    let required = |path: &Option<PathBuf>, key| path.clone().ok_or(TlsError::Missing(key));
    let mut files = Files::default();
    files.certificate = Some(required(&config.cert_file, "ssl_options.certfile")?);
    files.key.clone_from(&config.key_file);
    files.password.clone_from(&config.files.password);
    if config.verify_peer {
        files.ca = Some(required(&config.ca_file, "ssl_options.cacertfile")?);
        files.crl_check = CrlCheck::from_setting(config.files.crl_check.as_deref());
        files.crl_sources.clone_from(&config.files.crl_sources);
    }
    files.complete_chain_from(config.ca_file.as_deref());
    Ok(files)
}

/// Reads the files and makes the configuration of new connections.
pub(super) fn load(config: &TlsConfig) -> Result<Acceptor, TlsError> {
    let credentials = files(config)?.load()?;
    credentials.check_own_algorithms()?;
    let identity = credentials.identity();
    let identity = identity.ok_or(TlsError::Missing("ssl_options.certfile"))?;
    let names = super::sni::names(&identity.cert);
    let provider = provider(&config.limits, identity.key.algorithm())?;
    let versions = leveret_tls::versions(&provider);
    let mut verifier = credentials.verifier();
    verifier.requires_certificate = config.require_peer_cert;
    if let Some(depth) = config.limits.depth {
        verifier.depth = usize::try_from(depth).unwrap_or(usize::MAX);
    }
    let verifier = Arc::new(verifier);
    let reuses_sessions = config.limits.reuses_sessions.unwrap_or(true);
    let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&versions)
        .map_err(|error| TlsError::Parts(error.to_string()))?
        .with_client_cert_verifier(verifier.clone())
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    config.session_storage = Arc::new(NoServerSessionStorage {});
    if !reuses_sessions {
        config.send_tls13_tickets = 0;
    }
    Ok(Acceptor {
        config,
        verifier,
        sessions: reuses_sessions.then(Arc::default),
        names,
        credentials,
    })
}

/// The cryptography provider, with only the cipher suites that `limits` allows and `key` can sign for.
fn provider(limits: &TlsLimits, key: SignatureAlgorithm) -> Result<CryptoProvider, TlsError> {
    let mut provider = leveret_tls::provider();
    provider.cipher_suites.retain(|suite| {
        limits.allows(suite.suite().into()) && suite.usable_for_signature_algorithm(key)
    });
    match limits.ciphers_key() {
        Some(key) if provider.cipher_suites.is_empty() => Err(TlsError::Parts(format!(
            "`{key}` names no cipher suite for the certificate's type of key. Add the `ECDHE-RSA` \
             suites for an RSA key, or the `ECDHE-ECDSA` suites for another"
        ))),
        _ => Ok(provider),
    }
}
