//! Encoding and decoding of the released session messages.

use bytes::Bytes;
use leveret_queue::{DeadReason, Settle, Standing, Start};

use super::message::*;
use crate::protocol;
use crate::protocol::tests::item;

fn attach() -> Attach {
    Attach {
        key: 7,
        queue: 9,
        no_ack: true,
        exclusive: false,
        passive: true,
        cancelled: true,
        priority: -3,
        prefetch: 100,
        shared: true,
        before: Some(Standing {
            arrival: 5,
            active: true,
        }),
        credit: 65536,
        start: Some(Start::Since(99)),
    }
}

/// The stream offsets that [`attach`] does not cover.
fn starts() -> Vec<Option<Start>> {
    vec![
        None,
        Some(Start::First),
        Some(Start::Last),
        Some(Start::Next),
        Some(Start::From(1)),
        Some(Start::After(u64::MAX)),
    ]
}

fn to_leader_samples() -> Vec<ToLeader> {
    vec![
        ToLeader::Claim {
            next: 3,
            last: 5,
            asked: 2,
            claims: vec![Claim {
                attach: attach(),
                held: vec![1, 5, 2],
            }],
        },
        ToLeader::Batch {
            number: 8,
            settles: vec![SettleSeqs {
                queue: 9,
                consumer: Some(7),
                how: Settle::Requeue,
                items: vec![(1, 10, 2), (4, 20, 1)],
            }],
            entry: Bytes::from_static(b"entry"),
        },
        ToLeader::Attach {
            request: 1,
            attach: attach(),
        },
        ToLeader::Cancel { request: 9, key: 7 },
        ToLeader::Release { key: 7 },
        ToLeader::Credit { key: 7, bytes: 100 },
        ToLeader::Grant { key: 7, places: 3 },
        ToLeader::Share { key: 7 },
        ToLeader::Get {
            request: 2,
            queue: 9,
            holder: None,
        },
        ToLeader::Purge {
            request: 3,
            queue: 9,
        },
        ToLeader::Counts {
            request: 4,
            queue: 9,
            touch: true,
        },
        ToLeader::Delete {
            request: 5,
            queue: 9,
            if_empty: true,
            if_unused: false,
        },
        ToLeader::DeadLettered {
            queue: 9,
            seq: 3,
            reason: DeadReason::MaxLen,
        },
        ToLeader::Read {
            settle: SettleSeqs {
                queue: 9,
                consumer: Some(7),
                how: Settle::Ack,
                items: vec![(1, 10, 2)],
            },
        },
    ]
}

fn from_leader_samples() -> Vec<FromLeader> {
    vec![
        FromLeader::Committed {
            first: 3,
            last: 4,
            refused: vec![(3, vec![0, 2])],
        },
        FromLeader::Claimed {
            key: 7,
            numbers: vec![1, 0, 2],
        },
        FromLeader::Attached {
            request: 1,
            done: true,
            next: None,
        },
        FromLeader::Attached {
            request: 1,
            done: true,
            next: Some(8),
        },
        FromLeader::Stands {
            key: 7,
            standing: Some(Standing {
                arrival: 3,
                active: false,
            }),
        },
        FromLeader::Stands {
            key: 7,
            standing: None,
        },
        FromLeader::Wanted { key: 7 },
        FromLeader::Unused { key: 7, places: 2 },
        FromLeader::Deliver {
            items: vec![(7, item()), (8, item())],
        },
        FromLeader::Cancelled { key: 7 },
        FromLeader::Got {
            request: 2,
            got: Some((item(), 17)),
        },
        FromLeader::Got {
            request: 2,
            got: None,
        },
        FromLeader::Purged {
            request: 3,
            messages: 5,
        },
        FromLeader::Counts {
            request: 4,
            ready: 6,
            consumers: 2,
        },
        FromLeader::NotLeading,
        FromLeader::Ended { request: 8 },
    ]
}

fn bytes_of(msg: &ToLeader) -> Bytes {
    let mut out = Vec::new();
    let tail = msg.encode(&mut out);
    out.extend_from_slice(&tail.unwrap_or_default());
    Bytes::from(out)
}

#[test]
fn every_message_round_trips() {
    let with_start = |start| ToLeader::Attach {
        request: 1,
        attach: Attach { start, ..attach() },
    };
    for msg in to_leader_samples()
        .into_iter()
        .chain(starts().into_iter().map(with_start))
    {
        assert_eq!(ToLeader::decode(&bytes_of(&msg)), Ok(msg));
    }
    for msg in from_leader_samples() {
        let mut out = Vec::new();
        msg.encode(&mut out);
        assert_eq!(FromLeader::decode(&Bytes::from(out)), Ok(msg));
    }
}

#[test]
fn truncated_input_is_rejected_and_corrupt_input_does_not_panic() {
    for msg in to_leader_samples() {
        let whole = bytes_of(&msg);
        for end in 0..whole.len() {
            // A batch's entry extends to the end of the frame, so a truncated batch can decode.
            if let Ok(other) = ToLeader::decode(&whole.slice(..end)) {
                assert!(matches!(other, ToLeader::Batch { .. }), "{other:?}");
            }
        }
        for at in 0..whole.len() {
            let mut damaged = whole.to_vec();
            damaged[at] ^= 0xff;
            let _ = ToLeader::decode(&Bytes::from(damaged));
        }
    }
    for msg in from_leader_samples() {
        let mut out = Vec::new();
        msg.encode(&mut out);
        for end in 0..out.len() {
            assert!(FromLeader::decode(&Bytes::copy_from_slice(&out[..end])).is_err());
        }
        for at in 0..out.len() {
            let mut damaged = out.clone();
            damaged[at] ^= 0xff;
            let _ = FromLeader::decode(&Bytes::from(damaged));
        }
    }
}

#[test]
fn count_beyond_the_input_is_rejected_before_allocating() {
    let mut out = vec![4];
    out.extend_from_slice(&u32::MAX.to_le_bytes());
    assert_eq!(FromLeader::decode(&Bytes::from(out)), Err(Malformed(1)));
}

#[test]
fn conversions_keep_the_bytes_of_every_working_message() {
    for (name, msg) in protocol::tests::to_leader_samples() {
        assert_eq!(
            bytes_of(&msg.into()),
            protocol::tests::released_bytes(name),
            "{name}"
        );
    }
    for (name, msg) in protocol::tests::from_leader_samples() {
        assert_eq!(
            protocol::FromLeader::from(FromLeader::from(msg.clone())),
            msg,
            "{name}"
        );
    }
}

#[test]
fn values_near_a_reserved_pattern_round_trip() {
    let settle = |how, items| SettleSeqs {
        queue: 0,
        consumer: None,
        how,
        items,
    };
    for how in [Settle::Ack, Settle::Drop, Settle::Requeue] {
        for (number, entry) in [(0, &[][..]), (0, &[1]), (1, &[0x80; 16]), (1, &[0x80; 17])] {
            let msg = ToLeader::Batch {
                number,
                settles: vec![settle(how, Vec::new()); 2],
                entry: Bytes::copy_from_slice(entry),
            };
            assert_eq!(ToLeader::decode(&bytes_of(&msg)), Ok(msg));
        }
        for range in [(0, 0, 0), (u64::MAX, 0, 0), (u64::MAX, 1, 0), (1, 2, 0)] {
            let settle = SettleSeqs {
                consumer: Some(7),
                ..settle(how, vec![range])
            };
            let msg = ToLeader::Read { settle };
            assert_eq!(ToLeader::decode(&bytes_of(&msg)), Ok(msg));
        }
    }
}
