//! The signature algorithms and keys that can be verified, and the names of those that cannot.

use std::path::Path;
use std::sync::LazyLock;

use pkcs8::der::asn1::Any;
use pkcs8::der::{Decode, Encode};
use rustls::SignatureScheme;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm, alg_id,
};
use x509_parser::der_parser::oid::Oid;
use x509_parser::objects::{oid_registry, oid2sn};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo, X509Certificate};
use x509_parser::signature_algorithm::RsaSsaPssParams;

use crate::error::REISSUE;
use crate::{FileError, expiry};

/// The sizes of the RSA keys that aws-lc-rs takes.
const RSA_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;
pub(crate) const SUPPORTED_KEYS: &str = "RSA of 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519";

const RSA: &str = "1.2.840.113549.1.1.1";
const RSA_PSS: &str = "1.2.840.113549.1.1.10";
const ELLIPTIC_CURVE: &str = "1.2.840.10045.2.1";
/// The identifier of an RSA-PSS key that has no parameters, in DER.
pub(crate) const ANY_PSS: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0a";

/// The signatures that the roots of public bundles still have.
const LEGACY_SIGNATURES: [(&str, &str); 5] = [
    ("1.2.840.113549.1.1.2", "RSA with MD2"),
    ("1.2.840.113549.1.1.4", "RSA with MD5"),
    ("1.2.840.113549.1.1.5", "RSA with SHA-1"),
    ("1.3.14.3.2.29", "RSA with SHA-1"),
    ("1.2.840.10045.4.1", "ECDSA with SHA-1"),
];

/// Further names that x509-parser's registry lacks, or spells unusually.
const NAMES: [(&str, &str); 22] = [
    (RSA, "RSA"),
    ("1.2.840.113549.1.1.14", "RSA with SHA-224"),
    ("1.2.840.10045.4.3.1", "ECDSA with SHA-224"),
    ("1.2.840.10040.4.1", "DSA"),
    ("2.16.840.1.101.3.4.3.2", "DSA with SHA-256"),
    ("2.16.840.1.101.3.4.3.10", "ECDSA with SHA3-256"),
    ("2.16.840.1.101.3.4.3.11", "ECDSA with SHA3-384"),
    ("2.16.840.1.101.3.4.3.12", "ECDSA with SHA3-512"),
    ("2.16.840.1.101.3.4.3.14", "RSA with SHA3-256"),
    ("2.16.840.1.101.3.4.3.15", "RSA with SHA3-384"),
    ("2.16.840.1.101.3.4.3.16", "RSA with SHA3-512"),
    ("1.3.101.113", "Ed448"),
    ("1.2.840.10045.3.1.1", "P-192"),
    ("1.3.132.0.33", "P-224"),
    ("1.3.132.0.10", "secp256k1"),
    ("1.3.36.3.3.2.8.1.1.7", "brainpoolP256r1"),
    ("1.3.36.3.3.2.8.1.1.11", "brainpoolP384r1"),
    ("1.3.36.3.3.2.8.1.1.13", "brainpoolP512r1"),
    ("1.3.14.3.2.26", "SHA-1"),
    ("2.16.840.1.101.3.4.2.1", "SHA-256"),
    ("2.16.840.1.101.3.4.2.2", "SHA-384"),
    ("2.16.840.1.101.3.4.2.3", "SHA-512"),
];

type Algorithm = &'static dyn SignatureVerificationAlgorithm;

/// The provider's algorithms, and RSA-PSS for keys that are marked as RSA-PSS.
pub(crate) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    let provided = crate::provider().signature_verification_algorithms;
    let mut all = provided.all.to_vec();
    let mut mapping = provided.mapping.to_vec();
    for (scheme, signature) in PSS_SCHEMES {
        let mut algorithms = provided.all.iter();
        if let Some(&algorithm) = algorithms.find(|one| one.signature_alg_id() == signature) {
            let key = AlgorithmIdentifier::from_slice(ANY_PSS);
            let unrestricted: Algorithm = Box::leak(Box::new(ForPssKey { algorithm, key }));
            let key = signature;
            let restricted: Algorithm = Box::leak(Box::new(ForPssKey { algorithm, key }));
            all.extend([unrestricted, restricted]);
            mapping.push((scheme, vec![unrestricted, restricted].leak()));
        }
    }
    WebPkiSupportedAlgorithms {
        all: all.leak(),
        mapping: mapping.leak(),
    }
});

/// The schemes `rsa_pss_pss_*` of RFC 8446, which rustls does not name.
pub(crate) const PSS_SCHEMES: [(SignatureScheme, AlgorithmIdentifier); 3] = [
    (SignatureScheme::Unknown(0x0809), alg_id::RSA_PSS_SHA256),
    (SignatureScheme::Unknown(0x080a), alg_id::RSA_PSS_SHA384),
    (SignatureScheme::Unknown(0x080b), alg_id::RSA_PSS_SHA512),
];

/// An RSA-PSS algorithm under another identifier of the key. The key's bytes are the same.
#[derive(Debug)]
struct ForPssKey {
    algorithm: Algorithm,
    key: AlgorithmIdentifier,
}

impl SignatureVerificationAlgorithm for ForPssKey {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        self.algorithm.verify_signature(key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.key
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

/// The content of the field at `position` of a DER sequence.
pub(crate) fn field(der: &[u8], position: usize) -> Option<Vec<u8>> {
    let fields = Vec::<Any>::from_der(der).ok()?;
    Some(fields.get(position)?.value().to_vec())
}

/// The signature of a certificate or a revocation list, and the bytes that it covers.
#[derive(Debug)]
pub(crate) struct Signed {
    algorithm: Vec<u8>,
    message: Vec<u8>,
    signature: Vec<u8>,
}

impl Signed {
    pub(crate) fn parse(der: &[u8]) -> Option<Signed> {
        let [message, algorithm, signature] = Vec::<Any>::from_der(der).ok()?.try_into().ok()?;
        Some(Signed {
            algorithm: algorithm.value().to_vec(),
            message: message.to_der().ok()?,
            // The first byte of a bit string counts its unused bits.
            signature: signature.value().get(1..)?.to_vec(),
        })
    }

    fn algorithms(&self) -> impl Iterator<Item = &Algorithm> {
        let all = ALGORITHMS.all.iter();
        all.filter(|one| *one.signature_alg_id() == *self.algorithm)
    }

    pub(crate) fn is_supported(&self) -> bool {
        self.algorithms().next().is_some()
    }

    /// Whether the key of `issuer` has made the signature.
    pub(crate) fn is_by(&self, issuer: &X509Certificate<'_>) -> bool {
        let key = issuer.public_key();
        let kind = field(key.raw, 0).unwrap_or_default();
        let key = &key.subject_public_key.data;
        self.algorithms().any(|one| {
            *one.public_key_alg_id() == *kind
                && one
                    .verify_signature(key, &self.message, &self.signature)
                    .is_ok()
        })
    }
}

fn name_of(oid: &Oid<'_>) -> String {
    let id = oid.to_id_string();
    let mut names = LEGACY_SIGNATURES.iter().chain(&NAMES);
    match names.find(|(known, _)| *known == id) {
        Some((_, name)) => (*name).to_owned(),
        None => oid2sn(oid, oid_registry()).map_or(id, str::to_owned),
    }
}

/// The name of a signature's algorithm.
fn signature_name(algorithm: &x509_parser::x509::AlgorithmIdentifier<'_>) -> String {
    if algorithm.algorithm.to_id_string() != RSA_PSS {
        return name_of(&algorithm.algorithm);
    }
    match algorithm.parameters().map(RsaSsaPssParams::try_from) {
        Some(Ok(parameters)) => format!(
            "RSA-PSS with {} and a salt of {} bytes",
            name_of(parameters.hash_algorithm_oid()),
            parameters.salt_length()
        ),
        _ => "RSA-PSS".to_owned(),
    }
}

/// The bits of an RSA or RSA-PSS key.
fn rsa_bits(key: &SubjectPublicKeyInfo<'_>) -> Option<usize> {
    let id = key.algorithm.algorithm.to_id_string();
    let bytes = (id == RSA || id == RSA_PSS).then_some(&key.subject_public_key.data)?;
    let (_, parsed) = x509_parser::public_key::RSAPublicKey::from_der(bytes).ok()?;
    let modulus = x509_parser::num_bigint::BigUint::from_bytes_be(parsed.modulus);
    modulus.bits().try_into().ok()
}

fn is_supported(key: &SubjectPublicKeyInfo<'_>) -> bool {
    let kind = field(key.raw, 0).unwrap_or_default();
    let mut algorithms = ALGORITHMS.all.iter();
    algorithms.any(|one| *one.public_key_alg_id() == *kind)
        && rsa_bits(key).is_none_or(|bits| RSA_BITS.contains(&bits))
}

/// The name of a key's algorithm, with its size or its curve.
pub(crate) fn key_name(key: &SubjectPublicKeyInfo<'_>) -> String {
    if let Some(bits) = rsa_bits(key) {
        return format!("{} of {bits} bits", signature_name(&key.algorithm));
    }
    if key.algorithm.algorithm.to_id_string() != ELLIPTIC_CURVE {
        return signature_name(&key.algorithm);
    }
    match key.algorithm.parameters().map(Oid::try_from) {
        Some(Ok(curve)) => name_of(&curve),
        _ => "an elliptic curve with explicit parameters".to_owned(),
    }
}

/// Fails for the first of the `certificates` in the file `path` whose key or signature cannot be
/// verified. A CA that ends a path, as all do if they `are_trusted`, may be signed with SHA-1 or
/// MD5. Another unsupported signature fails it, because the peers' certificates probably have that
/// too.
pub(crate) fn check(
    path: &Path,
    certificates: &[CertificateDer<'_>],
    are_trusted: bool,
) -> Result<(), FileError> {
    for der in certificates {
        let Some((parsed, signed)) = expiry::parse(der).zip(Signed::parse(der)) else {
            continue;
        };
        let id = parsed.signature_algorithm.algorithm.to_id_string();
        let ends_path = are_trusted || parsed.subject().as_raw() == parsed.issuer().as_raw();
        let is_legacy = LEGACY_SIGNATURES.iter().any(|(legacy, _)| *legacy == id);
        let problem = if !is_supported(parsed.public_key()) {
            let key = key_name(parsed.public_key());
            format!("has a key that cannot be verified: {key}. Use {SUPPORTED_KEYS}")
        } else if signed.is_supported() || ends_path && is_legacy {
            continue;
        } else {
            unsupported_signature(&parsed.signature_algorithm)
        };
        let subject = parsed.subject().to_string();
        let remedy = if are_trusted {
            "Replace that CA, or remove it from this file"
        } else {
            REISSUE
        };
        let subject = subject.escape_debug();
        let reason = format!("the certificate `{subject}` {problem}. {remedy}");
        return Err(FileError::new(path, reason));
    }
    Ok(())
}

/// Completes a sentence whose subject has a signature of this `algorithm`.
pub(crate) fn unsupported_signature(
    algorithm: &x509_parser::x509::AlgorithmIdentifier<'_>,
) -> String {
    format!(
        "has a signature that cannot be verified: {}. Use SHA-256, SHA-384 or SHA-512, and for \
         RSA-PSS `-sigopt rsa_pss_saltlen:digest`",
        signature_name(algorithm)
    )
}
