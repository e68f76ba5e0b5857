//! Permissions: regular expressions for the names that a user may access.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::pattern::variables::{fill_with_variants, shares_wildcard};
use crate::pattern::{Pattern, PatternError};

/// The variable of a topic permission that only MQTT connections have.
const CLIENT_ID: &str = "client_id";

/// A user's permissions in a vhost.
#[derive(Debug, Clone, PartialEq)]
pub struct UserPermissions {
    /// Declare and delete.
    pub configure: Pattern,
    /// Publish, and bind to.
    pub write: Pattern,
    /// Consume, get, purge, and bind from.
    pub read: Pattern,
}

impl UserPermissions {
    /// Compiles the three patterns.
    ///
    /// # Errors
    /// The first invalid pattern, and the reason.
    pub fn new(
        configure: &str,
        write: &str,
        read: &str,
    ) -> Result<UserPermissions, (String, PatternError)> {
        let compile =
            |source: &str| Pattern::permission(source).map_err(|error| (source.to_owned(), error));
        Ok(UserPermissions {
            configure: compile(configure)?,
            write: compile(write)?,
            read: compile(read)?,
        })
    }
}

#[derive(Serialize, Deserialize)]
struct UserPermissionsJson {
    configure: String,
    write: String,
    read: String,
}

impl Serialize for UserPermissions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        UserPermissionsJson {
            configure: self.configure.source().to_owned(),
            write: self.write.source().to_owned(),
            read: self.read.source().to_owned(),
        }
        .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for UserPermissions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = UserPermissionsJson::deserialize(deserializer)?;
        UserPermissions::new(&json.configure, &json.write, &json.read)
            .map_err(|(_, error)| serde::de::Error::custom(error))
    }
}

/// A user's permissions for the routing keys of one topic exchange.
#[derive(Debug, Clone, PartialEq)]
pub struct TopicPermissions {
    /// Keys to publish with.
    pub write: TopicPattern,
    /// Keys to bind with.
    pub read: TopicPattern,
}

impl TopicPermissions {
    /// Compiles the two patterns, without expanding their variables.
    ///
    /// # Errors
    /// The first invalid pattern, and the reason.
    pub fn new(write: &str, read: &str) -> Result<TopicPermissions, (String, PatternError)> {
        let compile =
            |source: &str| TopicPattern::new(source).map_err(|error| (source.to_owned(), error));
        Ok(TopicPermissions {
            write: compile(write)?,
            read: compile(read)?,
        })
    }
}

#[derive(Serialize, Deserialize)]
struct TopicPermissionsJson {
    write: String,
    read: String,
}

impl Serialize for TopicPermissions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        TopicPermissionsJson {
            write: self.write.source().to_owned(),
            read: self.read.source().to_owned(),
        }
        .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for TopicPermissions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = TopicPermissionsJson::deserialize(deserializer)?;
        TopicPermissions::new(&json.write, &json.read)
            .map_err(|(_, error)| serde::de::Error::custom(error))
    }
}

/// A pattern in which `{name}` stands for a variable of the connection.
#[derive(Debug, Clone, PartialEq)]
pub struct TopicPattern {
    pattern: Pattern,
    has_variables: bool,
}

impl TopicPattern {
    /// Compiles a pattern.
    ///
    /// # Errors
    /// The pattern is not a valid regular expression before its variables are expanded.
    pub fn new(source: &str) -> Result<TopicPattern, PatternError> {
        let pattern = Pattern::permission(source)?;
        Ok(TopicPattern {
            pattern,
            has_variables: source.contains('{'),
        })
    }

    /// The pattern as it was given.
    pub fn source(&self) -> &str {
        self.pattern.source()
    }

    pub(crate) fn pattern(&self) -> &Pattern {
        &self.pattern
    }

    /// Whether the routing key matches. Each variable stands for exactly the text of its value.
    /// A pattern that becomes invalid matches nothing.
    ///
    /// With a `client_id`, the key comes from an MQTT topic, whose `.` and `*` have become `/` and
    /// `+`. These characters of a value then match both forms.
    ///
    /// If the key `is_binding`, a variable that would match one of its wildcards has no value.
    pub(crate) fn is_match(&self, key: &str, variables: &[(&str, &str)], is_binding: bool) -> bool {
        if !self.has_variables {
            return self.pattern.is_match(key);
        }
        let value = |wanted: &str| {
            let (_, text) = variables.iter().find(|(name, _)| *name == wanted)?;
            let widens = is_binding && shares_wildcard(text, key);
            (!widens).then_some(*text)
        };
        let is_mqtt = variables.iter().any(|(name, _)| *name == CLIENT_ID);
        let variant = |c: char| match c {
            '.' if is_mqtt => Some('/'),
            '*' if is_mqtt => Some('+'),
            _ => None,
        };
        let Some(source) = fill_with_variants(self.source(), "{", value, variant) else {
            return false;
        };
        if source.is_empty() {
            return key.is_empty();
        }
        // The values never change the syntax.
        Pattern::with_syntax(&source, self.pattern.syntax())
            .is_ok_and(|pattern| pattern.is_match(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_filled_in() {
        let pattern = TopicPattern::new(r"^{vhost}\.{username}\..*").unwrap();
        let variables = [("username", "bob"), ("vhost", "prod")];
        assert!(pattern.is_match("prod.bob.x", &variables, false));
        assert!(!pattern.is_match("prod.alice.x", &variables, false));
    }

    #[test]
    fn repetition_braces_still_work() {
        let pattern = TopicPattern::new("^a{2}$").unwrap();
        assert!(pattern.is_match("aa", &[("username", "bob")], false));
        assert!(!pattern.is_match("a", &[], false));
    }

    #[test]
    fn values_are_text_and_hold_no_variables() {
        let pattern = TopicPattern::new("^({username})-{vhost}$").unwrap();
        for (user, vhost, other) in [
            ("(", "v", "-v"),
            ("a.b", "v", "a/b-v"),
            ("u", ".*", "u-v"),
            ("{vhost}", "v", "v-v"),
            ("u", "{username}", "u-u"),
        ] {
            let variables = [("username", user), ("vhost", vhost)];
            assert!(pattern.is_match(&format!("{user}-{vhost}"), &variables, false));
            assert!(!pattern.is_match(other, &variables, false), "{other}");
        }
    }

    #[test]
    fn values_of_an_mqtt_client_match_their_form_in_a_routing_key() {
        let variables = [("username", "a.b*"), ("client_id", "c.d")];
        for source in ["^{username}-{client_id}$", r"^[\w-{username}]+$"] {
            let pattern = TopicPattern::new(source).unwrap();
            let keys = ["a/b+-c/d", "a.b*-c.d", "a!b*-c.d"];
            let matched = keys.map(|key| pattern.is_match(key, &variables, false));
            assert_eq!(matched, [true, true, false], "{source}");
        }
    }
}
