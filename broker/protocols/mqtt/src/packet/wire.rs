//! The data types of the wire format (section 1.5), and the fixed header.

use crate::failure::{Failure, Reason, ensure};

/// The largest variable byte integer.
pub(crate) const VARINT_MAX: usize = (1 << 28) - 1;

/// The unread part of a packet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reader<'a>(pub &'a [u8]);

#[cold]
fn truncated() -> Failure {
    Reason::Malformed.because("a field exceeds its packet")
}

/// Returns a variable byte integer and its length, or `None` if it is incomplete.
#[inline]
fn varint(bytes: &[u8]) -> Result<Option<(usize, usize)>, Failure> {
    let mut value = 0;
    for (at, byte) in bytes.iter().enumerate() {
        value |= usize::from(byte & 0x7f) << (7 * at);
        if byte & 0x80 == 0 {
            return Ok(Some((value, at + 1)));
        }
        ensure(
            at < 3,
            Reason::Malformed,
            "a length has more than four bytes",
        )?;
    }
    Ok(None)
}

/// The sizes of the fixed header and of the whole packet with which `bytes` start.
#[inline]
pub(crate) fn sizes(bytes: &[u8]) -> Result<Option<(usize, usize)>, Failure> {
    let found = varint(bytes.get(1..).unwrap_or_default())?;
    Ok(found.map(|(remaining, length)| (1 + length, 1 + length + remaining)))
}

/// The bytes as text, if they are a valid string of MQTT.
#[inline]
pub(crate) fn as_text(bytes: &[u8]) -> Option<&str> {
    let fits = bytes.len() <= usize::from(u16::MAX) && !bytes.contains(&0);
    std::str::from_utf8(bytes).ok().filter(|_| fits)
}

impl<'a> Reader<'a> {
    #[inline]
    pub fn take(&mut self, count: usize) -> Result<&'a [u8], Failure> {
        self.0.split_off(..count).ok_or_else(truncated)
    }

    /// Reads a big-endian integer of up to four bytes.
    #[inline]
    pub fn number(&mut self, bytes: usize) -> Result<u32, Failure> {
        Ok(self
            .take(bytes)?
            .iter()
            .fold(0, |value, byte| value << 8 | u32::from(*byte)))
    }

    #[inline]
    pub fn u8(&mut self) -> Result<u8, Failure> {
        Ok(self.number(1)? as u8)
    }

    #[inline]
    pub fn u16(&mut self) -> Result<u16, Failure> {
        Ok(self.number(2)? as u16)
    }

    #[inline]
    pub fn packet_id(&mut self, allows_zero: bool) -> Result<u16, Failure> {
        let id = self.u16()?;
        ensure(
            id != 0 || allows_zero,
            Reason::ProtocolError,
            "the packet identifier is 0",
        )
        .map(|()| id)
    }

    #[inline]
    pub fn varint(&mut self) -> Result<usize, Failure> {
        let (value, length) = varint(self.0)?.ok_or_else(truncated)?;
        self.take(length).map(|_| value)
    }

    #[inline]
    pub fn binary(&mut self) -> Result<&'a [u8], Failure> {
        let length = self.u16()?;
        self.take(length.into())
    }

    #[inline]
    pub fn text(&mut self) -> Result<&'a str, Failure> {
        as_text(self.binary()?)
            .ok_or_else(|| Reason::Malformed.because("a string is not UTF-8, or has U+0000"))
    }
}

#[inline]
pub(crate) fn varint_len(value: usize) -> usize {
    (value | 1).ilog2() as usize / 7 + 1
}

#[inline]
pub(crate) fn put_varint(out: &mut Vec<u8>, mut value: usize) {
    while value > 0x7f {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Appends a string or binary data of at most 65,535 bytes.
#[inline]
pub(crate) fn put_binary(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&(bytes.len() as u16).to_be_bytes());
    out.extend_from_slice(bytes);
}
