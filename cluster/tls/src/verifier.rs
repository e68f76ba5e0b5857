//! Verifies servers and clients with rustls-webpki.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto;
use rustls::pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};

use crate::algorithm::ALGORITHMS;
use crate::error::from_webpki;
use crate::revocation::{self, List};
use crate::standing::Standing;
use crate::view::{Leaf, OverOriginal, View};
use crate::{CrlCheck, FileError, pem};

/// The side of a connection that a certificate is verified for.
#[derive(Clone, Copy)]
pub(crate) enum Role<'a> {
    /// A server, with the name that it must have.
    Server(Option<&'a ServerName<'a>>),
    Client,
}

/// A CA file and its revocation lists.
#[derive(Debug)]
pub(crate) struct Trust {
    pub path: PathBuf,
    pub certificates: Vec<CertificateDer<'static>>,
    pub lists: Vec<List>,
    roots: RootCertStore,
    /// One for each of `roots`.
    standings: Vec<Standing>,
    subjects: Vec<DistinguishedName>,
    crl_check: CrlCheck,
}

impl Trust {
    pub(crate) fn load(
        path: &Path,
        crl_check: CrlCheck,
        crl_sources: &[PathBuf],
    ) -> Result<Trust, FileError> {
        let blocks = pem::read_blocks(path)?;
        let certificates = pem::certificates_in(path, &blocks)?;
        let mut roots = RootCertStore::empty();
        // A system's bundle may contain certificates that webpki cannot use.
        let usable = certificates
            .iter()
            .filter(|&der| roots.add(der.clone()).is_ok());
        let usable = Vec::from_iter(usable);
        if roots.is_empty() {
            return Err(FileError::new(path, "has no usable CA certificate"));
        }
        let lists = revocation::load(crl_check, (path, &blocks), &certificates, crl_sources)?;
        let checks_authorities = crl_check != CrlCheck::Peer;
        let standings = Standing::of_all(&usable, if checks_authorities { &lists } else { &[] });
        Ok(Trust {
            path: path.to_owned(),
            certificates,
            lists,
            standings,
            subjects: roots.subjects(),
            roots,
            crl_check,
        })
    }

    /// Verifies `leaf` by a path with at most `depth` of the `intermediates`.
    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        depth: usize,
        role: Role<'_>,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let kind = Leaf {
            is_server: matches!(role, Role::Server(_)),
            is_trusted: self.certificates.iter().any(|it| it == leaf),
        };
        let view = View::of_leaf(leaf, kind);
        let shown = CertificateDer::from(view.as_ref().map_or(&**leaf, |view| &view.der));
        let certificate = EndEntityCert::try_from(&shown).map_err(from_webpki)?;

        let views = self.lists.iter().flat_map(|list| &list.view);
        let views = &views.chain(&view).collect::<Vec<_>>();
        let over_original = |&algorithm| OverOriginal { algorithm, views };
        let algorithms: Vec<_> = ALGORITHMS.all.iter().map(over_original).collect();
        let algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
            algorithms.iter().map(|it| it as _).collect();
        let lists = revocation::for_chain(&self.lists, leaf, intermediates)?;
        // webpki checks nothing if it gets no list.
        let lacks_list = lists.is_empty() && self.crl_check.needs_lists();
        let usage = match role {
            Role::Server(_) => KeyUsage::server_auth(),
            Role::Client => KeyUsage::client_auth(),
        };
        let (roots, lists) = (&self.roots.roots, self.crl_check.options(&lists));
        let limit = |path: &VerifiedPath<'_>| {
            let is_short = path.intermediate_certificates().count() <= depth;
            let mut known = roots.iter().zip(&self.standings);
            match known.find(|(root, _)| std::ptr::eq(*root, path.anchor())) {
                Some(_) if is_short && lacks_list => Err(webpki::Error::UnknownRevocationStatus),
                Some((_, standing)) if is_short => standing.check(now),
                _ => Err(webpki::Error::UnknownIssuer),
            }
        };
        certificate
            .verify_for_usage(
                &algorithms,
                roots,
                intermediates,
                now,
                usage,
                lists,
                Some(&limit),
            )
            .map_err(from_webpki)?;
        if let Role::Server(Some(name)) = role {
            let named = certificate.verify_is_valid_for_subject_name(name);
            named.map_err(from_webpki)?;
        }
        Ok(())
    }
}

/// The certificate verifier of a rustls client or server. A peer always has to prove that it has
/// its certificate's private key.
#[derive(Debug)]
pub struct Verifier {
    trust: Option<Arc<Trust>>,
    /// Whether a server's certificate must name the server. The default is true.
    pub checks_name: bool,
    /// Whether a client must send a certificate. The default is true.
    pub requires_certificate: bool,
    /// Whether a client's certificate must permit client authentication. If not, one that permits
    /// server authentication is accepted too. The default is true.
    pub checks_purpose: bool,
    /// How many of a peer's intermediate certificates its path may have. The default is all.
    pub depth: usize,
}

impl Default for Verifier {
    /// Accepts any server that has its certificate's key, and asks no client for a certificate.
    fn default() -> Verifier {
        Verifier::new(None)
    }
}

impl Verifier {
    pub(crate) fn new(trust: Option<Arc<Trust>>) -> Verifier {
        Verifier {
            trust,
            checks_name: true,
            requires_certificate: true,
            checks_purpose: true,
            depth: usize::MAX,
        }
    }

    /// Verifies the certificate of a peer in `role`. Without a CA file, any is accepted.
    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        role: Role<'_>,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        let Some(trust) = &self.trust else {
            return Ok(());
        };
        let verify = |role| trust.verify(leaf, intermediates, self.depth, role, now);
        match role {
            Role::Server(name) => verify(Role::Server(name.filter(|_| self.checks_name))),
            Role::Client if self.checks_purpose => verify(role),
            Role::Client => verify(role).or_else(|_| verify(Role::Server(None))),
        }
    }
}

/// The certificate in a form from which rustls can take the public key.
fn parsable<'a>(certificate: &CertificateDer<'a>) -> CertificateDer<'a> {
    let view = View::of_leaf(certificate, Leaf::default());
    view.map_or_else(|| certificate.clone(), |view| view.der.into())
}

/// The methods that the two verifier traits have in common.
macro_rules! handshake_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            crypto::verify_tls12_signature(message, &parsable(certificate), signature, &ALGORITHMS)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            crypto::verify_tls13_signature(message, &parsable(certificate), signature, &ALGORITHMS)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            ALGORITHMS.supported_schemes()
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(leaf, intermediates, Role::Server(Some(name)), now)?;
        Ok(ServerCertVerified::assertion())
    }

    handshake_signatures!();
}

impl ClientCertVerifier for Verifier {
    fn offer_client_auth(&self) -> bool {
        self.trust.is_some()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.requires_certificate
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.trust.as_ref().map_or(&[], |trust| &trust.subjects)
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.trust.as_ref().ok_or(CertificateError::UnknownIssuer)?;
        self.verify(leaf, intermediates, Role::Client, now)?;
        Ok(ClientCertVerified::assertion())
    }

    handshake_signatures!();
}
