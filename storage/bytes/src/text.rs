//! Decodes a user's text file. The caller reads the file, bounds its size and names it in errors.

use std::borrow::Cow;
use std::fmt;

/// A file is in an encoding that Leveret does not read, or is no text at all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotText {
    /// The first line with an invalid character, counted from 1.
    pub line: u64,
}

impl fmt::Display for NotText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {} is not UTF-8; save the file as UTF-8", self.line)
    }
}

impl std::error::Error for NotText {}

/// Decodes UTF-8, or the UTF-16 with a byte order mark that Windows PowerShell writes. The text
/// does not include the mark.
///
/// # Errors
/// A byte sequence is invalid, or the text has a NUL. Without that second rule, ASCII that is saved
/// as UTF-16 without a mark would pass for UTF-8.
pub fn decode_text(file: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(file);
    if !has_errors && !text.contains('\0') {
        return Ok(text);
    }
    let mut parts = text.split(['\0', char::REPLACEMENT_CHARACTER]);
    let valid = parts.next().unwrap_or_default();
    let line = valid.matches('\n').count() as u64 + 1;
    Err(NotText { line })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "a = 1\r\nb = é🐇\u{fffd}\n";

    fn utf16(text: &str, bytes_of: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes_of).collect()
    }

    #[test]
    fn utf8_and_marked_utf16_give_the_same_text() {
        for text in [TEXT, ""] {
            let marked = format!("\u{feff}{text}");
            for file in [
                text.as_bytes(),
                marked.as_bytes(),
                &utf16(&marked, u16::to_le_bytes),
                &utf16(&marked, u16::to_be_bytes),
            ] {
                assert_eq!(decode_text(file).unwrap(), text);
            }
        }
    }

    #[test]
    fn other_bytes_are_refused_with_their_line() {
        let line = |file: &[u8]| decode_text(file).unwrap_err().line;
        assert_eq!(line(b"a = 1\nb = \xe9\n"), 2);
        assert_eq!(line(&utf16("a = 1\n", u16::to_le_bytes)), 1);
        assert_eq!(line(&utf16("a = 1\n", u16::to_be_bytes)), 1);
        // Half a code unit, and half a surrogate pair.
        assert_eq!(line(b"\xff\xfe\n\0a"), 2);
        assert_eq!(line(b"\xff\xfe\x3d\xd8a\0"), 1);
    }
}
