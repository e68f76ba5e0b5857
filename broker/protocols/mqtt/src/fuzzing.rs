//! The checks and the samples that the fuzz target and the tests share.

use leveret_amqp_codec::PropertiesRef;

use crate::message::{self, Envelope};
use crate::packet::properties::{FORWARDED, Properties};
use crate::packet::{Connect, Packet, Publish, Version, wire};
use crate::topic::{self, Filter, Mapping};

pub(crate) const PLAIN: Mapping = Mapping {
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
pub(crate) fn parse(bytes: &[u8], mut version: Version) -> bool {
    let _ = wire::sizes(bytes);
    match bytes {
        [] => false,
        [0x10, body @ ..] => Connect::parse(body, &mut version)
            .map(|connect| connect.will.inspect(check_round_trip))
            .is_ok(),
        [first, body @ ..] => match Packet::parse(*first, body, version) {
            Ok(Packet::Publish(publish)) => Some(publish).inspect(check_round_trip).is_some(),
            Ok(Packet::Subscribe(_, filters)) => filters
                .iter()
                .all(|filter| Filter::parse(filter.0, PLAIN).is_some()),
            other => other.is_ok(),
        },
    }
}

/// Valid inputs of [`check`].
pub fn samples() -> Vec<Vec<u8>> {
    PACKETS.iter().map(|packet| packet.to_vec()).collect()
}

/// Panics unless each version refuses the packet, or forwards its message unchanged.
pub fn check(packet: &[u8]) {
    for version in [Version::V31, Version::V311, Version::V5] {
        parse(packet, version);
    }
}
