//! What a mirror was when it applied a check: its digest, at the check's index.
//!
//! A check is an entry that changes nothing. It goes through a group's log like any other, so every member applies it at the same index and
//! computes its digest there, whatever goes on meanwhile. Here are the last few digests of one group; [`super::compare`] asks all nodes for them.
//!
//! The payload of a check in group 0: `1 u8, 1 u8, reserved u16, reserved u32, node u64, incarnation u64, number u64`, little-endian. One in a
//! group of queues is [`leveret_queue::entry::Part::Check`].

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;
use leveret_queue::{Replica, SessionId};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// Checks of a group whose digests are kept.
const KEPT: usize = 8;
/// Bytes that are hashed at a time.
const BLOCK: usize = 8 << 10;
/// How a check of group 0 begins.
const HEAD: [u8; 8] = [1, 1, 0, 0, 0, 0, 0, 0];

/// Which check: who asked, and the number of the question there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckId {
    /// The node that asked.
    pub node: u64,
    /// Its process.
    pub incarnation: u64,
    /// From 1.
    pub number: u64,
}

impl CheckId {
    /// The session that asked, as entries have it.
    pub fn session(self) -> SessionId {
        SessionId {
            node: self.node,
            incarnation: self.incarnation,
        }
    }

    /// Of a session's question.
    pub fn of(session: SessionId, number: u64) -> CheckId {
        CheckId {
            node: session.node,
            incarnation: session.incarnation,
            number,
        }
    }

    /// The payload of its entry in group 0.
    pub fn encode(self) -> Bytes {
        let mut out = HEAD.to_vec();
        for word in [self.node, self.incarnation, self.number] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        Bytes::from(out)
    }

    /// The check that is such a payload.
    pub fn decode(payload: &[u8]) -> Option<CheckId> {
        let words: &[u8; 24] = payload.strip_prefix(&HEAD)?.try_into().ok()?;
        let mut words = words
            .chunks_exact(8)
            .map(|word| word.try_into().map_or(0, u64::from_le_bytes));
        Some(CheckId {
            node: words.next()?,
            incarnation: words.next()?,
            number: words.next()?,
        })
    }
}

/// What a mirror was.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// Index of the check's entry.
    pub index: u64,
    /// SHA-256 of what is equal on all mirrors, in hexadecimal digits.
    pub digest: String,
    /// Microseconds that it took, during which the group did nothing else here.
    pub took_us: u64,
}

impl Seen {
    fn of(index: u64, began: Instant, hash: Sha256) -> Seen {
        let digest = hash.finalize();
        let digest = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        let took_us = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
        Seen {
            index,
            digest,
            took_us,
        }
    }

    /// A group's queues at an index.
    pub fn queues(index: u64, replica: &Replica) -> Seen {
        let began = Instant::now();
        let mut hash = Sha256::new();
        let mut block = Vec::with_capacity(BLOCK);
        replica.digest_words(|word| {
            block.extend_from_slice(&word.to_le_bytes());
            if block.len() >= BLOCK {
                hash.update(&block);
                block.clear();
            }
        });
        hash.update(&block);
        Seen::of(index, began, hash)
    }

    /// The metadata at an index: `state` gives what a checkpoint of it has.
    pub fn metadata(index: u64, state: impl FnOnce() -> Vec<u8>) -> Seen {
        let began = Instant::now();
        let mut hash = Sha256::new();
        hash.update(state());
        Seen::of(index, began, hash)
    }
}

/// The last checks that a mirror of one group has applied.
#[derive(Debug, Default)]
pub struct Noted(VecDeque<(CheckId, Seen)>);

impl Noted {
    /// A check is applied. One that came before, as two leaders proposed it, is not looked at again.
    pub fn note(&mut self, id: CheckId, look: impl FnOnce() -> Seen) {
        if self.get(id).is_some() {
            return;
        }
        self.0.truncate(KEPT - 1);
        self.0.push_front((id, look()));
    }

    /// What was seen at a check.
    pub fn get(&self, id: CheckId) -> Option<&Seen> {
        let mut noted = self.0.iter();
        noted.find(|(known, _)| *known == id).map(|(_, seen)| seen)
    }
}

#[cfg(test)]
mod tests {
    use leveret_queue::Location;
    use leveret_queue::entry::BatchBuilder;

    use super::*;

    fn id(number: u64) -> CheckId {
        CheckId {
            node: 2,
            incarnation: 77,
            number,
        }
    }

    #[test]
    fn a_payload_is_what_it_was_and_no_command() {
        let payload = id(9).encode();
        assert_eq!(CheckId::decode(&payload), Some(id(9)));
        assert!(super::super::proposals::Numbered::head(&payload).is_none());
        for end in 0..payload.len() {
            assert_eq!(CheckId::decode(&payload[..end]), None);
        }
        let longer = [&payload[..], &[0]].concat();
        assert_eq!(CheckId::decode(&longer), None);
    }

    #[test]
    fn the_first_look_counts_and_only_the_last_few_are_kept() {
        let mut noted = Noted::default();
        let seen = |index| Seen::metadata(index, Vec::new);
        for number in 1..=20 {
            noted.note(id(number), || seen(number));
            noted.note(id(number), || seen(1000));
        }
        assert_eq!(noted.get(id(12)), None);
        for number in 13..=20 {
            assert_eq!(noted.get(id(number)).map(|s| s.index), Some(number));
        }
    }

    #[test]
    fn a_digest_is_of_everything_but_the_places() {
        let of = |build: &dyn Fn(&mut BatchBuilder), at: u64| {
            let mut batch = BatchBuilder::default();
            build(&mut batch);
            let mut replica = Replica::new();
            let applied = replica.apply(&batch.finish(None), Location(at), Location(0));
            assert_eq!(applied.expect("a batch").parts.len(), 1);
            Seen::queues(1, &replica).digest
        };
        let one = of(&|batch| batch.create(5, 0), 64);
        assert_eq!(one.len(), 64);
        assert_eq!(one, of(&|batch| batch.create(5, 0), 4096));
        assert_ne!(one, of(&|batch| batch.create(5, 1), 64));
        assert_ne!(one, of(&|batch| batch.create(6, 0), 64));
        // The check itself changes nothing.
        let none = Seen::queues(1, &Replica::new()).digest;
        assert_eq!(none, of(&|batch| batch.check(id(1).session(), 1), 64));
    }
}
