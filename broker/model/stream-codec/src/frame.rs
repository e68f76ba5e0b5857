//! The envelope of a frame: size, key and version.

use crate::field::{Field, Malformed, Reader, put_fields};
use crate::numbers::Key;

/// Length of the size field, which does not count itself.
pub const SIZE_BYTES: usize = 4;
const RESPONSE_BIT: u16 = 0x8000;
pub(crate) const UNKNOWN_COMMAND: Malformed = Malformed("the command or its version is unknown");

/// A frame announces more bytes than the limit allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a frame has {size} bytes, and the limit is {limit}")]
pub struct FrameTooLarge {
    pub size: usize,
    pub limit: usize,
}

/// Returns the first frame of `input` without its size field, or `None` if it is incomplete. The
/// caller consumes [`SIZE_BYTES`] more than the frame's length.
#[inline]
pub fn next_frame(input: &[u8], limit: usize) -> Result<Option<&[u8]>, FrameTooLarge> {
    let Some((size, rest)) = input.split_first_chunk() else {
        return Ok(None);
    };
    match u32::from_be_bytes(*size) as usize {
        size if size > limit => Err(FrameTooLarge { size, limit }),
        size => Ok(rest.get(..size)),
    }
}

/// The key of a frame, with its version.
#[derive(Clone, Copy)]
pub(crate) enum Header {
    Command(Key, u16),
    /// Every response has version 1.
    Response(Key),
}

impl Header {
    pub fn read(reader: &mut Reader<'_>) -> Result<Header, Malformed> {
        match reader.read::<(u16, u16)>()? {
            (key, version) if key & RESPONSE_BIT == 0 => Ok(Header::Command(Key(key), version)),
            (key, 1) => Ok(Header::Response(Key(key & !RESPONSE_BIT))),
            _ => Err(UNKNOWN_COMMAND),
        }
    }

    /// Starts a frame, and returns its position for [`end_frame`].
    pub fn begin(self, out: &mut Vec<u8>) -> usize {
        let start = out.len();
        match self {
            Header::Command(key, version) => put_fields!(out, 0u32, key, version),
            Header::Response(key) => put_fields!(out, 0u32, key.0 | RESPONSE_BIT, 1u16),
        }
        start
    }
}

/// Fills in the size of the frame that starts at `start`.
#[inline]
pub(crate) fn end_frame(out: &mut [u8], start: usize) {
    set_size(out, start, out.len());
}

/// Fills in the size field at `start`, for contents that reach up to `end`.
#[inline]
pub(crate) fn set_size(out: &mut [u8], start: usize, end: usize) {
    let size = (end - start - SIZE_BYTES) as u32;
    out[start..start + SIZE_BYTES].copy_from_slice(&size.to_be_bytes());
}

/// Writes a frame from its header and fields.
macro_rules! put_frame {
    ($out:expr, $header:expr $(, $field:expr)*) => {{
        let start = $header.begin($out);
        $($field.put($out);)*
        $crate::frame::end_frame($out, start);
    }};
}
pub(crate) use put_frame;
