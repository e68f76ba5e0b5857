//! Errors about files and certificates, in words that say what to do.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::{CertificateError, OtherError};

/// How to get a certificate that every endpoint accepts.
pub(crate) const REISSUE: &str = "Issue a new one with `openssl req -x509 -newkey rsa:2048 -sha256 \
    -nodes -days 365 -CA ca.pem -CAkey ca.key -subj /CN=HOST -addext subjectAltName=DNS:HOST \
    -addext basicConstraints=CA:FALSE -keyout key.pem -out cert.pem`";

/// A file cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}: {reason}", path.display())]
pub struct FileError {
    /// The file.
    pub path: PathBuf,
    /// The cause, and the remedy if there is a usual one.
    pub reason: String,
}

impl FileError {
    /// An error about the file at `path`.
    pub fn new(path: &Path, reason: impl ToString) -> FileError {
        FileError {
            path: path.to_owned(),
            reason: reason.to_string(),
        }
    }
}

/// Converts an error to the variant from which rustls chooses the matching TLS alert.
pub(crate) fn from_webpki(error: webpki::Error) -> CertificateError {
    use webpki::Error as E;
    match error {
        E::UnknownIssuer => CertificateError::UnknownIssuer,
        E::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        E::CertExpired { .. } | E::InvalidCertValidity => CertificateError::Expired,
        E::CertNotValidYet { .. } => CertificateError::NotValidYet,
        E::CertRevoked => CertificateError::Revoked,
        E::UnknownRevocationStatus => CertificateError::UnknownRevocationStatus,
        E::CrlExpired { .. } => CertificateError::ExpiredRevocationList,
        E::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        E::CertNotValidForName(names) => CertificateError::NotValidForNameContext {
            expected: names.expected,
            presented: names.presented,
        },
        other => CertificateError::Other(OtherError(Arc::new(other))),
    }
}

/// Completes a sentence whose subject is the certificate.
pub(crate) fn describe(error: &CertificateError) -> String {
    use CertificateError as E;
    match error {
        E::UnknownIssuer => "is not signed by a trusted CA, or its chain is incomplete".into(),
        E::BadSignature => {
            "has an invalid signature: it is from another CA with the same name, or \
                            an RSA key has fewer than 2048 bits"
                .into()
        }
        E::Expired => "has expired, or an intermediate or CA certificate has".into(),
        E::NotValidYet => "is not valid yet".into(),
        E::Revoked => "is revoked".into(),
        E::UnknownRevocationStatus => "has an issuer whose revocation list is missing".into(),
        E::ExpiredRevocationList => "has an issuer whose revocation list has expired".into(),
        E::InvalidPurpose => {
            format!("lacks serverAuth or clientAuth in its extendedKeyUsage. {REISSUE}")
        }
        E::NotValidForNameContext { expected, .. } => {
            format!("is not valid for the name {}. {REISSUE}", expected.to_str())
        }
        E::Other(OtherError(other)) => describe_other(other.as_ref()),
        other => format!("is not accepted ({other}). {REISSUE}"),
    }
}

fn describe_other(error: &(dyn std::error::Error + 'static)) -> String {
    use webpki::Error as E;
    match error.downcast_ref() {
        Some(E::CaUsedAsEndEntity) => format!(
            "is self-signed or belongs to a CA, and is not itself in the CA file. {REISSUE}"
        ),
        Some(E::UnsupportedCertVersion | E::EndEntityUsedAsCa) => {
            "has an intermediate certificate that is not marked as a CA; version 1 cannot be. \
             Reissue that one with `openssl x509 -req -in intermediate.csr -CA ca.pem -CAkey ca.key \
             -extfile <(echo basicConstraints=critical,CA:TRUE)`"
                .into()
        }
        Some(
            E::UnsupportedSignatureAlgorithmContext(_)
            | E::UnsupportedSignatureAlgorithmForPublicKeyContext(_),
        ) => format!("is signed with an unsupported algorithm, such as SHA-1 or Ed448. {REISSUE}"),
        Some(E::InvalidCrlSignatureForPublicKey | E::IssuerNotCrlSigner) => {
            "has an issuer whose revocation list is not validly signed".into()
        }
        Some(E::NameConstraintViolation) => "has a name that its CA may not certify".into(),
        _ => format!("is not accepted ({error}). {REISSUE}"),
    }
}

/// If a handshake failed because this side rejected the peer's certificate, returns the reason. It
/// completes a sentence whose subject is the certificate.
pub fn rejection(error: &io::Error) -> Option<String> {
    match error.get_ref()?.downcast_ref()? {
        rustls::Error::InvalidCertificate(error) => Some(describe(error)),
        _ => None,
    }
}

/// Rewords a handshake error that is a [`rejection`], and returns any other unchanged.
pub fn explained(error: io::Error) -> io::Error {
    match rejection(&error) {
        Some(why) => io::Error::new(error.kind(), format!("the peer's certificate {why}")),
        None => error,
    }
}
