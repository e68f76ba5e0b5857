//! Extracts the payload from a client's frames, in place.

use std::io::Cursor;

use tungstenite::protocol::frame::FrameHeader;
use tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};

const HEADER_BYTES_MAX: usize = 14;
const CONTROL_BYTES_MAX: u64 = 125;

#[derive(Debug, Default)]
pub(super) struct Decoder {
    accepts_text: bool,
    frame_bytes_max: Option<u64>,
    /// The incomplete header, or the payload of a control frame.
    kept: Vec<u8>,
    /// The current frame's opcode, the mask of its next bytes, and how many are missing.
    frame: Option<(OpCode, [u8; 4], u64)>,
    /// A message has begun and lacks its final frame.
    is_fragmented: bool,
    /// The payload of the last unanswered ping.
    pub ping: Option<Vec<u8>>,
    /// The input has ended, and the close frame gets this code.
    pub end: Option<CloseCode>,
}

impl Decoder {
    pub fn new(accepts_text: bool, frame_bytes_max: Option<u64>) -> Decoder {
        Decoder {
            accepts_text,
            frame_bytes_max,
            ..Decoder::default()
        }
    }

    /// Moves the payload in `bytes` to their front, and returns its length.
    pub fn decode(&mut self, bytes: &mut [u8]) -> usize {
        let (mut at, mut length) = (0, 0);
        while self.end.is_none() && at < bytes.len() {
            if self.frame.is_none() {
                match self.read_header(&bytes[at..]) {
                    Ok(used) => at += used,
                    Err(code) => self.end = Some(code),
                }
            }
            let Some((opcode, mut mask, missing)) = self.frame.take() else {
                break;
            };
            let count = missing.min((bytes.len() - at) as u64) as usize;
            let part = at..at + count;
            for (index, byte) in bytes[part.clone()].iter_mut().enumerate() {
                *byte ^= mask[index % 4];
            }
            mask.rotate_left(count % 4);
            at += count;
            if let OpCode::Data(_) = opcode {
                bytes.copy_within(part, length);
                length += count;
            } else {
                self.kept.extend(&bytes[part]);
            }
            match (missing - count as u64, opcode) {
                (0, OpCode::Control(Control::Close)) => self.end = Some(CloseCode::Normal),
                (0, OpCode::Control(Control::Ping)) => self.ping = Some(self.kept.split_off(0)),
                (0, _) => self.kept.clear(),
                (missing, _) => self.frame = Some((opcode, mask, missing)),
            }
        }
        length
    }

    /// Starts the next frame if its header is complete. Returns the bytes consumed.
    fn read_header(&mut self, bytes: &[u8]) -> Result<usize, CloseCode> {
        let before = self.kept.len();
        self.kept
            .extend(bytes.get(..HEADER_BYTES_MAX).unwrap_or(bytes));
        let mut cursor = Cursor::new(&self.kept);
        let parsed = FrameHeader::parse(&mut cursor).map_err(|_| CloseCode::Protocol)?;
        let Some((header, length)) = parsed else {
            return Ok(bytes.len());
        };
        let used = cursor.position() as usize - before;
        self.kept.clear();
        let is_valid = match header.opcode {
            OpCode::Data(Data::Text) if !self.accepts_text => return Err(CloseCode::Unsupported),
            _ if self.frame_bytes_max.is_some_and(|max| length > max) => {
                return Err(CloseCode::Size);
            }
            OpCode::Control(_) => header.is_final && length <= CONTROL_BYTES_MAX,
            OpCode::Data(kind) => {
                let was_fragmented = std::mem::replace(&mut self.is_fragmented, !header.is_final);
                was_fragmented == (kind == Data::Continue)
            }
        };
        let has_extension = header.rsv1 || header.rsv2 || header.rsv3;
        let mask = header.mask.filter(|_| is_valid && !has_extension);
        self.frame = Some((header.opcode, mask.ok_or(CloseCode::Protocol)?, length));
        Ok(used)
    }
}

#[cfg(test)]
mod tests {
    use tungstenite::protocol::frame::Frame;

    use super::*;

    fn decoded(input: &[u8], step: usize) -> (Vec<u8>, Option<Vec<u8>>, Option<CloseCode>) {
        let (mut decoder, mut payload) = (Decoder::new(true, None), Vec::new());
        for read in input.to_vec().chunks_mut(step) {
            let length = decoder.decode(read);
            payload.extend(&read[..length]);
            assert!(decoder.kept.len() as u64 <= CONTROL_BYTES_MAX);
        }
        (payload, decoder.ping, decoder.end)
    }

    #[test]
    fn fuzzed_frames_decode_alike_for_any_read_size() {
        let mut input = Vec::new();
        for mut frame in [
            Frame::message("abcde", OpCode::Data(Data::Text), false),
            Frame::ping("ping"),
            Frame::message("", OpCode::Data(Data::Continue), true),
            Frame::message(vec![7; 126], OpCode::Data(Data::Binary), true),
            Frame::close(None),
        ] {
            frame.header_mut().mask = Some([1, 2, 3, 4]);
            frame.format(&mut input).unwrap();
        }
        let payload = [&b"abcde"[..], &[7; 126]].concat();
        assert_eq!(
            decoded(&input, 1),
            (payload, Some(b"ping".to_vec()), Some(CloseCode::Normal))
        );
        for at in 0..40 {
            for byte in 0..=u8::MAX {
                let mut damaged = input.clone();
                damaged[at] = byte;
                let step = 1 + usize::from(byte) % 17;
                assert_eq!(decoded(&damaged, step), decoded(&damaged, usize::MAX));
            }
        }
    }
}
