//! Frames: a size, a channel, a performative and, for a transfer, a payload.

use crate::descriptor::{SASL_MECHANISMS, SASL_OUTCOME};
use crate::encode::put_composite;
use crate::{Malformed, Value};

/// The protocol header that starts the login.
pub const SASL_HEADER: [u8; 8] = *b"AMQP\x03\x01\x00\x00";
/// The protocol header that follows the login.
pub const AMQP_HEADER: [u8; 8] = *b"AMQP\x00\x01\x00\x00";
/// A frame without a body.
pub const HEARTBEAT: [u8; 8] = [0, 0, 0, 8, 2, 0, 0, 0];

/// A frame that borrows from the input.
#[derive(Clone, Copy, Debug)]
pub struct Frame<'a> {
    /// The bytes that the frame takes.
    pub size: usize,
    /// The sender's number of the session.
    pub channel: u16,
    /// The performative's [descriptor](crate::descriptor); `None` in a heartbeat.
    pub code: Option<u64>,
    /// The list of the performative's fields.
    pub performative: Value<'a>,
    /// The bytes after the performative.
    pub payload: &'a [u8],
}

fn frame_type(code: u64) -> u8 {
    (SASL_MECHANISMS..=SASL_OUTCOME).contains(&code).into()
}

impl<'a> Frame<'a> {
    /// The size of the frame with which `input` starts.
    #[inline]
    pub fn size_of(input: &[u8]) -> Option<usize> {
        input
            .first_chunk()
            .map(|size| u32::from_be_bytes(*size) as usize)
    }

    /// Reads the first frame, or returns `None` if it is incomplete. A frame above `size_max` is
    /// refused by its first four bytes.
    #[inline]
    pub fn parse(input: &'a [u8], size_max: usize) -> Result<Option<Frame<'a>>, Malformed> {
        const BAD_HEADER: Malformed = Malformed("a frame has an invalid size or data offset");
        let Some(size) = Frame::size_of(input) else {
            return Ok(None);
        };
        if size > size_max {
            return Err(Malformed("a frame is larger than the maximum frame size"));
        }
        let Some(frame) = input.get(..size) else {
            return Ok(None);
        };
        let [_, _, _, _, words @ 2..=255, kind, high, low, ..] = *frame else {
            return Err(BAD_HEADER);
        };
        let mut payload = frame.get(usize::from(words) * 4..).ok_or(BAD_HEADER)?;
        let (code, performative) = match payload {
            [] => (None, Value::Null),
            _ => Value::read_described(&mut payload).map(|(code, list)| (Some(code), list))?,
        };
        if code.map_or(0, frame_type) != kind {
            return Err(Malformed("a frame has the wrong type"));
        }
        let channel = u16::from_be_bytes([high, low]);
        Ok(Some(Frame {
            size,
            channel,
            code,
            performative,
            payload,
        }))
    }
}

/// Appends a frame up to its payload, and returns its offset for [`end_frame`].
#[inline]
pub fn begin_frame(out: &mut Vec<u8>, channel: u16, code: u64, fields: &[Value<'_>]) -> usize {
    let (start, [high, low]) = (out.len(), channel.to_be_bytes());
    out.extend_from_slice(&[0, 0, 0, 0, 2, frame_type(code), high, low]);
    put_composite(out, code, fields);
    start
}

/// Sets the size of the frame at `start`. `following` bytes of it are not in `out` yet.
#[inline]
pub fn end_frame(out: &mut [u8], start: usize, following: usize) {
    let size = (out.len() - start + following) as u32;
    out[start..start + 4].copy_from_slice(&size.to_be_bytes());
}

/// Appends a frame without a payload.
pub fn put_frame(out: &mut Vec<u8>, channel: u16, code: u64, fields: &[Value<'_>]) {
    let start = begin_frame(out, channel, code, fields);
    end_frame(out, start, 0);
}
