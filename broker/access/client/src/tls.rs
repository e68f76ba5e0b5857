//! The client side of TLS: loads certificate files and runs the handshake.

use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::{fmt, io};

use leveret_config::{ClientTls, TlsLimits};
pub use leveret_tls::CrlCheck;
use leveret_tls::{Credentials, FileError, Files, Loaded, Watched};
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// Ends every error about a server that cannot be verified.
pub(crate) const REMEDY: &str =
    "Name the server's CA with `cacertfile`, or set `verify=verify_none` to accept any server";
/// The `server_name_indication` that turns SNI off and, if there is a `cacertfile`, the check of the name.
const NO_SNI: &str = "disable";
/// Where operating systems keep their CA bundle: Debian's path first.
const SYSTEM_CA_FILES: &[&str] = &[
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
];

/// The TLS parameters of a URI, or of a client in the configuration.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// `cacertfile`: the CA certificates that the server's certificate is verified against. They
    /// also complete the client's chain.
    pub ca_file: Option<PathBuf>,
    /// `certfile`: the client certificate.
    pub cert_file: Option<PathBuf>,
    /// `keyfile`: the client certificate's private key.
    pub key_file: Option<PathBuf>,
    /// `password`: the password of an encrypted key.
    pub key_password: Option<String>,
    /// `verify`: `verify_peer` or `verify_none`. If it is absent, the server is verified.
    pub verify: Option<bool>,
    /// `server_name_indication`: the name to request and verify instead of the host. `disable`
    /// turns SNI off.
    pub server_name: Option<String>,
    /// `crl_check`. If it is absent, the lists that exist are obeyed.
    pub crl_check: Option<CrlCheck>,
    /// Files and directories with revocation lists, in addition to those in the CA file.
    pub crl_sources: Vec<PathBuf>,
    /// `versions`, `ciphers` and `depth`.
    pub limits: TlsLimits,
}

impl From<&ClientTls> for TlsOptions {
    fn from(given: &ClientTls) -> TlsOptions {
        let crl_check = given.files.crl_check.as_deref();
        TlsOptions {
            ca_file: given.cacertfile.clone(),
            cert_file: given.certfile.clone(),
            key_file: given.keyfile.clone(),
            key_password: given.files.password.clone(),
            verify: given.verify,
            server_name: given.sni.clone().filter(|name| name != "none"),
            crl_check: crl_check.map(|mode| CrlCheck::from_setting(Some(mode))),
            crl_sources: given.files.crl_sources.clone(),
            limits: given.limits.clone(),
        }
    }
}

impl TlsOptions {
    /// Whether the options say nothing about verification.
    pub fn is_bare(&self) -> bool {
        self.verify.is_none() && self.ca_file.is_none()
    }

    fn files(&self) -> Result<Files, String> {
        let mut files = Files::default();
        if verifies(self) {
            let ca = self.ca_file.as_deref().or(system_ca_file());
            let ca = ca.ok_or_else(|| format!("the system has no CA certificates. {REMEDY}"))?;
            files.ca = Some(ca.to_owned());
            files.is_system_ca = self.ca_file.is_none();
        }
        files.certificate.clone_from(&self.cert_file);
        files.key.clone_from(&self.key_file);
        files.password.clone_from(&self.key_password);
        files.crl_check = self.crl_check.unwrap_or(CrlCheck::BestEffort);
        files.crl_sources.clone_from(&self.crl_sources);
        files.complete_chain_from(self.ca_file.as_deref());
        Ok(files)
    }
}

impl fmt::Debug for TlsOptions {
    /// Omits the key's password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsOptions")
            .field("ca_file", &self.ca_file)
            .field("cert_file", &self.cert_file)
            .field("key_file", &self.key_file)
            .field("verify", &self.verify)
            .field("server_name", &self.server_name)
            .finish_non_exhaustive()
    }
}

/// The bundle of CA certificates that `SSL_CERT_FILE` names, or else the operating system's.
#[allow(clippy::disallowed_methods, reason = "the operator's files")]
pub fn system_ca_file() -> Option<&'static Path> {
    static NAMED: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
        let named = std::env::var_os("SSL_CERT_FILE");
        named.filter(|it| !it.is_empty()).map(PathBuf::from)
    });
    let usual = || SYSTEM_CA_FILES.iter().map(Path::new).find(|p| p.exists());
    NAMED.as_deref().or_else(usual)
}

/// Whether the server's certificate is verified.
pub(crate) fn verifies(options: &TlsOptions) -> bool {
    options.verify.unwrap_or(true)
}

/// The configuration of new connections.
struct Configured {
    config: Arc<ClientConfig>,
    credentials: Credentials,
}

impl Loaded for Configured {
    fn credentials(&self) -> Option<&Credentials> {
        Some(&self.credentials)
    }
}

#[derive(Debug, thiserror::Error)]
enum LoadError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
}

fn configure(files: &Files, options: &TlsOptions) -> Result<Configured, LoadError> {
    let credentials = files.load()?;
    let sends_name = options.server_name.as_deref() != Some(NO_SNI);
    let mut verifier = credentials.verifier();
    // Anyone can get a certificate from a public CA, so without the name it proves nothing.
    verifier.checks_name = sends_name || options.ca_file.is_none();
    if let Some(depth) = options.limits.depth {
        verifier.depth = usize::try_from(depth).unwrap_or(usize::MAX);
    }
    let mut provider = leveret_tls::provider();
    let suites = &mut provider.cipher_suites;
    suites.retain(|suite| options.limits.allows(suite.suite().into()));
    let versions = leveret_tls::versions(&provider);
    let builder = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&versions)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match credentials.identity().map(SingleCertAndKey::from) {
        Some(identity) => builder.with_client_cert_resolver(Arc::new(identity)),
        None => builder.with_no_client_auth(),
    };
    config.enable_sni = sends_name;
    // A resumed session would skip the check of the server's certificate.
    config.resumption = Resumption::disabled();
    Ok(Configured {
        config: Arc::new(config),
        credentials,
    })
}

/// A loaded TLS client configuration.
#[derive(Debug, Clone)]
pub struct Connector {
    files: Arc<Watched<Configured, LoadError>>,
    /// The CA file, for errors.
    ca_file: Option<PathBuf>,
    /// The name to verify instead of the host.
    server_name: Option<String>,
    /// The application protocols to offer by ALPN.
    protocols: Vec<Vec<u8>>,
}

impl Connector {
    /// Loads the files that `options` names, on a blocking thread of the current runtime.
    ///
    /// # Errors
    /// A file is unreadable or unusable.
    pub async fn load(options: &TlsOptions) -> Result<Connector, String> {
        let options = options.clone();
        let loaded = leveret_host::spawn_blocking(move || Connector::load_blocking(&options)).await;
        loaded.map_err(|e| e.to_string())?
    }

    /// Like [`Connector::load`], on the calling thread.
    ///
    /// # Errors
    /// A file is unreadable or unusable, `crl_check` needs a list and there is none, or the limits
    /// leave no cipher suite.
    pub fn load_blocking(options: &TlsOptions) -> Result<Connector, String> {
        if let Some((_, problem)) = options.limits.problem() {
            return Err(problem);
        }
        let files = options.files()?;
        let (paths, ca_file, own) = (files.paths(), files.ca.clone(), options.clone());
        let load = move || configure(&files, &own);
        let files = Watched::load("certificates for outgoing TLS", paths, load);
        Ok(Connector {
            files: files.map_err(|error| error.to_string())?,
            ca_file,
            server_name: options.server_name.clone().filter(|name| name != NO_SNI),
            protocols: Vec::new(),
        })
    }

    /// The same configuration, which asks the server for HTTP/2.
    pub(crate) fn for_http2(&self) -> Connector {
        Connector {
            protocols: vec![b"h2".to_vec()],
            ..self.clone()
        }
    }

    /// Has the files reloaded when they change and on SIGHUP, and their expiry reported.
    pub fn watch(&self) {
        self.files.watch();
    }

    /// Runs the TLS handshake on an open connection to `host`.
    ///
    /// # Errors
    /// The handshake fails, or the server's certificate is not trusted.
    pub async fn handshake(
        &self,
        stream: TcpStream,
        host: &str,
    ) -> io::Result<TlsStream<TcpStream>> {
        let name = self.server_name.as_deref().unwrap_or(host).to_owned();
        let name = ServerName::try_from(name)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let connector = TlsConnector::from(Arc::clone(&self.files.current().config));
        let connector = connector.with_alpn(self.protocols.clone());
        let stream = connector.connect(name, stream).await;
        stream.map_err(|error| io::Error::new(error.kind(), self.explain(&error)))
    }

    fn explain(&self, error: &io::Error) -> String {
        match (leveret_tls::rejection(error), &self.ca_file) {
            (Some(why), Some(ca_file)) => format!(
                "TLS: the server's certificate {why}. The CA file is {}. {REMEDY}",
                ca_file.display()
            ),
            (Some(why), None) => format!("TLS: the server's certificate {why}"),
            (None, _) => format!("TLS: {error}"),
        }
    }
}

/// Loads the files that `options` names and runs the TLS handshake on an open connection.
///
/// # Errors
/// A file is unusable, or the handshake fails.
pub async fn connect(
    stream: TcpStream,
    host: &str,
    options: &TlsOptions,
) -> Result<TlsStream<TcpStream>, String> {
    let stream = Connector::load(options)
        .await?
        .handshake(stream, host)
        .await;
    stream.map_err(|error| error.to_string())
}
