//! Streams between nodes: plain TCP, or mutual TLS with certificates from the cluster's CA.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use leveret_host::net::TcpStream;
use leveret_tls::{Credentials, FileError, Files, Loaded, Verifier, Watched, explained};
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{ReadHalf, WriteHalf, tls_stream};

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

    async fn accept(
        &self,
        socket: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> io::Result<(ReadHalf, WriteHalf)> {
        let config = Arc::clone(&self.0.current().server);
        let stream = TlsAcceptor::from(config).accept(socket).await;
        Ok(tls_stream::split(stream.map_err(explained)?.into()))
    }

    async fn connect(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        host: &str,
    ) -> io::Result<(ReadHalf, WriteHalf)> {
        let name = ServerName::try_from(host.to_owned())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let config = Arc::clone(&self.0.current().client);
        let stream = TlsConnector::from(config).connect(name, stream).await;
        Ok(tls_stream::split(stream.map_err(explained)?.into()))
    }
}

/// The stream of an accepted socket.
///
/// # Errors
/// TLS failed.
pub async fn accepted(
    socket: impl Into<TcpStream>,
    tls: Option<&Tls>,
) -> io::Result<(ReadHalf, WriteHalf)> {
    match tls {
        Some(tls) => tls.accept(Into::<TcpStream>::into(socket)).await,
        None => Ok(plain(socket.into())),
    }
}

/// Like [`accepted`], over a reverse connection.
pub(crate) async fn accepted_over(
    (read, write): (ReadHalf, WriteHalf),
    tls: Option<&Tls>,
) -> io::Result<(ReadHalf, WriteHalf)> {
    match tls {
        Some(tls) => tls.accept(tokio::io::join(read, write)).await,
        None => Ok((read, write)),
    }
}

/// The stream of a socket that was connected to `host`.
///
/// # Errors
/// The TLS handshake failed, for example because the peer's certificate is not valid for `host`.
pub(crate) async fn connected(
    socket: impl Into<TcpStream>,
    host: &str,
    tls: Option<&Tls>,
) -> io::Result<(ReadHalf, WriteHalf)> {
    match tls {
        Some(tls) => tls.connect(socket.into(), host).await,
        None => Ok(plain(socket.into())),
    }
}

/// Like [`connected`], over a relayed stream to `host`.
///
/// # Errors
/// TLS failed.
pub(crate) async fn connected_over(
    (read, write): (ReadHalf, WriteHalf),
    host: &str,
    tls: Option<&Tls>,
) -> io::Result<(ReadHalf, WriteHalf)> {
    match tls {
        Some(tls) => tls.connect(tokio::io::join(read, write), host).await,
        None => Ok((read, write)),
    }
}

fn plain(socket: TcpStream) -> (ReadHalf, WriteHalf) {
    if let TcpStream::Os(socket) = socket {
        // These halves share no lock.
        let (read, write) = socket.into_split();
        return (Box::new(read), Box::new(write));
    }
    let (read, write) = tokio::io::split(socket);
    (Box::new(read), Box::new(write))
}

fn configs(files: &Files, host: Option<String>, policy: &TlsPolicy) -> Result<Configs, TlsError> {
    let parts = |error: rustls::Error| TlsError::Parts(error.to_string());
    let credentials = files.load()?;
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
    let verifier = Arc::new(verifier);
    let mut provider = leveret_tls::provider();
    provider.cipher_suites.retain(|suite| match &policy.suites {
        Some(allowed) => allowed.contains(&suite.suite().into()),
        None => suite.tls13().is_some(),
    });
    let mut versions = rustls::ALL_VERSIONS.to_vec();
    versions.retain(|version| {
        provider
            .cipher_suites
            .iter()
            .any(|it| it.version() == *version)
    });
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
        .with_custom_certificate_verifier(verifier.clone())
        .with_client_cert_resolver(identity);
    Ok(Configs {
        server: Arc::new(server),
        client: Arc::new(client),
        credentials,
        verifier,
        host,
    })
}
