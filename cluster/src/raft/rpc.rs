//! The encoding of Raft RPCs.
//!
//! A request starts with the target's member id, so that a request for a node's earlier member id
//! is rejected. An entry is its log id and its journal payload. Payloads are never copied: they are
//! shared by reference count when sent, and sliced from the frame when received.
//!
//! ```text
//! append        target u64 | stream u64 | vote | optional log id, before | optional log id, committed | entries u32
//!               | of each: log id, length u32 | the bytes of all
//! appended      0 u8 | optional log id, up to where        or 1 u8 | log id that conflicts        or 2 u8 | higher vote
//! vote          target u64 | vote | transfer u8 | optional log id, last
//! voted         vote | granted u8 | optional log id, last
//! transfer      target u64 | vote of the leader | to u64 | optional log id, last
//! transferred   0 u8     or 1 u8 | vote expected | vote there     or 2 u8 | optional log id expected | optional log id there
//! snapshot      target u64 | vote | optional log id, last | membership with its optional log id
//! wanted        transfer u64 | what the receiver has
//! chunk         transfer u64 | bytes                              answered with nothing
//! end, abort    transfer u64
//! installed     vote
//! ```

use bytes::Bytes;
use leveret_bytes::{Location, MemberId};
use openraft::raft::{
    AppendEntriesRequest, StreamAppendError, StreamAppendResult, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::AsyncRuntime;

use super::codec::{
    Malformed, Reader, decode_body, encode_body, put_log_id, put_optional_log_id,
    put_stored_membership, put_vote, take_log_id, take_optional_log_id, take_stored_membership,
    take_vote,
};
use super::types::{Entry, LogId, SnapshotMeta, Types, Vote};
use crate::raft::types::Term;

/// Kinds of frames on `raft` connections. Never renumber.
pub mod kind {
    /// Entries, as part of a stream.
    pub const APPEND: u8 = 1;
    /// A single append outside a stream, such as a heartbeat.
    pub const APPEND_ONE: u8 = 2;
    /// A vote request.
    pub const VOTE: u8 = 3;
    /// A pre-vote request.
    pub const PRE_VOTE: u8 = 4;
    /// A leadership transfer.
    pub const TRANSFER: u8 = 5;
    /// The status of [`crate::repair::Standing`].
    pub const STATUS: u8 = 6;
    /// A snapshot offer, on a `stream` connection.
    pub const SNAPSHOT: u8 = 16;
    /// A snapshot chunk.
    pub const CHUNK: u8 = 17;
    /// The end of a snapshot.
    pub const END: u8 = 18;
    /// Aborts a snapshot transfer.
    pub const ABORT: u8 = 19;
}

/// Maximum entries per frame. The log reader returns far fewer.
const ENTRIES_MAX: usize = 1 << 16;

/// Encodes an append request as a header followed by the entries' payloads.
///
/// `stream` is the sender's increasing stream id, or zero for a single request.
pub(crate) fn encode_append<R: AsyncRuntime>(
    target: MemberId,
    stream: u64,
    request: &AppendEntriesRequest<Types<R>>,
) -> Vec<Bytes> {
    let mut head = Vec::with_capacity(80 + 20 * request.entries.len());
    let mut parts = Vec::with_capacity(1 + request.entries.len());
    parts.push(Bytes::new());
    head.extend_from_slice(&target.to_le_bytes());
    head.extend_from_slice(&stream.to_le_bytes());
    put_vote(&mut head, &request.vote);
    put_optional_log_id(&mut head, request.prev_log_id.as_ref());
    put_optional_log_id(&mut head, request.leader_commit.as_ref());
    head.extend_from_slice(&(request.entries.len() as u32).to_le_bytes());
    for entry in &request.entries {
        let body = encode_body(&entry.body);
        put_log_id(&mut head, &entry.log_id);
        head.extend_from_slice(&(body.len() as u32).to_le_bytes());
        parts.push(body);
    }
    parts[0] = Bytes::from(head);
    parts
}

/// Decodes an append into its target, stream id and request.
///
/// # Errors
/// The input is malformed.
#[allow(clippy::type_complexity, reason = "a triple")]
pub(crate) fn decode_append<R: AsyncRuntime>(
    body: &Bytes,
) -> Result<(MemberId, u64, AppendEntriesRequest<Types<R>>), Malformed> {
    let what = "append";
    let mut reader = Reader::new(body);
    let target = reader.member(what)?;
    let stream = reader.u64(what)?;
    let vote = take_vote(&mut reader)?;
    let prev_log_id = take_optional_log_id(&mut reader)?;
    let leader_commit = take_optional_log_id(&mut reader)?;
    let count = u32::from_le_bytes(reader.take(what)?) as usize;
    if count > ENTRIES_MAX {
        return Err(Malformed(what));
    }
    let mut heads = Vec::with_capacity(count.min(1024));
    for _ in 0..count {
        let id = take_log_id(&mut reader)?;
        heads.push((id, u32::from_le_bytes(reader.take(what)?) as usize));
    }
    let mut at = body.len() - reader.rest().len();
    let mut entries = Vec::with_capacity(heads.len());
    for (log_id, length) in heads {
        let end = at.checked_add(length).filter(|end| *end <= body.len());
        let end = end.ok_or(Malformed(what))?;
        entries.push(Entry {
            log_id,
            body: decode_body(body.slice(at..end))?,
            location: Location::ZERO,
        });
        at = end;
    }
    if at != body.len() {
        return Err(Malformed(what));
    }
    let request = AppendEntriesRequest {
        vote,
        prev_log_id,
        entries,
        leader_commit,
    };
    Ok((target, stream, request))
}

/// Encodes the result of an append.
pub(crate) fn encode_appended<R: AsyncRuntime>(result: &StreamAppendResult<Types<R>>) -> Vec<u8> {
    let mut out = Vec::with_capacity(25);
    match result {
        Ok(last) => {
            out.push(0);
            put_optional_log_id(&mut out, last.as_ref());
        }
        Err(StreamAppendError::Conflict(at)) => {
            out.push(1);
            put_log_id(&mut out, at);
        }
        Err(StreamAppendError::HigherVote(vote)) => {
            out.push(2);
            put_vote(&mut out, vote);
        }
    }
    out
}

/// Decodes the result of an append.
///
/// # Errors
/// The input is malformed.
pub(crate) fn decode_appended<R: AsyncRuntime>(
    body: &[u8],
) -> Result<StreamAppendResult<Types<R>>, Malformed> {
    let mut reader = Reader::new(body);
    let result = match reader.u8("answer")? {
        0 => Ok(take_optional_log_id(&mut reader)?),
        1 => Err(StreamAppendError::Conflict(take_log_id(&mut reader)?)),
        2 => Err(StreamAppendError::HigherVote(take_vote(&mut reader)?)),
        _ => return Err(Malformed("answer")),
    };
    reader.end("answer")?;
    Ok(result)
}

/// Encodes a vote or pre-vote request.
pub fn encode_vote<R: AsyncRuntime>(target: MemberId, request: &VoteRequest<Types<R>>) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    out.extend_from_slice(&target.to_le_bytes());
    put_vote(&mut out, &request.vote);
    out.push(u8::from(request.leadership_transfer_from.is_some()));
    put_optional_log_id(&mut out, request.last_log_id.as_ref());
    out
}

/// Decodes a vote or pre-vote request and its target.
///
/// The request of a leadership transfer does not name the old leader, so the result has the member
/// id 0 there. That leader had the term before the candidate's, which identifies it.
///
/// # Errors
/// The input is malformed.
pub fn decode_vote<R: AsyncRuntime>(
    body: &[u8],
) -> Result<(MemberId, VoteRequest<Types<R>>), Malformed> {
    let mut reader = Reader::new(body);
    let target = reader.member("vote")?;
    let vote = take_vote(&mut reader)?;
    let is_transfer = take_bool(&mut reader)?;
    let last_log_id = take_optional_log_id(&mut reader)?;
    reader.end("vote")?;
    let mut request = VoteRequest::new(vote, last_log_id);
    let term_before = Term(vote.leader_id.term.0.saturating_sub(1));
    request.leadership_transfer_from =
        is_transfer.then(|| Vote::new_committed(term_before, MemberId(0)));
    Ok((target, request))
}

/// Encodes a vote response.
pub(crate) fn encode_voted<R: AsyncRuntime>(response: &VoteResponse<Types<R>>) -> Vec<u8> {
    let mut out = Vec::with_capacity(48);
    put_vote(&mut out, &response.vote);
    out.push(u8::from(response.vote_granted));
    put_optional_log_id(&mut out, response.last_log_id.as_ref());
    out
}

/// Decodes a vote response.
///
/// # Errors
/// The input is malformed.
pub(crate) fn decode_voted<R: AsyncRuntime>(
    body: &[u8],
) -> Result<VoteResponse<Types<R>>, Malformed> {
    let mut reader = Reader::new(body);
    let vote = take_vote(&mut reader)?;
    let vote_granted = take_bool(&mut reader)?;
    let last_log_id = take_optional_log_id(&mut reader)?;
    reader.end("answer")?;
    Ok(VoteResponse {
        vote,
        vote_granted,
        last_log_id,
    })
}

/// Encodes a leadership transfer request.
pub(crate) fn encode_transfer<R: AsyncRuntime>(
    target: MemberId,
    request: &TransferLeaderRequest<Types<R>>,
) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    out.extend_from_slice(&target.to_le_bytes());
    put_vote(&mut out, request.from_leader());
    out.extend_from_slice(&request.to_node_id().to_le_bytes());
    put_optional_log_id(&mut out, request.last_log_id());
    out
}

/// Decodes a leadership transfer request and its target.
///
/// # Errors
/// The input is malformed.
pub(crate) fn decode_transfer<R: AsyncRuntime>(
    body: &[u8],
) -> Result<(MemberId, TransferLeaderRequest<Types<R>>), Malformed> {
    let mut reader = Reader::new(body);
    let target = reader.member("transfer")?;
    let from = take_vote(&mut reader)?;
    let to = reader.member("transfer")?;
    let last = take_optional_log_id(&mut reader)?;
    reader.end("transfer")?;
    Ok((target, TransferLeaderRequest::new(from, to, last)))
}

/// Encodes a leadership transfer response.
pub(crate) fn encode_transferred<R: AsyncRuntime>(
    response: &TransferLeaderResponse<Types<R>>,
) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    match response {
        Ok(()) => out.push(0),
        Err(TransferLeaderError::VoteChanged { expected, actual }) => {
            out.push(1);
            put_vote(&mut out, expected);
            put_vote(&mut out, actual);
        }
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            out.push(2);
            put_optional_log_id(&mut out, expected.as_ref());
            put_optional_log_id(&mut out, actual.as_ref());
        }
    }
    out
}

/// Decodes a leadership transfer response.
///
/// # Errors
/// The input is malformed.
pub(crate) fn decode_transferred<R: AsyncRuntime>(
    body: &[u8],
) -> Result<TransferLeaderResponse<Types<R>>, Malformed> {
    let mut reader = Reader::new(body);
    let response = match reader.u8("answer")? {
        0 => Ok(()),
        1 => Err(TransferLeaderError::VoteChanged {
            expected: take_vote(&mut reader)?,
            actual: take_vote(&mut reader)?,
        }),
        2 => Err(TransferLeaderError::LogNotFlushed {
            expected: take_optional_log_id(&mut reader)?,
            actual: take_optional_log_id(&mut reader)?,
        }),
        _ => return Err(Malformed("answer")),
    };
    reader.end("answer")?;
    Ok(response)
}

/// Encodes a snapshot offer.
pub(crate) fn encode_snapshot(target: MemberId, vote: &Vote, meta: &SnapshotMeta) -> Vec<u8> {
    let mut out = target.to_le_bytes().to_vec();
    put_vote(&mut out, vote);
    put_optional_log_id(&mut out, meta.last_log_id.as_ref());
    put_stored_membership(&mut out, &meta.last_membership);
    out
}

/// Decodes a snapshot offer into its target, the sender's vote and the snapshot's metadata.
///
/// # Errors
/// The input is malformed.
pub(crate) fn decode_snapshot(body: &[u8]) -> Result<(MemberId, Vote, SnapshotMeta), Malformed> {
    let mut reader = Reader::new(body);
    let target = reader.member("snapshot")?;
    let vote = take_vote(&mut reader)?;
    let last_log_id: Option<LogId> = take_optional_log_id(&mut reader)?;
    let last_membership = take_stored_membership(&mut reader)?;
    reader.end("snapshot")?;
    let meta = SnapshotMeta {
        last_log_id,
        last_membership,
    };
    Ok((target, vote, meta))
}

/// Prefixes a chunk, or the receiver's inventory, with its transfer id, without copying it.
pub(crate) fn encode_part(transfer: u64, bytes: Bytes) -> Vec<Bytes> {
    vec![Bytes::copy_from_slice(&transfer.to_le_bytes()), bytes]
}

/// Splits a body into its transfer id and the remaining bytes.
///
/// # Errors
/// The input is too short.
pub(crate) fn decode_part(body: &Bytes) -> Result<(u64, Bytes), Malformed> {
    let transfer = Reader::new(body).u64("chunk")?;
    Ok((transfer, body.slice(8..)))
}

fn take_bool(reader: &mut Reader<'_>) -> Result<bool, Malformed> {
    match reader.u8("answer")? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Malformed("answer")),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::types::{Body, Membership, Payload, StoredMembership, TokioTypes, log_id};
    use super::*;
    use crate::raft::types::Term;

    type Runtime = crate::raft::runtime::NodeRuntime;

    fn joined(parts: Vec<Bytes>) -> Bytes {
        parts.iter().flat_map(|part| part.iter().copied()).collect()
    }

    fn request() -> AppendEntriesRequest<TokioTypes> {
        let membership = Membership::new_with_defaults(
            vec![BTreeSet::from([MemberId(1), MemberId(2)])],
            [MemberId(3)],
        );
        let bodies = [
            Body::Blank,
            Body::Normal(Payload::copied(&[7; 5000])),
            Body::Membership(membership),
        ];
        let entries = bodies.into_iter().enumerate().map(|(at, body)| Entry {
            log_id: log_id(Term(3), 10 + at as u64),
            body,
            location: Location::ZERO,
        });
        AppendEntriesRequest {
            vote: Vote::new_committed(Term(3), MemberId(1)),
            prev_log_id: Some(log_id(Term(2), 9)),
            entries: entries.collect(),
            leader_commit: None,
        }
    }

    #[test]
    fn appends_round_trip_without_copying() {
        let request = request();
        let parts = encode_append(MemberId(5), 6, &request);
        let Body::Normal(payload) = &request.entries[1].body else {
            unreachable!("the second one is data");
        };
        assert_eq!(parts[2].as_ptr(), payload.encoded().as_ptr());
        let body = joined(parts);
        let (target, stream, got) = decode_append::<Runtime>(&body).expect("a request");
        assert_eq!((target, stream), (MemberId(5), 6));
        assert_eq!(got.vote, request.vote);
        assert_eq!(got.prev_log_id, request.prev_log_id);
        assert_eq!(got.leader_commit, request.leader_commit);
        assert!(got.entries == request.entries);
        let Body::Normal(payload) = &got.entries[1].body else {
            unreachable!("the second one is data");
        };
        assert!(body.as_ptr_range().contains(&payload.encoded().as_ptr()));
        for cut in 0..body.len() {
            assert!(decode_append::<Runtime>(&body.slice(..cut)).is_err());
        }
        let longer = joined(vec![body, Bytes::from_static(&[0])]);
        assert!(decode_append::<Runtime>(&longer).is_err());
    }

    #[test]
    fn votes_transfers_and_replies_round_trip() {
        let vote = Vote::new(Term(4), MemberId(2));
        let results: [StreamAppendResult<TokioTypes>; 4] = [
            Ok(None),
            Ok(Some(log_id(Term(1), 2))),
            Err(StreamAppendError::Conflict(log_id(Term(3), 4))),
            Err(StreamAppendError::HigherVote(vote)),
        ];
        for result in results {
            let bytes = encode_appended::<Runtime>(&result);
            assert_eq!(decode_appended::<Runtime>(&bytes), Ok(result));
            assert!(decode_appended::<Runtime>(&bytes[..bytes.len() - 1]).is_err());
        }
        let mut asked = VoteRequest::<TokioTypes>::new(vote, Some(log_id(Term(1), 2)));
        asked.leadership_transfer_from = Some(Vote::new_committed(Term(3), MemberId(0)));
        let bytes = encode_vote::<Runtime>(MemberId(9), &asked);
        assert_eq!(decode_vote::<Runtime>(&bytes), Ok((MemberId(9), asked)));
        let voted = VoteResponse::<TokioTypes>::new(vote, None, true);
        assert_eq!(
            decode_voted::<Runtime>(&encode_voted::<Runtime>(&voted)),
            Ok(voted)
        );
        let lead = TransferLeaderRequest::<TokioTypes>::new(vote, MemberId(7), None);
        let bytes = encode_transfer::<Runtime>(MemberId(9), &lead);
        assert_eq!(decode_transfer::<Runtime>(&bytes), Ok((MemberId(9), lead)));
        let responses: [TransferLeaderResponse<TokioTypes>; 3] = [
            Ok(()),
            Err(TransferLeaderError::VoteChanged {
                expected: vote,
                actual: Vote::new_committed(Term(5), MemberId(1)),
            }),
            Err(TransferLeaderError::LogNotFlushed {
                expected: Some(log_id(Term(1), 2)),
                actual: None,
            }),
        ];
        for response in responses {
            let bytes = encode_transferred::<Runtime>(&response);
            assert_eq!(decode_transferred::<Runtime>(&bytes), Ok(response));
        }
    }

    #[test]
    fn snapshot_messages_round_trip() {
        let vote = Vote::new_committed(Term(4), MemberId(2));
        let membership =
            Membership::new_with_defaults(vec![BTreeSet::from([MemberId(1), MemberId(2)])], []);
        let meta = SnapshotMeta {
            last_log_id: Some(log_id(Term(3), 8)),
            last_membership: StoredMembership::new(Some(log_id(Term(1), 1)), membership),
        };
        let bytes = encode_snapshot(MemberId(3), &vote, &meta);
        assert_eq!(decode_snapshot(&bytes), Ok((MemberId(3), vote, meta)));
        let have = Bytes::from_static(b"something");
        let bytes = joined(encode_part(4, have.clone()));
        assert_eq!(decode_part(&bytes), Ok((4, have)));
        assert!(decode_part(&bytes.slice(..7)).is_err());
    }
}
