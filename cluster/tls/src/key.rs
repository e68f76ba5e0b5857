//! Reads private keys: plain, encrypted PKCS #8, or in OpenSSL's traditional encryption.

use std::path::Path;
use std::sync::Arc;

use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockCipherDecrypt, BlockModeDecrypt, KeyInit, KeyIvInit};
use md5::{Digest, Md5};
use pkcs8::der::asn1::{Any, BitStringRef};
use pkcs8::der::{Decode, Encode, Tag};
use pkcs8::pkcs5::pbes1::{self, EncryptionScheme};
use pkcs8::{EncryptedPrivateKeyInfoRef, PrivateKeyInfoRef};
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::SigningKey;
use x509_parser::prelude::SubjectPublicKeyInfo;

use crate::algorithm::{SUPPORTED_KEYS, key_name};
use crate::error::REISSUE;
use crate::pem::Block;
use crate::view::{context_tag, tagged};
use crate::{FileError, pem, pss_key};

const NO_KEY: &str = "has no private key that can be read. Name the key's file with `keyfile`, \
                      or convert the key to PEM with `openssl pkey -in FILE -out key.pem`";
const CONVERT_KEY: &str = "Convert a binary key to PEM with `openssl pkey -in FILE -out key.pem`";
const NO_PASSWORD: &str = "the private key is encrypted. Set `password` beside `keyfile`";
const WRONG_PASSWORD: &str = "`password` does not decrypt the private key";
const UNKNOWN_CIPHER: &str = "has no private key that can be read: its encryption is not supported. \
    Convert it with `openssl pkcs8 -topk8 -v2 aes-256-cbc -in FILE -out key.pem`";

/// The DER tag of the public key in an `ECPrivateKey` (RFC 5915).
const PUBLIC_KEY_TAG: Tag = context_tag(1, true);

/// Loads the first key of a file. A key that is not encrypted ignores `password`. `public_keys` are
/// those of the certificates to which the key may belong.
pub(crate) fn load(
    path: &Path,
    password: Option<&str>,
    public_keys: &[&SubjectPublicKeyInfo<'_>],
) -> Result<Arc<dyn SigningKey>, FileError> {
    let wrong = |reason: &str| FileError::new(path, reason);
    let text = pem::read_text(path, CONVERT_KEY)?;
    let blocks = pem::blocks(path, &text).unwrap_or_default();
    let mut blocks = blocks.into_iter();
    let block = blocks.find(|block| block.label.ends_with("PRIVATE KEY"));
    let key = decode(block.ok_or_else(|| wrong(NO_KEY))?, password).map_err(wrong)?;
    let for_certificate = |public: &&SubjectPublicKeyInfo<'_>| {
        let completed = || any_supported_type(&with_public_key(&key, public)?).ok();
        pss_key::load(&key, public).or_else(completed)
    };
    let loaded = any_supported_type(&key).ok();
    let loaded = loaded.or_else(|| public_keys.iter().find_map(for_certificate));
    loaded.ok_or_else(|| {
        let name = public_keys.first().map(|public| key_name(public));
        let name = name.unwrap_or_default();
        wrong(&format!(
            "the key is not {SUPPORTED_KEYS}. The certificate is for {name}. {REISSUE}"
        ))
    })
}

/// Rewrites an elliptic curve key with this public key and without parameters, for a key that has
/// explicit ones. The provider checks that the halves match.
fn with_public_key(
    key: &PrivateKeyDer<'_>,
    public: &SubjectPublicKeyInfo<'_>,
) -> Option<PrivateKeyDer<'static>> {
    let der = key.secret_der();
    let sec1 = PrivateKeyInfoRef::try_from(der).map_or(der, |info| info.private_key.as_bytes());
    let mut fields = Vec::<Any>::from_der(sec1).ok()?;
    // The version and the private key stay.
    fields.truncate(2);
    let bits = BitStringRef::from_bytes(&public.subject_public_key.data).ok()?;
    fields.push(tagged(PUBLIC_KEY_TAG, &bits.to_der().ok()?)?);
    Some(PrivateKeyDer::Sec1(fields.to_der().ok()?.into()))
}

fn decode(block: Block, password: Option<&str>) -> Result<PrivateKeyDer<'static>, &'static str> {
    let plain = if let Some(dek_info) = &block.dek_info {
        decrypt_traditional(dek_info, password.ok_or(NO_PASSWORD)?, block.der)?
    } else if block.label == "ENCRYPTED PRIVATE KEY" {
        decrypt_pkcs8(&block.der, password)?
    } else {
        return match block.label.as_str() {
            "RSA PRIVATE KEY" => Ok(PrivateKeyDer::Pkcs1(block.der.into())),
            "EC PRIVATE KEY" => Ok(PrivateKeyDer::Sec1(block.der.into())),
            "PRIVATE KEY" => Ok(PrivateKeyDer::Pkcs8(block.der.into())),
            _ => Err(NO_KEY),
        };
    };
    PrivateKeyDer::try_from(plain).map_err(|_| WRONG_PASSWORD)
}

/// Decrypts PBES2, or PBES1 with MD5 and DES, which was the default before OpenSSL 1.1.
fn decrypt_pkcs8(der: &[u8], password: Option<&str>) -> Result<Vec<u8>, &'static str> {
    let password = password.ok_or(NO_PASSWORD);
    let parts = Vec::<Any>::from_der(der).map_err(|_| UNKNOWN_CIPHER)?;
    if let [scheme, data] = parts.as_slice()
        && let Ok(scheme) = scheme.decode_as::<pbes1::Algorithm>()
        && scheme.encryption == EncryptionScheme::PbeWithMd5AndDesCbc
    {
        let salted = Md5::new_with_prefix(password?).chain_update(scheme.parameters.salt);
        let rounds = 1..scheme.parameters.iteration_count;
        let derived = rounds.fold(salted.finalize(), |hash, _| Md5::digest(hash));
        let (key, iv) = derived.split_at(derived.len() / 2);
        return decrypt_cbc::<des::Des>(key, iv, data.value().to_vec()).ok_or(WRONG_PASSWORD);
    }
    let info = EncryptedPrivateKeyInfoRef::try_from(der).ok();
    let info = info.filter(|info| info.encryption_algorithm.pbes2().is_some());
    let plain = info.ok_or(UNKNOWN_CIPHER)?.decrypt(password?);
    Ok(plain.map_err(|_| WRONG_PASSWORD)?.as_bytes().to_vec())
}

/// Decrypts a block with a `DEK-Info` header (RFC 1423), which OpenSSL wrote before version 3.
fn decrypt_traditional(info: &str, password: &str, data: Vec<u8>) -> Result<Vec<u8>, &'static str> {
    let (cipher, hex) = info.split_once(',').ok_or(NO_KEY)?;
    let byte = |at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok();
    let iv: Option<Vec<u8>> = (0..hex.len()).step_by(2).map(byte).collect();
    let iv = iv.ok_or(NO_KEY)?;
    // This is OpenSSL's `EVP_BytesToKey` with MD5 and one round.
    let salted = [password.as_bytes(), iv.get(..8).ok_or(NO_KEY)?].concat();
    let mut key = Md5::digest(&salted).to_vec();
    key.extend(Md5::new_with_prefix(&key).chain_update(&salted).finalize());
    let plain = match cipher {
        "AES-128-CBC" => decrypt_cbc::<aes::Aes128Dec>(&key, &iv, data),
        "AES-192-CBC" => decrypt_cbc::<aes::Aes192Dec>(&key, &iv, data),
        "AES-256-CBC" => decrypt_cbc::<aes::Aes256Dec>(&key, &iv, data),
        "DES-CBC" => decrypt_cbc::<des::Des>(&key, &iv, data),
        "DES-EDE3-CBC" => decrypt_cbc::<des::TdesEde3>(&key, &iv, data),
        _ => return Err(UNKNOWN_CIPHER),
    };
    plain.ok_or(WRONG_PASSWORD)
}

fn decrypt_cbc<C>(key: &[u8], iv: &[u8], mut data: Vec<u8>) -> Option<Vec<u8>>
where
    C: BlockCipherDecrypt + KeyInit,
{
    let cipher = cbc::Decryptor::<C>::new_from_slices(key.get(..C::key_size())?, iv).ok()?;
    Some(cipher.decrypt_padded::<Pkcs7>(&mut data).ok()?.to_vec())
}
