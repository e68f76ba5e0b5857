//! Validates the parameters of federation as RabbitMQ does.

use crate::amqp::uri::Uri;
use serde_json::Value;

use super::shovel::{
    Check, FieldError, MayEnter, ack_mode, boolean, hidden, number, one_of, pair, should, term,
    text, unrecognised,
};

/// The component name of upstreams.
pub const UPSTREAM: &str = "federation-upstream";
/// The component name of upstream sets.
pub const UPSTREAM_SET: &str = "federation-upstream-set";

/// The optional fields of an upstream and of a member of an upstream set.
const FIELDS: &[(&str, Check)] = &[
    ("exchange", text),
    ("queue", text),
    ("consumer-tag", text),
    ("prefetch-count", number),
    ("reconnect-delay", number),
    ("max-hops", number),
    ("expires", number),
    ("message-ttl", number),
    ("trust-user-id", boolean),
    ("ack-mode", ack_mode),
    ("resource-cleanup-mode", |name, value| {
        one_of(name, value, &["default", "never"])
    }),
    ("queue-type", |name, value| {
        one_of(name, value, &["classic", "quorum"])
    }),
    ("ha-policy", text),
    ("bind-nowait", boolean),
    ("channel-use-mode", |name, value| {
        one_of(name, value, &["multiple", "single"])
    }),
];

/// Returns one line for each error in a parameter. Other components have none. A line may quote a
/// password.
pub fn validate(component: &str, name: &str, value: &Value) -> Vec<String> {
    match (component, value) {
        (UPSTREAM, _) => upstream(name, value, ("uri", uris)),
        (UPSTREAM_SET, Value::Array(members)) => members
            .iter()
            .flat_map(|member| upstream(name, member, ("upstream", text)))
            .collect(),
        (UPSTREAM_SET, _) => should(name, "list", value).into_iter().collect(),
        _ => Vec::new(),
    }
}

/// Parses the URIs of an upstream, and leaves out those that the client cannot use.
pub fn upstream_uris(value: &Value) -> Vec<Uri> {
    let parse = |text: &Value| {
        let text = text.as_str()?;
        let mut uri = Uri::parse(text).ok()?;
        // An unescaped `/` or `?` in a password makes it look like a port and a path.
        if uri.user.is_none() && uri.host.is_some() && text.contains('@') {
            uri.shown = hidden(&uri.shown);
        }
        Some(uri)
    };
    uri_texts(value).iter().filter_map(parse).collect()
}

fn uri_texts(value: &Value) -> &[Value] {
    match value.get("uri") {
        Some(Value::Array(list)) => list.as_slice(),
        Some(one) => std::slice::from_ref(one),
        None => &[],
    }
}

/// Checks the URIs of a new upstream, without their queries. One usable URI is enough, because
/// the link works with it.
pub(crate) fn check_addresses(value: &Value) -> FieldError {
    if !upstream_uris(value).is_empty() {
        return None;
    }
    let mut texts = uri_texts(value).iter().filter_map(Value::as_str);
    let invalid = texts.find(|text| Uri::parse(text.split('?').next().unwrap_or(text)).is_err())?;
    let shown = hidden(invalid);
    Some(format!("{:?} not a valid URI", shown.split('?').next()?))
}

/// Checks that the user may enter the virtual hosts of this broker that an upstream names. A URI
/// without a host needs no password; without a virtual host it means `own_vhost`.
pub(crate) fn check_access(own_vhost: &str, value: &Value, may_enter: MayEnter<'_>) -> FieldError {
    let uris = upstream_uris(value);
    let mut local = uris.iter().filter(|uri| uri.host.is_none());
    local.find_map(|uri| may_enter(uri.vhost.as_deref().unwrap_or(own_vhost)).err())
}

fn upstream(name: &str, value: &Value, required: (&str, Check)) -> Vec<String> {
    let Value::Object(fields) = value else {
        return vec![format!("{name} not a list {}", term(value))];
    };
    let (mut errors, mut unknown) = (Vec::new(), Vec::new());
    if !fields.contains_key(required.0) {
        errors.push(format!("Key \"{}\" not found in {name}", required.0));
    }
    for (key, value) in fields {
        let mut known = FIELDS.iter().copied().chain([required]);
        match known.find(|(field, _)| *field == key.as_str()) {
            Some((_, check)) => errors.extend(check(key, value)),
            None => unknown.push(pair(key, value)),
        }
    }
    errors.extend(unrecognised(&unknown, name));
    errors
}

/// Checks only the scheme: RabbitMQ knows query options that Leveret's client refuses.
fn uris(name: &str, value: &Value) -> FieldError {
    match value {
        Value::String(uri) => {
            let scheme = uri
                .split_once("://")
                .map(|(scheme, _)| scheme.to_ascii_lowercase());
            let is_amqp = matches!(scheme.as_deref(), Some("amqp" | "amqps"));
            (!is_amqp).then(|| format!("\"{}\" not a valid URI", hidden(uri)))
        }
        Value::Array(list) => list.iter().find_map(|uri| uris(name, uri)),
        _ => should(name, "list", value),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn local_upstream_needs_access_to_its_virtual_host() {
        let only_mine = |vhost: &str| match vhost {
            "mine" => Ok(()),
            other => Err(other.to_owned()),
        };
        let refused = |uri: Value| check_access("mine", &json!({"uri": uri}), &only_mine);
        assert_eq!(refused(json!(["amqp://", "amqp://host/other"])), None);
        let other = Some("other".to_owned());
        assert_eq!(refused(json!("amqp:///other")), other);
        assert_eq!(refused(json!(["amqp://host", "amqp:///other"])), other);
    }

    #[test]
    fn unescaped_password_is_not_shown() {
        let uris = upstream_uris(&json!({"uri": ["amqp://u:12/34@h", "amqp://u:ab/cd@h"]}));
        let shown: Vec<&str> = uris.iter().map(|uri| uri.shown.as_str()).collect();
        assert_eq!(shown, ["amqp://h"]);
    }

    #[test]
    fn upstreams_are_validated_with_rabbitmqs_texts() {
        let errors = |value: Value| validate("federation-upstream", "u", &value).join("\n");
        assert_eq!(
            errors(json!({"uri": ["amqp://a", "amqps://b"], "max-hops": 1})),
            ""
        );
        assert_eq!(errors(json!({})), "Key \"uri\" not found in u");
        assert_eq!(
            errors(json!({"uri": "http://u:secret@a"})),
            "\"http://a\" not a valid URI"
        );
        assert_eq!(
            errors(json!({"uri": "amqp://", "expires": "1", "x": 1})),
            "expires should be a number, actually was <<\"1\">>\n\
             Unrecognised terms [{<<\"x\">>,1}] in u"
        );
        let set = |value: Value| validate("federation-upstream-set", "s", &value).len();
        assert_eq!(
            [json!([{"upstream": "u"}]), json!([{}]), json!({})].map(set),
            [0, 1, 1]
        );
    }
}
