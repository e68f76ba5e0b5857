//! Translates one parameter of an Erlang application into keys of `rabbitmq.conf`.
//!
//! Most parameters follow one rule: the names of nested property lists, joined with dots, are the
//! key. [`super::parameters`] lists the others, and the forms of their values are here.

use super::term::Term;
use super::{NAME_BYTES_MAX, parameters};
use crate::reader::Key;

/// The keys that one parameter stands for.
#[derive(Debug, Default)]
pub(super) struct Translation {
    /// Prefixes of earlier keys that the parameter replaces: a list replaces a whole list.
    pub(super) replaces: Vec<Key>,
    /// Keys with their values; `None` if the term has no equivalent value.
    pub(super) values: Vec<(Key, Option<String>)>,
    /// Keys whose term is `{encrypted, ...}`.
    pub(super) encrypted: Vec<Key>,
}

impl Translation {
    /// Translates `term`, the value of the parameter at `path`.
    pub(super) fn of(path: &Key, term: &Term) -> Self {
        let mut translation = Self::default();
        translation.add(path, term);
        translation
    }

    pub(super) fn add(&mut self, path: &Key, term: &Term) {
        let (key, form) = parameters::find(path);
        if matches!(pair(term), Some(("encrypted", _))) {
            self.encrypted.push(key);
        } else if form(self, &key, term).is_none() {
            self.values.push((key, None));
        }
    }

    pub(super) fn set(&mut self, key: Key, value: &str) -> Option<()> {
        self.values.push((key, Some(value.to_owned())));
        Some(())
    }

    /// Adds a scalar, a list of scalars or a property list.
    pub(super) fn plain(&mut self, key: &Key, term: &Term) -> Option<()> {
        match term {
            Term::List(items) if items.is_empty() => Some(()),
            Term::List(items) if items.iter().any(|item| property(item).is_some()) => {
                self.properties(key, items);
                Some(())
            }
            Term::List(_) => self.list(key, term),
            _ => self.set(key.clone(), &scalar(term)?),
        }
    }

    /// Skips a parameter that changes nothing in Leveret.
    pub(super) fn nothing(&mut self, _: &Key, _: &Term) -> Option<()> {
        Some(())
    }

    /// Adds a value other than the atom `none`, which is the parameter's default.
    pub(super) fn unless_none(&mut self, key: &Key, term: &Term) -> Option<()> {
        if is_atom(term, "none") {
            return Some(());
        }
        self.plain(key, term)
    }

    /// Adds a value for which `rabbitmq.conf` writes the empty list as `none`.
    pub(super) fn none_if_empty(&mut self, key: &Key, term: &Term) -> Option<()> {
        match elements(term) {
            Some([]) => self.set(key.clone(), "none"),
            _ => self.plain(key, term),
        }
    }

    /// Adds a list of origins. An empty one also replaces the earlier list.
    pub(super) fn origins(&mut self, key: &Key, term: &Term) -> Option<()> {
        self.replaces.push(key.clone());
        self.none_if_empty(key, term)
    }

    /// Adds the options of an HTTP listener. Without any, the listener is off.
    pub(super) fn endpoint(&mut self, key: &Key, term: &Term) -> Option<()> {
        match elements(term) {
            Some([]) => self.set(key.child("listener"), "none"),
            _ => self.plain(key, term),
        }
    }

    /// Adds a list that may be written as its only element.
    pub(super) fn one_or_list(&mut self, key: &Key, term: &Term) -> Option<()> {
        if elements(term).is_some() {
            return self.plain(key, term);
        }
        self.numbered(key, std::iter::once(scalar(term)));
        Some(())
    }

    /// Adds a scalar, or the scalars of a list separated by commas.
    pub(super) fn joined(&mut self, key: &Key, term: &Term) -> Option<()> {
        let items = elements(term).unwrap_or(std::slice::from_ref(term));
        let items: Vec<String> = items.iter().map(scalar).collect::<Option<_>>()?;
        self.set(key.clone(), &items.join(","))
    }

    /// Adds an atom, or the atom that starts a tuple.
    pub(super) fn tag(&mut self, key: &Key, term: &Term) -> Option<()> {
        match term {
            Term::Tuple(parts) => self.plain(key, parts.first()?),
            _ => self.plain(key, term),
        }
    }

    /// Adds a timeout that `undefined` or `false` turns off.
    pub(super) fn timeout(&mut self, key: &Key, term: &Term) -> Option<()> {
        if is_atom(term, "undefined") || is_atom(term, "false") {
            return self.set(key.clone(), "infinity");
        }
        self.plain(key, term)
    }

    /// Adds the session expiry of RabbitMQ 3.12, which `undefined` turns off.
    pub(super) fn subscription_ttl(&mut self, key: &Key, term: &Term) -> Option<()> {
        if is_atom(term, "undefined") {
            let newer = Key::dotted("mqtt.max_session_expiry_interval_seconds");
            return self.set(newer, "infinity");
        }
        self.plain(key, term)
    }

    /// Adds `{Global, Count}`.
    pub(super) fn prefetch(&mut self, key: &Key, term: &Term) -> Option<()> {
        let (is_global, count) = pair(term)?;
        self.set(key.child("count"), &scalar(count)?);
        self.set(key.child("global"), is_global)
    }

    /// Adds `Protocol`, `{Protocol, Transport}` or `{Protocol, Transport, Options}`.
    pub(super) fn syslog_protocol(&mut self, syslog: &Key, term: &Term) -> Option<()> {
        let parts = match term {
            Term::Tuple(parts) => parts.as_slice(),
            protocol => std::slice::from_ref(protocol),
        };
        for (name, part) in ["protocol", "transport"].into_iter().zip(parts) {
            self.values.push((syslog.child(name), scalar(part)));
        }
        if let [_, transport, options] = parts
            && (is_atom(transport, "tls") || is_atom(transport, "ssl"))
        {
            self.add(&syslog.child("ssl_options"), options);
        }
        Some(())
    }

    /// Adds the directories of `{ssl_crl_hash_dir, {internal, [{dir, Path}]}}`.
    pub(super) fn crl_directories(&mut self, _: &Key, term: &Term) -> Option<()> {
        let (_, options) = pair(pair(term)?.1)?;
        for (number, option) in (1..).zip(elements(options)?) {
            let (_, path) = pair(option).filter(|(name, _)| *name == "dir")?;
            let key = format!("ssl_options.crl_sources.{number}.path");
            self.set(Key::dotted(&key), &scalar(path)?);
        }
        Some(())
    }

    /// Adds a property list. In Erlang the first of two equal names counts, so it is added last.
    fn properties(&mut self, path: &Key, items: &[Term]) {
        for item in items.iter().rev() {
            match (property(item), item) {
                (Some((name, value)), _) => self.add(&path.child(name), value),
                (None, Term::Atom(flag)) => {
                    self.set(path.child(flag), "true");
                }
                (None, _) => self.values.push((path.child("?"), None)),
            }
        }
    }

    /// Adds the values as `path.1`, `path.2` and so on.
    fn numbered(&mut self, path: &Key, values: impl Iterator<Item = Option<String>>) {
        self.replaces.push(path.clone());
        let keys = (1..).map(|number: usize| path.child(&number.to_string()));
        self.values.extend(keys.zip(values));
    }

    pub(super) fn list(&mut self, path: &Key, term: &Term) -> Option<()> {
        let items = elements(term).filter(|items| !items.is_empty())?;
        self.numbered(path, items.iter().map(scalar));
        Some(())
    }

    /// Adds a list of cipher suites, or one string of OpenSSL names.
    pub(super) fn ciphers(&mut self, path: &Key, term: &Term) -> Option<()> {
        let items = elements(term).unwrap_or(std::slice::from_ref(term));
        self.numbered(path, items.iter().map(cipher));
        (!items.is_empty()).then_some(())
    }

    pub(super) fn listeners(&mut self, key: &Key, term: &Term) -> Option<()> {
        let address = |item: &Term| match item {
            Term::Tuple(parts) => match parts.as_slice() {
                [Term::Text(host), port] if host == "auto" => scalar(port),
                [host, port] | [host, port, Term::Atom(_)] => {
                    Some(format!("{}:{}", scalar(host)?, scalar(port)?))
                }
                _ => None,
            },
            port => scalar(port),
        };
        let items = elements(term)?;
        self.numbered(key, items.iter().map(address));
        if items.is_empty() {
            self.set(key.clone(), "none");
        }
        Some(())
    }

    /// Adds a set of names as `path.name = true`. An empty set turns `default` off.
    pub(super) fn names(&mut self, path: &Key, term: &Term, default: &str) -> Option<()> {
        let items = elements(term)?;
        self.replaces.push(path.clone());
        if items.is_empty() {
            return self.set(path.child(default), "false");
        }
        let mut names = items.iter().map(scalar);
        names.try_for_each(|name| self.set(path.child(&name?), "true"))
    }

    pub(super) fn permissions(&mut self, path: &Key, term: &Term) -> Option<()> {
        let items = elements(term).filter(|items| items.len() == 3)?;
        let mut named = ["configure", "write", "read"].into_iter().zip(items);
        named.try_for_each(|(name, item)| self.set(path.child(name), &scalar(item)?))
    }

    /// Adds `{Nodes, disc}`, or a plain list of nodes.
    pub(super) fn nodes(&mut self, key: &Key, term: &Term) -> Option<()> {
        let nodes = match term {
            Term::Tuple(parts) => elements(parts.first()?)?,
            list => elements(list)?,
        };
        self.numbered(key, nodes.iter().map(scalar));
        Some(())
    }

    /// Adds a memory or disk limit. `plain` is the kind of a value without a tag.
    pub(super) fn limit(&mut self, path: &Key, term: &Term, plain: &str) -> Option<()> {
        let (kind, value) = match pair(term) {
            Some(("absolute", value)) => ("absolute", value),
            Some(("relative" | "mem_relative", value)) => ("relative", value),
            _ => (plain, term),
        };
        self.set(path.child(kind), &scalar(value)?)?;
        self.replaces.push(path.clone());
        Some(())
    }
}

/// The parts of `{name, Value}`.
pub(super) fn pair(term: &Term) -> Option<(&str, &Term)> {
    match term {
        Term::Tuple(parts) => match parts.as_slice() {
            [Term::Atom(name), value] => Some((name, value)),
            _ => None,
        },
        _ => None,
    }
}

/// Like [`pair`], but the name may also be a binary.
fn property(term: &Term) -> Option<(&str, &Term)> {
    match term {
        Term::Tuple(parts) => match parts.as_slice() {
            [Term::Text(name), value] if (1..=NAME_BYTES_MAX).contains(&name.len()) => {
                Some((name, value))
            }
            _ => pair(term),
        },
        _ => None,
    }
}

fn is_atom(term: &Term, wanted: &str) -> bool {
    matches!(term, Term::Atom(name) if name == wanted)
}

/// The name of a cipher suite. Erlang's tuples and maps get their IANA name.
fn cipher(term: &Term) -> Option<String> {
    let [exchange, cipher, hash] = match term {
        Term::Tuple(parts) => match parts.as_slice() {
            [exchange, cipher, hash] | [exchange, cipher, _, hash] => [exchange, cipher, hash],
            _ => return None,
        },
        Term::List(fields) => {
            let field = |wanted: &str| {
                let found = fields
                    .iter()
                    .filter_map(pair)
                    .find(|(name, _)| *name == wanted);
                found.map(|(_, value)| value)
            };
            let hash = field("prf").or_else(|| field("mac"));
            [field("key_exchange")?, field("cipher")?, hash?]
        }
        name => return scalar(name),
    };
    let (cipher, hash) = (scalar(cipher)?, scalar(hash)?);
    let name = match scalar(exchange)?.as_str() {
        "any" => format!("TLS_{cipher}_{hash}"),
        exchange => format!("TLS_{exchange}_WITH_{cipher}_{hash}"),
    };
    Some(name.to_uppercase())
}

/// The elements of a list.
pub(super) fn elements(term: &Term) -> Option<&[Term]> {
    match term {
        Term::List(items) => Some(items),
        _ => None,
    }
}

/// A term as `rabbitmq.conf` would write it. Tuples of four or eight numbers are IP addresses.
pub(super) fn scalar(term: &Term) -> Option<String> {
    match term {
        Term::Atom(text) | Term::Number(text) | Term::Text(text) => Some(text.clone()),
        Term::Tuple(parts) => {
            let numbers = parts.iter().map(|part| match part {
                Term::Number(number) => number.parse().ok(),
                _ => None,
            });
            let numbers: Vec<u16> = numbers.collect::<Option<_>>()?;
            if let [a, b, c, d] = numbers.as_slice() {
                return Some(format!("{a}.{b}.{c}.{d}"));
            }
            let groups = <[u16; 8]>::try_from(numbers).ok()?;
            Some(std::net::Ipv6Addr::from(groups).to_string())
        }
        Term::List(_) | Term::Opaque => None,
    }
}
