//! Rewrites a JSON array of messages, which the HTTP API's `get` returns, as JSON Lines.

use std::io::{self, BufRead, Write};

/// Whether the first byte that is not white space is `[`.
pub(super) fn starts(input: impl BufRead) -> io::Result<bool> {
    for byte in input.bytes() {
        let byte = byte?;
        if !byte.is_ascii_whitespace() {
            return Ok(byte == b'[');
        }
    }
    Ok(false)
}

/// Writes each item of the arrays in `input` as one line. The node validates the lines.
pub(super) fn to_lines(input: impl BufRead, mut out: impl Write) -> io::Result<()> {
    let invalid = |why| io::Error::new(io::ErrorKind::InvalidData, why);
    let (mut depth, mut is_quoted, mut is_escaped) = (0_u64, false, false);
    for byte in input.bytes() {
        let byte = byte?;
        let written = match (byte, depth) {
            _ if is_quoted => {
                is_quoted = is_escaped || byte != b'"';
                is_escaped = !is_escaped && byte == b'\\';
                byte
            }
            (b' ' | b'\t' | b'\r' | b'\n', 0 | 1) => continue,
            (b'\r' | b'\n', _) => b' ',
            (b'[', 0) => {
                depth = 1;
                continue;
            }
            (_, 0) => return Err(invalid("text follows the JSON array")),
            (b',', 1) => b'\n',
            (b']', 1) => {
                depth = 0;
                b'\n'
            }
            (b'[' | b'{', _) => {
                depth += 1;
                byte
            }
            (b']' | b'}', 2..) => {
                depth -= 1;
                byte
            }
            _ => {
                is_quoted = byte == b'"';
                byte
            }
        };
        out.write_all(&[written])?;
    }
    match depth {
        0 => out.flush(),
        _ => Err(invalid(
            "the JSON array has no end; the file may be truncated",
        )),
    }
}
