//! Permissions from RabbitMQ's scopes: `permission:vhost/name` or `permission:vhost/name/key`.

use std::collections::{BTreeSet, HashMap};
use std::future::ready;

use leveret_topology::{Pattern, fill_pattern, shares_wildcard};
use percent_encoding::percent_decode_str;

use super::jwt::Claims;
use crate::backend::{Authorizer, Boxed, Request, Subject, allow_if, fill};
use crate::web;

/// Longest regular expression, as in RabbitMQ.
const REGEX_BYTES_MAX: usize = 2048;

struct Scope {
    permission: String,
    vhost: String,
    name: String,
    /// Without it the scope allows nothing on a topic exchange, as in RabbitMQ.
    routing_key: Option<String>,
}

impl Scope {
    fn parse(scope: &str) -> Option<Scope> {
        let (permission, patterns) = scope.split_once(':')?;
        let mut patterns = patterns.split('/').map(str::to_owned);
        let scope = Scope {
            permission: permission.to_owned(),
            vhost: patterns.next()?,
            name: patterns.next()?,
            routing_key: patterns.next(),
        };
        let is_permission = matches!(permission, "configure" | "write" | "read");
        (is_permission && patterns.next().is_none()).then_some(scope)
    }
}

/// The permissions in one token.
pub(super) struct Scopes {
    scopes: Vec<Scope>,
    /// The claims that are strings. A pattern names them as `{claim}`.
    claims: HashMap<String, String>,
    uses_regex: bool,
}

impl Scopes {
    pub(super) fn new(scopes: &BTreeSet<String>, claims: &Claims, uses_regex: bool) -> Scopes {
        let strings = claims
            .iter()
            .filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())));
        Scopes {
            scopes: scopes
                .iter()
                .filter_map(|scope| Scope::parse(scope))
                .collect(),
            claims: strings.collect(),
            uses_regex,
        }
    }

    /// A variable's value matches only itself, whatever characters it has. If the subject
    /// `is_binding`, a variable that would match one of its wildcards has no value.
    fn matches(&self, pattern: &str, subject: &str, vhost: &str, is_binding: bool) -> bool {
        let value = |name: &str| {
            let text = match name {
                "vhost" => vhost,
                claim => self.claims.get(claim)?.as_str(),
            };
            let widens = is_binding && shares_wildcard(text, subject);
            (!widens).then_some(text)
        };
        if !self.uses_regex {
            let filled = fill(pattern, "{", |name| value(name).map(web::encode));
            return wildcard_matches(&filled, subject);
        }
        fill_pattern(pattern, "{", value)
            .filter(|filled| filled.len() <= REGEX_BYTES_MAX)
            .and_then(|filled| Pattern::new(&format!(r"\A(?:{filled})\z")).ok())
            .is_some_and(|regex| regex.is_match(subject))
    }

    fn allows(&self, request: &Request) -> bool {
        let matches =
            |pattern: &str, subject: &str| self.matches(pattern, subject, &request.vhost, false);
        self.scopes.iter().any(|scope| {
            let covers_target = request.target.as_ref().is_none_or(|target| {
                scope.permission == target.permission
                    && matches(&scope.name, &target.name)
                    && target.routing_key.as_ref().is_none_or(|key| {
                        let is_binding = target.permission == "read";
                        scope.routing_key.as_ref().is_some_and(|pattern| {
                            self.matches(pattern, key, &request.vhost, is_binding)
                        })
                    })
            });
            covers_target && matches(&scope.vhost, &request.vhost)
        })
    }
}

impl Authorizer for Scopes {
    fn decide_now(&self, request: &Request) -> Option<bool> {
        Some(self.allows(request))
    }

    fn decide<'a>(&'a self, _: &'a Subject, request: &'a Request) -> Boxed<'a, ()> {
        Box::pin(ready(allow_if(self.allows(request))))
    }
}

/// Matches a URL-encoded pattern in which `*` stands for any text.
pub(super) fn wildcard_matches(pattern: &str, subject: &str) -> bool {
    let decode = |part: &str| {
        percent_decode_str(&part.replace('+', " "))
            .decode_utf8_lossy()
            .into_owned()
    };
    let parts: Vec<String> = pattern.split('*').map(decode).collect();
    let [first, middle @ .., last] = parts.as_slice() else {
        return parts == [subject];
    };
    let inner = subject
        .strip_prefix(first.as_str())
        .and_then(|rest| rest.strip_suffix(last.as_str()));
    let skip = |rest, part: &String| str::split_once(rest, part.as_str()).map(|(_, after)| after);
    inner
        .and_then(|inner| middle.iter().try_fold(inner, skip))
        .is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_is_text_in_both_syntaxes() {
        for (uses_regex, pattern, claim, other) in [
            (false, "{sub}", "a*", "ab"),
            (false, "{sub}", "a+%2A{vhost}", "a *v"),
            (true, "{sub}", "a|{vhost}", "v"),
            (true, r"\Q{sub}\E", "a.b", "axb"),
            (true, "[{sub}]+", "a-c", "b"),
        ] {
            let scopes = Scopes {
                scopes: Vec::new(),
                claims: [("sub".to_owned(), claim.to_owned())].into(),
                uses_regex,
            };
            let matched =
                [claim, other].map(|subject| scopes.matches(pattern, subject, "v", false));
            assert_eq!(matched, [true, false], "{pattern} {claim}");
        }
    }

    #[test]
    fn claim_allows_no_wildcard_of_a_binding_key() {
        use leveret_topology::{AccessRequest, Permission, Resource};

        for (uses_regex, any) in [(false, "*"), (true, ".*")] {
            let scopes = ["read", "write"].map(|may| format!("{may}:v/x/{{sub}}{any}"));
            let allows = |claim: &str, permission, key: &str| {
                let scopes = Scopes {
                    scopes: scopes.iter().filter_map(|one| Scope::parse(one)).collect(),
                    claims: [("sub".to_owned(), claim.to_owned())].into(),
                    uses_regex,
                };
                let exchange = Resource::exchange("v", "x");
                scopes.allows(&AccessRequest::Topic(exchange, permission, key.as_bytes()).into())
            };
            assert!(allows("ann", Permission::Read, "ann.#"));
            assert!(allows("#", Permission::Write, "#.a"));
            assert!(!allows("#", Permission::Read, "#.a"));
        }
    }

    #[test]
    fn wildcards_match_any_text_and_escapes_match_themselves() {
        for (pattern, subject, expected) in [
            ("*", "", true),
            ("%2F", "/", true),
            ("a", "ab", false),
            ("a*", "ba", false),
            ("*a", "aba", true),
            ("a*a", "a", false),
            ("a*b*c", "a-c-b-c", true),
            ("a*b*c", "a-c", false),
            ("a%2A", "a*", true),
            ("a%2A", "ab", false),
        ] {
            assert_eq!(
                wildcard_matches(pattern, subject),
                expected,
                "{pattern} {subject}"
            );
        }
    }
}
