//! Signed tokens in compact form (RFC 7515), and the keys that verify them (RFC 7517).

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use ring::signature::{self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey};
use serde_json::{Map, Value};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo, X509Certificate};

const TOKEN_BYTES_MAX: usize = 64 << 10;

/// The supported values of `alg`.
pub(super) const ALGORITHMS: [&str; 12] = [
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "EdDSA", "HS256",
    "HS384", "HS512",
];

pub(super) type Claims = Map<String, Value>;

fn decode(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()
}

/// A token whose signature is not verified yet.
pub(super) struct Jwt<'a> {
    pub(super) algorithm: String,
    pub(super) key_id: Option<String>,
    pub(super) claims: Claims,
    /// The encoded header and claims.
    signed: &'a str,
    signature: Vec<u8>,
}

impl Jwt<'_> {
    pub(super) fn parse(token: &[u8]) -> Option<Jwt<'_>> {
        let token = std::str::from_utf8(token)
            .ok()
            .filter(|text| text.len() <= TOKEN_BYTES_MAX)?;
        let (signed, signature) = token.trim().rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let object = |part| serde_json::from_slice::<Claims>(&decode(part)?).ok();
        // `crit` names extensions that a verifier must understand, and this one knows none.
        let header = object(header).filter(|header| !header.contains_key("crit"))?;
        let text = |name| header.get(name).and_then(Value::as_str).map(str::to_owned);
        Some(Jwt {
            algorithm: text("alg")?,
            key_id: text("kid"),
            claims: object(claims)?,
            signed,
            signature: decode(signature)?,
        })
    }

    /// Whether `key` signed the token. The algorithm must belong to the key's type, so a public key
    /// never serves as a shared secret.
    pub(super) fn is_signed_by(&self, key: &Key) -> bool {
        let (signed, signature) = (self.signed.as_bytes(), self.signature.as_slice());
        let public = |algorithm: &'static dyn signature::VerificationAlgorithm, key: &[u8]| {
            UnparsedPublicKey::new(algorithm, key)
                .verify(signed, signature)
                .is_ok()
        };
        let shared = |algorithm, secret: &[u8]| {
            hmac::verify(&hmac::Key::new(algorithm, secret), signed, signature).is_ok()
        };
        match (key, self.algorithm.as_str()) {
            (Key::Rsa { n, e }, name) => rsa(name).is_some_and(|algorithm| {
                let key = RsaPublicKeyComponents { n, e };
                key.verify(algorithm, signed, signature).is_ok()
            }),
            (Key::RsaDer(key), name) => rsa(name).is_some_and(|algorithm| public(algorithm, key)),
            (Key::Ec(point), "ES256") => public(&signature::ECDSA_P256_SHA256_FIXED, point),
            (Key::Ec(point), "ES384") => public(&signature::ECDSA_P384_SHA384_FIXED, point),
            (Key::Ed25519(key), "EdDSA") => public(&signature::ED25519, key),
            (Key::Secret(secret), "HS256") => shared(hmac::HMAC_SHA256, secret),
            (Key::Secret(secret), "HS384") => shared(hmac::HMAC_SHA384, secret),
            (Key::Secret(secret), "HS512") => shared(hmac::HMAC_SHA512, secret),
            _ => false,
        }
    }
}

fn rsa(algorithm: &str) -> Option<&'static RsaParameters> {
    Some(match algorithm {
        "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
        "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
        "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
        "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
        "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
        "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
        _ => return None,
    })
}

/// A key that verifies signatures.
#[derive(Clone)]
pub(super) enum Key {
    Rsa {
        n: Vec<u8>,
        e: Vec<u8>,
    },
    /// PKCS #1.
    RsaDer(Vec<u8>),
    /// An uncompressed point.
    Ec(Vec<u8>),
    Ed25519(Vec<u8>),
    Secret(Vec<u8>),
}

impl Key {
    /// Returns `None` for a malformed key, an unsupported type, or a key for encryption.
    pub(super) fn from_jwk(jwk: &Value) -> Option<Key> {
        let text = |name| jwk.get(name).and_then(Value::as_str);
        let bytes = |name| decode(text(name)?).filter(|bytes| !bytes.is_empty());
        // Some providers write a leading zero, which ring refuses.
        let number = |name| {
            Some(
                bytes(name)?
                    .into_iter()
                    .skip_while(|byte| *byte == 0)
                    .collect(),
            )
        };
        if text("use").is_some_and(|purpose| purpose != "sig") {
            return None;
        }
        Some(match (text("kty")?, text("crv")) {
            ("RSA", _) => Key::Rsa {
                n: number("n")?,
                e: number("e")?,
            },
            ("EC", Some("P-256" | "P-384")) => {
                Key::Ec([vec![4], bytes("x")?, bytes("y")?].concat())
            }
            ("OKP", Some("Ed25519")) => Key::Ed25519(bytes("x")?),
            ("oct", _) => Key::Secret(bytes("k")?),
            _ => return None,
        })
    }

    /// Reads a JWK, or a public key or certificate in PEM.
    pub(super) fn from_file(content: &[u8]) -> Option<Key> {
        if let Ok(jwk) = serde_json::from_slice(content) {
            return Key::from_jwk(&jwk);
        }
        let (_, pem) = x509_parser::pem::parse_x509_pem(content).ok()?;
        match pem.label.as_str() {
            "RSA PUBLIC KEY" => Some(Key::RsaDer(pem.contents)),
            "CERTIFICATE" => {
                let (_, certificate) = X509Certificate::from_der(&pem.contents).ok()?;
                Key::from_info(certificate.public_key())
            }
            _ => Key::from_info(&SubjectPublicKeyInfo::from_der(&pem.contents).ok()?.1),
        }
    }

    fn from_info(info: &SubjectPublicKeyInfo<'_>) -> Option<Key> {
        let key = info.subject_public_key.data.to_vec();
        match info.algorithm.algorithm.to_id_string().as_str() {
            "1.2.840.113549.1.1.1" => Some(Key::RsaDer(key)),
            "1.2.840.10045.2.1" => Some(Key::Ec(key)),
            "1.3.101.112" => Some(Key::Ed25519(key)),
            _ => None,
        }
    }
}
