//! Framing on authenticated connections between nodes.
//!
//! ```text
//!  0           4      5       6        8      16          20
//!  | length    | kind | flags | group  | id   | CRC-32C   | body
//!  | u32, body | u8   | u8    | u16    | u64  | u32       | length bytes
//! ```
//!
//! Integers are little-endian. The checksum covers the first 16 bytes and the body. It is zero on
//! a connection with [`Integrity::Tls`]. An oversized frame, unknown flags or a wrong checksum
//! close the connection, because later bytes cannot be trusted. A large body is fragmented; see
//! [`super::pieces`].

use std::io;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::pieces::{Joiner, PIECE_BYTES, cut};
use super::yielding::ByteSlice;

/// Bytes before a frame's body.
pub const HEADER_BYTES: usize = 20;
/// The largest body: a journal record's maximum payload plus 2 MiB of overhead.
pub(crate) const BODY_BYTES_MAX: usize = leveret_storage::record::PAYLOAD_BYTES_MAX + (2 << 20);
/// The size of the read buffer for small frames.
const CHUNK_BYTES: usize = 64 << 10;
/// Limit on one read of a large body, so that its checksum finds the bytes in the processor's cache.
const READ_BYTES_MAX: usize = 512 << 10;
/// A body's buffer is allocated up front up to this size, and grows beyond it as data arrives.
const RESERVE_BYTES: usize = 2 << 20;

/// Frame flags.
pub mod flags {
    /// The frame expects a reply with the same id.
    pub const REQUEST: u8 = 1;
    /// The frame is a reply.
    pub const ANSWER: u8 = 2;
    /// With [`ANSWER`]: the request failed, and the body is the reason as text.
    pub const FAILED: u8 = 4;
    /// The body is a fragment; see [`crate::wire::pieces`].
    pub const PIECE: u8 = 8;
    /// With [`PIECE`]: the last fragment.
    pub const LAST: u8 = 16;
    /// The body is encoded; see [`crate::wire::repeats`].
    pub(crate) const REPEATS: u8 = 32;
    /// The mask of all defined flags.
    pub const KNOWN: u8 = REQUEST | ANSWER | FAILED | PIECE | LAST | REPEATS;
}

/// What detects a changed byte on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Integrity {
    /// The checksum of each frame.
    Checksums,
    /// TLS alone, which saves both nodes a pass over each body.
    Tls,
}

/// A frame's header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The message type, numbered per connection purpose. 240 and above are control frames.
    pub kind: u8,
    /// A combination of [`flags`].
    pub flags: u8,
    /// The group, where the kind has one.
    pub group: u16,
    /// The request id, in requests and replies.
    pub id: u64,
}

/// A received frame. The body has its own buffer, so a retained slice pins only this frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// Its header.
    pub header: Header,
    /// Its body.
    pub body: Bytes,
}

/// A framing error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// Longer than `BODY_BYTES_MAX`.
    #[error("a frame of {0} bytes is over the limit")]
    TooLong(u32),
    /// Unknown flags, or flags that do not fit the frame.
    #[error("a frame has unknown flags {0:#04x}, or a body that does not fit them")]
    Flags(u8),
    /// The checksum differs.
    #[error("a frame's checksum is wrong")]
    Checksum,
    /// A fragment is empty or does not continue the current body.
    #[error("a fragment of a frame body is out of order")]
    Piece,
}

impl From<FrameError> for io::Error {
    fn from(error: FrameError) -> Self {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

/// An outgoing body, whose parts are written in sequence without copying.
#[derive(Clone, Debug, Default)]
pub enum Body {
    /// An empty body.
    #[default]
    Empty,
    /// One part.
    One(Bytes),
    /// Any number of parts.
    Many(Vec<Bytes>),
}

impl Body {
    /// The parts.
    pub fn parts(&self) -> &[Bytes] {
        match self {
            Body::Empty => &[],
            Body::One(part) => std::slice::from_ref(part),
            Body::Many(parts) => parts,
        }
    }

    /// Bytes of all parts.
    pub fn len(&self) -> usize {
        self.parts().iter().map(Bytes::len).sum()
    }

    /// Whether the body has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl From<Bytes> for Body {
    fn from(part: Bytes) -> Self {
        Body::One(part)
    }
}

impl From<Vec<u8>> for Body {
    fn from(part: Vec<u8>) -> Self {
        Body::One(Bytes::from(part))
    }
}

impl From<Vec<Bytes>> for Body {
    fn from(parts: Vec<Bytes>) -> Self {
        Body::Many(parts)
    }
}

/// An encoded outgoing frame, or all fragments of a large one.
#[derive(Clone, Debug)]
pub struct OutFrame {
    pub(super) head: [u8; HEADER_BYTES],
    pub(super) body: Body,
    /// The wire size, including `more`.
    bytes: usize,
    /// The remaining fragments.
    more: Vec<OutFrame>,
    pub(super) sequence: Option<u64>,
}

impl OutFrame {
    /// Encodes the header without its checksum, which the writer adds if the connection needs it.
    ///
    /// # Errors
    /// The body is longer than `BODY_BYTES_MAX`.
    pub fn new(header: Header, body: impl Into<Body>) -> Result<OutFrame, FrameError> {
        let body = body.into();
        let length = body.len();
        if length > BODY_BYTES_MAX {
            return Err(FrameError::TooLong(length.try_into().unwrap_or(u32::MAX)));
        }
        if length <= PIECE_BYTES {
            return Ok(OutFrame::encode(header, body, length));
        }
        OutFrame::encode_fragments(header, &body)
    }

    fn encode_fragments(header: Header, body: &Body) -> Result<OutFrame, FrameError> {
        let mut pieces = Vec::new();
        let cut = cut(body.parts());
        let count = cut.len();
        for (at, parts) in cut.into_iter().enumerate() {
            let last = if at + 1 == count { flags::LAST } else { 0 };
            let header = Header {
                flags: header.flags | flags::PIECE | last,
                ..header
            };
            let length = parts.iter().map(Bytes::len).sum();
            pieces.push(OutFrame::encode(header, Body::Many(parts), length));
        }
        let bytes = pieces.iter().map(OutFrame::len).sum();
        let more = pieces.split_off(1.min(pieces.len()));
        let first = pieces.pop().ok_or(FrameError::Piece)?;
        Ok(OutFrame {
            bytes,
            more,
            ..first
        })
    }

    fn encode(header: Header, body: Body, length: usize) -> OutFrame {
        let mut head = [0; HEADER_BYTES];
        head[0..4].copy_from_slice(&(length as u32).to_le_bytes());
        head[4] = header.kind;
        head[5] = header.flags;
        head[6..8].copy_from_slice(&header.group.to_le_bytes());
        head[8..16].copy_from_slice(&header.id.to_le_bytes());
        OutFrame {
            head,
            body,
            bytes: HEADER_BYTES + length,
            more: Vec::new(),
            sequence: None,
        }
    }

    /// The header with its checksum, for which the body is read once.
    pub(super) fn checked_head(&self) -> [u8; HEADER_BYTES] {
        let mut head = self.head;
        let mut crc = crc32c::crc32c(&head[..16]);
        for part in self.body.parts() {
            crc = crc32c::crc32c_append(crc, part);
        }
        head[16..].copy_from_slice(&crc.to_le_bytes());
        head
    }

    /// Lets the frame change places with those of its group that are in another sequence. It keeps
    /// its order with frames that are in none. The peer does not see the sequence.
    pub(crate) fn in_sequence(mut self, sequence: Option<u64>) -> OutFrame {
        self.sequence = sequence;
        self.more
            .iter_mut()
            .for_each(|piece| piece.sequence = sequence);
        self
    }

    pub(super) fn group(&self) -> u16 {
        u16::from_le_bytes([self.head[6], self.head[7]])
    }

    pub(super) fn uses_dictionary(&self) -> bool {
        self.head[5] & flags::REPEATS != 0
    }

    /// Whether the frame is fragmented.
    pub(crate) fn is_cut(&self) -> bool {
        !self.more.is_empty()
    }

    /// The frames to write, in order.
    pub(super) fn into_pieces(mut self) -> impl Iterator<Item = OutFrame> {
        let more = std::mem::take(&mut self.more);
        self.bytes -= more.iter().map(OutFrame::len).sum::<usize>();
        std::iter::once(self).chain(more)
    }

    /// The wire size of all fragments.
    pub fn len(&self) -> usize {
        self.bytes
    }

    /// Always false, because a frame has a header.
    pub fn is_empty(&self) -> bool {
        false
    }

    /// All bytes in one buffer, with checksums: a copy, for tests and tools.
    pub fn to_vec(&self) -> Vec<u8> {
        let mut out = self.checked_head().to_vec();
        for part in self.body.parts() {
            out.extend_from_slice(part);
        }
        for piece in &self.more {
            out.extend(piece.to_vec());
        }
        out
    }
}

/// A decoded header with validated length and flags.
struct Parsed {
    header: Header,
    length: usize,
    /// The checksum of the bytes that have arrived, if the connection has checksums.
    running_crc: Option<u32>,
    crc: u32,
}

impl Parsed {
    /// Adds bytes of the body to the checksum, while they are still in the processor's cache.
    fn add(&mut self, bytes: &[u8]) {
        if let Some(crc) = &mut self.running_crc {
            *crc = crc32c::crc32c_append(*crc, bytes);
        }
    }
}

fn parse(head: &[u8; HEADER_BYTES], integrity: Integrity) -> Result<Parsed, FrameError> {
    let [l0, l1, l2, l3, kind, flags, g0, g1, id @ .., c0, c1, c2, c3] = *head;
    let length = u32::from_le_bytes([l0, l1, l2, l3]);
    if length as usize > BODY_BYTES_MAX {
        return Err(FrameError::TooLong(length));
    }
    if flags & !flags::KNOWN != 0 {
        return Err(FrameError::Flags(flags));
    }
    let header = Header {
        kind,
        flags,
        group: u16::from_le_bytes([g0, g1]),
        id: u64::from_le_bytes(id),
    };
    Ok(Parsed {
        header,
        length: length as usize,
        running_crc: (integrity == Integrity::Checksums).then(|| crc32c::crc32c(&head[..16])),
        crc: u32::from_le_bytes([c0, c1, c2, c3]),
    })
}

/// Decodes the first frame and returns it with its wire size, or `None` if it is incomplete. Copies
/// the body and does not reassemble fragments.
///
/// # Errors
/// A [`FrameError`]. The remaining input is unusable.
pub fn decode(bytes: &[u8]) -> Result<Option<(Frame, usize)>, FrameError> {
    let Some((head, rest)) = bytes.split_first_chunk() else {
        return Ok(None);
    };
    let mut parsed = parse(head, Integrity::Checksums)?;
    let Some(body) = rest.get(..parsed.length) else {
        return Ok(None);
    };
    parsed.add(body);
    let frame = finish(&parsed, Bytes::copy_from_slice(body))?;
    Ok(Some((frame, HEADER_BYTES + parsed.length)))
}

/// Reads frames from a stream.
///
/// Small frames are read in batches, and each body is copied to an exactly sized buffer. The rest
/// of a large body is read directly into its own buffer.
pub(crate) struct FrameReader<R> {
    stream: R,
    integrity: Integrity,
    chunk: BytesMut,
    /// A large body that is being read.
    large: Option<(Parsed, BytesMut)>,
    joiner: Joiner,
    slice: ByteSlice,
    bytes: u64,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    /// Reads from `stream`.
    pub fn new(stream: R, integrity: Integrity) -> Self {
        FrameReader {
            stream,
            integrity,
            chunk: BytesMut::with_capacity(CHUNK_BYTES),
            large: None,
            joiner: Joiner::default(),
            slice: ByteSlice::FIRST,
            bytes: 0,
        }
    }

    /// Bytes read so far.
    #[cfg(test)]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the next complete frame in the buffer, without reading.
    ///
    /// # Errors
    /// The buffered bytes are not a valid frame.
    pub fn buffered(&mut self) -> Result<Option<Frame>, FrameError> {
        while let Some(frame) = self.buffered_piece()? {
            if let Some(whole) = self.joiner.join(frame)? {
                return Ok(Some(whole));
            }
        }
        Ok(None)
    }

    fn buffered_piece(&mut self) -> Result<Option<Frame>, FrameError> {
        if let Some((parsed, body)) = self.large.take_if(|(p, body)| body.len() == p.length) {
            return finish(&parsed, body.freeze()).map(Some);
        }
        if self.large.is_some() {
            return Ok(None);
        }
        let Some((head, rest)) = self.chunk.split_first_chunk() else {
            return Ok(None);
        };
        let mut parsed = parse(head, self.integrity)?;
        if let Some(body) = rest.get(..parsed.length) {
            parsed.add(body);
            let body = Bytes::copy_from_slice(body);
            advance(&mut self.chunk, HEADER_BYTES + parsed.length);
            return finish(&parsed, body).map(Some);
        }
        if HEADER_BYTES + parsed.length > CHUNK_BYTES / 2 {
            let mut body = BytesMut::with_capacity(parsed.length.min(RESERVE_BYTES));
            body.extend_from_slice(rest);
            parsed.add(rest);
            self.chunk.clear();
            self.large = Some((parsed, body));
        }
        Ok(None)
    }

    /// Reads once; false at the end of the stream. Cancel safe: what was read is kept.
    ///
    /// # Errors
    /// An I/O error, or `UnexpectedEof` if the stream ends inside a frame.
    pub async fn advance(&mut self) -> io::Result<bool> {
        self.slice.yield_at(self.bytes).await;
        let read = match &mut self.large {
            Some((parsed, body)) => {
                let left = parsed.length - body.len();
                let room = left.min(body.len().max(RESERVE_BYTES));
                body.reserve(room);
                let mut limited = bytes::BufMut::limit(&mut *body, left.min(READ_BYTES_MAX));
                let read = self.stream.read_buf(&mut limited).await?;
                parsed.add(&body[body.len() - read..]);
                read
            }
            None => {
                if self.chunk.is_empty() {
                    self.chunk.clear();
                }
                self.chunk.reserve(CHUNK_BYTES / 2);
                self.stream.read_buf(&mut self.chunk).await?
            }
        };
        self.bytes += read as u64;
        if read == 0 && (self.large.is_some() || !self.chunk.is_empty()) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(read > 0)
    }

    /// The next frame, or `None` at the end of the stream. Cancel safe.
    ///
    /// # Errors
    /// An I/O error, or `InvalidData` for an invalid frame.
    pub async fn next(&mut self) -> io::Result<Option<Frame>> {
        loop {
            if let Some(frame) = self.buffered()? {
                return Ok(Some(frame));
            }
            if !self.advance().await? {
                return Ok(None);
            }
        }
    }
}

fn advance(buffer: &mut BytesMut, count: usize) {
    bytes::Buf::advance(buffer, count);
}

fn finish(parsed: &Parsed, body: Bytes) -> Result<Frame, FrameError> {
    if parsed.running_crc.is_some_and(|crc| crc != parsed.crc) {
        return Err(FrameError::Checksum);
    }
    let header = parsed.header;
    Ok(Frame { header, body })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
        let header = Header {
            kind,
            flags: flags::REQUEST,
            group: 0x0102,
            id: 0x0304,
        };
        let half = body.len() / 2;
        let parts = vec![
            Bytes::copy_from_slice(&body[..half]),
            Bytes::new(),
            Bytes::copy_from_slice(&body[half..]),
        ];
        OutFrame::new(header, parts).expect("a frame").to_vec()
    }

    #[test]
    fn layout_is_stable() {
        let bytes = frame(7, b"abc");
        let expected = [3, 0, 0, 0, 7, 1, 2, 1, 4, 3, 0, 0, 0, 0, 0, 0];
        assert_eq!(bytes[..16], expected);
        assert_eq!(bytes[20..], *b"abc");
        let (frame, taken) = decode(&bytes).expect("a frame").expect("all of it");
        assert_eq!((frame.body, taken), (Bytes::from_static(b"abc"), 23));
        assert_eq!((frame.header.group, frame.header.id), (0x0102, 0x0304));
    }

    #[test]
    fn every_bit_flip_is_detected() {
        let whole = frame(7, b"a body");
        for bit in 0..whole.len() * 8 {
            let mut bytes = whole.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            // A larger length field makes the frame look incomplete.
            assert!(!matches!(decode(&bytes), Ok(Some(_))), "bit {bit}");
        }
    }

    #[tokio::test]
    async fn frames_decode_for_any_read_size() {
        let bodies: Vec<Vec<u8>> = [0, 1, 19, 1000, 70_000, 3, 40_000, 5 << 20, 0, 32_000]
            .iter()
            .enumerate()
            .map(|(at, length)| vec![at as u8; *length])
            .collect();
        let stream: Vec<u8> = bodies.iter().flat_map(|body| frame(1, body)).collect();
        for piece in [1 << 30, 65_536, 40_000, 1013] {
            let (mut write, read) = tokio::io::duplex(1 << 16);
            let bytes = stream.clone();
            let writer = tokio::spawn(async move {
                for part in bytes.chunks(piece) {
                    tokio::io::AsyncWriteExt::write_all(&mut write, part)
                        .await
                        .expect("room");
                }
            });
            let mut reader = FrameReader::new(read, Integrity::Checksums);
            for body in &bodies {
                let frame = reader.next().await.expect("a frame").expect("not the end");
                assert!(frame.body == body[..]);
            }
            assert_eq!(reader.next().await.expect("the end"), None);
            assert_eq!(reader.bytes(), stream.len() as u64);
            writer.await.expect("the writer");
        }
    }

    #[tokio::test]
    async fn eof_inside_frame_is_an_error() {
        for body in [10, 100_000] {
            let whole = frame(1, &vec![1; body]);
            for cut in [1, 19, 20, 25, whole.len() - 1] {
                let mut reader = FrameReader::new(&whole[..cut], Integrity::Checksums);
                let error = reader.next().await.expect_err("a part");
                assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof, "{cut}");
            }
        }
    }
}
