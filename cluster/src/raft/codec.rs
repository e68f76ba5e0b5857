//! The encoding of votes, memberships and entries in the journal, in checkpoints and on the wire.
//!
//! Integers are little-endian and every count is bounded. The encoding is canonical:
//! `decode(encode(x)) == x` and `encode(decode(b)) == b`. Decoding any input yields a value or
//! [`Malformed`], and never panics.
//!
//! ```text
//! vote        committed u8 (0, 1) | zero, 7 | term u64 | member u64                       24 bytes
//! log id      term u64 | index u64                                                        16 bytes
//! optional    0 u8, or 1 u8 | log id
//! membership  configs u8 | of each: voters u16, member u64 each, ascending | members u16 | member u64 each, ascending
//! stored      optional log id | membership
//! body        1 u8 | the state machine's bytes, or 2 u8, or 3 u8 | membership
//! ```
//!
//! A group's records in the journal; index and term are the record header's:
//!
//! | kind | index, term | payload |
//! |---|---|---|
//! | Entry | the entry's | body |
//! | Vote | 0, the vote's term | vote |
//! | Truncate | of the last entry kept | empty; or 1 u8, with index and term 0, to keep none |
//! | Purge | of the last entry removed | empty |
//! | Commit | of a committed entry; a hint | empty |
//! | GroupCreated | 0, 0 | member u64: the owner of the log from here on |
//! | GroupDropped | 0, 0 | empty: voids the group's earlier records |

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use leveret_bytes::{ByteReader, MemberId};

use super::types::{
    Body, LeaderId, LogId, Membership, Payload, StoredMembership, Vote, body_kind, log_id,
};
use crate::raft::types::Term;

/// The encoded size of a vote.
pub(crate) const VOTE_BYTES: usize = 24;
/// Maximum configurations in a membership. Joint consensus uses two.
pub(crate) const CONFIGS_MAX: usize = 8;
/// Maximum members of a group.
pub const MEMBERS_MAX: usize = 256;

/// A decoding error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed {0}")]
pub struct Malformed(pub &'static str);

/// A [`ByteReader`] whose errors name the field.
#[derive(Clone, Debug)]
pub struct Reader<'a>(ByteReader<'a>);

impl<'a> Reader<'a> {
    /// Reads `bytes` from their start.
    pub fn new(bytes: &'a [u8]) -> Self {
        Reader(ByteReader::new(bytes))
    }

    /// The next `N` bytes.
    ///
    /// # Errors
    /// The input is too short. The error names `what`.
    pub fn take<const N: usize>(&mut self, what: &'static str) -> Result<[u8; N], Malformed> {
        self.0.array().map_err(|_| Malformed(what))
    }

    /// The next byte.
    ///
    /// # Errors
    /// The input is too short.
    pub fn u8(&mut self, what: &'static str) -> Result<u8, Malformed> {
        self.take::<1>(what).map(|[byte]| byte)
    }

    /// The next two bytes.
    ///
    /// # Errors
    /// The input is too short.
    pub fn u16(&mut self, what: &'static str) -> Result<u16, Malformed> {
        self.take(what).map(u16::from_le_bytes)
    }

    /// The next eight bytes.
    ///
    /// # Errors
    /// The input is too short.
    pub fn u64(&mut self, what: &'static str) -> Result<u64, Malformed> {
        self.take(what).map(u64::from_le_bytes)
    }

    /// Reads a member's id.
    pub fn member(&mut self, what: &'static str) -> Result<MemberId, Malformed> {
        self.u64(what).map(MemberId)
    }

    /// The next `count` bytes.
    ///
    /// # Errors
    /// The input is too short.
    pub fn bytes(&mut self, count: usize, what: &'static str) -> Result<&'a [u8], Malformed> {
        self.0.bytes(count).map_err(|_| Malformed(what))
    }

    /// The unread bytes.
    pub fn rest(self) -> &'a [u8] {
        self.0.rest()
    }

    /// Checks that all input was consumed.
    ///
    /// # Errors
    /// There are trailing bytes.
    pub fn end(self, what: &'static str) -> Result<(), Malformed> {
        if self.0.is_empty() {
            Ok(())
        } else {
            Err(Malformed(what))
        }
    }
}

/// Appends a vote to `out`.
pub(crate) fn put_vote(out: &mut Vec<u8>, vote: &Vote) {
    out.extend_from_slice(&[u8::from(vote.committed), 0, 0, 0, 0, 0, 0, 0]);
    out.extend_from_slice(&vote.leader_id.term.to_le_bytes());
    out.extend_from_slice(&vote.leader_id.voted_for.to_le_bytes());
}

/// Decodes a vote.
///
/// # Errors
/// The input is malformed.
pub(crate) fn take_vote(reader: &mut Reader<'_>) -> Result<Vote, Malformed> {
    let committed = match reader.u64("vote")? {
        0 => false,
        1 => true,
        _ => return Err(Malformed("vote")),
    };
    let term = reader.u64("vote")?;
    let voted_for = reader.member("vote")?;
    let leader_id = LeaderId {
        term: Term(term),
        voted_for,
    };
    Ok(Vote {
        leader_id,
        committed,
    })
}

/// Appends a log id to `out`.
pub(crate) fn put_log_id(out: &mut Vec<u8>, id: &LogId) {
    out.extend_from_slice(&id.leader_id.term.to_le_bytes());
    out.extend_from_slice(&id.index.to_le_bytes());
}

/// Decodes a log id.
///
/// # Errors
/// The input is too short.
pub(crate) fn take_log_id(reader: &mut Reader<'_>) -> Result<LogId, Malformed> {
    Ok(log_id(Term(reader.u64("log id")?), reader.u64("log id")?))
}

/// Appends an optional log id to `out`.
pub(crate) fn put_optional_log_id(out: &mut Vec<u8>, id: Option<&LogId>) {
    out.push(u8::from(id.is_some()));
    if let Some(id) = id {
        put_log_id(out, id);
    }
}

/// Decodes an optional log id.
///
/// # Errors
/// The input is malformed.
pub(crate) fn take_optional_log_id(reader: &mut Reader<'_>) -> Result<Option<LogId>, Malformed> {
    match reader.u8("log id")? {
        0 => Ok(None),
        1 => take_log_id(reader).map(Some),
        _ => Err(Malformed("log id")),
    }
}

/// Appends a membership to `out`. The caller must keep it within [`CONFIGS_MAX`] and
/// [`MEMBERS_MAX`], or it cannot be decoded.
pub(crate) fn put_membership(out: &mut Vec<u8>, membership: &Membership) {
    let configs = membership.get_joint_config();
    out.push(configs.len() as u8);
    for config in configs {
        put_members(out, config.iter());
    }
    let members: Vec<&MemberId> = membership.nodes().map(|(id, ())| id).collect();
    put_members(out, members.into_iter());
}

fn put_members<'a>(out: &mut Vec<u8>, members: impl ExactSizeIterator<Item = &'a MemberId>) {
    out.extend_from_slice(&(members.len() as u16).to_le_bytes());
    for member in members {
        out.extend_from_slice(&member.to_le_bytes());
    }
}

/// Decodes a membership.
///
/// # Errors
/// The membership is malformed or exceeds a limit.
pub(crate) fn take_membership(reader: &mut Reader<'_>) -> Result<Membership, Malformed> {
    let what = "membership";
    let count = usize::from(reader.u8(what)?);
    if count > CONFIGS_MAX {
        return Err(Malformed(what));
    }
    let mut configs = Vec::with_capacity(count);
    for _ in 0..count {
        configs.push(take_members(reader)?);
    }
    let members: BTreeMap<MemberId, ()> = take_members(reader)?
        .into_iter()
        .map(|id| (id, ()))
        .collect();
    if configs.is_empty() && members.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(configs, members).map_err(|_| Malformed(what))
}

fn take_members(reader: &mut Reader<'_>) -> Result<BTreeSet<MemberId>, Malformed> {
    let what = "membership";
    let count = usize::from(reader.u16(what)?);
    if count > MEMBERS_MAX {
        return Err(Malformed(what));
    }
    let mut members = BTreeSet::new();
    for _ in 0..count {
        let member = reader.member(what)?;
        if members.last().is_some_and(|last| *last >= member) {
            return Err(Malformed(what));
        }
        members.insert(member);
    }
    Ok(members)
}

/// Appends a membership and its log id to `out`.
pub(crate) fn put_stored_membership(out: &mut Vec<u8>, stored: &StoredMembership) {
    put_optional_log_id(out, stored.log_id().as_ref());
    put_membership(out, stored.membership());
}

/// Decodes a membership and its log id.
///
/// # Errors
/// The input is malformed.
pub(crate) fn take_stored_membership(
    reader: &mut Reader<'_>,
) -> Result<StoredMembership, Malformed> {
    let id = take_optional_log_id(reader)?;
    Ok(StoredMembership::new(id, take_membership(reader)?))
}

/// Encodes an entry's body. A data payload is shared by reference count, not copied.
pub(crate) fn encode_body(body: &Body) -> Bytes {
    match body {
        Body::Normal(payload) => payload.encoded().clone(),
        Body::Blank => Bytes::from_static(&[body_kind::BLANK]),
        Body::Membership(membership) => {
            let mut out = vec![body_kind::MEMBERSHIP];
            put_membership(&mut out, membership);
            Bytes::from(out)
        }
    }
}

/// Decodes an entry's body. A data payload is shared by reference count, not copied.
///
/// # Errors
/// The input is malformed.
pub(crate) fn decode_body(bytes: Bytes) -> Result<Body, Malformed> {
    let mut reader = Reader::new(&bytes);
    match reader.u8("entry")? {
        body_kind::NORMAL => Payload::new(bytes)
            .map(Body::Normal)
            .ok_or(Malformed("entry")),
        body_kind::BLANK => reader.end("entry").map(|()| Body::Blank),
        body_kind::MEMBERSHIP => {
            let membership = take_membership(&mut reader)?;
            reader.end("entry")?;
            Ok(Body::Membership(membership))
        }
        _ => Err(Malformed("entry")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::Term;

    fn membership() -> Membership {
        let configs = [[1, 2, 3], [2, 3, 4 << 16]].map(|ids| ids.map(MemberId).into());
        Membership::new_with_defaults(configs.into(), [MemberId(9)])
    }

    #[test]
    fn values_round_trip() {
        let vote = Vote::new_committed(Term(7), MemberId(3));
        let stored = StoredMembership::new(Some(log_id(Term(2), 5)), membership());
        let mut out = Vec::new();
        put_vote(&mut out, &vote);
        assert_eq!(out.len(), VOTE_BYTES);
        put_stored_membership(&mut out, &stored);
        put_optional_log_id(&mut out, None);
        let mut reader = Reader::new(&out);
        assert_eq!(take_vote(&mut reader), Ok(vote));
        assert_eq!(take_stored_membership(&mut reader), Ok(stored));
        assert_eq!(take_optional_log_id(&mut reader), Ok(None));
        reader.end("").expect("all of it was read");
    }

    #[test]
    fn bodies_round_trip() {
        for body in [
            Body::Blank,
            Body::Membership(membership()),
            Body::Membership(Membership::default()),
            Body::Normal(Payload::copied(b"abc")),
        ] {
            let bytes = encode_body(&body);
            assert_eq!(decode_body(bytes.clone()), Ok(body));
            for cut in 0..bytes.len() {
                let cut = bytes.slice(..cut);
                assert!(cut.first() == Some(&1) || decode_body(cut).is_err());
            }
        }
    }

    #[test]
    fn layout_is_stable() {
        let mut out = Vec::new();
        put_vote(&mut out, &Vote::new(Term(0x0102), MemberId(0x0304)));
        assert_eq!(
            out,
            [
                &[0; 8][..],
                &[2, 1, 0, 0, 0, 0, 0, 0],
                &[4, 3, 0, 0, 0, 0, 0, 0]
            ]
            .concat()
        );
        let membership =
            Membership::new_with_defaults(vec![BTreeSet::from([MemberId(5)])], [MemberId(6)]);
        let bytes = encode_body(&Body::Membership(membership));
        let expected: &[&[u8]] = &[
            &[3, 1, 1, 0, 5],
            &[0; 7],
            &[2, 0, 5],
            &[0; 7],
            &[6],
            &[0; 7],
        ];
        assert_eq!(bytes, expected.concat());
    }

    #[test]
    fn bounds_hold() {
        let mut many = vec![body_kind::MEMBERSHIP, 200];
        many.extend_from_slice(&[0; 2000]);
        assert!(decode_body(many.into()).is_err());
        let unordered = [&[3, 0, 2, 0, 5][..], &[0; 7], &[5], &[0; 7]].concat();
        assert!(decode_body(unordered.into()).is_err());
        assert!(decode_body(Bytes::from_static(&[2, 0])).is_err());
        assert!(decode_body(Bytes::from_static(&[9])).is_err());
        assert!(take_vote(&mut Reader::new(&[2; 24])).is_err());
    }
}
