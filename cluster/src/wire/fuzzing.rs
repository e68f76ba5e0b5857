//! Entry points of fuzz targets in `tests/fuzz`. `cargo test` runs their corpus through them.
//!
//! Each function accepts arbitrary bytes, panics if an invariant is violated, and returns the
//! number of successful decodes.

use bytes::Bytes;

use crate::bootstrap::message;
use crate::identity::Identity;
use crate::raft::codec::Malformed;
use crate::raft::rpc;
use crate::repair::message::{Fetch, Offered, Report, Status};
use crate::wire::frame::{self, HEADER_BYTES, OutFrame};
use crate::wire::hello::Hello;
use crate::wire::pieces::Joiner;

type Runtime = crate::raft::runtime::NodeRuntime;

/// Decodes a hello. Accepted input must re-encode to the same bytes.
pub fn hello(data: &[u8]) -> usize {
    let Ok(hello) = Hello::decode(data) else {
        return 0;
    };
    assert_eq!(hello.encode()[2..], *data);
    1
}

/// Decodes frames up to the first error. The result must not depend on the read size, and each
/// frame must re-encode to the same bytes. The first byte selects whether checksums are fixed
/// first, so that more input passes them.
pub fn frames(data: &[u8]) -> usize {
    let Some((mode, data)) = data.split_first() else {
        return 0;
    };
    let mut data = data.to_vec();
    if mode & 1 != 0 {
        repair(&mut data);
    }
    let mut rest = &data[..];
    let mut frames = Vec::new();
    let mut joiner = Joiner::default();
    let failed = loop {
        match frame::decode(rest) {
            Ok(Some((frame, taken))) => {
                let sent = OutFrame::new(frame.header, frame.body.clone());
                assert!(sent.is_ok_and(|sent| sent.to_vec() == rest[..taken]));
                rest = &rest[taken..];
                match joiner.join(frame) {
                    Ok(whole) => frames.extend(whole),
                    Err(_) => break true,
                }
            }
            Ok(None) => break false,
            Err(_) => break true,
        }
    };
    for piece in [1, 7, data.len().max(1)] {
        let mut reader = frame::FrameReader::new(Pieces(&data, piece), frame::Integrity::Checksums);
        let read = futures_util::FutureExt::now_or_never(async {
            let mut read = Vec::new();
            loop {
                match reader.next().await {
                    Ok(Some(frame)) => read.push(frame),
                    Ok(None) => return (read, rest.is_empty()),
                    Err(_) => return (read, failed || !rest.is_empty()),
                }
            }
        });
        // The reader must never be pending, and must yield the same frames.
        assert!(read.is_some_and(|(read, end)| end && read == frames));
    }
    frames.len()
}

/// Decodes the input as each message type. Accepted input must re-encode to the same bytes.
pub fn messages(data: &[u8]) -> usize {
    let mut accepted = 0;
    let body = Bytes::copy_from_slice(data);
    if let Ok((target, stream, request)) = rpc::decode_append::<Runtime>(&body) {
        assert_eq!(rpc::encode_append(target, stream, &request).concat(), data);
        accepted += 1;
    }
    if let Ok(result) = rpc::decode_appended::<Runtime>(data) {
        assert_eq!(rpc::encode_appended::<Runtime>(&result), data);
        accepted += 1;
    }
    if let Ok((target, request)) = rpc::decode_vote::<Runtime>(data) {
        assert_eq!(rpc::encode_vote(target, &request), data);
        accepted += 1;
    }
    if let Ok(response) = rpc::decode_voted::<Runtime>(data) {
        assert_eq!(rpc::encode_voted(&response), data);
        accepted += 1;
    }
    if let Ok((target, request)) = rpc::decode_transfer::<Runtime>(data) {
        assert_eq!(rpc::encode_transfer(target, &request), data);
        accepted += 1;
    }
    if let Ok(response) = rpc::decode_transferred::<Runtime>(data) {
        assert_eq!(rpc::encode_transferred::<Runtime>(&response), data);
        accepted += 1;
    }
    if let Ok((target, vote, meta)) = rpc::decode_snapshot(data) {
        assert_eq!(rpc::encode_snapshot(target, &vote, &meta), data);
        accepted += 1;
    }
    if let Ok(answer) = message::decode_answer(data) {
        assert_eq!(message::encode_answer(&answer), data);
        accepted += 1;
    }
    if let Ok(plan) = message::decode_plan(data) {
        assert_eq!(message::encode_plan(&plan), data);
        accepted += 1;
    }
    if let Ok(joiner) = message::decode_join(data) {
        assert_eq!(message::encode_join(&joiner), data);
        accepted += 1;
    }
    if let Ok(joined) = message::decode_joined(data) {
        assert_eq!(message::encode_joined(&joined), data);
        accepted += 1;
    }
    if let Ok((node, disk)) = message::decode_standing(data) {
        assert_eq!(message::encode_standing(node, disk), data);
        accepted += 1;
    }
    // The second input has a correct checksum, so that changed fields reach the later checks.
    let sealed = [data, &crc32c::crc32c(data).to_le_bytes()].concat();
    for file in [data, &sealed] {
        if let Ok(identity) = Identity::decode(file) {
            assert_eq!(identity.encode(), file);
            accepted += 1;
        }
    }
    round_trip(
        &body,
        |b| message::decode_replaced(b),
        message::encode_replaced,
    );
    round_trip(&body, |b| Fetch::decode(b), Fetch::encode);
    round_trip(&body, |b| Report::decode(b), Report::encode);
    round_trip(&body, |b| Status::decode(b), Status::encode);
    round_trip(&body, Offered::decode, Offered::encode);
    accepted
}

/// Checks a message type that has several encodings of one value, for example because its decoder
/// ignores the fields of later releases. An accepted value must survive a round trip.
fn round_trip<T: PartialEq + std::fmt::Debug>(
    body: &Bytes,
    decode: fn(&Bytes) -> Result<T, Malformed>,
    encode: fn(&T) -> Vec<u8>,
) {
    if let Ok(value) = decode(body) {
        assert_eq!(decode(&encode(&value).into()), Ok(value));
    }
}

/// Fixes the checksums of consecutive frames.
fn repair(mut data: &mut [u8]) {
    while data.len() >= HEADER_BYTES {
        let length = u32::from_le_bytes([data[0], data[1], data[2], data[3]]) as usize;
        let Some(end) = HEADER_BYTES
            .checked_add(length)
            .filter(|end| *end <= data.len())
        else {
            return;
        };
        let crc = crc32c::crc32c_append(crc32c::crc32c(&data[..16]), &data[HEADER_BYTES..end]);
        data[16..20].copy_from_slice(&crc.to_le_bytes());
        data = &mut data[end..];
    }
}

/// A stream that yields a fixed number of bytes per read.
struct Pieces<'d>(&'d [u8], usize);

impl tokio::io::AsyncRead for Pieces<'_> {
    fn poll_read(
        mut self: std::pin::Pin<&mut Self>,
        _: &mut std::task::Context<'_>,
        buffer: &mut tokio::io::ReadBuf<'_>,
    ) -> std::task::Poll<std::io::Result<()>> {
        let count = self.1.min(self.0.len()).min(buffer.remaining());
        let (now, later) = self.0.split_at(count);
        buffer.put_slice(now);
        self.0 = later;
        std::task::Poll::Ready(Ok(()))
    }
}
