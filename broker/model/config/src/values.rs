//! Resolves values: replaces `$(NAME)` and refuses encrypted values.

use std::collections::HashMap;

use crate::deferred::is_protocol_key;
use crate::files::{Setting, Settings};
use crate::ignored::Consequence;
use crate::keys::{Effect, find};
use crate::reader::Key;
use crate::sources::Variables;

/// The prefix of a value that RabbitMQ would decrypt.
pub(crate) const ENCRYPTED: &str = "encrypted:";
/// Words that mark a key whose value must not appear in an error.
const SECRET_WORDS: [&str; 6] = ["cookie", "pass", "password", "secret", "token", "url"];
/// Maximum length of a chain of keys that refer to each other.
const DEPTH_MAX: usize = 8;
/// Maximum bytes that the substitutions of one configuration may insert.
const INSERTED_BYTES_MAX: usize = 4 << 20;

/// Returns `all` with final values. A setting that cannot be resolved is reported to `settings`.
///
/// An unknown key or one without effect is never reported, because its value is not used.
pub(crate) fn resolve(
    all: &[Setting],
    variables: Variables,
    settings: &mut Settings,
) -> Vec<Setting> {
    let mut resolver = Resolver {
        keys: all.iter().map(|setting| (&setting.key, setting)).collect(),
        variables,
        budget: INSERTED_BYTES_MAX,
    };
    let mut resolved = Vec::with_capacity(all.len());
    for setting in all {
        let is_unused =
            || find(&setting.key).is_none_or(|(_, spec)| spec.effect == Effect::NoEffect);
        match resolver.value(setting, 0) {
            Ok(value) => resolved.push(Setting {
                value,
                ..setting.clone()
            }),
            Err(_) if is_unused() => resolved.push(setting.clone()),
            Err(reason) => {
                let Setting { key, origin, .. } = setting;
                let message = format!("`{key}`: {reason}");
                let is_encrypted = setting.value.starts_with(ENCRYPTED);
                if is_encrypted && is_key_password(key) {
                    // Only an encrypted key needs its password, and that key then stops the start.
                    settings.warnings.push(format!("{origin}: {message}"));
                    let why = "The password cannot be read, so the key must not be encrypted.";
                    settings.ignore(key.to_string(), origin, (why, Consequence::Encrypted));
                } else if is_encrypted && is_protocol_key(key) {
                    settings.defer(key, origin, message);
                } else {
                    settings.problem(origin, message);
                }
            }
        }
    }
    resolved
}

fn is_key_password(key: &Key) -> bool {
    matches!(key.words(), [.., tls, last] if tls.starts_with("ssl") && last == "password")
}

struct Resolver<'a> {
    keys: HashMap<&'a Key, &'a Setting>,
    variables: Variables<'a>,
    /// Bytes that substitutions may still insert.
    budget: usize,
}

impl Resolver<'_> {
    /// As in RabbitMQ, a name is a key of the configuration, or else an environment variable.
    /// Other text in `$(...)` stays as written, unless it has the form of a name.
    fn value(&mut self, setting: &Setting, depth: usize) -> Result<String, String> {
        if setting.is_literal {
            return Ok(setting.value.clone());
        }
        if setting.value.starts_with(ENCRYPTED) {
            return Err(
                "the value is encrypted, and Leveret cannot decrypt it. Give the plain value, \
                        for example with `$(<file)` or `$(VARIABLE)`"
                    .to_owned(),
            );
        }
        if depth > DEPTH_MAX {
            return Err("`$(...)` references form a cycle, or too long a chain".to_owned());
        }
        let (mut value, mut rest) = (String::new(), setting.value.as_str());
        while let Some((before, reference)) = rest.split_once("$(")
            && let Some((written, after)) = reference.split_once(')')
        {
            if self.budget == 0 {
                return Err(format!(
                    "`$(...)` references insert more than {INSERTED_BYTES_MAX} bytes"
                ));
            }
            let name = written.trim();
            let other = Key::parse(name).and_then(|key| self.keys.get(&key).copied());
            let inserted = match other {
                Some(other) => self.value(other, depth + 1)?,
                None => match (self.variables)(name) {
                    Some(text) => text,
                    None if is_name(name) => return Err(unset(&setting.key, name)),
                    None => format!("$({written})"),
                },
            };
            self.budget = self.budget.saturating_sub(inserted.len() + 1);
            value.extend([before, &inserted]);
            rest = after;
        }
        Ok(value + rest)
    }
}

/// Whether `text` matches `[A-Za-z_][A-Za-z0-9_.]*`.
fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.'))
}

/// Whether the value of `key` must not be shown.
pub(crate) fn is_secret(key: &Key) -> bool {
    let mut words = key.words().iter().flat_map(|word| word.split('_'));
    words.any(|word| SECRET_WORDS.contains(&word))
}

/// The error for an unset `name` in the value of `key`. The name may be a part of a secret.
fn unset(key: &Key, name: &str) -> String {
    let subject = if is_secret(key) {
        "a name in `$(...)`".to_owned()
    } else {
        format!("`$({name})`")
    };
    format!(
        "{subject} is neither a key nor an environment variable that is set. Set it, or give a \
         literal value with `$(<file)`"
    )
}
