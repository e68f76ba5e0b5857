//! Reads PEM files. rustls has a reader too, but it refuses the headers of an encrypted key.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use leveret_bytes::decode_text;
use rustls::pki_types::CertificateDer;

use crate::FileError;

/// Largest file. Revocation lists are the only ones that come close.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The bytes that one line of 64 characters holds.
const LINE_BYTES: usize = 48;

const CONVERT_CERTIFICATE: &str = "Convert DER with `openssl x509 -inform der -in FILE`, or PKCS #12 \
                                   with `openssl pkcs12 -nokeys -in FILE`";

/// One `BEGIN` to `END` section.
pub(crate) struct Block {
    pub label: String,
    /// The cipher and the IV of a key in OpenSSL's traditional encryption.
    pub dek_info: Option<String>,
    pub der: Vec<u8>,
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, FileError> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|error| FileError::new(path, error))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        let reason = format!("longer than {FILE_BYTES_MAX} bytes");
        return Err(FileError::new(path, reason));
    }
    Ok(bytes)
}

/// Reads a file that must be text. The error for any other ends with `conversion`, which tells how
/// to convert a binary file to PEM.
pub(crate) fn read_text(path: &Path, conversion: &str) -> Result<String, FileError> {
    let bytes = read(path)?;
    match decode_text(&bytes) {
        Ok(text) => Ok(text.into_owned()),
        Err(error) => Err(FileError::new(path, format!("{error}. {conversion}"))),
    }
}

/// Reads the blocks of a certificate file or a CA file.
pub(crate) fn read_blocks(path: &Path) -> Result<Vec<Block>, FileError> {
    blocks(path, &read_text(path, CONVERT_CERTIFICATE)?)
}

/// The blocks in the text of the file `path`. Text between them is skipped.
pub(crate) fn blocks(path: &Path, text: &str) -> Result<Vec<Block>, FileError> {
    // A block that is commented out must not be trusted.
    let lines = text.split(['\r', '\n']).map(str::trim);
    let lines: Vec<&str> = lines.filter(|line| !line.starts_with('#')).collect();
    let text = lines.join("\n");
    let all: Option<_> = text.split("-----BEGIN ").skip(1).map(block).collect();
    all.ok_or_else(|| FileError::new(path, "has an incomplete or damaged PEM block"))
}

fn block(text: &str) -> Option<Block> {
    let (label, rest) = text.split_once("-----")?;
    let (body, _) = rest.split_once("-----END ")?;
    let dek_info = body.lines().find_map(|line| line.strip_prefix("DEK-Info:"));
    let data = body.lines().filter(|line| !line.contains(':'));
    let data: String = data.flat_map(str::split_whitespace).collect();
    Some(Block {
        label: label.to_owned(),
        dek_info: dek_info.map(|info| info.trim().to_owned()),
        der: STANDARD_NO_PAD.decode(data.trim_end_matches('=')).ok()?,
    })
}

/// The certificates among the blocks of the file `path`. There is at least one.
pub(crate) fn certificates_in(
    path: &Path,
    blocks: &[Block],
) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let found = blocks.iter().filter(|block| block.label == "CERTIFICATE");
    let found: Vec<_> = found.map(|block| block.der.clone().into()).collect();
    if found.is_empty() {
        let reason = format!("has no certificate in PEM. {CONVERT_CERTIFICATE}");
        return Err(FileError::new(path, reason));
    }
    Ok(found)
}

/// Reads the certificates of a file. There is at least one.
pub(crate) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    certificates_in(path, &read_blocks(path)?)
}

/// The certificates of a file in PEM, without the rest, which may be a private key. Returns `None`
/// if the file has none. Blocks.
pub fn certificates_as_text(path: &Path) -> Option<String> {
    let mut text = String::new();
    for certificate in certificates(path).ok()? {
        text.push_str("-----BEGIN CERTIFICATE-----\n");
        for line in certificate.chunks(LINE_BYTES) {
            STANDARD.encode_string(line, &mut text);
            text.push('\n');
        }
        text.push_str("-----END CERTIFICATE-----\n");
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEM: &str = "-----BEGIN X-----\nAQID\nBA==\n-----END X-----\n";

    fn contents(bytes: impl AsRef<[u8]>) -> Option<Vec<Vec<u8>>> {
        let text = decode_text(bytes.as_ref()).ok()?;
        let all = blocks(Path::new("file"), &text).ok()?;
        Some(all.into_iter().map(|block| block.der).collect())
    }

    #[test]
    fn encodings_and_line_ends_do_not_matter() {
        let expected = Some(vec![vec![1, 2, 3, 4]]);
        for end in ["\r\n", "\r", " \n\n  ", " "] {
            assert_eq!(contents(PEM.replace('\n', end)), expected, "{end:?}");
        }
        let marked = format!("\u{feff}{PEM}");
        assert_eq!(contents(&marked), expected);
        let wide = marked.encode_utf16().flat_map(u16::to_le_bytes);
        assert_eq!(contents(Vec::from_iter(wide)), expected);
    }

    #[test]
    fn half_written_block_is_an_error_and_a_commented_one_is_skipped() {
        assert_eq!(contents(format!("{PEM}{}", &PEM[..22])), None);
        assert_eq!(contents(format!("#{PEM}")), Some(Vec::new()));
    }
}
