//! The body of a `VHOST_BYTES` frame: `count u32`, then `count` pairs of `group u32, bytes u64`, then
//! the virtual host's name.

use leveret_bytes::ByteReader;
use leveret_cluster::GroupId;

use super::account::{Figure, Figures};

/// A pair with this group has the id of a drained queue of the group before it.
const DRAINED: GroupId = GroupId::MAX;
/// A pair with this group has the overhead of the group before it. It follows that group's drained
/// queues, and is left out while it is 0.
const OVERHEAD: GroupId = GroupId::MAX - 1;

pub(super) fn encode(vhost: &str, figures: &Figures) -> Vec<u8> {
    let pairs = figures.iter().flat_map(|(group, figure)| {
        let drained = figure.drained.iter().map(|queue| (DRAINED, *queue));
        let overhead = (figure.overhead > 0).then_some((OVERHEAD, figure.overhead));
        std::iter::once((*group, figure.bytes))
            .chain(drained)
            .chain(overhead)
    });
    let mut out = (pairs.clone().count() as u32).to_le_bytes().to_vec();
    for (group, value) in pairs {
        out.extend_from_slice(&group.to_le_bytes());
        out.extend_from_slice(&value.to_le_bytes());
    }
    out.extend_from_slice(vhost.as_bytes());
    out
}

pub(super) fn decode(body: &[u8]) -> Option<(&str, Figures)> {
    let (mut input, mut figures) = (ByteReader::new(body), Figures::new());
    for _ in 0..input.u32().ok()? {
        match (input.u32().ok()?, input.u64().ok()?) {
            (DRAINED, queue) => figures.last_mut()?.1.drained.push(queue),
            (OVERHEAD, bytes) => figures.last_mut()?.1.overhead = bytes,
            (group, bytes) => figures.push((
                group,
                Figure {
                    bytes,
                    ..Figure::default()
                },
            )),
        }
    }
    Some((std::str::from_utf8(input.rest()).ok()?, figures))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes were printed by a copy of the encoder of f5272a5a. For the drained queue, it was
    /// given a second group, `u32::MAX`.
    #[test]
    fn figures_have_the_bytes_of_release_0_4_0() {
        let plain: &[u8] = b"\x01\0\0\0\0\x01\0\0\x09\0\0\0\0\0\0\0/";
        let with_drained: &[u8] =
            b"\x02\0\0\0\0\x01\0\0\x09\0\0\0\0\0\0\0\xff\xff\xff\xff\x07\0\0\0\0\0\0\0/";
        for (drained, released) in [(vec![], plain), (vec![7], with_drained)] {
            let figures = vec![(
                256,
                Figure {
                    bytes: 9,
                    overhead: 0,
                    drained,
                },
            )];
            assert_eq!(encode("/", &figures), released);
            assert_eq!(decode(released), Some(("/", figures)));
            assert_eq!(decode(&released[..15]), None);
        }
    }

    #[test]
    fn overhead_stays_with_its_group() {
        let figure = |overhead| Figure {
            bytes: 9,
            overhead,
            drained: vec![7],
        };
        let figures = vec![(256, figure(80)), (257, figure(0))];
        assert_eq!(decode(&encode("/", &figures)), Some(("/", figures)));
    }
}
