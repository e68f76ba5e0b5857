//! Whether a certificate of the CA file may end a path. webpki trusts each of them without looking
//! at its dates or at its issuer's revocation list.

use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::X509Certificate;

use crate::expiry;
use crate::revocation::List;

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
        let is_listed = |ca: &X509Certificate<'_>| {
            let list = lists.iter().find(|it| it.issuer == ca.issuer().as_raw());
            // A root's serial number may equal that of a certificate that it has issued.
            ca.issuer().as_raw() != ca.subject().as_raw()
                && list
                    .is_some_and(|it| matches!(it.parsed.find_serial(ca.raw_serial()), Ok(Some(_))))
        };
        let mut revoked = Vec::from_iter(all.iter().map(|ca| ca.as_ref().is_some_and(is_listed)));
        if revoked.contains(&true) {
            for _ in 0..LEVELS_MAX {
                revoked = with_next_level(&all, &revoked);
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

/// `revoked`, and the CAs whose issuer has only revoked certificates.
fn with_next_level(all: &[Option<X509Certificate<'_>>], revoked: &[bool]) -> Vec<bool> {
    let known = || all.iter().zip(revoked.iter().copied());
    let has_revoked_issuer = |ca: &X509Certificate<'_>| {
        let is_issuer = |it: &X509Certificate<'_>| it.subject().as_raw() == ca.issuer().as_raw();
        let issuers = known().filter(|(it, _)| it.as_ref().is_some_and(is_issuer));
        issuers.map(|(_, is_revoked)| is_revoked).min() == Some(true)
    };
    known()
        .map(|(ca, is_revoked)| is_revoked || ca.as_ref().is_some_and(has_revoked_issuer))
        .collect()
}
