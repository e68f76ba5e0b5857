//! Reads private keys: plain, encrypted PKCS #8, or in OpenSSL's traditional encryption.

use std::path::Path;
use std::sync::Arc;

use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockCipher, BlockDecryptMut, KeyInit, KeyIvInit};
use md5::{Digest, Md5};
use pkcs8::EncryptedPrivateKeyInfo;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::SigningKey;

use crate::error::REISSUE;
use crate::pem::Block;
use crate::{FileError, pem};

const NO_KEY: &str = "has no private key that can be read. Convert one to PEM with `openssl pkey \
                      -in FILE -out key.pem`";
const NO_PASSWORD: &str = "the private key is encrypted. Set `password` beside `keyfile`";
const WRONG_PASSWORD: &str = "`password` does not decrypt the private key";
const UNKNOWN_CIPHER: &str = "has no private key that can be read: its encryption is not supported. \
    Convert it with `openssl pkcs8 -topk8 -v2 aes-256-cbc -in FILE -out key.pem`";

/// Loads the first key of a file. A key that is not encrypted ignores `password`.
pub(crate) fn load(path: &Path, password: Option<&str>) -> Result<Arc<dyn SigningKey>, FileError> {
    let wrong = |reason: &str| FileError::new(path, reason);
    let blocks = pem::blocks(path, &pem::read(path)?).unwrap_or_default();
    let mut blocks = blocks.into_iter();
    let block = blocks.find(|block| block.label.ends_with("PRIVATE KEY"));
    let key = decode(block.ok_or_else(|| wrong(NO_KEY))?, password).map_err(wrong)?;
    any_supported_type(&key).map_err(|_| {
        wrong(&format!(
            "the key is not RSA of 2048 to 4096 bits, P-256, P-384 or Ed25519. {REISSUE}"
        ))
    })
}

fn decode(block: Block, password: Option<&str>) -> Result<PrivateKeyDer<'static>, &'static str> {
    let password = password.ok_or(NO_PASSWORD);
    let plain = if let Some(dek_info) = &block.dek_info {
        decrypt_traditional(dek_info, password?, block.der)?
    } else if block.label == "ENCRYPTED PRIVATE KEY" {
        let info = EncryptedPrivateKeyInfo::try_from(block.der.as_slice()).ok();
        let info = info.filter(|info| info.encryption_algorithm.pbes2().is_some());
        let plain = info.ok_or(UNKNOWN_CIPHER)?.decrypt(password?);
        plain.map_err(|_| WRONG_PASSWORD)?.as_bytes().to_vec()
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
        "DES-EDE3-CBC" => decrypt_cbc::<des::TdesEde3>(&key, &iv, data),
        _ => return Err(UNKNOWN_CIPHER),
    };
    plain.ok_or(WRONG_PASSWORD)
}

fn decrypt_cbc<C>(key: &[u8], iv: &[u8], mut data: Vec<u8>) -> Option<Vec<u8>>
where
    C: BlockCipher + BlockDecryptMut + KeyInit,
{
    let cipher = cbc::Decryptor::<C>::new_from_slices(key.get(..C::key_size())?, iv).ok()?;
    Some(cipher.decrypt_padded_mut::<Pkcs7>(&mut data).ok()?.to_vec())
}
