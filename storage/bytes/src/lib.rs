//! The bounds-checked reader of Leveret's stored formats and peer messages.
//!
//! Integers are little-endian. A read fails with [`Invalid`] if the input is too short; it never
//! panics or allocates. AMQP is big-endian, and has its own reader in `leveret-amqp-codec`.
//!
//! [`decode_text`] decodes the text files that users give to a node or to the CLI.

#![forbid(unsafe_code)]

mod features;
mod ids;
mod location;
mod text;

pub use features::{ClusterFeature, DataFeature, HasClusterVersion, HasDataVersion};
pub use ids::{GroupId, MemberId, NodeId, QueueId};
pub use location::Location;
pub use text::{NotText, decode_text};

/// The offset of a field that is truncated or has an impossible value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Invalid(pub usize);

/// Reads fields from the start of a byte slice.
#[derive(Clone, Debug)]
pub struct ByteReader<'a> {
    rest: &'a [u8],
    /// The length of the whole input.
    len: usize,
}

impl<'a> ByteReader<'a> {
    /// Starts at the first byte.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        ByteReader {
            rest: bytes,
            len: bytes.len(),
        }
    }

    /// The number of bytes read.
    #[inline]
    pub fn offset(&self) -> usize {
        self.len - self.rest.len()
    }

    /// The unread bytes.
    #[inline]
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Whether all bytes are read.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Reads `len` bytes.
    #[inline]
    pub fn bytes(&mut self, len: usize) -> Result<&'a [u8], Invalid> {
        self.rest.split_off(..len).ok_or(Invalid(self.offset()))
    }

    /// Reads `N` bytes.
    #[inline]
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], Invalid> {
        let Some((first, rest)) = self.rest.split_first_chunk() else {
            return self.malformed();
        };
        self.rest = rest;
        Ok(*first)
    }

    /// Reads a `u8`.
    #[inline]
    pub fn u8(&mut self) -> Result<u8, Invalid> {
        self.array().map(u8::from_le_bytes)
    }

    /// Reads a `u16`.
    #[inline]
    pub fn u16(&mut self) -> Result<u16, Invalid> {
        self.array().map(u16::from_le_bytes)
    }

    /// Reads a `u32`.
    #[inline]
    pub fn u32(&mut self) -> Result<u32, Invalid> {
        self.array().map(u32::from_le_bytes)
    }

    /// Reads a `u64`.
    #[inline]
    pub fn u64(&mut self) -> Result<u64, Invalid> {
        self.array().map(u64::from_le_bytes)
    }

    /// Reads a byte that must be 0 or 1.
    #[inline]
    pub fn flag(&mut self) -> Result<bool, Invalid> {
        match self.u8()? {
            byte @ (0 | 1) => Ok(byte == 1),
            _ => Err(Invalid(self.offset() - 1)),
        }
    }

    /// Reads an LEB128 integer of at most ten bytes, which must fit into `T`.
    pub fn varint<T: TryFrom<u64>>(&mut self) -> Result<T, Invalid> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return T::try_from(value).or_else(|_| self.malformed());
            }
        }
        self.malformed()
    }

    /// Reads a `u32` count of items, and checks that at least `size` bytes remain for each. The
    /// caller may then allocate that many.
    #[inline]
    pub fn count(&mut self, size: usize) -> Result<usize, Invalid> {
        let count = self.u32()? as usize;
        if count.saturating_mul(size) <= self.rest.len() {
            Ok(count)
        } else {
            Err(Invalid(self.offset() - 4))
        }
    }

    /// Fails at the current offset, with the caller's type of error.
    #[inline]
    pub fn malformed<T, E: From<Invalid>>(&self) -> Result<T, E> {
        Err(Invalid(self.offset()).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_input_fails_at_the_start_of_the_cut_field() {
        let bytes = [1, 2, 1, 3, 0, 0, 1, 4, 0, 0, 0, 0, 0, 0, 1, 5, 6];
        let read = |len: usize| {
            let mut r = ByteReader::new(&bytes[..len]);
            Ok((r.flag()?, r.u16()?, r.u32()?, r.u64()?, r.bytes(2)?))
        };
        assert_eq!(
            read(17),
            Ok((true, 258, 1 << 24 | 3, 1 << 56 | 4, &[5, 6][..]))
        );
        for len in 0..17 {
            let start = [15, 7, 3, 1, 0].into_iter().find(|start| *start <= len);
            assert_eq!(read(len).err(), start.map(Invalid));
        }
    }

    #[test]
    fn impossible_values_are_refused() {
        let new = ByteReader::new;
        assert_eq!(new(&[2]).flag(), Err(Invalid(0)));
        assert_eq!(new(&[0]).bytes(usize::MAX), Err(Invalid(0)));
        assert_eq!(new(&[2, 0, 0, 0, 9, 9]).count(1), Ok(2));
        assert_eq!(new(&[2, 0, 0, 0, 9, 9]).count(2), Err(Invalid(0)));
        assert_eq!(new(&[0xff; 4]).count(usize::MAX), Err(Invalid(0)));
        assert_eq!(new(&[0xac, 2]).varint::<u16>(), Ok(300));
        assert_eq!(new(&[0xac, 2]).varint::<u8>(), Err(Invalid(2)));
        assert_eq!(new(&[0x80; 11]).varint::<u64>(), Err(Invalid(10)));
    }
}
