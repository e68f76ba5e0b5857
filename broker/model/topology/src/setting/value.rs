//! The types of the settings' values.

use serde_json::Value;

use crate::dispatch::MessageKey;
use crate::policy::parse_max_age;

/// The valid values of an argument or a policy key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Type {
    Text,
    Boolean,
    /// Any integer.
    Signed,
    /// An integer within these inclusive bounds.
    Range(u64, u64),
    Words(&'static [&'static str]),
    /// See [`parse_max_age`].
    Age,
    /// Deliveries a second.
    Rate,
    MessageKey,
    /// A value with this description, which the code that reads it checks.
    Other(&'static str),
}

impl Type {
    pub(crate) fn accepts_text(self, text: &str) -> bool {
        match self {
            Type::Text | Type::Other(_) => true,
            Type::Words(words) => words.contains(&text),
            Type::Age => parse_max_age(text).is_some(),
            Type::MessageKey => MessageKey::parse(text).is_some(),
            Type::Boolean | Type::Signed | Type::Range(..) | Type::Rate => false,
        }
    }

    /// Whether a value in a policy's definition has this type.
    pub(crate) fn accepts(self, value: &Value) -> bool {
        match self {
            Type::Boolean => value.is_boolean(),
            Type::Signed => value.is_i64(),
            Type::Range(min, max) => value.as_u64().is_some_and(|n| (min..=max).contains(&n)),
            Type::Rate => value.as_f64().is_some_and(|n| (1e-6..=1e9).contains(&n)),
            Type::Other(_) => true,
            _ => value.as_str().is_some_and(|text| self.accepts_text(text)),
        }
    }

    /// The valid values, for refusals and the manual. `quote` surrounds each literal word.
    pub(crate) fn describe(self, quote: &str) -> String {
        let one_of = |words: &[&str]| {
            let mut text = format!("{quote}{}{quote}", words.join(&format!("{quote}, {quote}")));
            if let Some(last_comma) = text.rfind(", ") {
                text.replace_range(last_comma..=last_comma, " or");
            }
            text
        };
        match self {
            Type::Text => "a string".to_owned(),
            Type::Boolean => "a boolean".to_owned(),
            Type::Signed => "an integer".to_owned(),
            Type::Range(min, u64::MAX) => format!("an integer from {min}"),
            Type::Range(min, max) => format!("an integer from {min} to {max}"),
            Type::Words(words) => one_of(words),
            Type::Age => format!("a number and {}", one_of(&["Y", "M", "D", "h", "m", "s"])),
            Type::Rate => "a number from 0.000001 to 1000000000".to_owned(),
            Type::MessageKey => one_of(MessageKey::FORMS),
            Type::Other(description) => description.to_owned(),
        }
    }
}
