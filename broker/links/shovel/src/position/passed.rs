//! The stored form of the offsets that have passed a waiting message of a stream.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leveret_bytes::ByteReader;
use serde::{Deserialize, Serialize};

/// The most ranges in the plain list, which is all that release 0.7.0 reads.
const LISTED_MAX: usize = 500;

/// Ascending ranges, each with its first and its last offset.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Passed {
    #[serde(rename = "passed", default, skip_serializing_if = "Vec::is_empty")]
    listed: Vec<(i64, i64)>,
    /// The further ranges, as Base64 of varints. Each is an offset's distance from the previous one.
    #[serde(
        rename = "more_passed",
        default,
        skip_serializing_if = "String::is_empty"
    )]
    packed: String,
}

impl Passed {
    pub fn of(ranges: &[(i64, i64)]) -> Passed {
        let (listed, rest) = ranges.split_at(ranges.len().min(LISTED_MAX));
        let mut previous = listed.last().map_or(0, |range| range.1);
        let mut packed = Vec::new();
        for offset in rest.iter().flat_map(|range| [range.0, range.1]) {
            put_varint(&mut packed, offset.abs_diff(previous));
            previous = offset;
        }
        Passed {
            listed: listed.to_vec(),
            packed: STANDARD.encode(packed),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.listed.is_empty()
    }

    /// The ranges. Those that cannot be decoded are left out, so their messages are repeated.
    pub fn all(&self) -> Vec<(i64, i64)> {
        let packed = STANDARD.decode(&self.packed).unwrap_or_default();
        let mut input = ByteReader::new(&packed);
        let mut previous = self.listed.last().map_or(0, |range| range.1);
        let mut next = || {
            previous = previous.checked_add_unsigned(input.varint().ok()?)?;
            Some(previous)
        };
        let rest = std::iter::from_fn(|| Some((next()?, next()?)));
        self.listed.iter().copied().chain(rest).collect()
    }
}

/// Appends an LEB128 integer, as [`ByteReader::varint`] reads it.
fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_range_is_stored_in_a_few_bytes() {
        let ranges = Vec::from_iter((0..100_000).map(|at| (at * 200, at * 200 + at % 3)));
        let stored = serde_json::to_string(&Passed::of(&ranges)).unwrap();
        assert!(stored.len() < 5 * ranges.len());
        assert_eq!(
            serde_json::from_str::<Passed>(&stored).unwrap().all(),
            ranges
        );
    }
}
