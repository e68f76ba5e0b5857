//! Leaves out of a frame the byte ranges that an earlier frame of its connection had.
//!
//! A message for several groups is in an entry of each. The sender names the ranges that may come
//! again, and both ends keep them in a dictionary. The receiver rebuilds the exact body, so the
//! layers above see no difference. It must get these frames in the order of their encoding.
//!
//! ```text
//! body := literal bytes, items, count u32       no items: clears the dictionary
//! item := literal bytes before the range u32, length u32, token u64
//! ```
//!
//! With length 0, the range is the one of that token. Otherwise it is next among the literal bytes,
//! and gets the token. Tokens are consecutive, and a gap clears the dictionary.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;

use bytes::{BufMut, Bytes};
use leveret_bytes::ByteReader;
use leveret_host::blocking::run_blocking;

use super::frame::BODY_BYTES_MAX;

/// A shorter range saves too little.
pub(crate) const RANGE_BYTES_MIN: usize = 256;
/// Limit on a dictionary, besides its newest range. Both ends must use the same value.
const KEPT_BYTES_MAX: usize = 4 << 20;
/// Shorter runs of literal bytes are copied together, so that a write has few slices.
const SLICE_BYTES_MIN: usize = 4 << 10;
const ITEM_BYTES: usize = 16;
/// The body that clears the receiver's dictionary.
pub(crate) const CLEAR: Bytes = Bytes::from_static(&[0; 4]);

/// The latest ranges of a connection.
#[derive(Debug, Default)]
struct Dictionary {
    first_token: u64,
    ranges: VecDeque<Bytes>,
    bytes: usize,
}

impl Dictionary {
    fn starting_at(first_token: u64) -> Dictionary {
        Dictionary {
            first_token,
            ..Dictionary::default()
        }
    }

    fn next_token(&self) -> u64 {
        self.first_token.wrapping_add(self.ranges.len() as u64)
    }

    fn get(&self, token: u64) -> Option<&Bytes> {
        self.ranges
            .get(usize::try_from(token.wrapping_sub(self.first_token)).ok()?)
    }

    /// Adds a slice of `buffer`. A small share is copied, so that it does not keep the rest in memory.
    fn push(&mut self, buffer: &Bytes, range: &[u8]) {
        while self.bytes > KEPT_BYTES_MAX
            && let Some(oldest) = self.ranges.pop_front()
        {
            self.bytes -= oldest.len();
            self.first_token = self.first_token.wrapping_add(1);
        }
        self.bytes += range.len();
        // A delivered message is a buffer of its own, but keeps its whole entry of about 1 MiB.
        let is_small = range.len() < (256 << 10).max(buffer.len() / 2);
        self.ranges.push_back(if is_small {
            Bytes::copy_from_slice(range)
        } else {
            buffer.slice_ref(range)
        });
    }
}

/// The literal bytes of a frame that is being encoded.
#[derive(Default)]
struct Literals {
    parts: Vec<Bytes>,
    open: Vec<u8>,
}

impl Literals {
    fn add(&mut self, part: &Bytes, range: Range<usize>) {
        if range.len() < SLICE_BYTES_MIN {
            return self.open.extend_from_slice(&part[range]);
        }
        self.parts
            .extend([std::mem::take(&mut self.open).into(), part.slice(range)]);
    }
}

/// The sending end.
#[derive(Debug, Default)]
pub(crate) struct Encoder {
    kept: Dictionary,
    tokens_by_checksum: HashMap<u32, u64>,
}

impl Encoder {
    /// Whether a body of this size is within the limit of a frame even if no range is left out.
    pub(crate) fn fits(bytes: usize, ranges: usize) -> bool {
        bytes + (ranges + 1) * ITEM_BYTES <= BODY_BYTES_MAX
    }

    /// Encodes a body. Each of the `ranges` follows the index of its part. They ascend, do not
    /// overlap, and have at least [`RANGE_BYTES_MIN`].
    pub(crate) fn encode(
        &mut self,
        parts: &[Bytes],
        ranges: &[(usize, Range<usize>)],
    ) -> Vec<Bytes> {
        let (mut literals, mut items) = (
            Literals::default(),
            Vec::with_capacity((ranges.len() + 1) * ITEM_BYTES),
        );
        let (mut left, mut gap) = (ranges.iter().peekable(), 0);
        for (index, part) in parts.iter().enumerate() {
            let (mut literal_start, mut range_end) = (0, 0);
            while let Some((_, range)) = left.next_if(|(of, _)| *of == index) {
                let new_token = self.kept.next_token();
                let token = self.token_of(part, &part[range.clone()]);
                items.put_u32_le((std::mem::take(&mut gap) + range.start - range_end) as u32);
                items.put_u32_le(if token == new_token {
                    range.len() as u32
                } else {
                    0
                });
                items.put_u64_le(token);
                if token != new_token {
                    literals.add(part, literal_start..range.start);
                    literal_start = range.end;
                }
                range_end = range.end;
            }
            literals.add(part, literal_start..part.len());
            gap += part.len() - range_end;
        }
        items.put_u32_le(ranges.len() as u32);
        literals.parts.extend([literals.open.into(), items.into()]);
        literals.parts
    }

    /// The token of an identical range, or a new one.
    fn token_of(&mut self, part: &Bytes, range: &[u8]) -> u64 {
        let (checksum, tokens) = (crc32c::crc32c(range), &mut self.tokens_by_checksum);
        if let Some(&token) = tokens.get(&checksum)
            && self.kept.get(token).is_some_and(|kept| kept == range)
        {
            return token;
        }
        if tokens.len() > 2 * self.kept.ranges.len() + 64 {
            tokens.retain(|_, token| *token >= self.kept.first_token);
        }
        let token = self.kept.next_token();
        tokens.insert(checksum, token);
        self.kept.push(part, range);
        token
    }

    /// Drops all ranges. It must follow a frame that was encoded and not sent, and precede [`CLEAR`].
    pub(crate) fn clear(&mut self) {
        self.kept = Dictionary::starting_at(self.kept.next_token() + 1);
        self.tokens_by_checksum = HashMap::new();
    }
}

/// The receiving end.
#[derive(Debug, Default)]
pub(super) struct Decoder(Dictionary);

impl Decoder {
    /// Returns the original body, which is empty for [`CLEAR`], or `None` for a malformed one.
    pub(super) fn decode(&mut self, body: &Bytes) -> Option<Bytes> {
        let (rest, count) = body.split_last_chunk()?;
        let count = u32::from_le_bytes(*count) as usize;
        let (literal, items) =
            rest.split_at(rest.len().checked_sub(count.checked_mul(ITEM_BYTES)?)?);
        if count == 0 {
            self.0 = Dictionary::default();
        }
        let (mut unread, mut items) = (ByteReader::new(literal), ByteReader::new(items));
        let (mut repeats, mut bytes) = (Vec::new(), literal.len());
        for _ in 0..count {
            let (gap, length, token) = (items.u32().ok()?, items.u32().ok()?, items.u64().ok()?);
            unread.bytes(gap as usize).ok()?;
            match length as usize {
                0 => {
                    let range = self.0.get(token)?;
                    bytes = Some(bytes + range.len()).filter(|bytes| *bytes <= BODY_BYTES_MAX)?;
                    repeats.push((unread.offset(), range.clone()));
                }
                1..RANGE_BYTES_MIN => return None,
                length => {
                    if token != self.0.next_token() {
                        self.0 = Dictionary::starting_at(token);
                    }
                    self.0.push(body, unread.bytes(length).ok()?);
                }
            }
        }
        if repeats.is_empty() {
            return Some(body.slice_ref(literal));
        }
        leveret_host::reached("a frame repeats a body that its connection has carried");
        Some(run_blocking(bytes, || {
            let (mut whole, mut copied) = (Vec::with_capacity(bytes), 0);
            for (at, range) in repeats {
                whole.extend_from_slice(&literal[std::mem::replace(&mut copied, at)..at]);
                whole.extend_from_slice(&range);
            }
            whole.extend_from_slice(&literal[copied..]);
            whole.into()
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes a head and two parts, each with a range of `size` bytes for each of `fills`. Returns
    /// the body before and after.
    fn encode(encoder: &mut Encoder, fills: &[u8], size: usize) -> (Bytes, Bytes) {
        let part = fills
            .iter()
            .map(|fill| [b"<<", &vec![*fill; size][..], b">"].concat());
        let part = Bytes::from(Vec::from_iter(part).concat());
        let starts = (2..part.len()).step_by(size + 3);
        let ranges = (1..3).flat_map(|index| starts.clone().map(move |at| (index, at..at + size)));
        let parts = ["head".into(), part.clone(), part];
        (
            parts.concat().into(),
            encoder
                .encode(&parts, &Vec::from_iter(ranges))
                .concat()
                .into(),
        )
    }

    /// Returns the number of ranges that were sent in full.
    fn carry(ends: &mut (Encoder, Decoder), fills: &[u8], size: usize) -> usize {
        let (plain, encoded) = encode(&mut ends.0, fills, size);
        assert!(ends.1.decode(&encoded) == Some(plain));
        assert!(ends.1.0.bytes <= KEPT_BYTES_MAX + size);
        encoded.len() / size
    }

    #[test]
    fn range_is_sent_once_until_both_ends_evict_it() {
        let mut ends = Default::default();
        assert_eq!(carry(&mut ends, &[1, 2], 300), 2);
        assert_eq!(carry(&mut ends, &[2, 3, 1], 300), 1);
        assert_eq!(carry(&mut ends, &[1], KEPT_BYTES_MAX + 1), 1);
        assert_eq!(carry(&mut ends, &[1], KEPT_BYTES_MAX + 1), 0);
        assert_eq!(carry(&mut ends, &[1, 4], 300), 2);
    }

    #[test]
    fn ends_agree_after_a_frame_that_was_not_sent() {
        let mut ends = Default::default();
        carry(&mut ends, &[1], 300);
        encode(&mut ends.0, &[2], 300);
        ends.0.clear();
        assert_eq!(carry(&mut ends, &[2, 1], 300), 2);
        ends.0.clear();
        assert_eq!(
            (ends.1.decode(&CLEAR), ends.1.0.bytes),
            (Some(Bytes::new()), 0)
        );
        assert_eq!(carry(&mut ends, &[1], 300), 1);
    }

    #[test]
    fn unknown_token_and_lengths_beyond_the_body_are_refused() {
        let mut encoder = Encoder::default();
        let (_, first) = encode(&mut encoder, &[1], 300);
        assert_eq!(
            Decoder::default().decode(&encode(&mut encoder, &[1], 300).1),
            None
        );
        for at in first.len() - 2 * ITEM_BYTES - 4..first.len() {
            let mut damaged = first.to_vec();
            damaged[at] ^= 0xc0;
            assert_eq!(
                Decoder::default().decode(&damaged.into()),
                None,
                "byte {at}"
            );
        }
    }

    #[test]
    fn body_cannot_expand_beyond_the_limit_of_a_frame() {
        let mut ends = Default::default();
        carry(&mut ends, &[1], 1 << 20);
        let body = [&[0; 300 * ITEM_BYTES][..], &300u32.to_le_bytes()].concat();
        assert_eq!(ends.1.decode(&body.into()), None);
    }
}
