//! Whether a certificate of the CA file may end a path. webpki trusts each of them without looking
//! at its dates or at its issuer's revocation list.

use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::X509Certificate;

use crate::algorithm::Signed;
use crate::expiry;
use crate::revocation::{Applies, List};

/// A revocation reaches this many levels of CAs. Real chains have at most five.
const LEVELS_MAX: usize = 16;

/// The dates and the revocation of a CA.
#[derive(Debug)]
pub(crate) struct Standing {
    start_s: i64,
    end_s: i64,
    is_revoked: bool,
}

impl Standing {
    /// The standing of each of `authorities`. A CA is revoked if the newest of its issuer's `lists`
    /// names it, or if all certificates of its issuer are revoked.
    pub(crate) fn of_all(authorities: &[&CertificateDer<'_>], lists: &[List]) -> Vec<Standing> {
        let all = Vec::from_iter(authorities.iter().map(|der| expiry::parse(der)));
        let is_listed = |(der, ca): (&&CertificateDer<'_>, &Option<X509Certificate<'_>>)| {
            let ranked = lists.iter().map(|list| (list.applies_to(der, None), list));
            let list = ranked.min_by_key(|(applies, _)| *applies);
            let list = list.filter(|(applies, _)| *applies != Applies::No);
            ca.as_ref().zip(list).is_some_and(|(ca, (_, list))| {
                // A root's serial number may equal that of a certificate that it has issued.
                ca.issuer().as_raw() != ca.subject().as_raw()
                    && matches!(list.parsed.find_serial(ca.raw_serial()), Ok(Some(_)))
            })
        };
        let mut revoked = Vec::from_iter(authorities.iter().zip(&all).map(is_listed));
        if revoked.contains(&true) {
            let issuers = Vec::from_iter(authorities.iter().map(|der| issuers_of(der, &all)));
            for _ in 0..LEVELS_MAX {
                revoked = with_next_level(&issuers, &revoked);
            }
        }
        let standing = |(ca, is_revoked): (&Option<X509Certificate<'_>>, bool)| {
            let validity = ca.as_ref().map(|ca| ca.validity());
            Standing {
                start_s: validity.map_or(i64::MIN, |it| it.not_before.timestamp()),
                end_s: validity.map_or(i64::MAX, |it| it.not_after.timestamp()),
                is_revoked,
            }
        };
        all.iter().zip(revoked).map(standing).collect()
    }

    /// Fails as webpki does for an intermediate certificate.
    pub(crate) fn check(&self, time: UnixTime) -> Result<(), webpki::Error> {
        let at = |s: i64| UnixTime::since_unix_epoch(Duration::from_secs(s.max(0).cast_unsigned()));
        let now_s = time.as_secs().cast_signed();
        if self.is_revoked {
            Err(webpki::Error::CertRevoked)
        } else if now_s > self.end_s {
            let not_after = at(self.end_s);
            Err(webpki::Error::CertExpired { time, not_after })
        } else if now_s < self.start_s {
            let not_before = at(self.start_s);
            Err(webpki::Error::CertNotValidYet { time, not_before })
        } else {
            Ok(())
        }
    }
}

/// The positions in `all` of the certificates of the key that has signed `der`. If the signature's
/// algorithm cannot be verified, the issuer's name decides.
fn issuers_of(der: &[u8], all: &[Option<X509Certificate<'_>>]) -> Vec<usize> {
    let Some((ca, signed)) = expiry::parse(der).zip(Signed::parse(der)) else {
        return Vec::new();
    };
    let is_issuer = |other: &X509Certificate<'_>| {
        other.subject().as_raw() == ca.issuer().as_raw()
            && (!signed.is_supported() || signed.is_by(other))
    };
    let positions = 0..all.len();
    Vec::from_iter(positions.filter(|at| all[*at].as_ref().is_some_and(is_issuer)))
}

/// `revoked`, and the CAs whose `issuers` are all revoked.
fn with_next_level(issuers: &[Vec<usize>], revoked: &[bool]) -> Vec<bool> {
    let next = |(issuers, is_revoked): (&Vec<usize>, &bool)| {
        *is_revoked || issuers.iter().map(|at| revoked[*at]).min() == Some(true)
    };
    issuers.iter().zip(revoked).map(next).collect()
}
