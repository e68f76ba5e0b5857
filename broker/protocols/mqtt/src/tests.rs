//! Fuzzes the parsers, and compares the conversions with their inverses.

use std::collections::BTreeSet;

use leveret_amqp_codec::{BasicProperties, FieldTable, FieldValue};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;

use crate::fuzzing::{PLAIN, check, parse, samples};
use crate::message;
use crate::packet::properties::{FORWARDED, Properties};
use crate::packet::{Version, wire};
use crate::progress::Progress;
use crate::topic::{self, Filter};

#[test]
fn sample_packets_are_valid() {
    for packet in &samples() {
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
        mut bytes in select(samples()),
        edits in vec((any::<Index>(), 0..4, prop_oneof![0..0x2b_u8, any::<u8>()]), 1..4),
    ) {
        for (at, edit, byte) in edits {
            let at = at.index(bytes.len());
            match edit {
                0 => bytes.insert(at, byte),
                1 => bytes.truncate(at + 1),
                _ => bytes[at] = byte,
            }
        }
        check(&bytes);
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
