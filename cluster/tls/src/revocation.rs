//! Loads certificate revocation lists from a CA file, and from further files and directories.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use leveret_bytes::decode_text;
use rustls::CertificateError;
use rustls::pki_types::CertificateDer;
use webpki::{
    CertRevocationList, ExpirationPolicy, OwnedCertRevocationList, RevocationCheckDepth,
    RevocationOptions, RevocationOptionsBuilder, UnknownStatusPolicy,
};
use x509_parser::num_bigint::BigUint;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use crate::algorithm::{Signed, unsupported_signature};
use crate::chain::{CHAIN_LENGTH_MAX, issuer_key_id};
use crate::error::from_webpki;
use crate::pem::Block;
use crate::view::View;
use crate::{FileError, expiry, pem};

/// Most files in a directory of lists.
const FILES_MAX: usize = 1000;

/// Which certificates are looked up in revocation lists: RabbitMQ's `crl_check`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum CrlCheck {
    /// None.
    #[default]
    Off,
    /// Those whose issuer has a list, even an expired one.
    BestEffort,
    /// The peer's own, whose issuer must have a current list.
    Peer,
    /// The whole chain. Every issuer must have a current list.
    Chain,
}

impl CrlCheck {
    /// Interprets the value of a `crl_check` key.
    pub fn from_setting(value: Option<&str>) -> CrlCheck {
        match value {
            None | Some("false") => CrlCheck::Off,
            Some("best_effort") => CrlCheck::BestEffort,
            Some("peer") => CrlCheck::Peer,
            Some(_) => CrlCheck::Chain,
        }
    }

    /// Whether a certificate is refused if its issuer has no list.
    pub(crate) fn needs_lists(self) -> bool {
        matches!(self, CrlCheck::Peer | CrlCheck::Chain)
    }

    pub(crate) fn options<'a>(
        self,
        lists: &'a [&'a CertRevocationList<'a>],
    ) -> Option<RevocationOptions<'a>> {
        let builder = RevocationOptionsBuilder::new(lists).ok()?;
        let strict = builder.with_expiration_policy(ExpirationPolicy::Enforce);
        let builder = match self {
            CrlCheck::Off => return None,
            CrlCheck::BestEffort => builder.with_status_policy(UnknownStatusPolicy::Allow),
            CrlCheck::Peer => strict.with_depth(RevocationCheckDepth::EndEntity),
            CrlCheck::Chain => strict,
        };
        Some(builder.build())
    }
}

/// One revocation list.
#[derive(Debug)]
pub(crate) struct List {
    pub parsed: CertRevocationList<'static>,
    pub view: Option<View>,
    /// The issuer's name in DER.
    issuer: Vec<u8>,
    /// The identifier of the issuer's key, if the list states it.
    key_id: Option<Vec<u8>>,
    signed: Signed,
    /// The certificate in the CA file whose key has signed the list.
    signer: Option<CertificateDer<'static>>,
    path: PathBuf,
    issued_s: i64,
    number: Option<BigUint>,
    expires_s: i64,
}

impl List {
    fn parse(path: &Path, der: &[u8]) -> Result<List, FileError> {
        let wrong = |cause: String| {
            let reason = format!(
                "is not a usable revocation list: it is damaged, or a delta or indirect list \
                 ({cause}). Write a full one with `openssl ca -gencrl`"
            );
            FileError::new(path, reason)
        };
        let view = View::of_revocation_list(der);
        let parsed = OwnedCertRevocationList::from_der(view.as_ref().map_or(der, |it| &it.der));
        let parsed = parsed.map_err(|error| wrong(error.to_string()))?.into();
        let (_, list) =
            CertificateRevocationList::from_der(der).map_err(|error| wrong(error.to_string()))?;
        let signed = Signed::parse(der).ok_or_else(|| wrong("no signature".to_owned()))?;
        if !signed.is_supported() {
            let problem = unsupported_signature(&list.signature_algorithm);
            let reason = format!("the revocation list {problem}");
            return Err(FileError::new(path, reason));
        }
        Ok(List {
            key_id: issuer_key_id(list.extensions()).map(<[u8]>::to_vec),
            signed,
            signer: None,
            parsed,
            view,
            issuer: list.issuer().as_raw().to_vec(),
            path: path.to_owned(),
            issued_s: list.last_update().timestamp(),
            number: list.crl_number().cloned(),
            expires_s: list.next_update().map_or(i64::MAX, |at| at.timestamp()),
        })
    }

    fn is_signed_by(&self, ca: &X509Certificate<'_>) -> bool {
        ca.subject().as_raw() == self.issuer && self.signed.is_by(ca)
    }

    /// Whether the list applies to `certificate`, which is so if one key has signed both. A CA
    /// often keeps its name when it gets a new key. `presented` is a peer's certificate of the
    /// list's key.
    pub(crate) fn applies_to(
        &self,
        certificate: &[u8],
        presented: Option<&X509Certificate<'_>>,
    ) -> Applies {
        let parsed = expiry::parse(certificate);
        let parsed = parsed.filter(|parsed| parsed.issuer().as_raw() == self.issuer);
        let Some((parsed, signed)) = parsed.zip(Signed::parse(certificate)) else {
            return Applies::No;
        };
        let trusted = self.signer.as_ref().and_then(|der| expiry::parse(der));
        let key_ids = issuer_key_id(parsed.extensions()).zip(self.key_id.as_deref());
        match trusted.as_ref().or(presented) {
            Some(signer) if signed.is_by(signer) => Applies::Yes,
            // The signature of a trusted CA may have an algorithm that cannot be verified.
            Some(_) if signed.is_supported() => Applies::No,
            _ if key_ids.is_some_and(|(own, listed)| own != listed) => Applies::No,
            _ => Applies::Perhaps,
        }
    }
}

/// Whether a list applies to a certificate. The surest answer sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Applies {
    Yes,
    /// The names are equal, and the list's key is unknown. It may be damaged or forged.
    Perhaps,
    No,
}

/// The lists that may apply to a peer's certificates. webpki consults only the first list with an
/// issuer's name, and refuses the peer if that list's signature is wrong.
pub(crate) fn for_chain<'a>(
    lists: &'a [List],
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
) -> Result<Vec<&'a CertRevocationList<'static>>, CertificateError> {
    if lists.is_empty() {
        return Ok(Vec::new());
    }
    if intermediates.len() > CHAIN_LENGTH_MAX {
        return Err(from_webpki(webpki::Error::MaximumPathDepthExceeded));
    }
    let others = Vec::from_iter(intermediates.iter().filter_map(|der| expiry::parse(der)));
    let rank = |list: &'a List| {
        let is_signer =
            |other: &&X509Certificate<'_>| list.signer.is_none() && list.is_signed_by(other);
        let presented = others.iter().find(is_signer);
        let chain = std::iter::once(leaf.as_ref()).chain(intermediates.iter().map(AsRef::as_ref));
        let answers = chain
            .map(|der| list.applies_to(der, presented))
            .zip(0usize..);
        let best = answers
            .min()
            .filter(|(applies, _)| *applies != Applies::No)?;
        Some((best, &list.parsed))
    };
    let mut ranked = Vec::from_iter(lists.iter().filter_map(rank));
    // The sort is stable, so the newest list of a key stays first.
    ranked.sort_by_key(|(rank, _)| *rank);
    Ok(ranked.into_iter().map(|(_, list)| list).collect())
}

/// The path itself, or the files in it if it is a directory. Hidden files are skipped.
pub(crate) fn files_at(path: &Path) -> Result<Vec<PathBuf>, FileError> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = Vec::new();
    for entry in path.read_dir().map_err(|e| FileError::new(path, e))? {
        let entry = entry.map_err(|error| FileError::new(path, error))?;
        if !entry.file_name().as_encoded_bytes().starts_with(b".") && entry.path().is_file() {
            files.push(entry.path());
        }
        if files.len() > FILES_MAX {
            let reason = format!("has more than {FILES_MAX} files");
            return Err(FileError::new(path, reason));
        }
    }
    files.sort();
    Ok(files)
}

fn lists_in(path: &Path, blocks: &[Block]) -> Result<Vec<List>, FileError> {
    let lists = blocks.iter().filter(|block| block.label == "X509 CRL");
    lists.map(|block| List::parse(path, &block.der)).collect()
}

/// Whether a file is named as a list: `NAME.crl`, or `HASH.r0` as `openssl rehash` names it.
fn is_named_as_list(path: &Path) -> bool {
    let end = path.extension().unwrap_or_default().to_string_lossy();
    end == "crl"
        || end
            .strip_prefix('r')
            .is_some_and(|n| n.parse::<u8>().is_ok())
}

/// Loads the lists of a file in PEM or DER. Unless `is_source`, the file is one of a directory,
/// which may hold other files too. A damaged list must not pass for one of those.
fn load_file(path: &Path, is_source: bool) -> Result<Vec<List>, FileError> {
    const LABEL: &[u8] = b"BEGIN X509 CRL";
    let bytes = pem::read(path)?;
    if CertificateRevocationList::from_der(&bytes).is_ok() {
        return Ok(vec![List::parse(path, &bytes)?]);
    }
    let must_be_list = is_source || is_named_as_list(path);
    let text = match decode_text(&bytes) {
        Ok(text) => text,
        Err(error) => {
            let is_pem = path.extension().is_some_and(|end| end == "pem")
                || bytes.windows(LABEL.len()).any(|part| part == LABEL);
            if !must_be_list && !is_pem {
                return Ok(Vec::new());
            }
            let reason = format!("is not a usable revocation list in DER, and {error}");
            return Err(FileError::new(path, reason));
        }
    };
    let found = lists_in(path, &pem::blocks(path, &text)?)?;
    if found.is_empty() && must_be_list {
        return Ok(vec![List::parse(path, &bytes)?]);
    }
    Ok(found)
}

/// Loads the lists, newest first, because webpki consults the first one of an issuer.
pub(crate) fn load(
    check: CrlCheck,
    (ca_file, ca_blocks): (&Path, &[Block]),
    authorities: &[CertificateDer<'static>],
    sources: &[PathBuf],
) -> Result<Vec<List>, FileError> {
    if check == CrlCheck::Off {
        return Ok(Vec::new());
    }
    let mut lists = lists_in(ca_file, ca_blocks)?;
    for source in sources {
        for path in files_at(source)? {
            lists.extend(load_file(&path, path == *source)?);
        }
    }
    if lists.is_empty() && check.needs_lists() {
        let reason = "has no revocation list, and `crl_check` needs one. Append the output of \
                      `openssl ca -gencrl` to the CA file, or put it into the directory \
                      `ssl_options.crl_sources.1.path`";
        let path = sources.first().map_or(ca_file, PathBuf::as_path);
        return Err(FileError::new(path, reason));
    }
    let parsed = authorities
        .iter()
        .filter_map(|der| Some((der, expiry::parse(der)?)));
    let parsed = Vec::from_iter(parsed);
    for list in &mut lists {
        let signer = parsed.iter().find(|(_, ca)| list.is_signed_by(ca));
        list.signer = signer.map(|&(der, _)| der.clone());
    }
    lists.sort_by(|a, b| (b.issued_s, &b.number).cmp(&(a.issued_s, &a.number)));
    Ok(lists)
}

/// Reports each key's newest list from the last tenth of its validity on. Lists last days or
/// hours, so the period that suits certificates would report them all the time.
pub(crate) fn overdue(lists: &[List]) -> Vec<FileError> {
    let (now_s, mut issuers) = (expiry::now_s(), BTreeSet::new());
    let newest = lists.iter().filter(|list| {
        let key = list.signer.as_deref().or(list.key_id.as_deref());
        issuers.insert((&list.issuer, key))
    });
    let due = newest.filter(|it| it.expires_s - now_s < (it.expires_s - it.issued_s) / 10);
    let report = |list: &List| {
        let reason = format!(
            "the revocation list is valid only until {}. After that its issuer's certificates are \
             refused, unless `crl_check` is `best_effort`",
            expiry::date(list.expires_s)
        );
        FileError::new(&list.path, reason)
    };
    due.map(report).collect()
}
