//! The bytes of the answers to queries about queues: JSON, or little-endian `u64` words.

use std::collections::BTreeMap;

use leveret_queue::{Counters, Depth, QueueId, QueueView};
use leveret_stats::RetryReport;
use rustc_hash::FxHashMap;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::message_keys::KeyListing;

/// The number of words in an encoded [`QueueView`].
const VIEW_WORDS: usize = 20;

/// The answer to a `QueueQuery`.
pub(super) trait Answer: Sized {
    fn encode(&self) -> Vec<u8>;
    fn decode(bytes: &[u8]) -> Option<Self>;
}

fn encode_rows<const WORDS: usize>(rows: impl IntoIterator<Item = [u64; WORDS]>) -> Vec<u8> {
    rows.into_iter()
        .flatten()
        .flat_map(u64::to_le_bytes)
        .collect()
}

/// Ignores trailing bytes that are not a whole row.
fn decode_rows<const WORDS: usize>(bytes: &[u8]) -> impl Iterator<Item = [u64; WORDS]> {
    let (rows, _) = bytes.as_chunks::<8>().0.as_chunks::<WORDS>();
    rows.iter().map(|row| row.map(u64::from_le_bytes))
}

impl Answer for Vec<QueueView> {
    fn encode(&self) -> Vec<u8> {
        encode_rows(self.iter().map(words_of))
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        Some(decode_rows(bytes).map(|row| view_of(&row)).collect())
    }
}

impl Answer for QueueView {
    fn encode(&self) -> Vec<u8> {
        encode_rows([words_of(self)])
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        Some(view_of(&decode_rows(bytes).next()?))
    }
}

/// A queue's length in messages and bytes.
impl Answer for (u64, u64) {
    fn encode(&self) -> Vec<u8> {
        encode_rows([[self.0, self.1]])
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let row = decode_rows::<2>(bytes).next();
        row.filter(|_| bytes.len() == 16).map(Self::from)
    }
}

impl Answer for FxHashMap<QueueId, RetryReport> {
    fn encode(&self) -> Vec<u8> {
        let reports = self.iter();
        encode_rows(
            reports.map(|(id, report)| [*id, report.messages, report.next_ms, report.last_ms]),
        )
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let report = |[queue, messages, next_ms, last_ms]: [u64; 4]| {
            let report = RetryReport {
                messages,
                next_ms,
                last_ms,
            };
            (queue, report)
        };
        Some(decode_rows(bytes).map(report).collect())
    }
}

/// The ages of the oldest messages travel as a list of pairs.
impl Answer for FxHashMap<QueueId, u64> {
    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&Vec::from_iter(self)).unwrap_or_default()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let pairs: Vec<(QueueId, u64)> = serde_json::from_slice(bytes).ok()?;
        Some(Self::from_iter(pairs))
    }
}

impl<T: Serialize + DeserializeOwned> Answer for BTreeMap<QueueId, T> {
    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }
}

impl Answer for KeyListing {
    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }
}

fn words_of(view: &QueueView) -> [u64; VIEW_WORDS] {
    let (depth, mut counters) = (&view.depth, view.counters);
    // No timestamp or consumer handle reaches `u64::MAX`.
    let or_none = |value: Option<u64>| value.unwrap_or(u64::MAX);
    let head = [
        view.id,
        depth.ready,
        depth.unacked,
        depth.ready_bytes,
        depth.unacked_bytes,
        u64::from(depth.consumers),
    ];
    let counts = counters.fields_mut().map(|count| *count);
    let tail = [
        or_none(view.idle_since_ms),
        or_none(view.active_consumer),
        view.hot_messages,
        view.journaled_messages,
    ];
    let mut words = head.into_iter().chain(counts).chain(tail);
    std::array::from_fn(|_| words.next().unwrap_or(0))
}

fn view_of(words: &[u64; VIEW_WORDS]) -> QueueView {
    let [
        id,
        ready,
        unacked,
        ready_bytes,
        unacked_bytes,
        consumers,
        counts @ ..,
        idle,
        active,
        hot_messages,
        journaled_messages,
    ] = *words;
    let mut counters = Counters::default();
    for (field, count) in counters.fields_mut().into_iter().zip(counts) {
        *field = count;
    }
    QueueView {
        id,
        depth: Depth {
            ready,
            unacked,
            ready_bytes,
            unacked_bytes,
            consumers: u32::try_from(consumers).unwrap_or(u32::MAX),
        },
        counters,
        idle_since_ms: (idle != u64::MAX).then_some(idle),
        active_consumer: (active != u64::MAX).then_some(active),
        hot_messages,
        journaled_messages,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::queues::reports::message_keys::KeyProblems;

    #[track_caller]
    fn check<A: Answer>(answer: A, released: impl AsRef<[u8]>) {
        let released = released.as_ref();
        assert_eq!(answer.encode(), released);
        assert_eq!(A::decode(released).unwrap().encode(), released);
    }

    /// The bytes were printed by copies of the encoders of f5272a5a, for the same values.
    #[test]
    fn answers_have_the_bytes_of_release_0_4_0() {
        let view = || {
            view_of(&std::array::from_fn(|at| match at {
                16 => u64::MAX,
                _ => at as u64 + 1,
            }))
        };
        let released = b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x08\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\x0a\0\0\0\0\0\0\0\x0b\0\0\0\0\0\0\0\x0c\0\0\0\0\0\0\0\x0d\0\0\0\0\0\0\0\x0e\0\0\0\0\0\0\0\x0f\0\0\0\0\0\0\0\x10\0\0\0\0\0\0\0\xff\xff\xff\xff\xff\xff\xff\xff\x12\0\0\0\0\0\0\0\x13\0\0\0\0\0\0\0\x14\0\0\0\0\0\0\0";
        check(view(), released);
        check(vec![view(), view()], released.repeat(2));
        assert_eq!(QueueView::decode(&released[1..]), None);
        check((2, 9), b"\x02\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0");
        let retries = RetryReport {
            messages: 1,
            next_ms: 2,
            last_ms: 3,
        };
        check(
            FxHashMap::from_iter([(7, retries)]),
            b"\x07\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0",
        );
        check(FxHashMap::from_iter([(7, 60_u64)]), "[[7,60]]");
        check(
            BTreeMap::from([(
                7,
                leveret_stats::StuckReport {
                    messages: 2,
                    cause: "full".into(),
                },
            )]),
            r#"{"7":{"messages":2,"cause":"full"}}"#,
        );
        check(
            KeyListing::default(),
            r#"{"totals":{"keys":0,"blocked_keys":0,"messages_unindexed":0,"index_full":false},"largest":[],"blocked":[]}"#,
        );
        let problems = BTreeMap::from([(
            7,
            KeyProblems {
                totals: Default::default(),
                failing: None,
            },
        )]);
        check(
            problems,
            r#"{"7":{"totals":{"keys":0,"blocked_keys":0,"messages_unindexed":0,"index_full":false},"failing":null}}"#,
        );
    }
}
