//! Decodes a definitions file into its sections.

use std::borrow::Cow;
use std::fmt;

use serde::Deserializer;
use serde::de::{MapAccess, Visitor};
use serde_json::{Map, Value};

/// Returns the text of a definitions file without its byte order mark. The file is in UTF-8, or in
/// UTF-16 with a mark, as Windows PowerShell writes it.
///
/// # Errors
/// Names the encoding problem.
pub fn definitions_text(file: &[u8]) -> Result<Cow<'_, str>, String> {
    let (rest, unit): (_, fn([u8; 2]) -> u16) = match file {
        [0xff, 0xfe, rest @ ..] => (rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => (rest, u16::from_be_bytes),
        _ => {
            let text = std::str::from_utf8(file).map_err(|error| {
                let valid = file.iter().take(error.valid_up_to());
                let line = valid.filter(|byte| **byte == b'\n').count() + 1;
                format!("line {line} is not UTF-8; save the file as UTF-8")
            })?;
            return Ok(Cow::Borrowed(text.trim_start_matches('\u{feff}')));
        }
    };
    let (pairs, odd) = rest.as_chunks::<2>();
    let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
    let text = String::from_utf16(&units).ok().filter(|_| odd.is_empty());
    text.map(Cow::Owned)
        .ok_or_else(|| "invalid UTF-16; save the file as UTF-8".to_owned())
}

/// The top-level object of a file.
#[derive(Default)]
pub(super) struct Sections {
    pub by_name: Map<String, Value>,
    /// The names that occur more than once. Only the last occurrence counts.
    pub repeated: Vec<String>,
}

impl Sections {
    /// Parses a file. As in RabbitMQ, an empty file has no sections.
    pub fn parse(file: &[u8]) -> Result<Sections, String> {
        let text = definitions_text(file)?;
        if text.trim().is_empty() {
            return Ok(Sections::default());
        }
        let mut reader = serde_json::Deserializer::from_str(&text);
        let sections = reader.deserialize_map(Sections::default());
        let sections = sections.and_then(|sections| reader.end().map(|()| sections));
        sections.map_err(|error| match error.is_data() {
            true => "not an object".to_owned(),
            false => format!("not JSON: {error}"),
        })
    }
}

impl<'de> Visitor<'de> for Sections {
    type Value = Sections;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Sections, A::Error> {
        while let Some((name, value)) = map.next_entry::<String, Value>()? {
            if self.by_name.insert(name.clone(), value).is_some() {
                self.repeated.push(name);
            }
        }
        Ok(self)
    }
}
