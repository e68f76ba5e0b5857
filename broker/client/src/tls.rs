//! The client side of TLS: loads certificate files and runs the handshake.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// Largest PEM file in bytes.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// Where operating systems keep their CA bundle: Debian's path first.
const SYSTEM_CA_FILES: &[&str] = &[
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
];

/// The TLS parameters of a URI.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// `cacertfile`: the CA certificates that the server's certificate is verified against.
    pub ca_file: Option<PathBuf>,
    /// `certfile`: the client certificate.
    pub cert_file: Option<PathBuf>,
    /// `keyfile`: the client certificate's private key.
    pub key_file: Option<PathBuf>,
    /// `verify`: `verify_peer` or `verify_none`. If it is absent, the server is verified when a
    /// `cacertfile` is given. RabbitMQ does not verify in that case and so ignores the file.
    pub verify: Option<bool>,
    /// `server_name_indication`: the name to request and verify instead of the host. `disable`
    /// turns SNI off.
    pub server_name: Option<String>,
}

/// The operating system's bundle of CA certificates, if it has one.
pub fn system_ca_file() -> Option<&'static Path> {
    SYSTEM_CA_FILES.iter().map(Path::new).find(|p| p.exists())
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    let wrong = |why: String| format!("{}: {why}", path.display());
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(|e| wrong(e.to_string()))?;
    file.take(FILE_BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(|e| wrong(e.to_string()))?;
    match bytes.len() as u64 > FILE_BYTES_MAX {
        true => Err(wrong(format!("longer than {FILE_BYTES_MAX} bytes"))),
        false => Ok(bytes),
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let pem = read(path)?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(format!("{}: has no certificate", path.display())),
        // The parser's error is discarded because it could quote the file's contents.
        Err(_) => Err(format!("{}: is not a PEM file", path.display())),
    }
}

fn roots(options: &TlsOptions) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    match &options.ca_file {
        Some(path) => {
            for certificate in certificates(path)? {
                roots
                    .add(certificate)
                    .map_err(|e| format!("{}: {e}", path.display()))?;
            }
        }
        None => {
            let path = system_ca_file()
                .ok_or("no cacertfile is set, and the system has no CA certificates")?;
            // A system bundle may contain certificates that rustls cannot use.
            roots.add_parsable_certificates(certificates(path)?);
        }
    }
    Ok(roots)
}

/// Accepts any certificate, provided that the server proves that it has the private key.
#[derive(Debug)]
struct AcceptAnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

/// Builds a client configuration. Blocks while it reads the files.
fn config(options: &TlsOptions) -> Result<ClientConfig, String> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|e| e.to_string())?;
    let builder = match verifies(options) {
        true => builder.with_root_certificates(roots(options)?),
        false => builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate(provider))),
    };
    let mut config = match (&options.cert_file, &options.key_file) {
        (Some(cert), key) => {
            // The certificate file may contain the key as well.
            let key_file = key.as_ref().unwrap_or(cert);
            // The parser's error is discarded because it could quote the file's contents.
            let key = PrivateKeyDer::from_pem_slice(&read(key_file)?).map_err(|_| {
                format!(
                    "{}: has no private key that can be read",
                    key_file.display()
                )
            })?;
            builder
                .with_client_auth_cert(certificates(cert)?, key)
                .map_err(|e| format!("the certificate and its key cannot be used: {e}"))?
        }
        (None, _) => builder.with_no_client_auth(),
    };
    config.enable_sni = options.server_name.as_deref() != Some("disable");
    Ok(config)
}

/// Whether the server's certificate is verified.
pub fn verifies(options: &TlsOptions) -> bool {
    options.verify.unwrap_or(options.ca_file.is_some())
}

/// A loaded TLS client configuration.
#[derive(Debug, Clone)]
pub struct Connector {
    config: Arc<ClientConfig>,
    /// The name to verify instead of the host.
    server_name: Option<String>,
}

impl Connector {
    /// Loads the files that `options` names, on a blocking thread of the current runtime.
    ///
    /// # Errors
    /// A file is unreadable or unusable.
    pub async fn load(options: &TlsOptions) -> Result<Connector, String> {
        let options = options.clone();
        let loaded = tokio::task::spawn_blocking(move || Connector::load_blocking(&options)).await;
        loaded.map_err(|e| e.to_string())?
    }

    /// Like [`Connector::load`], on the calling thread.
    ///
    /// # Errors
    /// A file is unreadable or unusable.
    pub fn load_blocking(options: &TlsOptions) -> Result<Connector, String> {
        Ok(Connector {
            config: Arc::new(config(options)?),
            server_name: options.server_name.clone().filter(|name| name != "disable"),
        })
    }

    /// Verifies servers against the CA bundle at `path`, skipping certificates that rustls cannot
    /// use. Blocks while it reads the file.
    ///
    /// # Errors
    /// The file is unreadable or has no usable certificate.
    pub fn trusting(path: &Path) -> Result<Connector, String> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates(path)?);
        if roots.is_empty() {
            return Err(format!("{}: has no usable CA certificate", path.display()));
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|e| e.to_string())?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Connector {
            config: Arc::new(config),
            server_name: None,
        })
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
        let connector = TlsConnector::from(Arc::clone(&self.config));
        let stream = connector.connect(name, stream).await;
        stream.map_err(|error| io::Error::new(error.kind(), format!("TLS: {error}")))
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
