//! Mutual TLS between nodes, with certificates from the operator's CA.

use std::path::PathBuf;
use std::sync::Arc;

use leveret_tls::{Credentials, FileError, Files, Loaded, Verifier, Watched};
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, ServerConfig};

use super::encryption::{client_between_nodes, provider, server_between_nodes};

/// What a node allows in TLS connections with its peers. The default is TLS 1.3 with all checks.
#[derive(Clone, Debug, Default)]
pub struct TlsPolicy {
    /// The IANA numbers of the allowed cipher suites, which also decide the versions.
    pub suites: Option<Vec<u16>>,
    /// The maximum number of intermediate certificates in a peer's chain.
    pub depth: Option<usize>,
    /// A peer's certificate need not name its host.
    pub skips_hostname: bool,
    /// A connecting peer's certificate need not permit client authentication.
    pub skips_purpose: bool,
    /// A peer may have only the cookie and a generated key.
    pub admits_generated_keys: bool,
}

/// An invalid TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be used.
    #[error("{}: {reason}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// The files are incomplete or inconsistent.
    #[error("inter-node TLS certificates: {0}")]
    Parts(String),
}

impl From<FileError> for TlsError {
    fn from(FileError { path, reason }: FileError) -> Self {
        TlsError::File { path, reason }
    }
}

struct Configs {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    credentials: Credentials,
    verifier: Arc<Verifier>,
    /// The host that the other nodes dial.
    host: Option<String>,
}

impl Loaded for Configs {
    fn credentials(&self) -> Option<&Credentials> {
        Some(&self.credentials)
    }

    fn flaw(&self) -> Option<FileError> {
        self.credentials
            .flaw_for(&self.verifier, self.host.as_deref())
    }

    /// A refusal would keep all nodes from changing their CA at the same time.
    fn warn_of_change(&self, current: &Self) {
        let rejects = |a: &Self, b: &Self| b.credentials.flaw_for(&a.verifier, None).is_some();
        if current.flaw().is_none() && (rejects(current, self) || rejects(self, current)) {
            tracing::warn!(
                "the new inter-node TLS files and the previous ones reject each other; a node \
                 that still has the previous ones cannot reconnect to this node. Replace the \
                 files on all nodes now, or put both CAs into every node's CA file"
            );
        }
    }
}

/// The server and client TLS configuration, from reloadable files.
#[derive(Debug)]
pub struct Tls(Arc<Watched<Configs, TlsError>>);

impl Tls {
    /// Reads the files of the node that its peers dial as `host`. Blocks.
    ///
    /// # Errors
    /// [`TlsError`], with the file at fault.
    pub fn load(files: Files, host: Option<String>, policy: TlsPolicy) -> Result<Tls, TlsError> {
        let paths = files.paths();
        let load = move || configs(&files, host.clone(), &policy);
        Watched::load("inter-node TLS certificates", paths, load).map(Tls)
    }

    /// Has the files reloaded when they change and on SIGHUP.
    pub fn watch(&self) {
        self.0.watch();
    }

    /// Why peers with the same CA file would reject the certificate in use.
    pub fn flaw(&self) -> Option<TlsError> {
        self.0.current().flaw().map(TlsError::from)
    }

    pub(super) fn requires_certificate(&self) -> bool {
        self.0.current().verifier.requires_certificate
    }

    pub(super) fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.0.current().server)
    }

    pub(super) fn client(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.0.current().client)
    }
}

fn configs(files: &Files, host: Option<String>, policy: &TlsPolicy) -> Result<Configs, TlsError> {
    let parts = |error: rustls::Error| TlsError::Parts(error.to_string());
    let credentials = files.load()?;
    credentials.check_own_algorithms()?;
    let (Some(identity), Some(_)) = (credentials.identity(), &files.ca) else {
        return Err(TlsError::Parts(
            "a certificate and a CA file are required".into(),
        ));
    };
    let identity = Arc::new(SingleCertAndKey::from(identity));
    let mut verifier = credentials.verifier();
    verifier.checks_name = !policy.skips_hostname;
    verifier.checks_purpose = !policy.skips_purpose;
    verifier.depth = policy.depth.unwrap_or(usize::MAX);
    verifier.requires_certificate = !policy.admits_generated_keys;
    let verifier = Arc::new(verifier);
    let mut provider = provider();
    provider.cipher_suites.retain(|suite| match &policy.suites {
        Some(allowed) => allowed.contains(&suite.suite().into()),
        None => suite.tls13().is_some(),
    });
    let mut of_servers = Arc::clone(&verifier);
    if policy.admits_generated_keys {
        of_servers = Arc::default();
        // A node with a generated key has only TLS 1.3.
        if provider
            .cipher_suites
            .iter()
            .all(|suite| suite.tls13().is_none())
        {
            let all = self::provider().cipher_suites.into_iter();
            provider
                .cipher_suites
                .extend(all.filter(|suite| suite.tls13().is_some()));
        }
    }
    let versions = leveret_tls::versions(&provider);
    let provider = Arc::new(provider);
    let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&versions)
        .map_err(parts)?
        .with_client_cert_verifier(verifier.clone())
        .with_cert_resolver(identity.clone());
    let client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&versions)
        .map_err(parts)?
        .dangerous()
        .with_custom_certificate_verifier(of_servers)
        .with_client_cert_resolver(identity);
    Ok(Configs {
        server: server_between_nodes(server),
        client: client_between_nodes(client),
        credentials,
        verifier,
        host,
    })
}
