//! The fuzz target for the readers of stored chunks.

use std::sync::Arc;

use leveret_amqp10_codec::restore_verbatim;
use leveret_bytes::QueueId;
use leveret_stream_codec::{Compression, Entry, NewChunk, Published, SubEntryBatch};

use crate::entry::chunk::{LastChunk, read_chunks};
use crate::entry::{EntryReader, Op};
use crate::{EntryBuf, EntryBuilder, Message, Seq};

/// Valid inputs of the fuzz target for entries: a published and a relocated chunk with each compression.
pub fn samples() -> Vec<Vec<u8>> {
    let with_properties = b"\0St\xc1\x05\x02\xa1\x01kA\0Su\xa0\x02ab";
    let entries = Compression::ALL.into_iter().flat_map(|compression| {
        let (mut packed, mut chunk) = (Vec::new(), NewChunk::default());
        let messages = [&with_properties[..], b"", &[7; 90]];
        let batch = SubEntryBatch::pack(compression, messages, &mut packed).expect("a small batch");
        chunk.push(Published::message(1, b"\0Su\xa0\x03one"));
        chunk.push(Published {
            id: 2,
            filter: Some(b"red"),
            entry: Entry::Batch(batch),
        });
        let mut published = EntryBuilder::default();
        published.enqueue_chunk(QueueId(1), b"events", &chunk, 1_000);
        published.slots[0].seq_first = 1;
        let (published, mut relocated) = (published.finish(None), EntryBuilder::default());
        for (seq, view) in (1..).zip(views(&published)).skip(2) {
            relocated.relocated(&[(QueueId(1), seq)], &view);
        }
        [published.to_vec(), relocated.finish(None).to_vec()]
    });
    entries.collect()
}

/// The messages of a well-formed entry's chunks.
fn views(entry: &Arc<EntryBuf>) -> Vec<Message> {
    let (reader, mut last) = (
        EntryReader::new(entry).expect("checked"),
        LastChunk::default(),
    );
    let ops = reader.ops().map(|op| op.expect("checked"));
    let view = |op: crate::entry::OpRef<'_>| {
        let view = reader.next_message(&op, &mut last);
        assert_eq!(
            (view.body_len(), view.overhead()),
            (op.body_len(), op.overhead())
        );
        view
    };
    ops.filter(|op| op.record().is_some()).map(view).collect()
}

/// The bytes that a stream client gets of a single message.
fn published_bytes(view: &Message) -> Vec<u8> {
    let mut bytes = Vec::new();
    let rest = restore_verbatim(view.content(), &mut bytes);
    bytes.extend(rest.concat());
    bytes
}

/// Checks that the views of a well-formed entry's chunks have their bytes and sizes, also after a
/// relocation, and that a replay finds consecutive messages.
pub(super) fn check_entry(entry: &Arc<EntryBuf>) {
    let reader = EntryReader::new(entry).expect("checked");
    for op in reader.stored_ops().map(|op| op.expect("checked")) {
        let first = matches!(op.op, Op::Enqueue | Op::Relocated).then(|| reader.message(&op));
        let Some(whole) = first.as_ref().and_then(Message::whole_chunk) else {
            continue;
        };
        let (chunk, mut messages) = (whole.as_chunk().expect("a whole chunk"), Vec::new());
        let stored_size: u64 = whole.views().map(|view| view.stored_size()).sum();
        assert_eq!(stored_size, whole.stored_size());
        let read = chunk.for_each_message(|message, _| messages.push(message.to_vec()));
        if read.is_ok() {
            assert!(
                whole
                    .views()
                    .map(|view| published_bytes(&view))
                    .eq(messages)
            );
        }
    }
    let (before, mut again) = (views(entry), EntryBuilder::default());
    for (seq, view) in (1..).zip(&before) {
        again.relocated(&[(QueueId(1), seq)], view);
    }
    let again = again.finish(None);
    let summary = |view: &Message| (view.stored_size(), view.time_ms(), view.encoded_len());
    assert_eq!(views(&again).len(), before.len());
    let (after, is_one_chunk) = (views(&again), reader.ops_len() == 1);
    assert!(!is_one_chunk || before.iter().map(summary).eq(after.iter().map(summary)));
    for (stream, first) in reader.queues() {
        let (mut wanted, mut found) = (first..Seq::MAX, Vec::new());
        let _ = read_chunks(&entry.to_bytes(), stream, &mut wanted, &mut found);
        let count: u64 = found
            .iter()
            .map(|(_, message)| message.message_count())
            .sum();
        assert_eq!(first.saturating_add(count), wanted.start);
    }
}

#[test]
fn chunk_with_an_exchange_name_is_malformed() {
    let mut sample = samples().swap_remove(0);
    // The lengths of the exchange name and the routing key.
    sample.swap(crate::entry::HEADER + 16, crate::entry::HEADER + 17);
    let entry = EntryBuf::owned(sample, None);
    assert!(
        EntryReader::new(&entry)
            .unwrap()
            .ops()
            .any(|op| op.is_err())
    );
}

#[test]
fn samples_are_read_also_with_a_damaged_byte() {
    for sample in samples() {
        assert!(views(&EntryBuf::owned(sample.clone(), None)).len() >= 2);
        super::entry(&sample);
        for at in 0..sample.len() {
            for bit in [1, 0x10] {
                let mut damaged = sample.clone();
                damaged[at] ^= bit;
                super::entry(&damaged);
            }
        }
    }
}
