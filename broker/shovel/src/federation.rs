//! Validates federation parameters as RabbitMQ does. Leveret stores them without effect, and a
//! valid one can be exported to RabbitMQ again.

use serde_json::Value;

use crate::validate::{
    Check, Wrong, ack_mode, boolean, hidden, number, one_of, pair, should, term, text, unrecognised,
};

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

/// Returns one line for each error in a parameter. Other components have none.
pub(crate) fn validate(component: &str, name: &str, value: &Value) -> Vec<String> {
    match (component, value) {
        ("federation-upstream", _) => upstream(name, value, ("uri", uris)),
        ("federation-upstream-set", Value::Array(members)) => members
            .iter()
            .flat_map(|member| upstream(name, member, ("upstream", text)))
            .collect(),
        ("federation-upstream-set", _) => should(name, "list", value).into_iter().collect(),
        _ => Vec::new(),
    }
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
fn uris(name: &str, value: &Value) -> Wrong {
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
