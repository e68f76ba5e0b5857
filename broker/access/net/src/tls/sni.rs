//! Chooses a listener's certificate by the name that a client asks for (RFC 6066, section 3).
//!
//! rustls has a resolver for this, but it knows no wildcards.

use std::sync::Arc;

use leveret_config::TlsConfig;
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{GeneralName, parse_x509_certificate};

use super::files::{self, Acceptor, TlsError};

/// The DNS names of the first certificate of `chain`, in lower case.
pub(super) fn names(chain: &[CertificateDer<'_>]) -> Vec<String> {
    let leaf = chain
        .first()
        .and_then(|der| parse_x509_certificate(der).ok());
    let extension = leaf
        .as_ref()
        .and_then(|(_, leaf)| leaf.subject_alternative_name().ok()?);
    let all = extension.iter().flat_map(|it| &it.value.general_names);
    all.filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        _ => None,
    })
    .collect()
}

/// Like [`files::load`], for a certificate that is not the default one.
pub(super) fn load(config: &TlsConfig) -> Result<Acceptor, TlsError> {
    let acceptor = files::load(config)?;
    if acceptor.names.is_empty() {
        return Err(TlsError::File {
            path: config.cert_file.clone().unwrap_or_default(),
            reason:
                "the certificate has no DNS name, so no client can ask for it. Reissue it with \
                     a subject alternative name"
                    .to_owned(),
        });
    }
    Ok(acceptor)
}

/// The first of `all` that has `name`, or else the first with a wildcard for its first label.
pub(super) fn choose(
    all: impl Iterator<Item = Arc<Acceptor>>,
    name: &str,
) -> Option<Arc<Acceptor>> {
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    let wildcard = name.split_once('.').map(|(_, rest)| format!("*.{rest}"));
    let mut by_wildcard = None;
    for acceptor in all {
        if acceptor.names.contains(&name) {
            return Some(acceptor);
        }
        if wildcard
            .as_ref()
            .is_some_and(|it| acceptor.names.contains(it))
        {
            by_wildcard.get_or_insert(acceptor);
        }
    }
    by_wildcard
}
