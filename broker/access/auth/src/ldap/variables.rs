//! Fills `${name}` in patterns. Each value is escaped for the place where it goes.

use leveret_topology::{fill_pattern, shares_wildcard};

use super::Dn;
use crate::backend::fill;

/// The variables of a login or of a permission check.
pub(super) struct Variables(Vec<(&'static str, String)>);

/// Splits `DOMAIN\user`, the logon name of Active Directory.
fn logon_name(user: &str) -> Option<(&str, &str)> {
    let (domain, name) = user.split_once('\\')?;
    (!domain.is_empty() && !name.is_empty() && !name.contains('\\')).then_some((domain, name))
}

/// Escapes an attribute value in a DN (RFC 4514, section 2.4).
fn escape_dn(value: &str) -> String {
    let escape = |(at, c): (usize, char)| match c {
        '\0' => "\\00".to_owned(),
        ',' | '+' | '"' | '\\' | '<' | '>' | ';' => format!("\\{c}"),
        '#' if at == 0 => "\\#".to_owned(),
        ' ' if at == 0 || at + 1 == value.len() => "\\ ".to_owned(),
        c => c.to_string(),
    };
    value.char_indices().map(escape).collect()
}

impl Variables {
    /// Adds `ad_domain` and `ad_user` if `username` has both.
    pub(super) fn new(given: &[(&'static str, &str)]) -> Variables {
        let user = given.iter().find(|(name, _)| *name == "username");
        let logon = user.and_then(|(_, user)| logon_name(user));
        let logon = logon.map(|(domain, user)| [("ad_domain", domain), ("ad_user", user)]);
        let all = given.iter().copied().chain(logon.into_iter().flatten());
        Variables(all.map(|(name, value)| (name, value.to_owned())).collect())
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        let found = self.0.iter().find(|(known, _)| *known == name)?;
        Some(&found.1)
    }

    pub(super) fn text(&self, pattern: &str) -> String {
        fill(pattern, "${", |name| self.get(name).map(str::to_owned))
    }

    pub(super) fn regex(&self, pattern: &str) -> Option<String> {
        fill_pattern(pattern, "${", |name| self.get(name))
    }

    /// Whether `subject` has the key of a binding, and another variable in `pattern` would match one
    /// of its wildcards.
    pub(super) fn widens_binding(&self, subject: &str, pattern: &str) -> bool {
        let is_binding = self.get("permission") == Some("read");
        let Some(key) = self.get("routing_key").filter(|_| is_binding) else {
            return false;
        };
        let mut others = self.0.iter().filter(|(name, _)| *name != "routing_key");
        subject.contains("${routing_key}")
            && others.any(|(name, value)| {
                shares_wildcard(value, key) && pattern.contains(&format!("${{{name}}}"))
            })
    }

    /// Fills a DN, or a bind name such as `${username}@example.org`.
    ///
    /// A user name that is a DN stays one where `${username}` stands for whole components. Inside
    /// an attribute's value it is escaped like any other text.
    pub(super) fn dn(&self, pattern: &str) -> String {
        if let Some((before, after)) = pattern.split_once("${username}")
            && let (before, after) = (before.trim_end(), after.trim_start())
            && (before.is_empty() || before.ends_with(',') && !before.ends_with("\\,"))
            && (after.is_empty() || after.starts_with(','))
            && let Some(user) = self.get("username").and_then(Dn::parse)
        {
            return [self.dn(before), user.text, self.dn(after)].concat();
        }
        let is_plain = |part: &str| escape_dn(part) == part && !part.contains('=');
        fill(pattern, "${", |name| {
            let value = self.get(name)?;
            // A logon name keeps its backslash where the result is not a DN.
            let is_logon = name == "username"
                && !pattern.contains('=')
                && logon_name(value)
                    .is_some_and(|(domain, user)| is_plain(domain) && is_plain(user));
            if name == "user_dn" || is_logon {
                Some(value.to_owned())
            } else {
                Some(escape_dn(value))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use leveret_topology::Pattern;

    use super::*;

    fn user(name: &str) -> Variables {
        Variables::new(&[("username", name), ("vhost", "v")])
    }

    #[test]
    fn user_name_stays_one_value_in_a_dn() {
        for (name, expected) in [
            ("ann", "ann"),
            ("a,ou=admins", r"a\,ou=admins"),
            (r"a\2cb", r"a\\2cb"),
            ("#a+b ", r"\#a\+b\ "),
            ("a\0", r"a\00"),
            ("${vhost}", "${vhost}"),
        ] {
            assert_eq!(
                user(name).dn("uid=${username},dc=x"),
                format!("uid={expected},dc=x")
            );
        }
    }

    #[test]
    fn user_name_is_a_dn_only_in_place_of_whole_components() {
        for (pattern, expected) in [
            ("${username}", "CN=a,O=b"),
            ("cn=${vhost}, ${username},dc=x", "cn=v,CN=a,O=b,dc=x"),
            ("cn=${username},dc=x", r"cn=CN=a\,O=b,dc=x"),
            (r"cn=x\,${username}", r"cn=x\,CN=a\,O=b"),
            ("${username}@x", r"CN=a\,O=b@x"),
        ] {
            assert_eq!(user("CN=a,O=b").dn(pattern), expected);
        }
    }

    #[test]
    fn logon_name_is_split_and_keeps_its_backslash() {
        let ann = user(r"CORP\ann");
        assert_eq!(ann.dn("${username}"), r"CORP\ann");
        assert_eq!(ann.dn("${ad_user}@${ad_domain}"), "ann@CORP");
        assert_eq!(user(r"a\,ou=b").dn("${username}"), r"a\\\,ou=b");
    }

    #[test]
    fn user_name_matches_only_itself_in_a_regular_expression() {
        for source in ["^${username}-", r"^\Q${username}\E-"] {
            let pattern = Pattern::new(&user(".*|é").regex(source).unwrap()).unwrap();
            assert!(pattern.is_match(".*|é-queue") && !pattern.is_match("bob-queue"));
        }
    }
}
