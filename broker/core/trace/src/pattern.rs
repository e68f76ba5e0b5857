//! The patterns by which watches and the message tools select messages.

use std::borrow::Cow;

use leveret_amqp_codec::FieldValue;
use leveret_amqp_codec::field_table::FieldRef;
use memchr::memmem;

/// The literal parts of a text in which `*` stands for any bytes, and `\*` for a star.
#[derive(Debug)]
pub struct Pattern(Vec<String>);

impl Pattern {
    /// Parses a pattern. Every text is one.
    pub fn new(text: &str) -> Pattern {
        let mut parts: Vec<String> = Vec::new();
        for part in text.split('*') {
            match parts.last_mut().filter(|last| last.ends_with('\\')) {
                Some(last) => {
                    last.pop();
                    last.extend(["*", part]);
                }
                None => parts.push(part.to_owned()),
            }
        }
        Pattern(parts)
    }

    /// Whether the whole text matches.
    pub fn matches(&self, text: &[u8]) -> bool {
        let [first, middle @ .., last] = &self.0[..] else {
            return self.0.iter().all(|whole| whole.as_bytes() == text);
        };
        let inner = text
            .strip_prefix(first.as_bytes())
            .and_then(|rest| rest.strip_suffix(last.as_bytes()));
        let rest = inner.and_then(|inner| {
            middle.iter().try_fold(inner, |rest, part| {
                rest.get(memmem::find(rest, part.as_bytes())? + part.len()..)
            })
        });
        rest.is_some()
    }

    /// Matches a header by its text, and an array or a table by any value in it.
    pub fn matches_field(&self, field: FieldRef<'_>) -> bool {
        match field.as_longstr() {
            Some(text) => self.matches(text),
            None => field.value().is_ok_and(|value| self.matches_value(&value)),
        }
    }

    fn matches_value(&self, value: &FieldValue) -> bool {
        match value {
            FieldValue::Array(all) if !all.is_empty() => {
                all.iter().any(|element| self.matches_value(element))
            }
            FieldValue::Table(all) if !all.is_empty() => {
                all.iter().any(|(_, element)| self.matches_value(element))
            }
            other => self.matches(&text_of(other)),
        }
    }
}

/// A value as a pattern sees it. An array or a table is empty.
pub(crate) fn text_of(value: &FieldValue) -> Cow<'_, [u8]> {
    let text = match value {
        FieldValue::LongStr(bytes) | FieldValue::Binary(bytes) => return Cow::Borrowed(bytes),
        FieldValue::Bool(flag) => flag.to_string(),
        FieldValue::Float(number) => number.to_string(),
        FieldValue::Double(number) => number.to_string(),
        FieldValue::Timestamp(seconds) => seconds.to_string(),
        FieldValue::Decimal { scale, value } => {
            (f64::from(*value) / 10_f64.powi((*scale).into())).to_string()
        }
        other => other
            .as_integer()
            .map(|number| number.to_string())
            .unwrap_or_default(),
    };
    Cow::Owned(text.into_bytes())
}
