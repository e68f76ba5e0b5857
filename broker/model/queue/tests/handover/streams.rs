//! A stream keeps its publisher sequences and stored offsets through every handover.

use std::collections::BTreeMap;
use std::ops::Range;

use leveret_bytes::{Location, NodeId, QueueId};
use leveret_queue::dispatch::Rules;
use leveret_queue::{
    BatchBuilder, EntryBuilder, Predecessor, SessionId, Settings, Start, StreamAnswer, StreamQuery,
    select_queues,
};
use leveret_stream_codec::{Compression, Entry, NewChunk, Published, SubEntryBatch};

use super::KINDS;
use super::broker::{Broker, Kind, Q};
use crate::common::durable;
use crate::common::rng::{Rng, seeds};

type Table = BTreeMap<String, u64>;

fn settings() -> Settings {
    Settings {
        stream: true,
        ..durable()
    }
}

pub fn stream(kind: Kind) -> Broker {
    Broker::new(kind, settings(), Rules::default())
}

pub fn ask(broker: &mut Broker, query: StreamQuery) -> StreamAnswer {
    let answer =
        broker
            .machine
            .query_stream(Q, &query, broker.now_ms, &broker.store, &mut broker.effects);
    broker.run(0);
    answer
}

/// The sequences and the offsets.
fn tables(broker: &mut Broker) -> [Table; 2] {
    match ask(broker, StreamQuery::Tracking) {
        StreamAnswer::Tracking(all) => [all.sequences, all.offsets].map(Table::from_iter),
        other => panic!("{other:?}"),
    }
}

fn length(broker: &Broker) -> u64 {
    broker.machine.queue(Q).unwrap().depth().ready
}

/// One publishing id of a named publisher.
#[derive(Clone, Copy)]
struct NamedPublish {
    id: u64,
    /// The id that the publisher has sent before.
    after: Option<u64>,
    messages: u32,
}

fn add(entry: &mut EntryBuilder, name: &str, publish: NamedPublish) {
    add_chunk(entry, name, &[publish]);
}

/// Adds one chunk with these ids.
fn add_chunk(entry: &mut EntryBuilder, name: &str, publishes: &[NamedPublish]) {
    let (mut chunk, mut buffers) = (NewChunk::default(), vec![Vec::new(); publishes.len()]);
    for (publish, buffer) in publishes.iter().zip(&mut buffers) {
        let messages = vec![b"body"; publish.messages as usize];
        let entry = match publish.messages {
            1 => Entry::Message(b"body"),
            _ => Entry::Batch(SubEntryBatch::pack(Compression::LZ4, messages, buffer).unwrap()),
        };
        chunk.push(Published {
            id: publish.id,
            filter: None,
            entry,
        });
    }
    entry.begin_named_chunk(
        Q,
        name.as_bytes(),
        &chunk,
        Predecessor::Id(publishes[0].after),
    );
    entry.enqueue_chunk(Q, b"stream", &chunk, 0);
}

/// The entry of a publisher that has sent all ids from 0 on.
fn publishes(ids: Range<u64>) -> EntryBuilder {
    let mut entry = EntryBuilder::default();
    ids.for_each(|id| {
        add(
            &mut entry,
            "p",
            NamedPublish {
                id,
                after: id.checked_sub(1),
                messages: 1,
            },
        )
    });
    entry
}

fn restored(source: &Broker, kind: Kind) -> Broker {
    let mut target = stream(kind);
    for piece in source.machine.backup_pieces(Q) {
        assert!(piece.len() <= 64 << 10);
        assert!(target.submit(EntryBuilder::restore_rates(Q, &piece).unwrap()));
    }
    target.run(0);
    target.hand_over(kind);
    target
}

#[test]
fn random_stream_follows_its_model_through_every_handover() {
    seeds(60, |seed| {
        let (rng, kind) = (&mut Rng(seed), KINDS[seed as usize % KINDS.len()]);
        let (mut broker, mut model, mut stored) = (stream(kind), <[Table; 2]>::default(), 0);
        for _ in 0..40 {
            let ([sequences, offsets], mut entry) = (&mut model, EntryBuilder::default());
            for _ in 0..=rng.below(4) {
                let name = rng.below(3).to_string();
                let first =
                    (sequences.get(&name).unwrap_or(&0) + 2).saturating_sub(rng.below(5) as u64);
                let mut publishes = Vec::new();
                for id in (first..first + rng.below(7) as u64).step_by(1 + rng.below(2)) {
                    let messages = if rng.once_in(3) { 3 } else { 1 };
                    publishes.push(NamedPublish {
                        id,
                        after: None,
                        messages,
                    });
                    if Some(&id) > sequences.get(&name) {
                        sequences.insert(name.clone(), id);
                        stored += u64::from(messages);
                    }
                }
                if !publishes.is_empty() && rng.once_in(2) {
                    add_chunk(&mut entry, &name, &publishes);
                } else {
                    publishes
                        .iter()
                        .for_each(|publish| add(&mut entry, &name, *publish));
                }
                if rng.once_in(3) {
                    entry.store_offset(Q, name.as_bytes(), first);
                    offsets.insert(name, first);
                }
                if rng.once_in(3) {
                    entry.store_offset(QueueId(Q.0 + 1), b"of a stream that has moved", 1);
                }
            }
            if let Some(sent) = select_queues(&entry.finish(None), |id| id == Q) {
                assert!(broker.submit(EntryBuilder::reopen_shared(sent).unwrap()));
            }
            if rng.once_in(5) {
                let answer = ask(&mut broker, StreamQuery::DeleteOffset("0".into()));
                assert_eq!(answer, StreamAnswer::Number(offsets.remove("0")));
            }
            if rng.once_in(4) {
                broker.hand_over(kind);
            }
            assert_eq!(
                (&tables(&mut broker), length(&broker)),
                (&model, stored),
                "seed {seed}"
            );
        }
        assert_eq!(tables(&mut restored(&broker, kind)), model, "seed {seed}");
        Ok(())
    });
}

#[test]
fn later_ids_do_not_hide_a_refused_one() {
    for accepted in [0, 2] {
        let mut broker = stream(Kind::Failure);
        assert!(broker.submit(publishes(0..accepted)));
        broker.machine.update(Q, settings().held(), broker.now_ms);
        assert!(!broker.submit(publishes(accepted..4)));
        broker.machine.update(Q, settings(), broker.now_ms);
        assert!(!broker.submit(publishes(4..6)));
        assert!(broker.submit(publishes(accepted..6)));
        assert_eq!(length(&broker), 6);
    }
}

#[test]
fn duplicate_is_a_gap_if_raft_has_dropped_its_original() {
    let mut broker = stream(Kind::Failure);
    broker.submit(publishes(0..1));
    let [original, duplicate] = [1, 2].map(|node| {
        let (mut entry, mut batch) = (publishes(1..3), BatchBuilder::default());
        broker.machine.admit(
            &mut entry,
            broker.now_ms,
            &broker.store,
            &mut broker.effects,
        );
        batch.admitted(
            SessionId {
                node: NodeId(node),
                boot: 1,
            },
            1,
            entry,
        );
        batch.finish(None)
    });
    let mut replica = broker.replica.unwrap();
    let gaps = [&duplicate, &original, &duplicate].map(|payload| {
        let location = broker.store.append(payload).0;
        replica
            .apply(payload, location, Location::ZERO)
            .unwrap()
            .has_gap()
    });
    assert_eq!(gaps, [true, false, false]);
}

/// Publishes `id` and stores it as an offset, under each of the names.
fn write(broker: &mut Broker, names: impl Iterator<Item = String>, id: u64) {
    assert!(broker.submit(writes(names, id)));
}

fn writes(names: impl Iterator<Item = String>, id: u64) -> EntryBuilder {
    let mut entry = EntryBuilder::default();
    for name in names {
        let publish = NamedPublish {
            id,
            after: id.checked_sub(1),
            messages: 1,
        };
        add(&mut entry, &name, publish);
        entry.store_offset(Q, name.as_bytes(), id);
    }
    entry
}

fn short(numbers: Range<u64>) -> impl Iterator<Item = String> {
    numbers.map(|number| number.to_string())
}

#[test]
fn full_stream_refuses_a_new_publisher_and_serves_a_known_one() {
    const FITTING: u64 = (16 << 20) / (255 + 128);
    let long = |numbers: Range<u64>| numbers.map(|number| format!("{number:0255}"));
    let mut broker = stream(Kind::Move);
    for first in (0..FITTING).step_by(10_000) {
        write(&mut broker, long(first..FITTING.min(first + 10_000)), 0);
    }
    assert!(!broker.submit(writes(long(FITTING..FITTING + 1), 0)));
    assert_eq!(broker.effects.take_refused_references().unwrap().1, 2);
    let query = StreamQuery::Publisher("n".repeat(255).as_str().into());
    let (store, effects) = (&broker.store, &mut broker.effects);
    let answer = broker.machine.query_stream(Q, &query, 0, store, effects);
    assert_eq!(answer, StreamAnswer::Found(false));
    write(&mut broker, long(1..2), 1);
}

#[test]
fn more_than_10_000_references_survive_every_handover_and_a_restore() {
    for kind in KINDS {
        let mut broker = stream(kind);
        write(&mut broker, short(0..10_010), 0);
        assert!(broker.effects.take_refused_references().is_none());
        broker.hand_over(kind);
        write(&mut broker, short(10_010..10_020), 0);
        let kept = tables(&mut broker);
        assert_eq!(kept.each_ref().map(Table::len), [10_020; 2], "{kind:?}");
        assert!(tables(&mut restored(&broker, kind)) == kept, "{kind:?}");
    }
}

#[test]
fn table_of_16_mib_reports_the_reference_that_it_refuses() {
    const FITTING: u64 = (16 << 20) / (255 + 128);
    let name = |number: u64| format!("{number:0255}");
    let mut broker = stream(Kind::Move);
    let store = |broker: &mut Broker, numbers: Range<u64>| {
        let mut entry = EntryBuilder::default();
        numbers.for_each(|number| entry.store_offset(Q, name(number).as_bytes(), 7));
        assert!(broker.submit(entry));
        broker.effects.take_refused_references()
    };
    assert!(store(&mut broker, 0..FITTING).is_none());
    assert!(store(&mut broker, 0..1).is_none());
    let (first, count) = store(&mut broker, FITTING..FITTING + 1).unwrap();
    assert_eq!(
        (first.kind, first.name, count),
        ("stored offset", name(FITTING), 1)
    );
    broker.hand_over(Kind::Move);
    let [_, offsets] = tables(&mut broker);
    assert_eq!(
        (offsets.len() as u64, offsets.get(&name(1))),
        (FITTING, Some(&7))
    );
}

#[test]
fn stream_that_is_restored_without_messages_continues_its_offsets() {
    let mut broker = Broker::new(
        Kind::Restart,
        Settings {
            message_ttl_ms: Some(1),
            ..settings()
        },
        Rules::default(),
    );
    broker.submit(publishes(0..5));
    broker.run(1 << 45);
    assert_eq!(length(&broker), 0);
    for kind in KINDS {
        let mut target = restored(&broker, kind);
        target.submit(publishes(0..6));
        assert_eq!(length(&target), 1);
        assert_eq!(
            ask(&mut target, StreamQuery::Resolve(Start::First)),
            StreamAnswer::Number(Some(5))
        );
    }
}
