//! Translates one parameter of an Erlang application into keys of `rabbitmq.conf`.
//!
//! Most parameters follow one rule: the names of nested property lists, joined with dots, are the
//! key. The others have a function here.

use super::NAME_BYTES_MAX;
use super::term::Term;
use crate::reader::Key;

/// Parameters whose key has another name, as (path, key).
const RENAMED: &[(&str, &str)] = &[
    (
        "incoming_message_interceptors.set_header_timestamp",
        "message_interceptors.incoming.set_header_timestamp.overwrite",
    ),
    (
        "incoming_message_interceptors.set_header_routing_node",
        "message_interceptors.incoming.set_header_routing_node.overwrite",
    ),
    ("num_tcp_acceptors", "num_acceptors.tcp"),
    ("num_ssl_acceptors", "num_acceptors.ssl"),
    ("definitions.local_path", "definitions.local.path"),
    ("classic_queues_enabled", "queue_types.classic.enabled"),
    ("quorum_queues_enabled", "queue_types.quorum.enabled"),
    ("stream_queues_enabled", "queue_types.stream.enabled"),
    (
        "local_random_exchange_enabled",
        "exchange_types.local_random.enabled",
    ),
    (
        "management.content_security_policy",
        "management.csp.policy",
    ),
    (
        "management.strict_transport_security",
        "management.hsts.policy",
    ),
    (
        "management.max_http_body_size",
        "management.http.max_body_size",
    ),
    (
        "management.hide_http_allow_header",
        "management.http.hide_allow_header",
    ),
    (
        "management.listener.max_connections",
        "management.tcp.max_connections",
    ),
    ("management.tcp_config", "management.tcp"),
    ("management.ssl_config", "management.ssl"),
    ("management.listener.ssl_opts", "management.ssl"),
    ("management.ssl.ssl_opts", "management.ssl"),
    ("prometheus.tcp_config", "prometheus.tcp"),
    ("prometheus.ssl_config", "prometheus.ssl"),
    ("prometheus.ssl.ssl_opts", "prometheus.ssl"),
    ("mqtt.num_ssl_acceptors", "mqtt.num_acceptors.ssl"),
    ("stomp.num_ssl_acceptors", "stomp.num_acceptors.ssl"),
    ("stomp.default_user.login", "stomp.default_user"),
    ("stomp.default_user.passcode", "stomp.default_pass"),
    ("stream.num_ssl_acceptors", "stream.num_acceptors.ssl"),
    ("web_mqtt.tcp_config", "web_mqtt.tcp"),
    ("web_mqtt.ssl_config", "web_mqtt.ssl"),
    ("web_stomp.tcp_config", "web_stomp.tcp"),
    ("web_stomp.ssl_config", "web_stomp.ssl"),
];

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
        let name = path.to_string();
        let mut renamings = RENAMED.iter().chain(super::backends::RENAMED);
        let renamed = renamings.find(|(from, _)| *from == name);
        let path = &renamed.map_or_else(|| path.clone(), |(_, to)| Key::dotted(to));
        let translated = match (name.as_str(), term) {
            _ if matches!(pair(term), Some(("encrypted", _))) => {
                self.encrypted.push(path.clone());
                Some(())
            }
            _ if self.add_backend_parameter(path, term) => Some(()),
            ("tcp_listeners", _) => self.listeners("listeners.tcp", term),
            ("ssl_listeners", _) => self.listeners("listeners.ssl", term),
            ("mqtt.tcp_listeners", _) => self.listeners("mqtt.listeners.tcp", term),
            ("mqtt.ssl_listeners", _) => self.listeners("mqtt.listeners.ssl", term),
            ("stomp.tcp_listeners", _) => self.listeners("stomp.listeners.tcp", term),
            ("stomp.ssl_listeners", _) => self.listeners("stomp.listeners.ssl", term),
            ("stream.tcp_listeners", _) => self.listeners("stream.listeners.tcp", term),
            ("stream.ssl_listeners", _) => self.listeners("stream.listeners.ssl", term),
            ("stomp.default_user", Term::List(items)) if items.is_empty() => {
                self.set(path.clone(), "none")
            }
            ("mqtt.subscription_ttl", Term::Atom(off)) if off == "undefined" => self.set(
                Key::dotted("mqtt.max_session_expiry_interval_seconds"),
                "infinity",
            ),
            ("loopback_users", _) => self.names(path, term, "guest"),
            ("default_user_tags", _) => self.names(path, term, "administrator"),
            ("default_permissions", _) => self.permissions(path, term),
            ("cluster_nodes", _) => self.nodes(term),
            ("vm_memory_high_watermark", _) => self.limit(path, term, "relative"),
            ("disk_free_limit", _) => self.limit(path, term, "absolute"),
            ("consumer_timeout", Term::Atom(off)) if off == "undefined" || off == "false" => {
                self.set(path.clone(), "infinity")
            }
            ("load_definitions" | "management.load_definitions", Term::Atom(off))
                if off == "none" =>
            {
                Some(())
            }
            ("ssl_options.ciphers" | "management.ssl.ciphers" | "prometheus.ssl.ciphers", _) => {
                self.ciphers(path, term)
            }
            ("prometheus.tcp_config", Term::List(items)) if items.is_empty() => {
                self.set(path.child("listener"), "none")
            }
            _ if entry_key(path).is_some() => {
                let entry = entry_key(path).zip(joined(term));
                entry.and_then(|(key, value)| self.set(key, &value))
            }
            ("ssl_options.versions", Term::Atom(_)) => {
                self.numbered(path, std::iter::once(scalar(term)));
                Some(())
            }
            ("ssl_options.crl_cache", _) => self.crl_directories(term),
            ("auth_mechanisms", _) => self.list(path, term),
            (_, Term::List(items)) if items.is_empty() => Some(()),
            (_, Term::List(items)) if items.iter().any(|item| property(item).is_some()) => {
                self.properties(path, items);
                Some(())
            }
            (_, Term::List(_)) => self.list(path, term),
            _ => scalar(term).and_then(|value| self.set(path.clone(), &value)),
        };
        if translated.is_none() {
            self.values.push((path.clone(), None));
        }
    }

    fn set(&mut self, key: Key, value: &str) -> Option<()> {
        self.values.push((key, Some(value.to_owned())));
        Some(())
    }

    /// Adds the directories of `{ssl_crl_hash_dir, {internal, [{dir, Path}]}}`.
    fn crl_directories(&mut self, term: &Term) -> Option<()> {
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

    fn list(&mut self, path: &Key, term: &Term) -> Option<()> {
        let items = elements(term).filter(|items| !items.is_empty())?;
        self.numbered(path, items.iter().map(scalar));
        Some(())
    }

    /// Adds a list of cipher suites, or one string of OpenSSL names.
    fn ciphers(&mut self, path: &Key, term: &Term) -> Option<()> {
        let items = elements(term).unwrap_or(std::slice::from_ref(term));
        self.numbered(path, items.iter().map(cipher));
        (!items.is_empty()).then_some(())
    }

    fn listeners(&mut self, key: &str, term: &Term) -> Option<()> {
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
        let (path, items) = (Key::dotted(key), elements(term)?);
        self.numbered(&path, items.iter().map(address));
        match items.is_empty() {
            true => self.set(path, "none"),
            false => Some(()),
        }
    }

    /// Adds a set of names as `path.name = true`. An empty set turns `default` off.
    fn names(&mut self, path: &Key, term: &Term, default: &str) -> Option<()> {
        let items = elements(term)?;
        self.replaces.push(path.clone());
        if items.is_empty() {
            return self.set(path.child(default), "false");
        }
        let mut names = items.iter().map(scalar);
        names.try_for_each(|name| self.set(path.child(&name?), "true"))
    }

    fn permissions(&mut self, path: &Key, term: &Term) -> Option<()> {
        let items = elements(term).filter(|items| items.len() == 3)?;
        let mut named = ["configure", "write", "read"].into_iter().zip(items);
        named.try_for_each(|(name, item)| self.set(path.child(name), &scalar(item)?))
    }

    /// Adds `{Nodes, disc}`, or a plain list of nodes.
    fn nodes(&mut self, term: &Term) -> Option<()> {
        let nodes = match term {
            Term::Tuple(parts) => elements(parts.first()?)?,
            list => elements(list)?,
        };
        let path = Key::dotted("cluster_formation.classic_config.nodes");
        self.numbered(&path, nodes.iter().map(scalar));
        Some(())
    }

    /// Adds a memory or disk limit. `plain` is the kind of a value without a tag.
    fn limit(&mut self, path: &Key, term: &Term, plain: &str) -> Option<()> {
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

/// The key of a default user's or default policy's property that needs more than the general rule.
fn entry_key(path: &Key) -> Option<Key> {
    match path.words() {
        [first, _, last] if first == "default_users" && last == "tags" => Some(path.clone()),
        [first, kind, id, last]
            if first == "default_policies"
                && (last.starts_with("ha_") || last == "queue_version") =>
        {
            let policy = Key::single(first).child(kind).child(id);
            Some(policy.child("classic_queues").child(last))
        }
        _ => None,
    }
}

/// A scalar, or the scalars of a list separated by commas.
fn joined(term: &Term) -> Option<String> {
    let items = elements(term).unwrap_or(std::slice::from_ref(term));
    let items: Vec<String> = items.iter().map(scalar).collect::<Option<_>>()?;
    Some(items.join(","))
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
