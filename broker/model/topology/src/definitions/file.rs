//! Splits the text of a definitions file into its sections.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::json_input::{self, JsonError, excerpt};

/// Limit on the keys of a file's top-level object.
const SECTIONS_MAX: usize = 1000;

/// The top-level object of a file. Its values stay text, so that a reader parses one object at a
/// time, and a bad file takes no more memory than its good objects do.
#[derive(Debug, Default)]
pub struct Sections<'a> {
    pub(super) by_name: BTreeMap<String, &'a [u8]>,
    /// The names that occur more than once. Only the last occurrence counts.
    pub(super) repeated: BTreeSet<String>,
}

impl<'a> Sections<'a> {
    /// Checks and splits the text of a file. As in RabbitMQ, an empty file has no sections.
    ///
    /// # Errors
    /// The text is not a JSON object.
    pub fn parse(text: &'a str) -> Result<Sections<'a>, String> {
        let mut sections = Sections::default();
        if text.trim().is_empty() {
            return Ok(sections);
        }
        json_input::check_syntax(text.as_bytes()).map_err(|error| error.to_string())?;
        if !text.trim_start().starts_with('{') {
            return Err("not an object".to_owned());
        }
        let mut pieces = json_input::pieces(text.as_bytes());
        while let (Some(name), Some(value)) = (pieces.next(), pieces.next()) {
            let name = json_input::parse(name).map_err(|error| error.to_string())?;
            let name = excerpt(name.as_str().unwrap_or_default()).into_owned();
            if sections.by_name.insert(name.clone(), value).is_some() {
                sections.repeated.insert(name);
            }
            if sections.by_name.len() > SECTIONS_MAX {
                return Err(format!("more than {SECTIONS_MAX} sections"));
            }
        }
        Ok(sections)
    }

    /// The elements of a section, each parsed when it is reached. A missing or null section has
    /// none. Returns `None` if the section is not a list.
    pub fn items(
        &self,
        name: &str,
    ) -> Option<impl Iterator<Item = Result<Value, JsonError>> + use<'a>> {
        let text = self.by_name.get(name).copied().unwrap_or(b"null");
        let is_list = text == b"null" || text.starts_with(b"[");
        is_list.then(|| json_input::pieces(text).map(json_input::parse))
    }

    /// Whether a section is a list with an element.
    pub(super) fn has_items(&self, name: &str) -> bool {
        let text = self.by_name.get(name).copied().unwrap_or_default();
        text.starts_with(b"[") && json_input::pieces(text).next().is_some()
    }

    /// The value of a section that is a string.
    pub(super) fn text(&self, name: &str) -> Option<String> {
        let value = json_input::parse(self.by_name.get(name)?).ok()?;
        Some(excerpt(value.as_str()?).into_owned())
    }
}
