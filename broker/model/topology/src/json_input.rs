//! Reads JSON from outside in bounded memory, and shortens what an error quotes of it.
//!
//! A parsed value takes up to a hundred times the bytes of its text, so the values of a text are
//! counted before it is parsed. A text that may have more of them is parsed piece by piece.

use std::borrow::Cow;

use serde::de::DeserializeOwned;
use serde_json::Value;

/// Limit on the values of one parsed text.
pub const VALUES_MAX: usize = 100_000;
/// Limit on the tags of a user or a virtual host, which one string can have.
pub const TAGS_MAX: usize = 1000;
/// The values that an object counts for, because its first field allocates a whole node of a tree.
const OBJECT_VALUES: usize = 10;
/// The deepest nesting that the parser accepts.
const DEPTH_MAX: usize = 128;
/// The most bytes of an input that an error quotes.
const QUOTED_BYTES_MAX: usize = 4096;

/// The reason why a text was not parsed. It quotes nothing of the text.
#[derive(Debug, thiserror::Error)]
pub enum JsonError {
    /// The text has more than [`VALUES_MAX`] values.
    #[error("more than {VALUES_MAX} values, with each object counted as {OBJECT_VALUES}")]
    TooManyValues,
    /// The text has more levels than the parser accepts.
    #[error("not JSON: nested deeper than {DEPTH_MAX} levels")]
    TooDeep,
    /// The text is not JSON.
    #[error("not JSON: {0}")]
    Syntax(#[from] serde_json::Error),
}

/// The bytes of `text` that lie outside its strings, with their positions.
fn structure(text: &[u8]) -> impl Iterator<Item = (usize, u8)> {
    let mut next = 0;
    std::iter::from_fn(move || {
        let (at, byte) = (next, *text.get(next)?);
        next += 1;
        while byte == b'"' && next < text.len() {
            let special = memchr::memchr2(b'"', b'\\', &text[next..]);
            next = special.map_or(text.len(), |offset| next + offset + 1);
            match text[next - 1] {
                b'"' => break,
                b'\\' => next += 1,
                _ => {}
            }
        }
        Some((at, byte))
    })
}

/// Parses a text of at most [`VALUES_MAX`] values.
///
/// # Errors
/// The text has more, or is not JSON.
pub fn parse(text: &[u8]) -> Result<Value, JsonError> {
    let mut values = 1;
    for (_, byte) in structure(text) {
        match byte {
            b',' | b'[' => values += 1,
            b'{' => values += OBJECT_VALUES,
            _ => {}
        }
        if values > VALUES_MAX {
            return Err(JsonError::TooManyValues);
        }
    }
    Ok(serde_json::from_slice(text)?)
}

/// Like [`parse`], into a type that takes long strings as they are.
///
/// # Errors
/// The reason, which quotes at most an [`excerpt`] of a string.
pub fn parse_as<T: DeserializeOwned>(text: &[u8]) -> Result<T, String> {
    fn shortened(value: &Value) -> Value {
        let field = |(name, value): (&String, _)| (excerpt(name).into_owned(), shortened(value));
        match value {
            Value::String(text) => excerpt(text).into(),
            Value::Array(values) => values.iter().map(shortened).collect(),
            Value::Object(fields) => fields.iter().map(field).collect(),
            other => other.clone(),
        }
    }
    let value = parse(text).map_err(|error| error.to_string())?;
    // The error for a string of the wrong type has up to six bytes for each of the string's.
    serde_json::from_value::<T>(shortened(&value))
        .and_then(|_| serde_json::from_value(value))
        .map_err(|error| error.to_string())
}

/// Checks that a text of any size is JSON, without storing its values.
///
/// # Errors
/// It is not.
pub fn check_syntax(text: &[u8]) -> Result<(), JsonError> {
    let mut depth = 0_usize;
    for (_, byte) in structure(text) {
        match byte {
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth > DEPTH_MAX {
            return Err(JsonError::TooDeep);
        }
    }
    serde_json::from_slice::<serde::de::IgnoredAny>(text)?;
    Ok(())
}

/// The texts of the elements of a list, or those of an object's keys and values in turn. The list or
/// object has passed [`check_syntax`].
pub(crate) fn pieces(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let (mut depth, mut start) = (0_usize, 0);
    structure(text).filter_map(move |(at, byte)| {
        let is_boundary = match byte {
            b'[' | b'{' => {
                depth += 1;
                start = if depth == 1 { at + 1 } else { start };
                false
            }
            b']' | b'}' => {
                depth = depth.saturating_sub(1);
                depth == 0
            }
            b',' | b':' => depth == 1,
            _ => false,
        };
        let from = is_boundary.then(|| std::mem::replace(&mut start, at + 1))?;
        Some(text.get(from..at)?.trim_ascii()).filter(|piece| !piece.is_empty())
    })
}

/// The part of `text` that an error may quote. A longer text ends in three dots.
pub fn excerpt(text: &str) -> Cow<'_, str> {
    if text.len() <= QUOTED_BYTES_MAX {
        return Cow::Borrowed(text);
    }
    let mut ends = (0..=QUOTED_BYTES_MAX).rev();
    let start = ends.find_map(|end| text.get(..end));
    Cow::Owned(format!("{}...", start.unwrap_or_default()))
}

/// The part of `value` that an error may quote: its first fields, elements and characters.
pub fn excerpt_of_value(value: &Value) -> Value {
    fn within(value: &Value, left: &mut usize) -> Value {
        *left = left.saturating_sub(1);
        let text = |text: &str, left: &mut usize| {
            *left = left.saturating_sub(text.len());
            excerpt(text).into_owned()
        };
        match value {
            Value::String(own) => Value::String(text(own, left)),
            Value::Array(values) => (values.iter())
                .map_while(|value| (*left > 0).then(|| within(value, left)))
                .collect(),
            Value::Object(fields) => (fields.iter())
                .map_while(|(name, value)| {
                    (*left > 0).then(|| (text(name, left), within(value, left)))
                })
                .collect(),
            other => other.clone(),
        }
    }
    let mut left = QUOTED_BYTES_MAX;
    within(value, &mut left)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_those_of_the_outermost_level() {
        let of = |text: &'static str| Vec::from_iter(pieces(text.as_bytes()));
        assert!(of(" [ ] ").is_empty());
        let expected = [&br#""a:\",""#[..], b"[1, {}]", br#""\\""#, b"null"];
        assert_eq!(of(r#"{"a:\"," : [1, {}], "\\":null}"#), expected);
    }

    #[test]
    fn excerpt_is_short_and_ends_between_characters() {
        let long = "\u{20ac}".repeat(QUOTED_BYTES_MAX);
        let value = Value::from(vec![long; 100]);
        assert!(excerpt_of_value(&value).to_string().len() < QUOTED_BYTES_MAX + 10);
        let short = serde_json::json!(["not_integer", {"a": [1, "b"]}]);
        assert_eq!(excerpt_of_value(&short), short);
    }
}
