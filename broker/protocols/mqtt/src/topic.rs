//! Converts topics and topic filters (section 4.7) to routing keys and binding keys.
//!
//! `/` and `.` swap places, and so do `+` and `*`. A dot or a star in a topic is therefore an
//! ordinary character for the topic exchange.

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

/// Appends the key of a topic or a filter.
#[inline]
pub(crate) fn put_key(out: &mut Vec<u8>, topic: &str) {
    out.extend(topic.bytes().map(swap));
}

pub(crate) fn key(topic: &str) -> String {
    // Swapping ASCII bytes keeps the text valid.
    String::from_utf8(topic.bytes().map(swap).collect()).unwrap_or_default()
}

/// Appends the topic of any routing key. `_` stands for whatever a topic cannot have.
#[inline]
pub(crate) fn put_topic(out: &mut Vec<u8>, key: &[u8]) {
    let is_text = key.is_ascii() || std::str::from_utf8(key).is_ok();
    out.extend(key.iter().map(|byte| match *byte {
        b'*' => b'*',
        0 | b'#' => b'_',
        0x80.. if !is_text => b'_',
        other => swap(other),
    }));
    out.extend(key.is_empty().then_some(b'_'));
}

/// Whether a binding key matches a routing key by the rules of MQTT.
pub(crate) fn matches(binding: &[u8], key: &[u8]) -> bool {
    if key.starts_with(b"$") && !binding.starts_with(b"$") {
        return false;
    }
    let mut words = key.split(|it| *it == b'.');
    for wanted in binding.split(|it| *it == b'.') {
        match (wanted, words.next()) {
            (b"#", _) => return true,
            (_, Some(word)) if wanted == b"*" || wanted == word => {}
            _ => return false,
        }
    }
    words.next().is_none()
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
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Filter {
    /// The binding key.
    pub key: Name,
    /// The queue of a shared subscription.
    pub shared: Option<Name>,
}

impl Filter {
    pub fn parse(text: &str) -> Option<Filter> {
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
            key: key(filter).into(),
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
