//! When certificate files expire. Times are seconds since 1970.

use std::collections::BTreeMap;
use std::path::Path;

use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::{ASN1Time, FromDer, X509Certificate};

use crate::pem;

/// A CA file with more subjects is a public bundle, in which some CA is always about to expire.
const PRIVATE_CAS_MAX: usize = 20;

pub(crate) fn now_s() -> i64 {
    UnixTime::now().as_secs().cast_signed()
}

pub(crate) fn date(seconds: i64) -> String {
    ASN1Time::from_timestamp(seconds).map_or_else(|_| seconds.to_string(), |at| at.to_string())
}

pub(crate) fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    Some(X509Certificate::from_der(der).ok()?.1)
}

pub(crate) fn of_chain(chain: &[CertificateDer<'_>]) -> Option<i64> {
    let end = |der: &CertificateDer<'_>| Some(parse(der)?.validity().not_after.timestamp());
    chain.iter().map(end).min()?
}

pub(crate) fn of_authorities(all: &[CertificateDer<'_>]) -> Option<i64> {
    let mut ends = BTreeMap::new();
    for certificate in all.iter().filter_map(|der| parse(der)) {
        let end = certificate.validity().not_after.timestamp();
        let subject = certificate.subject().as_raw().to_vec();
        let latest = ends.entry(subject).or_insert(end);
        *latest = end.max(*latest);
    }
    if ends.len() > PRIVATE_CAS_MAX {
        ends.into_values().max()
    } else {
        ends.into_values().min()
    }
}

/// When the first certificate of a chain expires; `None` if the file cannot be used. Blocks.
pub fn chain_file_expiry(path: &Path) -> Option<i64> {
    of_chain(&pem::certificates(path).ok()?)
}

/// When the first CA of a file expires that has no successor of the same name there. For a public
/// bundle, when the last one does. `None` if the file cannot be used. Blocks.
pub fn ca_file_expiry(path: &Path) -> Option<i64> {
    of_authorities(&pem::certificates(path).ok()?)
}
