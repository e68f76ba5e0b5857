//! Reads the fields of one object in a definitions file.

use serde_json::{Map, Value};

use super::{DefinitionsError, json};
use crate::json_input::excerpt;
use crate::model::{Arguments, Name};

/// The fields that an import reads and that are easy to misspell.
const FIELDS: &[&str] = &[
    "apply-to",
    "arguments",
    "auto_delete",
    "default_queue_type",
    "durable",
    "hashing_algorithm",
    "internal",
    "limits",
    "old_password_hash",
    "password",
    "password_hash",
    "priority",
    "routing_key",
    "tags",
];

/// One object of a section.
pub(super) struct Item<'a> {
    pub fields: &'a Map<String, Value>,
    /// The object's name in errors.
    pub object: String,
}

impl<'a> Item<'a> {
    pub fn error(&self, reason: impl Into<String>) -> DefinitionsError {
        DefinitionsError {
            object: self.object.clone(),
            reason: excerpt(&reason.into()).into_owned(),
        }
    }

    /// A field that counts as missing when it is null.
    pub fn get(&self, key: &str) -> Option<&'a Value> {
        self.fields.get(key).filter(|value| !value.is_null())
    }

    pub fn text(&self, key: &str) -> Result<&'a str, DefinitionsError> {
        let value = self
            .get(key)
            .ok_or_else(|| self.error(format!("'{key}' is missing")))?;
        value
            .as_str()
            .ok_or_else(|| self.error(format!("'{key}' is not a string")))
    }

    pub fn text_or(&self, key: &str, default: &'a str) -> Result<&'a str, DefinitionsError> {
        if self.get(key).is_some() {
            self.text(key)
        } else {
            Ok(default)
        }
    }

    /// Reads the name of a queue or exchange, which AMQP limits to 255 bytes.
    pub fn short(&self, key: &str) -> Result<Name, DefinitionsError> {
        let text = self.text(key)?;
        if text.len() > 255 {
            return Err(self.error(format!("'{key}' is longer than 255 octets")));
        }
        Ok(Name::from(text))
    }

    /// A boolean. Templates often quote one, so `"true"` and `"false"` count too.
    pub fn flag(&self, key: &str, default: bool) -> Result<bool, DefinitionsError> {
        match self.get(key) {
            None => Ok(default),
            Some(Value::Bool(value)) => Ok(*value),
            Some(Value::String(text)) if text.eq_ignore_ascii_case("true") => Ok(true),
            Some(Value::String(text)) if text.eq_ignore_ascii_case("false") => Ok(false),
            Some(_) => Err(self.error(format!("'{key}' is not a boolean"))),
        }
    }

    /// An object, if the field is present.
    pub fn table(&self, key: &str) -> Result<Option<Map<String, Value>>, DefinitionsError> {
        let invalid = || self.error(format!("'{key}' is not an object"));
        let table = self.get(key).map(|value| pairs(value).ok_or_else(invalid));
        table.transpose()
    }

    /// The keys that differ from a missing field only in case and separators, each with that
    /// field.
    pub fn misspelt(&self) -> impl Iterator<Item = (&'a String, &'static str)> {
        fn letters(key: &str) -> impl Iterator<Item = u8> {
            let letters = key.bytes().filter(u8::is_ascii_alphabetic);
            letters.map(|letter| letter.to_ascii_lowercase())
        }
        let fields = self.fields;
        fields.keys().filter_map(move |key| {
            let meant = FIELDS
                .iter()
                .find(|field| letters(field).eq(letters(key)))?;
            (!fields.contains_key(*meant)).then_some((key, *meant))
        })
    }

    pub fn arguments(&self) -> Result<Arguments, DefinitionsError> {
        let fields = self.table("arguments")?.unwrap_or_default();
        json::exported(&fields).map_err(|reason| self.error(reason))
    }

    /// Tags: a list, or one string with commas.
    pub fn tags(value: &Value) -> Option<Vec<Name>> {
        let names: Vec<&str> = match value {
            Value::String(text) if text.split(',').nth(crate::json_input::TAGS_MAX).is_none() => {
                text.split(',').collect()
            }
            Value::Array(list) => list.iter().map(Value::as_str).collect::<Option<_>>()?,
            _ => return None,
        };
        let names = names
            .into_iter()
            .map(str::trim)
            .filter(|name| !name.is_empty());
        Some(names.map(Name::from).collect())
    }
}

/// The fields of an object; RabbitMQ writes some as a list of pairs.
pub(super) fn pairs(value: &Value) -> Option<Map<String, Value>> {
    match value {
        Value::Object(fields) => Some(fields.clone()),
        Value::Array(list) => list
            .iter()
            .map(|pair| match pair.as_array()?.as_slice() {
                [name, value] => Some((name.as_str()?.to_owned(), value.clone())),
                _ => None,
            })
            .collect(),
        _ => None,
    }
}
