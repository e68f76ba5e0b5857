//! Digests of a replica's state, which `check_mirrors` compares between nodes.
//!
//! A *check* is a log entry that changes nothing. Every member applies it at the same index and
//! computes its digest there, so digests are comparable while traffic continues. Each group keeps
//! its last few.
//!
//! In the metadata group a check's payload is `1 u8, 1 u8, reserved u16, reserved u32, node u64,
//! boot u64, number u64`, little-endian. In a queue group it is a
//! [`leveret_queue::entry::Part::Check`].

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use leveret_bytes::NodeId;
use leveret_host::Age;
use leveret_queue::{Replica, SessionId};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The number of digests kept per group.
const DIGESTS_KEPT: usize = 8;
/// Bytes buffered per hash update.
const BLOCK_BYTES: usize = 8 << 10;
/// The first bytes of a check's payload in the metadata group.
const HEADER: [u8; 8] = [1, 1, 0, 0, 0, 0, 0, 0];

/// Identifies a check by the process that requested it and a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckId {
    /// The id of the requesting node.
    pub node: NodeId,
    /// The boot number of the requesting node.
    #[serde(rename = "incarnation")]
    pub boot: u64,
    /// The check's number within that process, from 1.
    pub number: u64,
}

impl CheckId {
    /// The requesting process as a session id, which is how queue entries store it.
    pub fn session(self) -> SessionId {
        SessionId {
            node: self.node,
            boot: self.boot,
        }
    }

    /// Builds the id from a session id and the check's number.
    pub fn of(session: SessionId, number: u64) -> CheckId {
        CheckId {
            node: session.node,
            boot: session.boot,
            number,
        }
    }

    /// Encodes the check as an entry of the metadata group.
    pub fn encode(self) -> Bytes {
        let mut out = HEADER.to_vec();
        for word in [self.node.0, self.boot, self.number] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        Bytes::from(out)
    }

    /// Decodes an entry of the metadata group. Returns `None` if it is not a check.
    pub fn decode(payload: &[u8]) -> Option<CheckId> {
        let words: &[u8; 24] = payload.strip_prefix(&HEADER)?.try_into().ok()?;
        let mut words = words
            .as_chunks::<8>()
            .0
            .iter()
            .map(|word| u64::from_le_bytes(*word));
        Some(CheckId {
            node: NodeId(words.next()?),
            boot: words.next()?,
            number: words.next()?,
        })
    }
}

/// A replica's digest at one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaDigest {
    /// The log index of the check.
    pub index: u64,
    /// SHA-256, in hex, of the state that must be equal on all replicas.
    pub digest: String,
    /// Microseconds spent computing the digest.
    pub took_us: u64,
}

impl ReplicaDigest {
    fn of(index: u64, started: Instant, hash: Sha256) -> ReplicaDigest {
        let digest = hash.finalize();
        let digest = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        let took_us = u64::try_from(started.age().as_micros()).unwrap_or(u64::MAX);
        ReplicaDigest {
            index,
            digest,
            took_us,
        }
    }

    /// Computes the digest of a queue group's replica.
    pub(crate) fn queues(index: u64, replica: &Replica) -> ReplicaDigest {
        let started = leveret_host::now();
        let mut hash = Sha256::new();
        let mut block = Vec::with_capacity(BLOCK_BYTES);
        replica.digest_words(|word| {
            block.extend_from_slice(&word.to_le_bytes());
            if block.len() >= BLOCK_BYTES {
                hash.update(&block);
                block.clear();
            }
        });
        hash.update(&block);
        ReplicaDigest::of(index, started, hash)
    }

    /// Computes the digest of the metadata. `state` returns its checkpoint encoding.
    pub fn metadata(index: u64, state: impl FnOnce() -> Vec<u8>) -> ReplicaDigest {
        let started = leveret_host::now();
        let mut hash = Sha256::new();
        hash.update(state());
        ReplicaDigest::of(index, started, hash)
    }
}

/// The digests of one group's most recent checks.
#[derive(Debug, Default)]
pub struct RecentDigests(VecDeque<(CheckId, Arc<OnceLock<ReplicaDigest>>)>);

impl RecentDigests {
    /// Computes and stores the digest for a check. If two leaders proposed the same check, the
    /// first entry counts.
    pub fn note(&mut self, id: CheckId, compute: impl FnOnce() -> ReplicaDigest) {
        if let Some(digest) = self.reserve(id) {
            digest.get_or_init(compute);
        }
    }

    /// Returns the place for a check's digest, which the caller computes later, or `None` if the
    /// check is known.
    pub(crate) fn reserve(&mut self, id: CheckId) -> Option<Arc<OnceLock<ReplicaDigest>>> {
        if self.0.iter().any(|(known, _)| *known == id) {
            return None;
        }
        let digest = Arc::default();
        self.0.truncate(DIGESTS_KEPT - 1);
        self.0.push_front((id, Arc::clone(&digest)));
        Some(digest)
    }

    /// Returns the digest for a check, if it is computed and still kept.
    pub fn get(&self, id: CheckId) -> Option<&ReplicaDigest> {
        let mut digests = self.0.iter();
        digests
            .find(|(known, _)| *known == id)
            .and_then(|(_, digest)| digest.get())
    }
}

#[cfg(test)]
mod tests {
    use leveret_bytes::{Location, QueueId};
    use leveret_queue::entry::BatchBuilder;

    use super::*;

    fn id(number: u64) -> CheckId {
        CheckId {
            node: NodeId(2),
            boot: 77,
            number,
        }
    }

    #[test]
    fn check_payload_round_trips_and_is_not_a_command() {
        let payload = id(9).encode();
        assert_eq!(CheckId::decode(&payload), Some(id(9)));
        assert!(crate::proposals::entry_head(&payload).is_none());
        for end in 0..payload.len() {
            assert_eq!(CheckId::decode(&payload[..end]), None);
        }
        let longer = [&payload[..], &[0]].concat();
        assert_eq!(CheckId::decode(&longer), None);
    }

    #[test]
    fn first_digest_of_a_check_wins_and_old_checks_are_evicted() {
        let mut digests = RecentDigests::default();
        let digest_of = |index| ReplicaDigest::metadata(index, Vec::new);
        for number in 1..=20 {
            digests.note(id(number), || digest_of(number));
            digests.note(id(number), || digest_of(1000));
        }
        assert_eq!(digests.get(id(12)), None);
        for number in 13..=20 {
            assert_eq!(digests.get(id(number)).map(|s| s.index), Some(number));
        }
    }

    #[test]
    fn digest_covers_queue_state_but_not_journal_locations() {
        let of = |build: &dyn Fn(&mut BatchBuilder), at: u64| {
            let mut batch = BatchBuilder::default();
            build(&mut batch);
            let mut replica = Replica::new();
            let applied = replica.apply(&batch.finish(None), Location(at), Location(0));
            assert_eq!(applied.expect("a batch").parts.len(), 1);
            ReplicaDigest::queues(1, &replica).digest
        };
        let one = of(&|batch| batch.create(QueueId(5), 0), 64);
        assert_eq!(one.len(), 64);
        assert_eq!(one, of(&|batch| batch.create(QueueId(5), 0), 4096));
        assert_ne!(one, of(&|batch| batch.create(QueueId(5), 1), 64));
        assert_ne!(one, of(&|batch| batch.create(QueueId(6), 0), 64));
        // A check does not change the digest.
        let none = ReplicaDigest::queues(1, &Replica::new()).digest;
        assert_eq!(none, of(&|batch| batch.check(id(1).session(), 1), 64));
    }
}
