//! Lets rustls-webpki verify certificates and revocation lists in forms that its parser refuses.
//!
//! A *view* is the same statement in the modern form: version 3 instead of 1, and a server's common
//! name repeated as its `subjectAltName`. webpki validates the view, so dates, path, purpose, name
//! constraints and revocation all apply. The issuer signed the original bytes, and so
//! [`OverOriginal`] has the signature checked over those.
//!
//! This is sound because a view is computed from the signed bytes alone and grants nothing that
//! they do not. An intermediate certificate never gets a view, so version 1 cannot act as a CA.

use std::net::IpAddr;

use pkcs8::der::asn1::{Any, ObjectIdentifier};
use pkcs8::der::{Decode, Encode, Tag, TagNumber, Tagged};
use rustls::pki_types::{
    AlgorithmIdentifier, DnsName, InvalidSignature, SignatureVerificationAlgorithm,
};
use x509_parser::prelude::{FromDer, X509Name};

const SUBJECT_ALT_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.17");
const BASIC_CONSTRAINTS: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.19");
const CRL_NUMBER: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.29.20");

// DER tags and positions from RFC 5280, sections 4.1, 4.2.1.6 and 5.1.
const VERSION_TAG: Tag = context_tag(0, true);
const EXTENSIONS_TAG: Tag = context_tag(3, true);
const CRL_EXTENSIONS_TAG: Tag = context_tag(0, true);
const DNS_NAME_TAG: Tag = context_tag(2, false);
const IP_ADDRESS_TAG: Tag = context_tag(7, false);
const VERSION_1_FIELDS: usize = 6;
const SUBJECT_POSITION: usize = 5;

/// A certificate or a revocation list in the form that webpki parses.
#[derive(Debug)]
pub(crate) struct View {
    pub der: Vec<u8>,
    /// The to-be-signed part of `der`.
    shown: Vec<u8>,
    /// The to-be-signed part of the original.
    signed: Vec<u8>,
}

/// The changes, besides the version, in the view of a peer's own certificate.
#[derive(Clone, Copy, Default)]
pub(crate) struct Leaf {
    /// Without a `subjectAltName`, the common names are the host names (RFC 6125, 6.4.4).
    pub is_server: bool,
    /// The certificate is itself in the CA file, so it may be marked as a CA. `openssl req -x509`
    /// marks every self-signed certificate.
    pub is_trusted: bool,
}

impl View {
    /// Returns `None` if the certificate needs no view or is malformed.
    pub(crate) fn of_leaf(der: &[u8], leaf: Leaf) -> Option<View> {
        View::edited(der, |fields| {
            if fields.len() == VERSION_1_FIELDS && fields.first()?.tag() == Tag::Integer {
                fields.insert(0, tagged(VERSION_TAG, &2u8.to_der().ok()?)?);
            }
            let mut extensions = match fields.pop_if(|last| last.tag() == EXTENSIONS_TAG) {
                Some(field) => Vec::<Vec<Any>>::from_der(field.value()).ok()?,
                None => Vec::new(),
            };
            extensions.retain(|it| !(leaf.is_trusted && has_id(it, BASIC_CONSTRAINTS)));
            if leaf.is_server && !extensions.iter().any(|it| has_id(it, SUBJECT_ALT_NAME)) {
                let names = host_names(fields.get(SUBJECT_POSITION)?)?;
                if !names.is_empty() {
                    extensions.push(extension(SUBJECT_ALT_NAME, &names)?);
                }
            }
            if !extensions.is_empty() {
                fields.push(tagged(EXTENSIONS_TAG, &extensions.to_der().ok()?)?);
            }
            Some(())
        })
    }

    /// Gives a list the version and the extension that `openssl ca -gencrl` omits when it has no
    /// `crlnumber` file. Returns `None` if the list needs no view or is malformed.
    pub(crate) fn of_revocation_list(der: &[u8]) -> Option<View> {
        View::edited(der, |fields| {
            if fields.first()?.tag() != Tag::Integer {
                fields.insert(0, Any::encode_from(&1u8).ok()?);
            }
            if fields.last()?.tag() != CRL_EXTENSIONS_TAG {
                let extensions = vec![extension(CRL_NUMBER, &1u8)?];
                fields.push(tagged(CRL_EXTENSIONS_TAG, &extensions.to_der().ok()?)?);
            }
            Some(())
        })
    }

    fn edited(der: &[u8], edit: impl FnOnce(&mut Vec<Any>) -> Option<()>) -> Option<View> {
        let mut parts = Vec::<Any>::from_der(der).ok()?;
        let first = parts.first_mut()?;
        let signed = first.to_der().ok()?;
        let mut fields = Vec::<Any>::from_der(&signed).ok()?;
        edit(&mut fields)?;
        let shown = fields.to_der().ok().filter(|shown| *shown != signed)?;
        *first = Any::from_der(&shown).ok()?;
        let der = parts.to_der().ok()?;
        Some(View { der, shown, signed })
    }
}

/// The tag `[number]`. It is `constructed` if its value is DER itself.
pub(crate) const fn context_tag(number: u32, constructed: bool) -> Tag {
    let number = TagNumber(number);
    Tag::ContextSpecific {
        constructed,
        number,
    }
}

pub(crate) fn tagged(tag: Tag, value: &[u8]) -> Option<Any> {
    Any::new(tag, value).ok()
}

fn has_id(extension: &[Any], id: ObjectIdentifier) -> bool {
    extension.first().map(Any::value) == Some(id.as_bytes())
}

fn extension(id: ObjectIdentifier, value: &impl Encode) -> Option<Vec<Any>> {
    let value = Any::new(Tag::OctetString, value.to_der().ok()?).ok()?;
    Some(vec![Any::encode_from(&id).ok()?, value])
}

/// The common names that are host names or addresses, each as a `GeneralName`.
fn host_names(subject: &Any) -> Option<Vec<Any>> {
    let subject = subject.to_der().ok()?;
    let (_, subject) = X509Name::from_der(&subject).ok()?;
    let general_name = |name: &str| match name.parse() {
        Ok(IpAddr::V4(ip)) => tagged(IP_ADDRESS_TAG, &ip.octets()),
        Ok(IpAddr::V6(ip)) => tagged(IP_ADDRESS_TAG, &ip.octets()),
        Err(_) => {
            DnsName::try_from(name.strip_prefix("*.").unwrap_or(name)).ok()?;
            tagged(DNS_NAME_TAG, name.as_bytes())
        }
    };
    // The raw bytes also cover `T61String`, which old tools choose for a name with a wildcard.
    let names = subject.iter_common_name();
    let names = names.filter_map(|name| std::str::from_utf8(name.as_slice()).ok());
    Some(names.filter_map(general_name).collect())
}

/// A signature algorithm that verifies the original when it is asked about a view.
#[derive(Debug)]
pub(crate) struct OverOriginal<'a> {
    pub algorithm: &'a dyn SignatureVerificationAlgorithm,
    pub views: &'a [&'a View],
}

impl SignatureVerificationAlgorithm for OverOriginal<'_> {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let view = self.views.iter().find(|view| view.shown == message);
        let signed = view.map_or(message, |view| &view.signed);
        self.algorithm.verify_signature(key, signed, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}
