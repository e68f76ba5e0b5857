//! The answers about queues that travel as little-endian `u64` words.

use bytes::Bytes;
use leveret_bytes::QueueId;
use leveret_queue::{Counters, Depth, QueueView};
use leveret_stats::RetryReport;
use rustc_hash::FxHashMap;

use crate::replicas::rpc::query::{Binary, Codec, Form};

/// The number of words in an encoded [`QueueView`].
const VIEW_WORDS: usize = 20;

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

impl Codec<Vec<QueueView>> for Binary {
    fn encode(answer: Vec<QueueView>, _: Form) -> Option<Vec<u8>> {
        Some(encode_rows(answer.iter().map(words_of)))
    }

    fn decode(bytes: Bytes, _: Form) -> Option<Vec<QueueView>> {
        Some(decode_rows(&bytes).map(|row| view_of(&row)).collect())
    }
}

/// A queue's length in messages and bytes.
impl Codec<(u64, u64)> for Binary {
    fn encode(answer: (u64, u64), _: Form) -> Option<Vec<u8>> {
        Some(encode_rows([[answer.0, answer.1]]))
    }

    fn decode(bytes: Bytes, _: Form) -> Option<(u64, u64)> {
        let row = decode_rows::<2>(&bytes).next();
        row.filter(|_| bytes.len() == 16).map(Into::into)
    }
}

impl Codec<FxHashMap<QueueId, RetryReport>> for Binary {
    fn encode(answer: FxHashMap<QueueId, RetryReport>, _: Form) -> Option<Vec<u8>> {
        let reports = answer.iter();
        Some(encode_rows(reports.map(|(id, report)| {
            [id.0, report.messages, report.next_ms, report.last_ms]
        })))
    }

    fn decode(bytes: Bytes, _: Form) -> Option<FxHashMap<QueueId, RetryReport>> {
        let report = |[queue, messages, next_ms, last_ms]: [u64; 4]| {
            let report = RetryReport {
                messages,
                next_ms,
                last_ms,
            };
            (QueueId(queue), report)
        };
        Some(decode_rows(&bytes).map(report).collect())
    }
}

fn words_of(view: &QueueView) -> [u64; VIEW_WORDS] {
    let (depth, mut counters) = (&view.depth, view.counters);
    // No timestamp or consumer handle reaches `u64::MAX`.
    let or_none = |value: Option<u64>| value.unwrap_or(u64::MAX);
    let head = [
        view.id.0,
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
        id: QueueId(id),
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
    use std::collections::BTreeMap;

    use super::*;
    use crate::queues::reports::message_keys::{KeyListing, KeyProblems};
    use crate::queues::reports::peers::*;
    use crate::replicas::rpc::query::Query;

    #[track_caller]
    fn check<Q: Query>(answer: Q::Answer, released: impl AsRef<[u8]>) {
        let released = Bytes::copy_from_slice(released.as_ref());
        let decoded = Q::Codec::decode(released.clone(), Form::Version10).unwrap();
        for answer in [answer, decoded] {
            assert_eq!(Q::Codec::encode(answer, Form::Version10).unwrap(), released);
        }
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
        check::<View>(vec![view()], released);
        check::<Views>(vec![view(), view()], released.repeat(2));
        let truncated = Binary::decode(Bytes::from_static(&released[1..]), Form::Version10);
        assert_eq!(truncated, Some(Vec::<QueueView>::new()));
        check::<Length>((2, 9), b"\x02\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0");
        let retries = RetryReport {
            messages: 1,
            next_ms: 2,
            last_ms: 3,
        };
        check::<Retries>(
            FxHashMap::from_iter([(QueueId(7), retries)]),
            b"\x07\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0",
        );
        check::<OldestAges>(vec![(QueueId(7), 60)], "[[7,60]]");
        check::<Stuck>(
            BTreeMap::from([(
                QueueId(7),
                leveret_stats::StuckReport {
                    messages: 2,
                    cause: "full".into(),
                },
            )]),
            r#"{"7":{"messages":2,"cause":"full"}}"#,
        );
        check::<NotableKeys>(
            KeyListing::default(),
            r#"{"totals":{"keys":0,"blocked_keys":0,"messages_unindexed":0,"index_full":false},"largest":[],"blocked":[]}"#,
        );
        let problems = BTreeMap::from([(
            QueueId(7),
            KeyProblems {
                totals: Default::default(),
                failing: None,
            },
        )]);
        check::<ProblemKeys>(
            problems,
            r#"{"7":{"totals":{"keys":0,"blocked_keys":0,"messages_unindexed":0,"index_full":false},"failing":null}}"#,
        );
    }
}
