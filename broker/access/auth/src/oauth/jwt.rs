//! Signed tokens (RFC 7519), and the keys that verify them.

use jsonwebtoken::dangerous::insecure_decode;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, PublicKeyUse};
use jsonwebtoken::{DecodingKey, DecodingKeyKind, Header, TokenData, Validation};
use serde_json::{Map, Value};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};

use crate::backend::{Denial, refused};

const TOKEN_BYTES_MAX: usize = 64 << 10;
/// How far the provider's clock may be ahead, for `nbf`. A grant's own expiry has no leeway.
const CLOCK_SKEW_S: u64 = 60;

pub(super) type Claims = Map<String, Value>;

/// A token. Until it is verified, its header and claims only select the key.
pub(super) struct Jwt<'a> {
    pub(super) header: Header,
    pub(super) claims: Claims,
    encoded: &'a [u8],
}

impl Jwt<'_> {
    /// Returns `None` if the token is malformed or unsigned, or has an unsupported algorithm.
    pub(super) fn parse(token: &[u8]) -> Option<Jwt<'_>> {
        let encoded = Some(token.trim_ascii()).filter(|it| it.len() <= TOKEN_BYTES_MAX)?;
        let TokenData { header, claims } = insecure_decode(encoded).ok()?;
        Some(Jwt {
            header,
            claims,
            encoded,
        })
    }

    /// Checks the signature, `exp` and `nbf`.
    pub(super) fn verify(&self, key: &DecodingKey, requires_expiry: bool) -> Result<(), Denial> {
        let mut rules = Validation::new(self.header.alg);
        rules.required_spec_claims.retain(|_| requires_expiry);
        // The audience has selected the resource server.
        (rules.validate_aud, rules.validate_nbf, rules.leeway) = (false, true, CLOCK_SKEW_S);
        let Err(error) = jsonwebtoken::decode::<Claims>(self.encoded, key, &rules) else {
            return Ok(());
        };
        // The library's own texts may quote the token.
        Err(refused(match error.kind() {
            // The second means that the algorithm is not for the key's type, which keeps a public
            // key from serving as a shared secret.
            ErrorKind::InvalidSignature | ErrorKind::InvalidKeyFormat => {
                "the token's signature is invalid"
            }
            ErrorKind::ExpiredSignature => "the token has expired",
            ErrorKind::ImmatureSignature => "the token is not valid yet",
            ErrorKind::MissingRequiredClaim(_) => "the token has no `exp` that is a number",
            _ => "the token is malformed",
        }))
    }
}

/// Returns `None` for a malformed key, an unsupported type, or a key for encryption.
pub(super) fn key_from_jwk(mut jwk: Value) -> Option<DecodingKey> {
    // Cloud Foundry's UAA gives a symmetric key as text, and has its own names for algorithms.
    if jwk.get("kty").is_some_and(|it| it == "MAC") {
        let secret = jwk.get("value")?.as_str()?;
        return DecodingKey::from_secret(secret.as_bytes()).ok();
    }
    let algorithm = jwk.get("alg").and_then(Value::as_str);
    if algorithm.is_some_and(|it| it.starts_with("HMAC") || it.ends_with("withRSA")) {
        jwk.as_object_mut()?.remove("alg");
    }
    // Some providers pad their base64.
    for field in jwk.as_object_mut()?.values_mut() {
        if let Value::String(text) = field {
            text.truncate(text.trim_end_matches('=').len());
        }
    }
    let jwk: Jwk = serde_json::from_value(jwk).ok()?;
    let signs = matches!(
        jwk.common.public_key_use,
        None | Some(PublicKeyUse::Signature)
    );
    let is_p521 = matches!(&jwk.algorithm, AlgorithmParameters::EllipticCurve(key) if key.curve == EllipticCurve::P521);
    let key = DecodingKey::from_jwk(&jwk)
        .ok()
        .filter(|_| signs && !is_p521)?;
    Some(match key.kind() {
        DecodingKeyKind::RsaModulusExponent { n, e } => {
            DecodingKey::from_rsa_raw_components(without_zeros(n), without_zeros(e))
        }
        DecodingKeyKind::SecretOrDer(_) => key,
    })
}

/// Some providers write a number with a leading zero, which aws-lc-rs refuses.
fn without_zeros(number: &[u8]) -> &[u8] {
    &number[number.iter().take_while(|byte| **byte == 0).count()..]
}

/// Reads a JWK, or a public key or certificate in PEM.
pub(super) fn key_from_text(text: &str) -> Option<DecodingKey> {
    if let Ok(jwk) = serde_json::from_str(text) {
        return key_from_jwk(jwk);
    }
    let lines: Vec<&str> = text.split(['\r', '\n']).map(str::trim).collect();
    let (_, pem) = x509_parser::pem::parse_x509_pem(lines.join("\n").as_bytes()).ok()?;
    match pem.label.as_str() {
        "RSA PUBLIC KEY" => Some(DecodingKey::from_rsa_der(&pem.contents)),
        "CERTIFICATE" => key_from_info(pem.parse_x509().ok()?.public_key()),
        _ => key_from_info(&SubjectPublicKeyInfo::from_der(&pem.contents).ok()?.1),
    }
}

fn key_from_info(info: &SubjectPublicKeyInfo<'_>) -> Option<DecodingKey> {
    let key = &info.subject_public_key.data;
    match info.algorithm.algorithm.to_id_string().as_str() {
        "1.2.840.113549.1.1.1" => Some(DecodingKey::from_rsa_der(key)),
        "1.2.840.10045.2.1" => Some(DecodingKey::from_ec_der(key)),
        "1.3.101.112" => Some(DecodingKey::from_ed_der(key)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::hmac;
    use aws_lc_rs::rand::SystemRandom;
    use aws_lc_rs::rsa::KeySize;
    use aws_lc_rs::signature::{KeyPair, RSA_PKCS1_SHA256, RsaKeyPair, RsaPublicKeyComponents};
    use base64::Engine;
    use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
    use leveret_bytes::decode_text;
    use serde_json::json;

    use super::*;
    use crate::tests::Signer;

    #[test]
    fn key_file_is_read_however_it_was_saved() {
        let signer = Signer::new("k");
        let (token, mut jwk) = (signer.sign(&json!({})), signer.jwk());
        let x = jwk["x"].as_str().unwrap().to_owned();
        let key = STANDARD.encode(URL_SAFE_NO_PAD.decode(&x).unwrap());
        let pem = format!(
            "-----BEGIN PUBLIC KEY-----\nMCowBQYDK2VwAyEA{key}\n-----END PUBLIC KEY-----\n"
        );
        jwk["x"] = json!(x + "=");
        for text in [pem, format!("{jwk:#}")] {
            let marked = format!("\u{feff}{text}");
            for file in [
                marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
                marked.into_bytes(),
                text.replace('\n', "\r").into_bytes(),
                text.replace('\n', " \r\n  ").into_bytes(),
            ] {
                let key = key_from_text(&decode_text(&file).unwrap()).unwrap();
                let token = Jwt::parse(token.as_bytes()).unwrap();
                assert_eq!(token.verify(&key, false), Ok(()));
            }
        }
    }

    #[test]
    fn rsa_key_with_leading_zeros_verifies_and_is_no_shared_secret() {
        let pair = RsaKeyPair::generate(KeySize::Rsa2048).unwrap();
        let public = RsaPublicKeyComponents::<Vec<u8>>::from(pair.public_key());
        let [n, e] = [&public.n, &public.e]
            .map(|number| URL_SAFE_NO_PAD.encode([&[0], &number[..]].concat()));
        let der = pair.public_key().as_ref();
        let verify = |key: &DecodingKey, alg: &str, sign: &dyn Fn(&[u8]) -> Vec<u8>| {
            let signed = URL_SAFE_NO_PAD.encode(json!({"alg": alg}).to_string()) + ".e30";
            let token = format!(
                "{signed}.{}",
                URL_SAFE_NO_PAD.encode(sign(signed.as_bytes()))
            );
            Jwt::parse(token.as_bytes()).unwrap().verify(key, false)
        };
        let with_private_key = |message: &[u8]| {
            let mut signature = vec![0; pair.public_modulus_len()];
            pair.sign(
                &RSA_PKCS1_SHA256,
                &SystemRandom::new(),
                message,
                &mut signature,
            )
            .unwrap();
            signature
        };
        let with_public_key = |message: &[u8]| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, der), message)
                .as_ref()
                .to_vec()
        };
        let jwk = key_from_jwk(json!({"kty": "RSA", "n": n, "e": e})).unwrap();
        for key in [jwk, DecodingKey::from_rsa_der(der)] {
            assert_eq!(verify(&key, "RS256", &with_private_key), Ok(()));
            let forged = verify(&key, "HS256", &with_public_key);
            assert_eq!(forged, Err(refused("the token's signature is invalid")));
        }
    }

    #[test]
    fn empty_secret_is_no_key() {
        for jwk in [
            json!({"kty": "oct", "k": ""}),
            json!({"kty": "oct", "k": "=="}),
            json!({"kty": "MAC", "value": ""}),
        ] {
            assert!(key_from_jwk(jwk).is_none());
        }
    }

    #[test]
    fn degenerate_keys_verify_nothing_with_any_algorithm() {
        let keys = [
            json!({"kty": "RSA", "n": "", "e": ""}),
            json!({"kty": "RSA", "n": "AAAA", "e": "AA"}),
            json!({"kty": "EC", "crv": "P-256", "x": "", "y": "AA"}),
            json!({"kty": "OKP", "crv": "Ed25519", "x": ""}),
        ];
        for key in keys.map(|jwk| key_from_jwk(jwk).unwrap()) {
            for alg in ["HS256", "RS256", "PS512", "ES256", "ES384", "EdDSA"] {
                let signed = URL_SAFE_NO_PAD.encode(json!({"alg": alg}).to_string()) + ".e30";
                let empty = hmac::Key::new(hmac::HMAC_SHA256, b"");
                let tag = URL_SAFE_NO_PAD.encode(hmac::sign(&empty, signed.as_bytes()));
                let token = format!("{signed}.{tag}");
                let verified = Jwt::parse(token.as_bytes()).unwrap().verify(&key, false);
                assert_eq!(verified, Err(refused("the token's signature is invalid")));
            }
        }
    }
}
