//! The forms of the authentication backends' parameters.

use super::term::Term;
use super::translate::{Translation, elements, pair, scalar};
use crate::reader::Key;

impl Translation {
    /// Adds a list of backends, which must not be empty.
    pub(super) fn chain(&mut self, key: &Key, term: &Term) -> Option<()> {
        let steps = elements(term).filter(|steps| !steps.is_empty())?;
        self.replaces.push(key.clone());
        let mut numbered = (1_usize..).zip(steps);
        numbered.try_for_each(|(number, step)| self.step(&key.child(&number.to_string()), step))
    }

    /// Adds `Backend` or `{Authn, Authz}`. `Authz` may be a list that names one backend.
    pub(super) fn step(&mut self, key: &Key, step: &Term) -> Option<()> {
        self.replaces.push(key.clone());
        let Term::Tuple(both) = step else {
            return self.set(key.clone(), &scalar(step)?);
        };
        let [authn, authz] = both.as_slice() else {
            return None;
        };
        let authz = match elements(authz) {
            Some([first, rest @ ..]) if rest.iter().all(|other| other == first) => first,
            _ => authz,
        };
        self.values.push((key.child("authn"), scalar(authn)));
        self.values.push((key.child("authz"), scalar(authz)));
        Some(())
    }

    /// Adds an LDAP query as its source text.
    pub(super) fn query(&mut self, key: &Key, term: &Term) -> Option<()> {
        self.set(key.clone(), &source(term)?)
    }

    /// Adds `as_user`, `anon` or `{UserDn, Password}`.
    pub(super) fn account(&mut self, key: &Key, term: &Term) -> Option<()> {
        self.replaces.push(key.clone());
        let Term::Tuple(account) = term else {
            return self.plain(key, term);
        };
        for (name, value) in ["user_dn", "password"].into_iter().zip(account) {
            self.add(&key.child(name), value);
        }
        Some(())
    }

    /// Adds the scopes of an alias, separated by spaces.
    pub(super) fn scopes(&mut self, key: &Key, term: &Term) -> Option<()> {
        let scopes = elements(term).unwrap_or(std::slice::from_ref(term));
        let scopes: Vec<String> = scopes.iter().map(scalar).collect::<Option<_>>()?;
        self.set(key.clone(), &scopes.join(" "))
    }

    /// Adds `{pem_file, Path}`, `{pem, Text}`, `{json, Text}` or `{map, Jwk}`.
    pub(super) fn signing_key(&mut self, key: &Key, term: &Term) -> Option<()> {
        self.replaces.push(key.clone());
        match pair(term) {
            Some(("pem_file", path)) => self.set(key.clone(), &scalar(path)?),
            Some(("pem" | "json", text)) => self.set(key.child("secret"), &scalar(text)?),
            Some(("map", map)) => self.set(key.child("secret"), &jwk(map)?),
            _ => self.plain(key, term),
        }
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
