//! The TLS options of an `amqps://` URI, and the client sessions that they lead to.

use std::sync::{Arc, Mutex, PoisonError};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ClientConnection, Resumption};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

use crate::error::{Error, Result};

/// The CA bundles of Debian and of Red Hat.
const SYSTEM_BUNDLES: [&str; 2] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
];

/// The query parameters of an `amqps://` URI, which have RabbitMQ's names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsOptions {
    ca_file: Option<String>,
    cert_file: Option<String>,
    key_file: Option<String>,
    server_name: Option<String>,
    skips_verification: bool,
}

impl TlsOptions {
    /// Sets one query parameter. Returns false for an unknown name or value.
    pub fn set(&mut self, name: &str, value: String) -> bool {
        match (name, value.as_str()) {
            ("cacertfile", _) => self.ca_file = Some(value),
            ("certfile", _) => self.cert_file = Some(value),
            ("keyfile", _) => self.key_file = Some(value),
            ("server_name_indication", _) => self.server_name = Some(value),
            ("verify", "verify_peer") => self.skips_verification = false,
            ("verify", "verify_none") => self.skips_verification = true,
            _ => return false,
        }
        true
    }

    /// A session with `host`, before its handshake.
    ///
    /// # Errors
    /// A file or the server's name is unusable.
    pub fn session(&self, host: &str) -> Result<ClientConnection> {
        let name = self.server_name.as_deref().unwrap_or(host);
        let name = ServerName::try_from(name.to_owned()).map_err(|error| unusable(name, error))?;
        ClientConnection::new(self.config()?, name).map_err(|error| unusable(host, error))
    }

    /// Reads the files once for all connections.
    fn config(&self) -> Result<Arc<ClientConfig>> {
        static LOADED: Mutex<Vec<(TlsOptions, Arc<ClientConfig>)>> = Mutex::new(Vec::new());
        let mut loaded = LOADED.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, config)) = loaded.iter().find(|(options, _)| options == self) {
            return Ok(Arc::clone(config));
        }
        let config = Arc::new(self.load()?);
        loaded.push((self.clone(), Arc::clone(&config)));
        Ok(config)
    }

    fn load(&self) -> Result<ClientConfig> {
        let builder = ClientConfig::builder_with_provider(Arc::new(leveret_tls::provider()))
            .with_safe_default_protocol_versions()
            .expect("the provider has cipher suites");
        let builder = if self.skips_verification {
            let algorithms = builder.crypto_provider().signature_verification_algorithms;
            let verifier = Arc::new(AnyCertificate(algorithms));
            builder
                .dangerous()
                .with_custom_certificate_verifier(verifier)
        } else {
            builder.with_root_certificates(self.roots()?)
        };
        let mut config = match (&self.cert_file, &self.key_file) {
            (None, None) => builder.with_no_client_auth(),
            (None, Some(path)) => return Err(unusable(path, "a keyfile needs a certfile")),
            (Some(cert_file), key_file) => {
                let path = key_file.as_ref().unwrap_or(cert_file);
                let key =
                    PrivateKeyDer::from_pem_file(path).map_err(|error| unusable(path, error))?;
                builder
                    .with_client_auth_cert(certificates(cert_file)?, key)
                    .map_err(|error| unusable(path, error))?
            }
        };
        // Each connection makes a full handshake, as that of a new client does.
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    fn roots(&self) -> Result<RootCertStore> {
        let exists = |path: &&str| std::path::Path::new(path).exists();
        let path = (self.ca_file.clone())
            .or_else(|| std::env::var("SSL_CERT_FILE").ok())
            .or_else(|| SYSTEM_BUNDLES.into_iter().find(exists).map(str::to_owned))
            .ok_or_else(|| Error::Usage("no CA file; add ?cacertfile=FILE to the URI".into()))?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates(&path)?);
        if roots.is_empty() {
            return Err(unusable(&path, "it has no CA certificate"));
        }
        Ok(roots)
    }
}

fn certificates(path: &str) -> Result<Vec<CertificateDer<'static>>> {
    CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .map_err(|error| unusable(path, error))
}

fn unusable(what: &str, why: impl std::fmt::Display) -> Error {
    Error::Usage(format!("cannot use {what} for TLS: {why}"))
}

/// The verifier of `verify=verify_none`. It still checks the handshake's signatures.
#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> std::result::Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
