//! Translates the parameters of the authentication backends that differ from their keys.

use super::term::Term;
use super::translate::{Translation, elements, scalar};
use crate::reader::Key;

/// Parameters whose key has another name, as (path, key).
pub(super) const RENAMED: &[(&str, &str)] = &[
    ("auth_ldap.pool_size", "auth_ldap.connection_pool_size"),
    (
        "auth_ldap.vhost_access_query",
        "auth_ldap.queries.vhost_access",
    ),
    (
        "auth_ldap.resource_access_query",
        "auth_ldap.queries.resource_access",
    ),
    (
        "auth_ldap.topic_access_query",
        "auth_ldap.queries.topic_access",
    ),
    ("auth_ldap.tag_queries", "auth_ldap.queries.tags"),
    (
        "auth_ldap.ssl_hostname_verification",
        "auth_ldap.ssl_options.hostname_verification",
    ),
    (
        "auth_ldap.ssl_options.server_name_indication",
        "auth_ldap.ssl_options.sni",
    ),
    (
        "auth_http.ssl_hostname_verification",
        "auth_http.ssl_options.hostname_verification",
    ),
    (
        "auth_http.ssl_options.server_name_indication",
        "auth_http.ssl_options.sni",
    ),
    (
        "auth_oauth2.extra_scopes_source",
        "auth_oauth2.additional_scopes_key",
    ),
    ("auth_oauth2.key_config", "auth_oauth2"),
    ("auth_oauth2.jwks_url", "auth_oauth2.jwks_uri"),
    ("auth_oauth2.cacertfile", "auth_oauth2.https.cacertfile"),
    ("auth_oauth2.crl_check", "auth_oauth2.https.crl_check"),
    ("auth_oauth2.depth", "auth_oauth2.https.depth"),
    (
        "auth_oauth2.fail_if_no_peer_cert",
        "auth_oauth2.https.fail_if_no_peer_cert",
    ),
    (
        "auth_oauth2.hostname_verification",
        "auth_oauth2.https.hostname_verification",
    ),
    ("auth_oauth2.peer_verification", "auth_oauth2.https.verify"),
];

impl Translation {
    /// Adds a parameter with a form of its own. Returns false if the general rule applies.
    pub(super) fn add_backend_parameter(&mut self, path: &Key, term: &Term) -> bool {
        let words: Vec<&str> = path.words().iter().map(String::as_str).collect();
        match (words.as_slice(), term) {
            (["auth_backends"] | ["http_dispatch", "auth_backends"], Term::List(steps))
                if !steps.is_empty() =>
            {
                self.replaces.push(path.clone());
                for (number, step) in (1_usize..).zip(steps) {
                    self.add_step(path.child(&number.to_string()), step);
                }
            }
            (["auth_backends"] | ["http_dispatch", "auth_backends"], _) => {
                self.values.push((path.clone(), None));
            }
            (["auth_cache", "cached_backend"], _) => {
                self.replaces.push(path.clone());
                self.add_step(path.clone(), term);
            }
            (["auth_ldap", "queries", _], _) => self.values.push((path.clone(), source(term))),
            (["auth_ldap", "other_bind" | "dn_lookup_bind"], Term::Tuple(account)) => {
                self.replaces.push(path.clone());
                for (name, value) in ["user_dn", "password"].into_iter().zip(account) {
                    self.add(&path.child(name), value);
                }
            }
            (["auth_ldap", "anon_auth"] | ["auth_cache", "cache_module_args"], _) => {}
            (["auth_oauth2", .., "scope_aliases", _], Term::List(scopes)) => {
                let scopes: Option<Vec<String>> = scopes.iter().map(scalar).collect();
                self.values
                    .push((path.clone(), scopes.map(|all| all.join(" "))));
            }
            (["auth_oauth2", .., "signing_keys", _], Term::Tuple(key)) => {
                self.replaces.push(path.clone());
                self.values.push(match key.as_slice() {
                    [Term::Atom(form), value] => match form.as_str() {
                        "pem_file" => (path.clone(), scalar(value)),
                        "pem" | "json" => (path.child("secret"), scalar(value)),
                        "map" => (path.child("secret"), jwk(value)),
                        _ => (path.clone(), None),
                    },
                    _ => (path.clone(), None),
                });
            }
            _ => return false,
        }
        true
    }

    /// Adds `Backend` or `{Authn, Authz}`. `Authz` may be a list that names one backend.
    fn add_step(&mut self, key: Key, step: &Term) {
        let Term::Tuple(both) = step else {
            return self.values.push((key, scalar(step)));
        };
        let [authn, authz] = both.as_slice() else {
            return self.values.push((key, None));
        };
        let authz = match elements(authz) {
            Some([first, rest @ ..]) if rest.iter().all(|other| other == first) => first,
            _ => authz,
        };
        self.values.push((key.child("authn"), scalar(authn)));
        self.values.push((key.child("authz"), scalar(authz)));
    }
}

/// Writes a map as a JSON Web Key. Its lists, such as certificate chains, play no part in verifying.
fn jwk(map: &Term) -> Option<String> {
    let quoted = |text: String| {
        let escaped = text.chars().map(|c| match c {
            '"' | '\\' | '\0'..' ' => format!("\\u{:04x}", u32::from(c)),
            c => c.to_string(),
        });
        format!("\"{}\"", escaped.collect::<String>())
    };
    let mut members = Vec::new();
    for entry in elements(map)? {
        let Term::Tuple(pair) = entry else {
            return None;
        };
        let [name, value] = pair.as_slice() else {
            return None;
        };
        if let Some(value) = scalar(value) {
            members.push(format!("{}:{}", quoted(scalar(name)?), quoted(value)));
        }
    }
    Some(format!("{{{}}}", members.join(",")))
}

/// Writes a term in Erlang's syntax.
fn source(term: &Term) -> Option<String> {
    let quoted = |text: &str, quote: char| {
        let escaped = text
            .replace('\\', "\\\\")
            .replace(quote, &format!("\\{quote}"));
        format!("{quote}{escaped}{quote}")
    };
    let joined = |items: &[Term]| {
        let items: Option<Vec<String>> = items.iter().map(source).collect();
        items.map(|items| items.join(", "))
    };
    Some(match term {
        Term::Atom(name) => quoted(name, '\''),
        Term::Number(number) => number.clone(),
        Term::Text(text) => quoted(text, '"'),
        Term::Tuple(items) => format!("{{{}}}", joined(items)?),
        Term::List(items) => format!("[{}]", joined(items)?),
        Term::Opaque => return None,
    })
}
