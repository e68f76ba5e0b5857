//! Fragments large bodies, so that they do not block urgent frames.
//!
//! A body over `PIECE_BYTES` is sent as consecutive frames in the bulk lane, with the same kind,
//! group and id. Each has [`flags::PIECE`], and the last also has [`flags::LAST`]. Unfragmented
//! frames may be interleaved. The reader reassembles the fragments into one frame.

use bytes::{Bytes, BytesMut};
use leveret_host::blocking::run_blocking;

use super::frame::{BODY_BYTES_MAX, Frame, FrameError, Header, flags};
use super::repeats::Decoder;

/// The largest unfragmented body. It takes a sixtieth of a second at 1 Gbit/s.
pub(crate) const PIECE_BYTES: usize = 2 << 20;
/// The size of the fragments that this node sends. A small frame waits for one of them.
const FRAGMENT_BYTES: usize = 256 << 10;

/// Splits a body into fragments without copying.
pub(super) fn cut(parts: &[Bytes]) -> Vec<Vec<Bytes>> {
    let mut pieces = Vec::new();
    let mut piece = Vec::new();
    let mut free_bytes = FRAGMENT_BYTES;
    for part in parts {
        let mut rest = part.clone();
        while !rest.is_empty() {
            let taken = rest.split_to(rest.len().min(free_bytes));
            free_bytes -= taken.len();
            piece.push(taken);
            if free_bytes == 0 {
                pieces.push(std::mem::take(&mut piece));
                free_bytes = FRAGMENT_BYTES;
            }
        }
    }
    if !piece.is_empty() {
        pieces.push(piece);
    }
    pieces
}

/// Reassembles fragments into a frame, and restores the repeats that its sender left out.
#[derive(Debug, Default)]
pub struct Joiner {
    header: Header,
    /// The body so far. It grows with each fragment, because one large copy would delay other
    /// frames.
    body: BytesMut,
    repeats: Decoder,
}

impl Joiner {
    /// Returns an unfragmented frame as it is, and a reassembled frame after its last fragment.
    ///
    /// # Errors
    /// The fragment does not continue the current body, or the body is too long or malformed.
    pub fn join(&mut self, frame: Frame) -> Result<Option<Frame>, FrameError> {
        match self.reassemble(frame)? {
            Some(Frame { mut header, body }) if header.flags & flags::REPEATS != 0 => {
                let body = self
                    .repeats
                    .decode(&body)
                    .ok_or(FrameError::Flags(header.flags))?;
                header.flags &= !flags::REPEATS;
                Ok((!body.is_empty()).then_some(Frame { header, body }))
            }
            plain => Ok(plain),
        }
    }

    fn reassemble(&mut self, frame: Frame) -> Result<Option<Frame>, FrameError> {
        let mut header = frame.header;
        let last = header.flags & flags::LAST != 0;
        if header.flags & flags::PIECE == 0 {
            return if last {
                Err(FrameError::Flags(header.flags))
            } else {
                Ok(Some(frame))
            };
        }
        header.flags &= !(flags::PIECE | flags::LAST);
        if self.body.is_empty() {
            self.header = header;
        } else if self.header != header {
            return Err(FrameError::Piece);
        }
        let bytes = self.body.len() + frame.body.len();
        if bytes > BODY_BYTES_MAX {
            let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
            return Err(FrameError::TooLong(bytes));
        }
        // No sender produces an empty fragment, and an empty buffer means that no body is in
        // progress.
        if frame.body.is_empty() {
            return Err(FrameError::Piece);
        }
        if bytes > self.body.capacity() {
            run_blocking(self.body.len(), || self.body.reserve(frame.body.len()));
        }
        self.body.extend_from_slice(&frame.body);
        if !last {
            return Ok(None);
        }
        let body = std::mem::take(&mut self.body).freeze();
        Ok(Some(Frame { header, body }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(id: u64, flags: u8, body: &'static [u8]) -> Frame {
        let header = Header {
            id,
            flags,
            ..Header::default()
        };
        Frame {
            header,
            body: Bytes::from_static(body),
        }
    }

    const LAST: u8 = flags::PIECE | flags::LAST;

    #[test]
    fn fragments_have_full_size_and_keep_all_bytes() {
        for sizes in [
            vec![PIECE_BYTES],
            vec![PIECE_BYTES, 0, 1],
            vec![1, PIECE_BYTES * 3, 7],
            vec![5, PIECE_BYTES - 5, 9],
        ] {
            let parts: Vec<Bytes> = sizes
                .iter()
                .enumerate()
                .map(|(at, size)| Bytes::from(vec![at as u8; *size]))
                .collect();
            let cut = cut(&parts);
            let lengths: Vec<usize> = cut
                .iter()
                .map(|piece| piece.iter().map(Bytes::len).sum())
                .collect();
            let (last, full) = lengths.split_last().expect("a piece");
            assert!(full.iter().all(|length| *length == FRAGMENT_BYTES));
            assert!((1..=FRAGMENT_BYTES).contains(last), "{sizes:?}");
            assert!(cut.concat().concat() == parts.concat());
        }
    }

    #[test]
    fn fragments_reassemble_around_interleaved_frames() {
        let mut joiner = Joiner::default();
        assert_eq!(joiner.join(frame(1, flags::PIECE, b"ab")), Ok(None));
        let other = frame(2, flags::REQUEST, b"urgent");
        assert_eq!(joiner.join(other.clone()), Ok(Some(other)));
        assert_eq!(joiner.join(frame(1, flags::PIECE, b"c")), Ok(None));
        let whole = joiner.join(frame(1, LAST, b"d"));
        assert_eq!(whole, Ok(Some(frame(1, 0, b"abcd"))));
        let next = joiner.join(frame(3, LAST, b"x"));
        assert_eq!(next, Ok(Some(frame(3, 0, b"x"))));
    }

    #[test]
    fn invalid_fragment_is_rejected() {
        let mut joiner = Joiner::default();
        let error = joiner.join(frame(1, flags::LAST, b"a"));
        assert_eq!(error, Err(FrameError::Flags(flags::LAST)));
        assert_eq!(joiner.join(frame(1, flags::PIECE, b"a")), Ok(None));
        let error = joiner.join(frame(2, flags::PIECE, b"a"));
        assert_eq!(error, Err(FrameError::Piece));
        let error = Joiner::default().join(frame(2, flags::PIECE, b""));
        assert_eq!(error, Err(FrameError::Piece));
    }

    #[test]
    fn reassembled_size_is_bounded() {
        let mut joiner = Joiner::default();
        let piece = frame(1, flags::PIECE, &[0; PIECE_BYTES]);
        for _ in 0..BODY_BYTES_MAX / PIECE_BYTES {
            assert_eq!(joiner.join(piece.clone()), Ok(None));
        }
        let error = joiner.join(piece);
        assert!(matches!(error, Err(FrameError::TooLong(_))));
    }
}
