use bytes::Bytes;
use leveret_body_store::sharing::ReceivedBodies;
use leveret_bytes::QueueId;
use leveret_queue::entry::EntryReader;
use leveret_queue::{EntryBuilder, Message, NewMessage};

use super::*;
use crate::protocol::{FromLeader, Item};

const PLAIN: Packing = Packing {
    queue: QueueId(1),
    is_stream: false,
    has_replica: false,
};
const WITH_REPLICA: Packing = Packing {
    has_replica: true,
    ..PLAIN
};

fn message(queues: &[QueueId], body: &[u8]) -> Message {
    let new = NewMessage {
        exchange: b"e",
        routing_key: b"k",
        properties: &[0, 0],
        body: &[body],
        persistent: true,
        expiration_ms: None,
        priority: 0,
        time_ms: 0,
    };
    let mut entry = EntryBuilder::default();
    entry.enqueue(queues, &new, true);
    let entry = entry.finish(None);
    let reader = EntryReader::new(&entry).unwrap();
    reader.message(&reader.ops().next().unwrap().unwrap())
}

fn deliver(messages: &[&Message]) -> FromLeader {
    let item = |(seq, message): (u64, &&Message)| {
        let message = (*message).clone();
        (
            7,
            Item {
                number: seq,
                seq,
                redelivered: true,
                delivery_count: Some(2),
                message,
            },
        )
    };
    let items = (1..).zip(messages).map(item).collect();
    FromLeader::Deliver { items }
}

fn unpack(unpacker: &mut Unpacker, packed: &Packed) -> (Unpacked, References) {
    let frame = packed.parts.concat().into();
    unpacker.unpack(&frame, &ReceivedBodies::default()).unwrap()
}

#[test]
fn small_call_is_not_packed() {
    assert!(!deliver(&[&message(&[QueueId(1)], &[0; 30_000])]).is_worth_packing(WITH_REPLICA));
}

#[test]
fn reference_gives_the_exact_op_from_a_copy_with_another_head() {
    for size in [40_000, IN_PLACE_BYTES_MIN] {
        let body = vec![3; size];
        let sent = deliver(&[
            &message(&[QueueId(1)], b"small"),
            &message(&[QueueId(1)], &body),
        ]);
        let packed = sent.pack(&mut Packer::default(), WITH_REPLICA);
        assert!(packed.parts.concat().len() < 256);
        let (frame, mut references) = unpack(&mut Unpacker::default(), &packed);
        references.offer(
            2,
            &message(&[1, 2, 3, 4, 5].map(QueueId), &body),
            &ReceivedBodies::default(),
        );
        assert_eq!(references.wanted(), None);
        assert_eq!(FromLeader::from_unpacked(frame), Some(sent));
    }
}

#[test]
fn other_content_is_refused_and_the_leader_supplies_the_message() {
    let received = ReceivedBodies::default();
    let sent = deliver(&[&message(&[QueueId(1)], &[3; 40_000])]);
    let packed = sent.pack(&mut Packer::default(), WITH_REPLICA);
    let (frame, mut references) = unpack(&mut Unpacker::default(), &packed);
    references.offer(1, &message(&[QueueId(1)], &[4; 40_000]), &received);
    assert!(!frame.is_complete());
    let bodies = encode_bodies(&packed.referenced).concat().into();
    references.supply(&bodies, &received).unwrap();
    assert_eq!(FromLeader::from_unpacked(frame), Some(sent));
}

#[test]
fn repeat_may_overtake_its_message_and_outlive_its_token() {
    let (mut packer, mut unpacker) = (Packer::default(), Unpacker::default());
    let sent = deliver(&[&message(&[1, 2].map(QueueId), &[3; 2000])]);
    let [first, second] = [(); 2].map(|()| sent.pack(&mut packer, PLAIN));
    assert!(second.parts.concat().len() < 64);
    let (repeat, _) = unpack(&mut unpacker, &second);
    assert!(!repeat.is_complete());
    unpack(&mut unpacker, &first);
    packer.revoke(1);
    unpacker.revoke(1);
    let (later, _) = unpack(&mut unpacker, &sent.pack(&mut packer, PLAIN));
    assert_eq!(FromLeader::from_unpacked(repeat).as_ref(), Some(&sent));
    assert_eq!(FromLeader::from_unpacked(later), Some(sent));
}

#[test]
fn messages_with_equal_ends_stay_apart_and_tokens_are_bounded() {
    let (mut packer, mut unpacker) = (Packer::default(), Unpacker::default());
    let (mut body, mut revoked) = (vec![0; 1 << 20], 0);
    for number in 0..20 {
        body[5000] = number;
        let sent = deliver(&[&message(&[1, 2].map(QueueId), &body)]);
        let (frame, _) = unpack(&mut unpacker, &sent.pack(&mut packer, PLAIN));
        assert_eq!(FromLeader::from_unpacked(frame), Some(sent));
        revoked = packer.excess().unwrap_or(revoked);
        packer.revoke(revoked);
        unpacker.revoke(revoked);
        assert!((1..=8).contains(&(packer.last_token() - revoked)));
    }
}

#[test]
fn truncated_frame_is_refused_and_no_changed_byte_panics() {
    let large = message(&[1, 2].map(QueueId), &[3; 40_000]);
    let sent = deliver(&[&large, &large, &message(&[QueueId(1)], b"small")]);
    let frame = sent
        .pack(&mut Packer::default(), WITH_REPLICA)
        .parts
        .concat();
    let received = ReceivedBodies::default();
    let unpack =
        |bytes: &[u8]| Unpacker::default().unpack(&Bytes::copy_from_slice(bytes), &received);
    for at in 0..frame.len() {
        assert!(unpack(&frame[..at]).is_err());
        let mut changed = frame.clone();
        changed[at] ^= 0x81;
        if let Ok((frame, mut references)) = unpack(&changed) {
            references.offer(1, &large, &received);
            FromLeader::from_unpacked(frame);
        }
    }
}
