//! Builds the chain that an endpoint sends, from its certificate file and its CA file.
//!
//! As in Erlang, the CA file supplies the issuers that the certificate file lacks. Nothing here
//! decides whom an endpoint trusts: a wrong chain only fails at the peer.

use std::cmp::Reverse;
use std::path::Path;

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{ParsedExtension, X509Certificate, X509Extension, X509Name};

use crate::algorithm::Signed;
use crate::{FileError, expiry, pem};

/// The search for issuers ends at this many certificates. Real chains have at most five.
pub(crate) const CHAIN_LENGTH_MAX: usize = 16;

/// A certificate that may be part of a chain.
struct Candidate<'a> {
    der: &'a CertificateDer<'static>,
    parsed: X509Certificate<'a>,
    is_from_ca_file: bool,
}

impl Candidate<'_> {
    fn end_s(&self) -> i64 {
        self.parsed.validity().not_after.timestamp()
    }

    fn has_expired(&self) -> bool {
        self.end_s() < expiry::now_s()
    }

    fn is_valid(&self) -> bool {
        !self.has_expired() && self.parsed.validity().not_before.timestamp() <= expiry::now_s()
    }

    fn key_id(&self) -> Option<&[u8]> {
        let mut extensions = self.parsed.iter_extensions();
        extensions.find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
            _ => None,
        })
    }

    fn issuer_key_id(&self) -> Option<&[u8]> {
        issuer_key_id(self.parsed.extensions())
    }

    fn is_root(&self) -> bool {
        let has_other_key = self.issuer_key_id().zip(self.key_id());
        is_same_name(self.parsed.subject(), self.parsed.issuer())
            && has_other_key.is_none_or(|(issuer, own)| issuer == own)
    }

    /// Whether it says where to download its issuer, as the certificates of intermediate CAs do.
    fn has_issuer_address(&self) -> bool {
        self.parsed.iter_extensions().any(|extension| {
            matches!(
                extension.parsed_extension(),
                ParsedExtension::AuthorityInfoAccess(_)
            )
        })
    }

    /// The name is not enough, because a CA often keeps its name when it gets a new key.
    fn has_issued(&self, other: &Candidate<'_>) -> bool {
        is_same_name(self.parsed.subject(), other.parsed.issuer())
            && (self.key_id().is_some() && self.key_id() == other.issuer_key_id()
                || Signed::parse(other.der).is_some_and(|signed| signed.is_by(&self.parsed)))
    }
}

/// The identifier of the key that has signed a certificate or a revocation list.
pub(crate) fn issuer_key_id<'a>(extensions: &'a [X509Extension<'_>]) -> Option<&'a [u8]> {
    let mut extensions = extensions.iter();
    extensions.find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => Some(id.key_identifier.as_ref()?.0),
        _ => None,
    })
}

/// Names are equal whatever the case and the ASN.1 type of their strings (RFC 5280, 7.1).
fn is_same_name(a: &X509Name<'_>, b: &X509Name<'_>) -> bool {
    a.as_raw() == b.as_raw() || a.to_string().eq_ignore_ascii_case(&b.to_string())
}

/// The distinct certificates of both files. Expired ones of the CA file are left out.
fn candidates<'a>(
    own: &'a [CertificateDer<'static>],
    authorities: &'a [CertificateDer<'static>],
) -> Vec<Candidate<'a>> {
    let mut seen = std::collections::BTreeSet::<&[u8]>::new();
    let all = own.iter().map(|der| (der, false));
    let all = all.chain(authorities.iter().map(|der| (der, true)));
    all.filter(|&(der, _)| seen.insert(der.as_ref()))
        .filter_map(|(der, is_from_ca_file)| {
            let parsed = expiry::parse(der)?;
            Some(Candidate {
                der,
                parsed,
                is_from_ca_file,
            })
        })
        .filter(|candidate| !(candidate.is_from_ca_file && candidate.has_expired()))
        .collect()
}

/// `leaf` and its issuers, nearest first, up to the roots. A cross-signed CA has several
/// certificates, and all are included because each leads to another root.
fn ancestry<'c, 'a>(leaf: &'c Candidate<'a>, all: &'c [Candidate<'a>]) -> Vec<&'c Candidate<'a>> {
    let mut chain = vec![leaf];
    let mut position = 0;
    while let Some(&subject) = chain
        .get(position)
        .filter(|_| chain.len() < CHAIN_LENGTH_MAX)
    {
        position += 1;
        if subject.is_root() {
            continue;
        }
        let mut issuers: Vec<_> = all.iter().filter(|ca| ca.has_issued(subject)).collect();
        if issuers
            .iter()
            .any(|ca| ca.is_valid() && !ca.is_from_ca_file)
        {
            issuers.retain(|ca| !ca.is_from_ca_file);
        }
        // Some peers try only the first issuer.
        issuers.sort_by_key(|ca| {
            (
                !ca.is_valid(),
                ca.is_from_ca_file.then(|| Reverse(ca.end_s())),
            )
        });
        issuers.retain(|ca| !chain.iter().any(|known| known.der == ca.der));
        chain.extend(issuers.into_iter().take(CHAIN_LENGTH_MAX - chain.len()));
    }
    chain
}

/// The certificates to send for `leaf`, which is one of `own`: its ancestry without the roots of
/// the CA file, and then the rest of `own`. An expired certificate is left out if either file has
/// a valid one of that name.
pub(crate) fn build(
    leaf: &CertificateDer<'static>,
    own: &[CertificateDer<'static>],
    authorities: &[CertificateDer<'static>],
) -> Vec<CertificateDer<'static>> {
    let all = candidates(own, authorities);
    let first = all.iter().find(|candidate| candidate.der == leaf);
    let mut ordered = first.map(|leaf| ancestry(leaf, &all)).unwrap_or_default();
    ordered.retain(|ca| !(ca.is_from_ca_file && ca.is_root()));
    ordered.extend(all.iter().filter(|candidate| !candidate.is_from_ca_file));
    let is_replaced = |old: &Candidate<'_>| {
        let name = old.parsed.subject();
        let mut valid = all.iter().filter(|new| new.is_valid());
        old.has_expired() && valid.any(|new| is_same_name(new.parsed.subject(), name))
    };
    let mut chain = vec![leaf.clone()];
    for candidate in ordered {
        if !is_replaced(candidate) && !chain.contains(candidate.der) {
            chain.push(candidate.der.clone());
        }
    }
    chain
}

/// Why peers that trust only a root may be unable to verify the certificate in the file
/// `certificate`. `ca` is the endpoint's CA file, and `public` the system's bundle. Blocks.
///
/// A root need not be in any file. A chain therefore counts as incomplete only if it has no issuer
/// at all, or if the CA file has roots and the chain reaches neither those nor a public one. Without
/// a CA file, a single certificate that has no address of its issuer is taken for a private root's.
pub fn chain_gap(
    certificate: &Path,
    ca: Option<&Path>,
    public: Option<&Path>,
) -> Option<FileError> {
    let read = |path: Option<&Path>| pem::certificates(path?).ok();
    let own = read(Some(certificate))?;
    let authorities = read(ca).unwrap_or_default();
    let all = candidates(&own, &authorities);
    let is_issuer = |ca: &Candidate<'_>| {
        let mut others = all.iter().filter(|other| other.der != ca.der);
        others.any(|other| !other.is_from_ca_file && ca.has_issued(other))
    };
    let mut leaves = all
        .iter()
        .filter(|leaf| !leaf.is_from_ca_file && !is_issuer(leaf));
    let leaf = leaves
        .clone()
        .find(|leaf| !leaf.parsed.is_ca())
        .or_else(|| leaves.next())?;
    let mut chain = ancestry(leaf, &all);
    chain.retain(|link| link.der == leaf.der || !link.has_expired());
    let last = chain.last()?;
    let has_roots = all.iter().any(|ca| ca.is_from_ca_file && ca.is_root());
    let public = read(public).unwrap_or_default();
    let mut public = candidates(&[], &public).into_iter();
    if chain.iter().any(|link| link.is_root())
        || chain.len() > 1 && !has_roots
        || ca.is_none() && !leaf.has_issuer_address()
        || public.any(|root| chain.iter().any(|link| root.has_issued(link)))
    {
        return None;
    }
    let reason = format!(
        "the certificate chain is incomplete: neither this file nor `cacertfile` has a valid \
         certificate of the issuer `{}`. Peers that lack it cannot verify the chain. Append it to \
         this file",
        last.parsed.issuer().to_string().escape_debug()
    );
    Some(FileError::new(certificate, reason))
}
