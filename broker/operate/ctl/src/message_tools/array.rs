//! Rewrites a JSON array of messages, which the HTTP API's `get` returns, as JSON Lines.

use std::cell::Cell;
use std::fmt;
use std::io::{self, BufRead, Read, Write};

use serde::de::{Deserializer, Error, SeqAccess, Visitor};
use serde_json::Value;
use serde_json::error::Category;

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

/// Writes each item of the arrays in `input` as one line. The node validates the lines. Only one
/// item is in memory at a time, and it may take `item_bytes_max` bytes of the input.
pub(super) fn to_lines(
    input: impl BufRead,
    mut out: impl Write,
    item_bytes_max: u64,
) -> io::Result<()> {
    let item_bytes = Cell::new(0);
    let mut parser = serde_json::Deserializer::from_reader(BoundedItems {
        input,
        item_bytes: &item_bytes,
        item_bytes_max,
    });
    while parser.end().is_err() {
        let writer = LineWriter {
            out: &mut out,
            item_bytes: &item_bytes,
        };
        parser.deserialize_seq(writer).map_err(explained)?;
    }
    out.flush()
}

fn explained(error: serde_json::Error) -> io::Error {
    io::Error::other(match error.classify() {
        Category::Eof => "the JSON array has no end; the file may be truncated".to_owned(),
        Category::Syntax => format!("{error}; correct the JSON, or save the file as UTF-8"),
        Category::Io | Category::Data => error.to_string(),
    })
}

/// Fails once the current item is too long.
struct BoundedItems<'a, R> {
    input: R,
    /// The bytes read since the end of the previous item.
    item_bytes: &'a Cell<u64>,
    item_bytes_max: u64,
}

impl<R: Read> Read for BoundedItems<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.input.read(buffer)?;
        self.item_bytes.set(self.item_bytes.get() + length as u64);
        if self.item_bytes.get() > self.item_bytes_max {
            let reason = format!("an item is longer than {} bytes", self.item_bytes_max);
            return Err(io::Error::other(reason));
        }
        Ok(length)
    }
}

/// Writes the items of one array.
struct LineWriter<'a, W> {
    out: W,
    item_bytes: &'a Cell<u64>,
}

impl<'de, W: Write> Visitor<'de> for LineWriter<'_, W> {
    type Value = ();

    /// Only a value behind an array can be of another type, because [`starts`] has seen the first.
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the end of the file, but text follows the JSON array")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<(), A::Error> {
        while let Some(item) = items.next_element::<Value>()? {
            writeln!(self.out, "{item}").map_err(A::Error::custom)?;
            self.item_bytes.set(0);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(text: &str) -> Result<String, String> {
        let mut out = Vec::new();
        to_lines(text.as_bytes(), &mut out, 20).map_err(|error| error.to_string())?;
        Ok(String::from_utf8(out).unwrap())
    }

    #[test]
    fn each_item_of_each_array_becomes_a_line() {
        let text = "[{\"a\":\n\"],\"}, [1, 2]]\n[] [{}]\n";
        assert_eq!(lines(text).unwrap(), "{\"a\":\"],\"}\n[1,2]\n{}\n");
    }

    #[test]
    fn errors_say_what_is_wrong() {
        for (text, expected) in [
            ("[{}", "truncated"),
            ("[{}] {}", "text follows"),
            ("[{}, x]", "line 1 column 6"),
            ("[\"more than twenty bytes\"]", "longer than 20 bytes"),
        ] {
            let error = lines(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
