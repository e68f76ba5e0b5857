//! The checks and the samples that the fuzz target and the tests share.

use crate::*;

/// The limit on an unpacked batch.
const BATCH_BYTES_MAX: usize = 1 << 16;

/// Valid inputs of [`check`]: frames without their size fields.
pub fn samples() -> Vec<Vec<u8>> {
    let mut frames = Vec::from(Compression::ALL.map(|compression| {
        let (mut packed, mut out) = (Vec::new(), Vec::new());
        let batch =
            SubEntryBatch::pack(compression, [&b"first"[..], b"", &[7; 90]], &mut packed).unwrap();
        let message = Published::message(1, b"one");
        let batch = Published {
            id: 2,
            filter: None,
            entry: Entry::Batch(batch),
        };
        put_publish(&mut out, 0, false, [message, batch]);
        out.split_off(SIZE_BYTES)
    }));
    let mut deliver = Vec::new();
    let mut writer = ChunkWriter::begin(&mut deliver, 3, Some(9), 7);
    writer.push(&mut deliver, |out| out.extend_from_slice(b"one"));
    writer.finish(&mut deliver, 1_000);
    frames.push(deliver.split_off(SIZE_BYTES));
    let subscribe = b"\0\x07\0\x01\0\0\0\x09\x02\0\x01s\0\x01\0\x0a\0\0\0\x01\0\x04name\0\x01g";
    frames.push(subscribe.to_vec());
    frames
}

fn check_batch(batch: SubEntryBatch<'_>) {
    let mut buffer = Vec::new();
    if let Ok(records) = batch.unpack(BATCH_BYTES_MAX, &mut buffer) {
        assert_eq!(records.clone().count(), usize::from(batch.records));
        assert!(records.map(<[u8]>::len).sum::<usize>() <= BATCH_BYTES_MAX);
    }
    // A decoder stops within one block of the limit.
    assert!(buffer.capacity() <= 1 << 20);
}

/// Panics unless each side refuses the frame or encodes it to an equal one, in bounded memory.
pub fn check(frame: &[u8]) {
    let mut out = Vec::new();
    if let Ok(parsed) = ClientFrame::parse(frame) {
        parsed.encode(&mut out);
        match (parsed, ClientFrame::parse(&out[SIZE_BYTES..]).unwrap()) {
            // The bytes of these frames may differ, because a batch has unused bits.
            (ClientFrame::Publish(first), ClientFrame::Publish(second)) => {
                let entries = Vec::from_iter(first.entries());
                assert_eq!(entries, Vec::from_iter(second.entries()));
                for published in entries {
                    if let Entry::Batch(batch) = published.entry {
                        check_batch(batch);
                    }
                }
            }
            (first, second) => assert_eq!(first, second),
        }
    }
    out.clear();
    if let Ok(parsed) = ServerFrame::parse(frame) {
        if let ServerFrame::Deliver { chunk, .. } = &parsed {
            let _ = chunk.for_each_message(BATCH_BYTES_MAX, |_, _| ());
        }
        parsed.encode(&mut out);
        assert_eq!(ServerFrame::parse(&out[SIZE_BYTES..]), Ok(parsed));
    }
}

#[test]
fn samples_are_valid() {
    for sample in samples() {
        assert!(ClientFrame::parse(&sample).is_ok() || ServerFrame::parse(&sample).is_ok());
        check(&sample);
    }
}
