//! Redacts passwords in the URIs of parameters, such as those of shovels. An export omits them by
//! default, and importing a redacted export keeps the stored passwords.

use serde_json::Value;

/// Turns `amqp://user:secret@host/v?password=other` into `amqp://user@host/v`. Returns `None` if
/// the URI has no password.
fn bare(uri: &str) -> Option<String> {
    let (scheme, rest) = uri.split_once("://")?;
    let (place, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, path) = place.split_at(place.find('/').unwrap_or(place.len()));
    let authority = match authority.rsplit_once('@') {
        Some((login, host)) => match login.split_once(':') {
            Some((user, _)) => format!("{user}@{host}"),
            None => authority.to_owned(),
        },
        None => authority.to_owned(),
    };
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    let pairs: Vec<&str> = pairs
        .filter(|pair| !pair.starts_with("password="))
        .collect();
    let mark = if pairs.is_empty() { "" } else { "?" };
    let bare = format!("{scheme}://{authority}{path}{mark}{}", pairs.join("&"));
    (bare.len() < uri.len()).then_some(bare)
}

/// Removes the passwords from all URIs in `value`.
pub fn hide_passwords(value: &mut Value) {
    match value {
        Value::String(text) => {
            if let Some(bare) = bare(text) {
                *text = bare;
            }
        }
        Value::Array(items) => items.iter_mut().for_each(hide_passwords),
        Value::Object(fields) => fields.values_mut().for_each(hide_passwords),
        _ => {}
    }
}

/// The field by which an export says that it lacks passwords.
pub const OMITTED_FIELD: &str = "omitted_passwords";

/// Removes the URI passwords from the parameters of exported definitions, and says so if it has
/// found any.
pub(crate) fn hide_exported(definitions: &mut Value) {
    for section in ["parameters", "global_parameters"] {
        if let Some(parameters) = definitions
            .get_mut(section)
            .filter(|all| any_text(all, has_password))
        {
            hide_passwords(parameters);
            definitions[OMITTED_FIELD] = "The URIs of shovels and federation upstreams lack their \
                passwords. `leveret ctl help export_definitions` says how to include them."
                .into();
        }
    }
}

fn has_password(uri: &str) -> bool {
    bare(uri).is_some()
}

/// Whether a URI names a user on another broker, or a key file, and has no password for it.
fn lacks_password(uri: &str) -> bool {
    let rest = uri.split_once("://").map_or("", |(_, rest)| rest);
    let authority = rest.split(['/', '?']).next().unwrap_or_default();
    let names_user = authority.contains('@') && !authority.ends_with('@');
    let is_external = uri.contains("auth_mechanism=external") || uri.contains("sasl=external");
    (names_user && !is_external || uri.contains("keyfile=")) && !has_password(uri)
}

fn any_text(value: &Value, holds: fn(&str) -> bool) -> bool {
    match value {
        Value::String(text) => holds(text),
        Value::Array(items) => items.iter().any(|item| any_text(item, holds)),
        Value::Object(fields) => fields.values().any(|field| any_text(field, holds)),
        _ => false,
    }
}

/// Whether `value` has a URI that cannot log in without a password.
pub fn needs_password(value: &Value) -> bool {
    any_text(value, lacks_password)
}

/// Whether a field of `value` has a URI that lacks its password, where `present` has a password.
/// Call it after [`keep_passwords`].
pub fn loses_password(value: &Value, present: &Value) -> bool {
    let mut fields = value.as_object().into_iter().flatten();
    fields.any(|(name, field)| {
        let before = &present[name];
        field != before && any_text(field, lacks_password) && any_text(before, has_password)
    })
}

/// Restores the password of each URI in `value` that is the redacted form of one in the same field
/// of `present`.
pub fn keep_passwords(value: &mut Value, present: &Value) {
    match (value, present) {
        (Value::String(text), Value::String(present)) if bare(present).as_ref() == Some(text) => {
            text.clone_from(present);
        }
        (text @ Value::String(_), Value::Array(present)) => {
            present.iter().for_each(|uri| keep_passwords(text, uri));
        }
        (Value::Array(items), present) => {
            for (at, item) in items.iter_mut().enumerate() {
                keep_passwords(item, &present[at]);
                keep_passwords(item, present);
            }
        }
        (Value::Object(fields), Value::Object(present)) => {
            for (name, value) in fields {
                if let Some(present) = present.get(name) {
                    keep_passwords(value, present);
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn uris_lose_their_passwords_and_nothing_else() {
        for (uri, without) in [
            ("amqp://u:s@h:1/v", Some("amqp://u@h:1/v")),
            ("amqps://u:s:@x@h", Some("amqps://u@h")),
            (
                "amqps://h?verify=verify_none&password=s",
                Some("amqps://h?verify=verify_none"),
            ),
            ("amqps://h?password=s", Some("amqps://h")),
            ("amqp://u:@h", Some("amqp://u@h")),
            ("amqp://u@h:5672/a:b", None),
            ("amqp://", None),
            ("a:b@c", None),
        ] {
            assert_eq!(bare(uri).as_deref(), without, "{uri}");
        }
    }

    #[test]
    fn import_of_redacted_export_keeps_stored_passwords() {
        let present = json!({"src-uri": ["amqp://a:1@h", "amqp://b:2@h"], "dest-uri": "amqp://c:3@h", "n": 1});
        let mut value = present.clone();
        hide_passwords(&mut value);
        assert_eq!(value["src-uri"], json!(["amqp://a@h", "amqp://b@h"]));
        let exported = value.clone();
        keep_passwords(&mut value, &present);
        assert_eq!(value, present);
        // A URI with a different user does not get the stored password.
        let mut other = exported;
        other["dest-uri"] = json!("amqp://d@h");
        keep_passwords(&mut other, &present);
        assert_eq!(other["dest-uri"], "amqp://d@h");
    }
}
