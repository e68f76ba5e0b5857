//! Converts topics and topic filters (section 4.7) to routing keys and binding keys.
//!
//! `/` and `.` swap places, and so do `+` and `*`. A dot or a star in a topic is therefore an
//! ordinary character for the topic exchange.

use std::cell::OnceCell;

use leveret_topology::Name;
use sha2::{Digest, Sha256};

/// Limit on the levels of a filter, which is the depth of the exchange's search.
const LEVELS_MAX: usize = 128;
const NAME_BYTES_MAX: usize = 255;

#[inline]
fn swap(byte: u8) -> u8 {
    match byte {
        b'/' => b'.',
        b'.' => b'/',
        b'+' => b'*',
        b'*' => b'+',
        other => other,
    }
}

#[inline]
pub(crate) fn is_topic(topic: &str) -> bool {
    !topic.is_empty() && !topic.bytes().any(|it| it == b'+' || it == b'#')
}

/// The configured form of the conversion.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Mapping {
    /// The dot of a first level such as `spBv1.0` becomes `___` in a key, as in RabbitMQ.
    pub is_sparkplug: bool,
}

/// The position of `dot` in a Sparkplug namespace such as `spBv1.0`, if that is all of `text` before
/// the first `separator`.
fn namespace_dot(text: &[u8], dot: &[u8], separator: u8) -> Option<usize> {
    let [b's', b'p', b'A' | b'B', b'v', version @ ..] = text.split(|it| *it == separator).next()?
    else {
        return None;
    };
    let major = version.iter().take_while(|it| it.is_ascii_digit()).count();
    let minor = version[major..].strip_prefix(dot)?;
    (major > 0 && !minor.is_empty() && minor.iter().all(u8::is_ascii_digit)).then_some(4 + major)
}

impl Mapping {
    /// Replaces the dot of a Sparkplug namespace at `start`.
    #[inline]
    fn replace_dot(self, out: &mut Vec<u8>, start: usize, [old, new]: [&[u8]; 2], separator: u8) {
        if self.is_sparkplug
            && let Some(at) = namespace_dot(&out[start..], old, separator)
        {
            out.splice(start + at..start + at + old.len(), new.iter().copied());
        }
    }

    /// Appends the key of a topic or a filter.
    #[inline]
    pub fn put_key(self, out: &mut Vec<u8>, topic: &str) {
        let start = out.len();
        out.extend(topic.bytes().map(swap));
        self.replace_dot(out, start, [b"/", b"___"], b'.');
    }

    pub fn key(self, topic: &str) -> String {
        let mut key = Vec::new();
        self.put_key(&mut key, topic);
        // Replacing ASCII bytes keeps the text valid.
        String::from_utf8(key).unwrap_or_default()
    }

    /// The key that replaces one which was stored before `mqtt.sparkplug` was set.
    pub fn replacement(self, key: &str) -> Option<Name> {
        let at = namespace_dot(key.as_bytes(), b"/", b'.').filter(|_| self.is_sparkplug)?;
        Some([&key[..at], "___", &key[at + 1..]].concat().into())
    }

    /// Appends the topic of any routing key. `_` stands for whatever a topic cannot have.
    #[inline]
    pub fn put_topic(self, out: &mut Vec<u8>, key: &[u8]) {
        let (start, is_text) = (
            out.len(),
            key.is_ascii() || std::str::from_utf8(key).is_ok(),
        );
        out.extend(key.iter().map(|byte| match *byte {
            b'*' => b'*',
            0 | b'#' => b'_',
            0x80.. if !is_text => b'_',
            other => swap(other),
        }));
        out.extend(key.is_empty().then_some(b'_'));
        self.replace_dot(out, start, [b"___", b"."], b'/');
    }
}

/// Whether a binding key matches a routing key by the rules of MQTT.
pub(crate) fn matches(binding: &[u8], key: &[u8]) -> bool {
    words_match(binding, key, key.split(|byte| *byte == b'.'))
}

fn words_match<'a>(binding: &[u8], key: &[u8], mut words: impl Iterator<Item = &'a [u8]>) -> bool {
    if key.starts_with(b"$") && !binding.starts_with(b"$") {
        return false;
    }
    for wanted in binding.split(|byte| *byte == b'.') {
        match (wanted, words.next()) {
            (b"#", _) => return true,
            (_, Some(word)) if wanted == b"*" || wanted == word => {}
            _ => return false,
        }
    }
    words.next().is_none()
}

/// A routing key that is tested against many filters. A long one is split only once.
pub(crate) struct Levels<'a> {
    key: &'a [u8],
    words: OnceCell<Vec<&'a [u8]>>,
}

impl<'a> Levels<'a> {
    #[inline]
    pub fn of(key: &'a [u8]) -> Levels<'a> {
        Levels {
            key,
            words: OnceCell::new(),
        }
    }

    /// Like [`matches()`].
    pub fn match_binding(&self, binding: &[u8]) -> bool {
        /// The length up to which splitting a key again is cheaper than an allocation.
        const SHORT_KEY_BYTES: usize = 64;
        if self.key.len() <= SHORT_KEY_BYTES {
            return matches(binding, self.key);
        }
        let split = || self.key.split(|byte| *byte == b'.').collect();
        words_match(
            binding,
            self.key,
            self.words.get_or_init(split).iter().copied(),
        )
    }
}

/// The start that all keys have which a binding key matches, or `None` if it has no wildcard.
pub(crate) fn wildcard_prefix(binding: &str) -> Option<&str> {
    let (prefix, wildcard) = binding.split_at(binding.find(['*', '#'])?);
    Some(
        prefix
            .strip_suffix('.')
            .filter(|_| wildcard == "#")
            .unwrap_or(prefix),
    )
}

/// Whether RabbitMQ gives this binding key to several filters. It keeps the dots of a filter, so
/// only a dot next to a wildcard is sure to stand for a slash.
pub(crate) fn is_ambiguous_in_rabbitmq(binding: &str) -> bool {
    let is_text = binding.split('.').map(|word| word != "*" && word != "#");
    is_text
        .clone()
        .zip(is_text.skip(1))
        .any(|(left, right)| left && right)
}

/// A valid topic filter.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Filter {
    /// The binding key.
    pub key: Name,
    /// The queue of a shared subscription.
    pub shared: Option<Name>,
}

impl Filter {
    pub fn parse(text: &str, mapping: Mapping) -> Option<Filter> {
        let shared = text.strip_prefix("$share/");
        let filter = match shared {
            Some(rest) => rest.split_once('/').filter(|(group, _)| is_topic(group))?.1,
            None => text,
        };
        let is_valid = |(from_end, level): (usize, &str)| {
            let is_wildcard = level == "+" || level == "#" && from_end == 0;
            from_end < LEVELS_MAX && (is_wildcard || !level.contains(['+', '#']))
        };
        (!filter.is_empty() && filter.rsplit('/').enumerate().all(is_valid)).then(|| Filter {
            key: mapping.key(filter).into(),
            shared: shared.map(|rest| queue_name("mqtt-share-", rest, "")),
        })
    }
}

/// Joins a queue's name. A digest replaces a text that is too long or has a line break, behind a
/// prefix that no plain text gets.
pub(crate) fn queue_name(prefix: &str, text: &str, suffix: &str) -> Name {
    let name = [prefix, text, suffix].concat();
    if name.len() <= NAME_BYTES_MAX && !text.contains(['\r', '\n']) && !text.starts_with("sha256:")
    {
        return name.into();
    }
    let digest: [u8; 32] = Sha256::digest(text).into();
    let digest = digest.map(|byte| format!("{byte:02x}")).concat();
    [prefix, "sha256:", &digest, suffix].concat().into()
}
