//! Every key that a configuration may have: the one table behind reading, errors and documentation.
//!
//! `docs/reference/configuration.md` is generated from it (and compared with it by a test), so a
//! key cannot be read without being documented. The names are those of RabbitMQ 3.10 to 4.3, and
//! Leveret's own.

mod accepted;
mod access;
mod backends;
mod cluster;
pub(crate) mod formation;
mod http;
mod limits;
mod log;
mod net;
mod own;
mod protocols;
pub(crate) mod reasons;
mod restrictions;
mod unix;

use std::sync::LazyLock;

use crate::draft::Draft;
use crate::ignored::Consequence;
use crate::kind::{Kind, WrongForm};
use crate::reader::Key;
pub(crate) use log::unknown_log_name;
pub(crate) use restrictions::PATTERN_VALIDATOR;

/// The definition of a configuration key.
#[derive(Clone, Copy)]
pub(crate) struct KeySpec {
    /// Its words; `$name` stands for any one word.
    pub name: &'static str,
    /// The default as it would be written; empty when nothing would be.
    pub default: &'static str,
    /// Whether it does anything.
    pub effect: Effect,
    /// One line: what it means, or, of one without effect, why it has none.
    pub meaning: &'static str,
    /// How its value is read and where it goes.
    pub(crate) kind: Kind,
    /// For keys that make a list: how the default list is emptied before the first of them.
    pub(crate) reset: Option<fn(&mut Draft)>,
    /// What it means that a node ignores this key, if it has no effect.
    pub(crate) consequence: Consequence,
    /// A reload leaves the key's setting as it is. [`crate::Config::reloaded`] must agree.
    pub(crate) needs_restart: bool,
}

/// Whether a key does anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// It does what it says.
    Used,
    /// It is read, checked and logged, and changes nothing.
    NoEffect,
}

impl KeySpec {
    const fn used(
        name: &'static str,
        default: &'static str,
        kind: Kind,
        meaning: &'static str,
    ) -> Self {
        Self {
            name,
            default,
            effect: Effect::Used,
            meaning,
            kind,
            reset: None,
            consequence: Consequence::NoEffect,
            needs_restart: false,
        }
    }

    const fn list(
        name: &'static str,
        default: &'static str,
        (reset, kind): (fn(&mut Draft), Kind),
        meaning: &'static str,
    ) -> Self {
        Self {
            name,
            default,
            effect: Effect::Used,
            meaning,
            kind,
            reset: Some(reset),
            consequence: Consequence::NoEffect,
            needs_restart: false,
        }
    }

    const fn accepted(name: &'static str, kind: Kind, meaning: &'static str) -> Self {
        Self {
            name,
            default: "",
            effect: Effect::NoEffect,
            meaning,
            kind,
            reset: None,
            consequence: Consequence::NoEffect,
            needs_restart: false,
        }
    }

    const fn with_consequence(mut self, consequence: Consequence) -> Self {
        self.consequence = consequence;
        self
    }

    const fn with_restart(mut self) -> Self {
        self.needs_restart = true;
        self
    }

    /// A key of a feature that Leveret does not have. Any value but those in `off` stops the start.
    const fn absent(name: &'static str, off: &'static [&'static str], why: &'static str) -> Self {
        Self::used(name, "", Kind::Absent(off), why)
    }

    /// The form of its value, in words.
    pub fn form(&self) -> String {
        self.kind.expected()
    }

    /// Parses `value`, and sets the field of `key`, which matches this row.
    pub(crate) fn apply(&self, draft: &mut Draft, key: &Key, value: &str) -> Result<(), WrongForm> {
        let words = self.name.split('.').zip(key.words());
        let mut free = words
            .filter(|(pattern, _)| pattern.starts_with('$'))
            .map(|(_, word)| word.as_str());
        let name = free.next().unwrap_or_default();
        free.last().unwrap_or(name).clone_into(&mut draft.item);
        self.kind.set(draft, name, value)
    }
}

/// How literally the words of `name` match `key`, for comparison; `None` if they do not match. A
/// last `**` in `name` stands for one word or more.
fn rank(name: &str, key: &Key) -> Option<Vec<Match>> {
    let mut rank = Vec::new();
    let mut words = key.words().iter();
    for pattern in name.split('.') {
        let word = words.next()?;
        match pattern {
            "**" => return Some(rank),
            _ if pattern.starts_with('$') => rank.push(Match::Free),
            _ if pattern == word => rank.push(Match::Literal),
            _ => return None,
        }
    }
    words.next().is_none().then_some(rank)
}

/// How a word of a key is matched; the later the better.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Match {
    Free,
    Literal,
}

/// The sections of the table, as (title, keys), in the order of the documentation. Within a section,
/// settings take effect in the order of the table, whatever their order in the file.
pub(crate) fn sections() -> [(&'static str, &'static [KeySpec]); 8] {
    static ACCESS: LazyLock<Vec<KeySpec>> =
        LazyLock::new(|| [access::KEYS, restrictions::KEYS, &backends::TABLES.concat()].concat());
    static OWN: LazyLock<Vec<KeySpec>> = LazyLock::new(|| with_restart(&[own::KEYS]));
    static SERVICES: LazyLock<Vec<KeySpec>> = LazyLock::new(|| {
        let cluster = with_restart(&[
            cluster::KEYS,
            formation::ETCD,
            formation::ETCD_LIMITS,
            formation::CONSUL,
            formation::CONSUL_LIMITS,
        ]);
        [&cluster, cluster::HTTP_KEYS, http::KEYS, unix::HTTP_KEYS].concat()
    });
    static LISTENERS: LazyLock<Vec<KeySpec>> =
        LazyLock::new(|| [net::KEYS, unix::AMQP_KEYS, &protocols::TABLES.concat()].concat());
    static LOG: LazyLock<Vec<KeySpec>> = LazyLock::new(|| [log::KEYS, log::SYSLOG_LIMITS].concat());
    [
        ("Listeners and sockets", LISTENERS.as_slice()),
        ("TLS", net::TLS_KEYS),
        ("Users and access", ACCESS.as_slice()),
        ("Limits and alarms", limits::KEYS),
        ("Log", LOG.as_slice()),
        ("Leveret's own", OWN.as_slice()),
        ("Cluster, HTTP API and metrics", SERVICES.as_slice()),
        ("Accepted from RabbitMQ, without effect", accepted::KEYS),
    ]
}

/// Joins tables whose keys all need a restart.
fn with_restart(tables: &[&[KeySpec]]) -> Vec<KeySpec> {
    let keys = tables.concat().into_iter();
    keys.map(KeySpec::with_restart).collect()
}

/// All keys, in the order in which they take effect.
pub(crate) fn all() -> impl Iterator<Item = &'static KeySpec> {
    sections().into_iter().flat_map(|(_, keys)| keys)
}

/// The most literal match for `key`, with its place in [`all`].
pub(crate) fn find(key: &Key) -> Option<(usize, &'static KeySpec)> {
    let first = key.words().first()?;
    let ranked =
        |(place, spec): (usize, &'static KeySpec)| Some((rank(spec.name, key)?, place, spec));
    let best = all()
        .enumerate()
        .filter(|(_, spec)| spec.name.starts_with(first.as_str()))
        .filter_map(ranked)
        .max_by(|(a, ..), (b, ..)| a.cmp(b));
    best.map(|(_, place, spec)| (place, spec))
}

/// A key of the table that `key` may have been meant to be.
pub(crate) fn similar(key: &Key) -> Option<String> {
    /// Bounds the comparison, whose work grows with the square of a key's length.
    const KEY_BYTES_MAX: usize = 255;
    let wrong = key.to_string();
    if wrong.len() > KEY_BYTES_MAX {
        return None;
    }
    let allowed = (wrong.len() / 4).max(2);
    let distances = all().map(|spec| {
        let right = with_words_of(spec.name, key);
        (distance(&wrong, &right, allowed), right)
    });
    distances
        .filter(|(far, _)| *far <= allowed)
        .min_by_key(|(far, _)| *far)
        .map(|(_, right)| right)
}

/// `name` with the words of `key` at the places of its free ones.
fn with_words_of(name: &str, key: &Key) -> String {
    let mut words = key.words().iter();
    let filled = name.split('.').map(|pattern| match words.next() {
        Some(word) if pattern.starts_with('$') => word.replace('.', "\\."),
        _ => pattern.to_owned(),
    });
    filled.collect::<Vec<_>>().join(".")
}

/// Levenshtein distance in bytes; `limit + 1` when the lengths alone differ by more than `limit`.
fn distance(a: &str, b: &str, limit: usize) -> usize {
    if a.len().abs_diff(b.len()) > limit {
        return limit + 1;
    }
    // One row of the matrix, its first column apart: row[j] is the distance to j + 1 bytes of `b`.
    let mut row: Vec<usize> = (1..=b.len()).collect();
    for (i, from) in a.bytes().enumerate() {
        let (mut diagonal, mut left) = (i, i + 1);
        for (cell, to) in row.iter_mut().zip(b.bytes()) {
            let replaced = diagonal + usize::from(from != to);
            diagonal = *cell;
            left = replaced.min(diagonal + 1).min(left + 1);
            *cell = left;
        }
    }
    row.last().copied().unwrap_or(a.len())
}

#[cfg(test)]
mod tests;
