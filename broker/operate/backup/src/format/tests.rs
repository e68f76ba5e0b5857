use leveret_topology::{ApplyTo, Command, DeclareQueue, DeleteVhost, HOLD_POLICY, SetPolicy};
use proptest::prelude::*;

use super::*;

/// Written from `FORMAT.md` by an independent program. It never changes.
const FIXTURE: &[u8] = include_bytes!("../../fixtures/version-1.backup");

fn start() -> Start {
    Start {
        id: "example".to_owned(),
        created_ms: 1_700_000_060_000,
        cluster: "leveret@host".to_owned(),
        product_version: "0.2.0".to_owned(),
        vhost: None,
        source: None,
    }
}

fn queue(name: &str, messages: u64, next_offset: Option<u64>) -> QueueRecord {
    QueueRecord {
        vhost: "/".to_owned(),
        name: name.to_owned(),
        messages,
        next_offset,
        paused: false,
        overhead_from: None,
    }
}

fn place(queue: u32, position: u64) -> Place {
    Place {
        queue,
        redelivered: false,
        position,
        ttl_ms: None,
        state: Default::default(),
    }
}

fn message(places: Vec<Place>, body: &[u8]) -> MessageRecord<'_> {
    MessageRecord {
        chunk_end: None,
        time_ms: 1_700_000_000_000,
        places,
        exchange: b"amq.fanout",
        routing_key: b"key",
        properties: &[0x10, 0, 2],
        body,
    }
}

fn write(records: &[Record<'_>]) -> Vec<u8> {
    let mut writer = Writer::new(VERSION, &start());
    for record in records {
        match record {
            Record::Definition(command) => writer.record(Kind::Definition, &command.encode()),
            Record::Queue(queue) => writer.json(Kind::Queue, queue),
            Record::Note(queue, note) => writer.record(
                Kind::Note,
                &[queue.to_le_bytes().to_vec(), note.encode()].concat(),
            ),
            Record::Message(message) => {
                let mut payload = Vec::new();
                message.encode_head(&mut payload);
                payload.extend_from_slice(message.body);
                writer.record(Kind::Message, &payload);
            }
        }
    }
    writer.record(Kind::End, &[]);
    writer.out
}

/// Reads a whole file, and returns the offsets at which its records after the first start.
fn read(file: &[u8]) -> Result<Vec<u64>, FormatError> {
    let mut reader = Reader::new(file)?;
    let mut offsets = vec![reader.length()];
    while reader.next()?.is_some() {
        offsets.push(reader.length());
    }
    Ok(offsets)
}

fn assert_has(file: &[u8], records: &[Record<'_>]) {
    let mut reader = Reader::new(file).unwrap();
    assert_eq!(reader.start(), &start());
    for record in records {
        assert_eq!(reader.next().unwrap().as_ref(), Some(record));
    }
    assert_eq!(reader.next().unwrap(), None);
}

#[test]
fn fixture_of_version_1_is_read_and_written_byte_for_byte() {
    let unacked = Place {
        redelivered: true,
        ttl_ms: Some(30_000),
        ..place(0, 0)
    };
    let messages = [
        Record::Queue(queue("jobs", 1, None)),
        Record::Queue(queue("events", 1, Some(42))),
        Record::Message(message(vec![unacked, place(1, 41)], b"hello")),
    ];
    let mut reader = Reader::new(FIXTURE).unwrap();
    let mut writer = Writer::new(VERSION_1, reader.start());
    let mut definitions = 0;
    let mut expected = messages.iter();
    loop {
        let at = reader.length() as usize;
        match reader.next().unwrap() {
            Some(Record::Definition(_)) => definitions += 1,
            Some(record) => assert_eq!(Some(&record), expected.next()),
            None => break,
        }
        let framed = &FIXTURE[at..reader.length() as usize];
        let kind = [Kind::Definition, Kind::Queue, Kind::Message][usize::from(framed[0]) - 2];
        writer.record(kind, &framed[9..framed.len() - 4]);
    }
    writer.record(Kind::End, &[]);
    assert_eq!((definitions, expected.next()), (3, None));
    assert_eq!(writer.out, FIXTURE);
    assert_has(&write(&messages), &messages);
}

#[test]
fn states_and_notes_of_version_2_are_written_as_they_are_read() {
    let fixture: &[u8] = include_bytes!("../../fixtures/version-2.backup");
    let (mut reader, mut compared) = (Reader::new(fixture).unwrap(), 0);
    for ends in read(fixture).unwrap().windows(2) {
        let record = reader.next().unwrap().unwrap();
        if !matches!(record, Record::Definition(_)) {
            // The running checksums differ. The end record takes 13 bytes.
            let (written, framed) = (
                write(&[record]),
                &fixture[ends[0] as usize..ends[1] as usize - 4],
            );
            assert!(written[..written.len() - 13 - 4].ends_with(framed));
            compared += 1;
        }
    }
    assert_eq!(compared, 5);
}

#[test]
fn every_truncation_is_refused_with_its_length() {
    for cut in 0..FIXTURE.len() {
        match read(&FIXTURE[..cut]) {
            Err(FormatError::Truncated { length, .. }) => assert_eq!(length, cut as u64),
            other => panic!("{cut}: {other:?}"),
        }
    }
}

#[test]
fn every_flipped_bit_is_refused_with_its_record() {
    let starts = [vec![12], read(FIXTURE).unwrap()].concat();
    for bit in 0..FIXTURE.len() * 8 {
        let (mut file, byte) = (FIXTURE.to_vec(), bit / 8);
        file[byte] ^= 1 << (bit % 8);
        match (byte, read(&file)) {
            (0..8, Err(FormatError::NotABackup)) | (8..12, Err(FormatError::Version(_))) => {}
            (_, Err(FormatError::Damaged { at, .. })) => {
                assert_eq!(Some(&at), starts.iter().rfind(|at| **at <= byte as u64));
            }
            (_, other) => panic!("{byte}: {other:?}"),
        }
    }
}

#[test]
fn missing_repeated_and_appended_records_are_refused() {
    let starts = read(FIXTURE).unwrap();
    let (first, second) = (starts[1] as usize, starts[2] as usize);
    for (file, place) in [
        ([&FIXTURE[..first], &FIXTURE[second..]].concat(), first),
        ([&FIXTURE[..second], &FIXTURE[first..]].concat(), second),
        ([FIXTURE, FIXTURE].concat(), FIXTURE.len()),
    ] {
        let error = read(&file).unwrap_err();
        let is_placed = matches!(error, FormatError::Damaged { at, .. } if at == place as u64);
        assert!(is_placed, "{error}");
    }
}

#[test]
fn contradictions_are_refused_despite_correct_checksums() {
    let plain = |messages| Record::Queue(queue("q", messages, None));
    let stream = || Record::Queue(queue("s", 2, Some(9)));
    let at = |places: &[(u32, u64)]| {
        let places = places.iter().map(|(queue, at)| place(*queue, *at));
        Record::Message(message(places.collect(), b""))
    };
    let define = |command| Record::Definition(Box::new(command));
    let delete = Command::DeleteVhost(DeleteVhost { name: "/".into() });
    let declare = Command::from(DeclareQueue::new("/", "q"));
    let version = Command::SetClusterVersion(9);
    let hold = Command::SetPolicy(SetPolicy {
        vhost: "/".into(),
        name: HOLD_POLICY.into(),
        operator: true,
        pattern: "^$".to_owned(),
        definition: serde_json::Map::new().into_iter().collect(),
        priority: 0,
        apply_to: ApplyTo::Queues,
        is_explicit: false,
        kept_for: Vec::new(),
    });
    let cut = Record::Message(MessageRecord {
        properties: &[0x10, 0],
        ..message(vec![place(0, 0)], b"")
    });
    for (records, reason) in [
        (vec![define(version)], "not a definition"),
        (vec![define(hold)], "not a definition"),
        (
            vec![plain(0), Record::Note(1, Note::Rates(Vec::new()))],
            "note is malformed",
        ),
        (vec![plain(1), cut], "malformed properties"),
        (vec![plain(1)], "before all messages"),
        (vec![plain(0), at(&[(0, 0)])], "no queue expects"),
        (vec![plain(1), at(&[(1, 0)])], "no queue expects"),
        (vec![plain(2), at(&[(0, 0), (0, 1)])], "no queue expects"),
        (vec![plain(1), at(&[(0, 1)])], "out of order"),
        (vec![plain(1), at(&[])], "malformed"),
        (vec![stream(), at(&[(0, 5)]), at(&[(0, 5)])], "out of order"),
        (vec![stream(), at(&[(0, 9)])], "out of order"),
        (vec![plain(0), define(declare)], "out of order"),
        (vec![define(delete)], "not a definition"),
    ] {
        let error = read(&write(&records)).unwrap_err().to_string();
        assert!(error.contains(reason), "{records:?}: {error}");
    }
}

proptest! {
    #[test]
    fn messages_round_trip(
        messages in prop::collection::vec(
            (prop::collection::vec(any::<u8>(), 0..99), any::<bool>(), prop::option::of(0..u64::MAX)),
            0..9,
        ),
    ) {
        let mut records = vec![Record::Queue(queue("q", messages.len() as u64, None))];
        for (position, (body, redelivered, ttl_ms)) in (0..).zip(&messages) {
            let place = Place { redelivered: *redelivered, ttl_ms: *ttl_ms, ..place(0, position) };
            records.push(Record::Message(message(vec![place], body)));
        }
        assert_has(&write(&records), &records);
    }

    /// The checksums are correct, so that the changes reach the decoders.
    #[test]
    fn changed_payloads_are_read_or_refused_as_damage(
        record in 0..6_usize,
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        keep in prop::option::of(any::<prop::sample::Index>()),
    ) {
        let mut writer = Writer::new(VERSION, &start());
        for (number, ends) in read(FIXTURE).unwrap().windows(2).enumerate() {
            let framed = &FIXTURE[ends[0] as usize..ends[1] as usize];
            let mut payload = framed[9..framed.len() - 4].to_vec();
            if number == record {
                changes.iter().for_each(|(at, byte)| *at.get_mut(&mut payload) = *byte);
                payload.truncate(keep.map_or(usize::MAX, |keep| keep.index(payload.len())));
            }
            let kind = [Kind::Definition, Kind::Queue, Kind::Message][usize::from(framed[0]) - 2];
            writer.record(kind, &payload);
        }
        writer.record(Kind::End, &[]);
        let is_handled = matches!(read(&writer.out), Ok(_) | Err(FormatError::Damaged { .. }));
        prop_assert!(is_handled);
    }
}
