use proptest::collection::vec;
use proptest::prelude::*;

use crate::*;

#[test]
fn subscribe_has_an_offset_field_only_for_an_offset_or_a_time() {
    let start_of = |frame: &[u8]| match ClientFrame::parse(frame).unwrap() {
        ClientFrame::Request {
            request: Request::Subscribe { start, credit, .. },
            ..
        } => (start, credit),
        other => panic!("{other:?}"),
    };
    let head = &b"\0\x07\0\x01\0\0\0\x09\x02\0\x01s"[..];
    let first = [head, b"\0\x01\0\x0a"].concat();
    assert_eq!(start_of(&first), (OffsetSpec::First, 10));
    let fifth = [head, b"\0\x04\0\0\0\0\0\0\0\x05\0\x0a\0\0\0\0"].concat();
    assert_eq!(start_of(&fifth), (OffsetSpec::Offset(5), 10));
}

#[test]
fn an_oversized_frame_is_refused_from_its_size_field() {
    assert_eq!(next_frame(&[0, 0, 1, 0], 256), Ok(None));
    assert!(next_frame(&[0, 0, 1, 1], 256).is_err());
}

#[test]
fn a_publish_with_a_truncated_last_entry_is_refused_whole() {
    let mut out = Vec::new();
    put_publish(
        &mut out,
        0,
        false,
        (0..3).map(|id| Published::message(id, b"abc")),
    );
    assert!(ClientFrame::parse(&out[SIZE_BYTES..]).is_ok());
    assert!(ClientFrame::parse(&out[SIZE_BYTES..out.len() - 1]).is_err());
}

#[test]
fn a_written_chunk_has_its_messages_and_checksum() {
    let mut out = Vec::new();
    let mut writer = ChunkWriter::begin(&mut out, 3, Some(9), 7);
    writer.push(&mut out, |out| out.extend_from_slice(b"one"));
    assert!(writer.continues_at(8, 1) && !writer.continues_at(9, 1));
    writer.push(&mut out, |_| {});
    writer.finish(&mut out, 1_000);
    let frame = next_frame(&out, 100).unwrap().unwrap();
    let Ok(ServerFrame::Deliver { chunk, .. }) = ServerFrame::parse(frame) else {
        panic!("not a Deliver frame");
    };
    let mut messages = Vec::new();
    let collect = |offset, message: &[u8]| messages.push((offset, message.to_vec()));
    chunk.for_each_message(0, collect).unwrap();
    assert_eq!(messages, [(7, b"one".to_vec()), (8, Vec::new())]);
    assert!(chunk.crc_matches());
}

#[test]
fn every_compression_returns_the_packed_messages() {
    let messages = [&b"first"[..], b"", &[7; 3_000]];
    for compression in Compression::ALL {
        let (mut packed, mut buffer) = (Vec::new(), Vec::new());
        let batch = SubEntryBatch::pack(compression, messages, &mut packed).unwrap();
        assert!(batch.unpack(3_017, &mut buffer).unwrap().eq(messages));
        assert_eq!(
            batch.unpack(3_016, &mut buffer).err(),
            Some(BatchError::TooLarge)
        );
        for records in [0, 2, 4] {
            let miscounted = SubEntryBatch { records, ..batch }.unpack(4_000, &mut buffer);
            assert_eq!(miscounted.err(), Some(BatchError::WrongContents));
        }
    }
}

#[test]
fn a_batch_that_understates_its_length_is_refused_before_it_takes_the_memory() {
    for compression in Compression::ALL {
        let (mut packed, mut buffer) = (Vec::new(), Vec::new());
        let mut batch = SubEntryBatch::pack(compression, [vec![0; 400_000]], &mut packed).unwrap();
        batch.unpacked_bytes = 100;
        assert!(batch.unpack(1_000, &mut buffer).is_err());
        assert!(buffer.capacity() < 1_000, "{compression:?}");
    }
}

#[test]
fn zstd_does_not_fill_the_window_that_a_frame_claims() {
    // The window is 128 MiB, and each block repeats a byte 128 Ki times. The frame has no last
    // block, so a decoder that reads on reports damage.
    let mut data = b"\x28\xb5\x2f\xfd\x00\x88".to_vec();
    data.extend(b"\x02\x00\x10\x00".repeat(3));
    let batch = SubEntryBatch {
        compression: Compression::ZSTD,
        records: 1,
        unpacked_bytes: 100,
        data: &data,
    };
    assert_eq!(
        batch.unpack(100, &mut Vec::new()).err(),
        Some(BatchError::WrongContents)
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5_000))]

    #[test]
    fn a_parsed_frame_is_encoded_to_an_equal_one(
        high in prop_oneof![Just(0u8), Just(0x80)],
        key in 0u8..33,
        version in 1u8..3,
        fields in vec(prop_oneof![6 => Just(0u8), 2 => 1u8..6, 1 => any::<u8>()], 0..30),
    ) {
        let frame = [&[high, key, 0, version], &fields[..]].concat();
        let mut out = Vec::new();
        // A Publish frame is compared by its bytes, of which a batch has unused bits.
        if let (Ok(parsed), false) = (ClientFrame::parse(&frame), key == 2) {
            parsed.encode(&mut out);
            prop_assert_eq!(ClientFrame::parse(&out[SIZE_BYTES..]), Ok(parsed));
        }
        out.clear();
        if let Ok(parsed) = ServerFrame::parse(&frame) {
            parsed.encode(&mut out);
            prop_assert_eq!(ServerFrame::parse(&out[SIZE_BYTES..]), Ok(parsed));
        }
    }
}
