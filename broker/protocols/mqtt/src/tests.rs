//! Fuzzes the parsers, and compares the conversions with their inverses.

use std::collections::BTreeSet;

use leveret_protocol::{BasicProperties, FieldTable, FieldValue, PropertiesRef};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;

use crate::message::{self, Envelope};
use crate::packet::properties::{FORWARDED, Properties};
use crate::packet::{Connect, Packet, Publish, Version, wire};
use crate::progress::Progress;
use crate::topic::{self, Filter, Mapping};

const PLAIN: Mapping = Mapping {
    is_sparkplug: false,
};

/// Valid packets of version 5, without their lengths.
const PACKETS: &[&[u8]] = &[
    b"\x10\0\x04MQTT\x05\xee\0\x3c\x08\x11\0\0\0\x09\x21\0\x02\0\x02id\x05\x18\0\0\0\x01\0\x01w\0\x01x\0\x01u\0\x01p",
    b"\x35\0\x05a/b.c\0\x07\x21\x01\x01\x02\0\0\0\x09\x03\0\x01t\x08\0\x01r\x09\0\x01\xff\x26\0\x01k\0\x01v\x26\0\x01k\0\x01wbody",
    b"\x32\0\x01a\0\x07\x0f\x23\0\x01\x09\0\x01c\x26\0\x02CD\0\x01v",
    b"\x50\0\x01\x80\x04\x1f\0\x01e",
    b"\x82\0\x01\x03\x0b\x80\x01\0\x0c$share/g/+/#\x29\0\x01a\x02",
    b"\xa2\0\x01\0\0\x03a/+",
    b"\xe0\x04\x05\x11\0\0\0\x01",
];

/// Checks that a subscriber gets the topic, the flags and the properties of a publish.
fn check_round_trip(publish: &Publish<'_>) {
    if !topic::is_topic(publish.topic) {
        return;
    }
    let key = PLAIN.key(publish.topic).into_bytes();
    let stored = message::encode(publish, &key, None, PLAIN, || None).unwrap();
    PropertiesRef::new(&stored).validate().unwrap();
    let envelope = Envelope::of(&key[..key.len().min(255)], &stored);
    let (mut name, mut list) = (Vec::new(), Vec::new());
    PLAIN.put_topic(&mut name, envelope.key);
    assert_eq!(
        (&*name, envelope.qos, envelope.retain),
        (publish.topic.as_bytes(), publish.qos, publish.retain)
    );
    message::put_forwarded(&mut list, &stored, PLAIN, "");
    let [sent, got] = [
        publish.properties,
        Properties::validate(&list, FORWARDED).unwrap(),
    ]
    .map(|all| {
        let mut all: Vec<_> = all
            .iter()
            .filter(|(id, _)| FORWARDED >> id & 1 == 1)
            .collect();
        all.sort_by_key(|(id, _)| *id);
        all
    });
    assert_eq!(got, sent);
}

/// Returns whether the bytes are a valid packet.
fn parse(bytes: &[u8], mut version: Version) -> bool {
    let _ = wire::sizes(bytes);
    match bytes {
        [] => false,
        [0x10, body @ ..] => Connect::parse(body, &mut version)
            .map(|it| it.will.inspect(check_round_trip))
            .is_ok(),
        [first, body @ ..] => match Packet::parse(*first, body, version) {
            Ok(Packet::Publish(publish)) => Some(publish).inspect(check_round_trip).is_some(),
            Ok(Packet::Subscribe(_, filters)) => filters
                .iter()
                .all(|it| Filter::parse(it.0, PLAIN).is_some()),
            other => other.is_ok(),
        },
    }
}

#[test]
fn sample_packets_are_valid() {
    for packet in PACKETS {
        assert!(parse(packet, Version::V5), "{}", packet.escape_ascii());
    }
}

#[test]
fn filters_match_as_the_specification_says() {
    for (filter, matching, others) in [
        ("a/#", &["a", "a/", "a/b/c"][..], &["ab", "a.b"][..]),
        ("+/+", &["/", "a/b.c", "a/$"], &["a", "a/b/", "$a/b"]),
        ("$a/*", &["$a/*"], &["$a/b"]),
        ("#", &["a", "/"], &["$SYS"]),
    ] {
        let binding = Filter::parse(filter, PLAIN).unwrap().key;
        let prefix = topic::wildcard_prefix(&binding).unwrap_or(&binding);
        let matches = |name: &&str| topic::matches(binding.as_bytes(), PLAIN.key(name).as_bytes());
        assert!(
            matching.iter().all(matches) && !others.iter().any(matches),
            "{filter}"
        );
        assert!(
            matching
                .iter()
                .all(|name| PLAIN.key(name).starts_with(prefix))
        );
    }
    for invalid in [
        "",
        "a#",
        "#/a",
        "a/+b",
        "$share/g",
        "$share//a",
        "$share/+/a",
        "$share/g/",
        &"/".repeat(128),
    ] {
        assert_eq!(Filter::parse(invalid, PLAIN), None, "{invalid}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: ProptestConfig::default().cases * 16,
        rng_seed: RngSeed::Fixed(1883),
        ..ProptestConfig::default()
    })]

    #[test]
    fn damaged_packets_are_refused_or_forwarded_unchanged(
        packet in select(PACKETS),
        edits in vec((any::<Index>(), 0..4, prop_oneof![0..0x2b_u8, any::<u8>()]), 1..4),
    ) {
        let mut bytes = packet.to_vec();
        for (at, edit, byte) in edits {
            let at = at.index(bytes.len());
            match edit {
                0 => bytes.insert(at, byte),
                1 => bytes.truncate(at + 1),
                _ => bytes[at] = byte,
            }
        }
        for version in [Version::V31, Version::V311, Version::V5] {
            parse(&bytes, version);
        }
    }

    #[test]
    fn message_of_any_protocol_becomes_a_valid_publish(
        key in vec(any::<u8>(), 0..6),
        name in select(&["x-mqtt-properties", "x-mqtt-utf8", "x-reply-to-topic", "a", "\0"][..]),
        value in vec(prop_oneof![0..0x2c_u8, any::<u8>()], 0..6),
    ) {
        let mut headers = FieldTable::new();
        headers.insert(name, FieldValue::LongStr(value));
        let stored = BasicProperties { headers: Some(headers), ..BasicProperties::default() };
        let (mut topic, mut list) = (Vec::new(), Vec::new());
        PLAIN.put_topic(&mut topic, &key);
        message::put_forwarded(&mut list, &stored.to_bytes(), PLAIN, "");
        prop_assert!(wire::as_text(&topic).is_some_and(topic::is_topic));
        prop_assert!(Properties::validate(&list, FORWARDED).is_ok());
    }

    #[test]
    fn stored_progress_has_exactly_the_messages_up_to_the_last_with_qos_2(
        settles in vec((1..20_u64, any::<bool>()), 0..12),
    ) {
        let (mut progress, mut settled, mut last) = (Progress::default(), BTreeSet::new(), 0);
        progress.received.insert(7, u64::MAX);
        progress.sent.insert(8, 9);
        for (seq, is_exact) in [(3, true)].into_iter().chain(settles) {
            if is_exact {
                progress.settle_exact(seq);
                last = last.max(seq);
            } else {
                progress.settle(seq);
            }
            settled.insert(seq);
        }
        let stored = Progress::decode(&progress.encode());
        for seq in 0..21 {
            prop_assert_eq!(stored.is_settled(seq), seq <= last && settled.contains(&seq));
        }
        prop_assert_eq!((stored.received, stored.sent), (progress.received, progress.sent));
    }
}
