//! From PEM files to a rustls configuration.

use std::path::PathBuf;
use std::sync::Arc;

use leveret_config::{TlsConfig, TlsLimits};
use leveret_tls::{Credentials, CrlCheck, FileError, Files, Loaded};
use rustls::crypto::CryptoProvider;
use rustls::sign::SingleCertAndKey;
use rustls::{ServerConfig, SignatureAlgorithm};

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
pub(super) struct Acceptor {
    pub(super) config: Arc<ServerConfig>,
    credentials: Credentials,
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
    let provider = provider(&config.limits, identity.key.algorithm())?;
    // A version without a cipher suite would be negotiated and then fail.
    let mut versions = vec![&rustls::version::TLS13, &rustls::version::TLS12];
    versions.retain(|version| {
        provider
            .cipher_suites
            .iter()
            .any(|it| it.version() == *version)
    });
    let mut verifier = credentials.verifier();
    verifier.requires_certificate = config.require_peer_cert;
    if let Some(depth) = config.limits.depth {
        verifier.depth = usize::try_from(depth).unwrap_or(usize::MAX);
    }
    let config = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&versions)
        .map_err(|error| TlsError::Parts(error.to_string()))?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    Ok(Acceptor {
        config: Arc::new(config),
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
