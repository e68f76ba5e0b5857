//! The note that a persistent session stores with each of its own queues.
//!
//! The bindings of the queue are the session's subscriptions, and anyone may delete them. The note
//! records what the client was promised, so that a resume can tell it about a loss.

use std::fmt::Write;
use std::hash::Hasher;

use fnv::FnvHasher;

/// The first word of the note of a queue that exists. A note from before cluster version 7 has no
/// other.
const DECLARED: &str = "declared";

/// The FNV-1a hash of a binding key. It is stored, so it must not change.
pub(crate) fn hash(key: &str) -> u64 {
    let mut hasher = FnvHasher::default();
    hasher.write(key.as_bytes());
    hasher.finish()
}

/// The number of a queue's subscriptions, and the sum of the hashes of their keys.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Summary {
    count: u64,
    digest: u64,
}

impl Summary {
    pub fn add(&mut self, key: &str) {
        self.count += 1;
        self.digest = self.digest.wrapping_add(hash(key));
    }

    pub fn remove(&mut self, key: &str) {
        self.count = self.count.saturating_sub(1);
        self.digest = self.digest.wrapping_sub(hash(key));
    }

    /// Whether none of the `promised` subscriptions is known to be missing. There can be more: a
    /// note follows a bind and precedes an unbind, and an operator may add bindings.
    pub fn covers(self, promised: Summary) -> bool {
        self == promised || self.count > promised.count
    }
}

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Note {
    pub subscriptions: Summary,
    /// The hashes of the keys whose retained messages the client has not acknowledged yet, unless
    /// the queue has them.
    pub replays: Vec<u64>,
}

impl Note {
    pub fn encode(&self) -> String {
        let Summary { count, digest } = self.subscriptions;
        let mut text = DECLARED.to_owned();
        for number in [count, digest].iter().chain(&self.replays) {
            // Writing to a string cannot fail.
            let _ = write!(text, " {number:x}");
        }
        text
    }

    /// Returns `None` if the session has not declared the queue.
    pub fn decode(text: &str) -> Option<Note> {
        let words = text.strip_prefix(DECLARED)?.split_whitespace();
        let mut numbers = words.filter_map(|it| u64::from_str_radix(it, 16).ok());
        let mut next = || numbers.next().unwrap_or(0);
        let (count, digest) = (next(), next());
        Some(Note {
            subscriptions: Summary { count, digest },
            replays: numbers.collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn note_detects_a_missing_or_replaced_subscription() {
        let summary = |keys: &[&str]| {
            let mut summary = Summary::default();
            keys.iter().for_each(|key| summary.add(key));
            summary
        };
        let note = Note {
            subscriptions: summary(&["a", "b"]),
            replays: vec![hash("a")],
        };
        assert_eq!(hash("a"), 0xaf63_dc4c_8601_ec8c);
        assert_eq!(hash("sensors.*"), 0xa746_bbde_9430_5818);
        assert_eq!(Note::decode(&note.encode()).as_ref(), Some(&note));
        assert_eq!(Note::decode(DECLARED), Some(Note::default()));
        let covers = |keys| summary(keys).covers(note.subscriptions);
        assert!(covers(&["b", "a"]) && covers(&["a", "b", "c"]));
        assert!(!covers(&["a"]) && !covers(&["a", "c"]));
    }
}
