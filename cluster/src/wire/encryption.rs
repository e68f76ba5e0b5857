//! How a node protects its connections, and the TLS that needs no certificate from an operator.
//!
//! Without certificates, the acceptor presents a key that its process has generated, and the
//! dialler accepts any key. The [handshake](super::handshake) then authenticates the session with
//! the cookie.

use std::io;
use std::sync::{Arc, LazyLock};

use leveret_tls::{Verifier, explained};
use rustls::client::Resumption;
use rustls::crypto::{CipherSuiteCommon, CryptoProvider};
use rustls::pki_types::{PrivatePkcs8KeyDer, ServerName};
use rustls::server::NoServerSessionStorage;
use rustls::version::TLS13;
use rustls::{
    CipherSuite, ClientConfig, ConnectionCommon, ServerConfig, SupportedCipherSuite,
    Tls12CipherSuite,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::frame::Integrity;
use super::hello::Hello;
use super::tls::Tls;
use super::{Stream, tls_stream};

/// The first bytes of a TLS handshake. As the length of a hello they would be over its limit.
pub(super) const TLS_PREFIX: [u8; 2] = [0x16, 0x03];
/// The ALPN name by which both sides agree on bound proofs.
const BOUND_PROTOCOL: &[u8] = b"leveret-peer/2";
/// The label of the keying material that binds a proof (RFC 9266).
const BINDING_LABEL: &[u8] = b"EXPORTER-Channel-Binding";

const _: () = assert!(u16::from_le_bytes(TLS_PREFIX) as usize > super::hello::HELLO_BYTES_MAX);

/// A node's setting for its connections to other nodes.
#[derive(Clone, Debug, Default)]
pub enum Encryption {
    /// Plain, unless the peer wants TLS.
    Off,
    /// TLS with a generated key.
    #[default]
    Generated,
    /// TLS with the operator's certificates.
    Certificates(Arc<Tls>),
}

/// What protects one connection.
pub(super) enum Protection {
    Plain,
    /// Mutual TLS with a release before 0.7.0, which does not bind its proofs. Each side needs the
    /// other's hello to recognise the release, and to say why it refuses.
    Certificates,
    /// TLS, with the keying material that the proofs cover.
    Bound([u8; 32]),
}

impl Protection {
    /// A release before 0.7.0 expects checksums inside TLS too.
    pub(super) fn integrity(&self) -> Integrity {
        match self {
            Protection::Plain | Protection::Certificates => Integrity::Checksums,
            Protection::Bound(_) => Integrity::Tls,
        }
    }
}

impl Encryption {
    /// Whether a dialler sends its hello `me` before any TLS.
    ///
    /// A process without a cluster does, because only then does a release before 0.7.0 answer. The
    /// [check at a start](crate::bootstrap::outdated) would otherwise miss such a node.
    pub(super) fn starts_plain(&self, me: &Hello) -> bool {
        match self {
            Encryption::Off => true,
            Encryption::Generated => me.cluster == [0; 16],
            Encryption::Certificates(_) => false,
        }
    }

    pub(crate) fn is_off(&self) -> bool {
        matches!(self, Encryption::Off)
    }

    pub(super) fn requires_certificate(&self) -> bool {
        matches!(self, Encryption::Certificates(tls) if tls.requires_certificate())
    }

    /// Runs the server's TLS handshake. `prefix` has been read from the stream already.
    pub(super) async fn accept(
        &self,
        (read, write): Stream,
        mut prefix: &[u8],
    ) -> io::Result<(Stream, Protection)> {
        let config = match self {
            Encryption::Certificates(tls) => tls.server(),
            _ => GENERATED_SERVER.clone().map_err(io::Error::other)?,
        };
        let mut fed = Ok(0);
        let accepting = TlsAcceptor::from(config)
            .accept_with(tokio::io::join(read, write), |session| {
                fed = session.read_tls(&mut prefix)
            });
        fed?;
        let stream = accepting.await.map_err(explained)?;
        let protection = self.protection(stream.get_ref().1)?;
        Ok((tls_stream::split(stream.into()), protection))
    }

    /// Runs the client's TLS handshake with `host`.
    pub(super) async fn connect(
        &self,
        (read, write): Stream,
        host: &str,
    ) -> io::Result<(Stream, Protection)> {
        let (config, host) = match self {
            Encryption::Certificates(tls) => (tls.client(), host),
            // The name is not checked, and a node's host need not be a valid one.
            _ => (ANY_KEY_CLIENT.clone().map_err(io::Error::other)?, "::"),
        };
        let name = ServerName::try_from(host.to_owned())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let connecting = TlsConnector::from(config).connect(name, tokio::io::join(read, write));
        let stream = connecting.await.map_err(explained)?;
        let protection = self.protection(stream.get_ref().1)?;
        Ok((tls_stream::split(stream.into()), protection))
    }

    fn protection<Side>(&self, session: &ConnectionCommon<Side>) -> io::Result<Protection> {
        if session.alpn_protocol() == Some(BOUND_PROTOCOL) {
            let binding = session.export_keying_material([0; 32], BINDING_LABEL, Some(&[]));
            binding.map(Protection::Bound).map_err(io::Error::other)
        } else if self.requires_certificate() {
            Ok(Protection::Certificates)
        } else {
            Err(io::Error::other(
                "the peer uses TLS, and does not bind the cookie to it. A release before 0.7.0 \
                 with certificates connects only to nodes that require certificates",
            ))
        }
    }
}

/// Sets what all servers between nodes have in common. A session is never resumed, so that each
/// connection has new keys and a new check of its certificate.
pub(super) fn server_between_nodes(mut config: ServerConfig) -> Arc<ServerConfig> {
    config.alpn_protocols = vec![BOUND_PROTOCOL.to_vec()];
    // Without the extended master secret, two TLS 1.2 sessions can export the same material.
    config.require_ems = true;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

/// The counterpart of [`server_between_nodes`].
pub(super) fn client_between_nodes(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![BOUND_PROTOCOL.to_vec()];
    config.require_ems = true;
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// The provider, with the cipher suites between nodes.
pub(super) fn provider() -> CryptoProvider {
    CryptoProvider {
        cipher_suites: SUITES.clone(),
        ..leveret_tls::provider()
    }
}

/// The cipher suites between nodes, with the cheapest of TLS 1.3 first.
///
/// TLS 1.2 cannot change its keys, so rustls closes a connection with AES-GCM after 2^24 records,
/// which a busy node sends within minutes. ChaCha20 needs no limit, and is therefore preferred with
/// that version. If the operator allows only AES-GCM, the limit is lifted, as OpenSSL has none.
static SUITES: LazyLock<Vec<SupportedCipherSuite>> = LazyLock::new(|| {
    let mut suites = leveret_tls::provider().cipher_suites;
    suites.sort_by_key(|suite| match suite {
        SupportedCipherSuite::Tls13(_) => {
            u8::from(suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256)
        }
        SupportedCipherSuite::Tls12(old) => {
            2 + u8::from(old.common.confidentiality_limit < u64::MAX)
        }
    });
    for suite in &mut suites {
        if let SupportedCipherSuite::Tls12(old) = suite {
            let common = CipherSuiteCommon {
                confidentiality_limit: u64::MAX,
                ..old.common
            };
            *old = Box::leak(Box::new(Tls12CipherSuite { common, ..**old }));
        }
    }
    suites
});

static GENERATED_SERVER: LazyLock<Result<Arc<ServerConfig>, String>> = LazyLock::new(|| {
    generated_server().map_err(|error| format!("cannot generate a TLS key: {error}"))
});

/// Ed25519 and a fixed serial number give each handshake the same length, which the simulation
/// needs.
fn generated_server() -> Result<Arc<ServerConfig>, Box<dyn std::error::Error>> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519)?;
    let mut parameters = rcgen::CertificateParams::default();
    parameters.serial_number = Some(1.into());
    let subject = &mut parameters.distinguished_name;
    subject.push(rcgen::DnType::CommonName, "Leveret node");
    let certificate = parameters.self_signed(&key)?.der().clone();
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    let config = ServerConfig::builder_with_provider(Arc::new(provider()))
        .with_protocol_versions(&[&TLS13])?
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key.into())?;
    Ok(server_between_nodes(config))
}

static ANY_KEY_CLIENT: LazyLock<Result<Arc<ClientConfig>, rustls::Error>> = LazyLock::new(|| {
    let config = ClientConfig::builder_with_provider(Arc::new(provider()))
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier::default()))
        .with_no_client_auth();
    Ok(client_between_nodes(config))
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_cipher_suite_of_tls_1_2_ends_a_connection_between_nodes() {
        let limit = |suite: &SupportedCipherSuite| match suite {
            SupportedCipherSuite::Tls12(old) => Some(old.common.confidentiality_limit),
            SupportedCipherSuite::Tls13(_) => None,
        };
        let limits = Vec::from_iter(provider().cipher_suites.iter().filter_map(limit));
        assert_eq!(limits, [u64::MAX; 6]);
    }
}
