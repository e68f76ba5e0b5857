//! The requests with which members repair each other.
//!
//! ```text
//! mark       0 u8, or 1 u8 | disk id u64 | boot number u64 | durable location u64
//! report     group u64 | generation u64 | vote | optional log id | membership
//! status     mark of the receiver | own mark | wants reports u8 | count u16 | reports |
//!            optional: position (see `lineage`)
//! entries    1 u8 | group u64 | generation u64 | log id of the anchor | lowest index u64 |
//!            any number of: node id u64, the last mark that the sender has of that node
//!   answer   whole u8 | leads u8 | generation u64 | first index u64 | optional last log id |
//!            count u16 | of each, descending: log id, length u64, payload (length 0: none) |
//!            optional: member id u64, membership; empty if the sender is not in the group
//! messages   2 u8 | group u64 | queue u64 | first number u64 | end u64 |
//!            any number of: the log id of a committed entry
//! log        3 u8 | group u64; answered with a report
//! ```
//!
//! A status is answered with a status. `leveret-replication` defines the answer with messages.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::{BufMut, Bytes};
use leveret_bytes::{GroupId, Location, MemberId, NodeId, QueueId};

use super::lineage::{AppliedMembers, Position};
use crate::ids::{Boot, DiskId};
use crate::raft::codec::{self, Malformed, Reader};
use crate::raft::types::{LogId, Membership, Vote};

const WHAT: &str = "repair message";
const ENTRIES: u8 = 1;
const MESSAGES: u8 = 2;
const REPORT: u8 = 3;
/// The length of an encoded [`Fetch::Entries`].
const ENTRIES_BYTES: usize = 41;
/// The length of an encoded [`Fetch::Messages`].
const MESSAGES_BYTES: usize = 33;
/// Limit on the committed ids of one request. One for each term suffices.
const COMMITTED_MAX: usize = 1024;

fn take_u32(reader: &mut Reader<'_>) -> Result<u32, Malformed> {
    u32::try_from(reader.u64(WHAT)?).map_err(|_| Malformed(WHAT))
}

/// A statement that a node's journal was durable up to a location during one of its boots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mark {
    pub(super) disk: DiskId,
    pub(super) boot: Boot,
    pub(super) durable: Location,
}

pub(super) fn put_mark(out: &mut Vec<u8>, mark: Option<&Mark>) {
    out.push(u8::from(mark.is_some()));
    if let Some(mark) = mark {
        out.put_u64_le(mark.disk.0);
        out.put_u64_le(mark.boot.0);
        out.put_u64_le(mark.durable.0);
    }
}

pub(super) fn take_mark(reader: &mut Reader<'_>) -> Result<Option<Mark>, Malformed> {
    if reader.u8(WHAT)? == 0 {
        return Ok(None);
    }
    Ok(Some(Mark {
        disk: DiskId(reader.u64(WHAT)?),
        boot: Boot(reader.u64(WHAT)?),
        durable: Location(reader.u64(WHAT)?),
    }))
}

/// A member's vote and log in one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    pub(super) group: GroupId,
    pub(super) generation: u32,
    pub(super) vote: Vote,
    pub(super) last: Option<LogId>,
    pub(super) membership: Membership,
}

impl Report {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.group.0.into());
        out.put_u64_le(self.generation.into());
        codec::put_vote(out, &self.vote);
        codec::put_optional_log_id(out, self.last.as_ref());
        codec::put_membership(out, &self.membership);
    }

    fn take(reader: &mut Reader<'_>) -> Result<Report, Malformed> {
        Ok(Report {
            group: GroupId(take_u32(reader)?),
            generation: take_u32(reader)?,
            vote: codec::take_vote(reader)?,
            last: codec::take_optional_log_id(reader)?,
            membership: codec::take_membership(reader)?,
        })
    }

    /// The answer to [`Fetch::Report`].
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.put(&mut out);
        out
    }

    /// Decodes an answer to [`Fetch::Report`].
    ///
    /// # Errors
    /// The bytes are not a report.
    pub fn decode(bytes: &[u8]) -> Result<Report, Malformed> {
        Report::take(&mut Reader::new(bytes))
    }

    /// The log's last entry and latest members, if the log is of this `generation`.
    pub fn into_log_end(self, generation: u32) -> Option<(Option<LogId>, Membership)> {
        (self.generation == generation).then_some((self.last, self.membership))
    }
}

/// The status that two members exchange when they connect, and then about once a second.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Status {
    /// The last mark that the sender has of the receiver.
    pub(super) witnessed: Option<Mark>,
    /// The sender's current mark.
    pub(super) own: Option<Mark>,
    pub(super) wants_reports: bool,
    pub(super) reports: Vec<Report>,
    pub(super) position: Option<Position>,
}

impl Status {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_mark(&mut out, self.witnessed.as_ref());
        put_mark(&mut out, self.own.as_ref());
        out.push(u8::from(self.wants_reports));
        out.put_u16_le(self.reports.len() as u16);
        for report in &self.reports {
            report.put(&mut out);
        }
        if let Some(position) = &self.position {
            out.put_u64_le(position.logged);
            position.applied.put(&mut out);
        }
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Status, Malformed> {
        let reader = &mut Reader::new(bytes);
        let mut status = Status {
            witnessed: take_mark(reader)?,
            own: take_mark(reader)?,
            wants_reports: reader.u8(WHAT)? != 0,
            reports: Vec::new(),
            position: None,
        };
        for _ in 0..reader.u16(WHAT)? {
            status.reports.push(Report::take(reader)?);
        }
        if let Ok(logged) = reader.u64(WHAT) {
            let applied = AppliedMembers::take(reader)?;
            status.position = Some(Position { logged, applied });
        }
        Ok(status)
    }
}

/// A request for the log entry `anchor` and its predecessors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WantedEntries {
    /// The group.
    pub group: GroupId,
    /// The generation of the group that the entries belong to.
    pub generation: u32,
    /// The last entry that is wanted.
    pub anchor: LogId,
    /// The lowest index that is wanted.
    pub first: u64,
}

/// A request for data that the sender cannot read or does not have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fetch {
    /// Entries of a Raft log.
    Entries(WantedEntries),
    /// Live messages.
    Messages {
        /// The group.
        group: GroupId,
        /// The id of the queue.
        queue: QueueId,
        /// The sequence numbers of the messages.
        seqs: Range<u64>,
    },
    /// The [`Report`] of the receiver's member of a placed group.
    Report {
        /// The group.
        group: GroupId,
    },
}

impl Fetch {
    /// The bytes of the request.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Fetch::Entries(wanted) => {
                out.push(ENTRIES);
                out.put_u64_le(wanted.group.0.into());
                out.put_u64_le(wanted.generation.into());
                codec::put_log_id(&mut out, &wanted.anchor);
                out.put_u64_le(wanted.first);
            }
            Fetch::Messages { group, queue, seqs } => {
                out.push(MESSAGES);
                for number in [u64::from(group.0), queue.0, seqs.start, seqs.end] {
                    out.put_u64_le(number);
                }
            }
            Fetch::Report { group } => {
                out.push(REPORT);
                out.put_u64_le(group.0.into());
            }
        }
        out
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// The bytes are not a request.
    pub fn decode(bytes: &[u8]) -> Result<Fetch, Malformed> {
        let reader = &mut Reader::new(bytes);
        match reader.u8(WHAT)? {
            ENTRIES => Ok(Fetch::Entries(WantedEntries {
                group: GroupId(take_u32(reader)?),
                generation: take_u32(reader)?,
                anchor: codec::take_log_id(reader)?,
                first: reader.u64(WHAT)?,
            })),
            MESSAGES => Ok(Fetch::Messages {
                group: GroupId(take_u32(reader)?),
                queue: QueueId(reader.u64(WHAT)?),
                seqs: reader.u64(WHAT)?..reader.u64(WHAT)?,
            }),
            REPORT => Ok(Fetch::Report {
                group: GroupId(take_u32(reader)?),
            }),
            _ => Err(Malformed(WHAT)),
        }
    }
}

/// Appends the marks that a node remembers of its peers to an encoded [`Fetch::Entries`].
pub(super) fn put_marks(request: &mut Vec<u8>, marks: &BTreeMap<NodeId, Mark>) {
    for (node, mark) in marks {
        request.put_u64_le(node.0);
        put_mark(request, Some(mark));
    }
}

/// The mark of `node` that [`put_marks`] has appended to a request.
pub(super) fn mark_in(request: &[u8], node: NodeId) -> Option<Mark> {
    let reader = &mut Reader::new(request.get(ENTRIES_BYTES..)?);
    let mut marks = std::iter::from_fn(|| reader.u64(WHAT).ok().zip(take_mark(reader).ok()?));
    marks.find_map(|(of, mark)| (NodeId(of) == node).then_some(mark))
}

/// Appends the ids of entries that are known to be committed to an encoded [`Fetch::Messages`].
pub fn put_committed(request: &mut Vec<u8>, ids: impl IntoIterator<Item = LogId>) {
    for id in ids.into_iter().take(COMMITTED_MAX) {
        codec::put_log_id(request, &id);
    }
}

/// The ids that [`put_committed`] has appended to a request.
pub fn take_committed(request: &[u8]) -> Vec<LogId> {
    let reader = &mut Reader::new(request.get(MESSAGES_BYTES..).unwrap_or_default());
    let ids = std::iter::from_fn(|| codec::take_log_id(reader).ok());
    ids.take(COMMITTED_MAX).collect()
}

/// The answer to [`WantedEntries`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Offered {
    /// The sender has its checkpoint, and its log has no gap.
    pub(super) is_whole: bool,
    /// The sender leads the group, and a majority follows it.
    pub(super) leads: bool,
    pub(super) generation: u32,
    /// The sender has purged the entries below this index, or will when its repair ends.
    pub(super) first: u64,
    pub(super) last: Option<LogId>,
    /// The anchor and its predecessors in descending order, each with its payload if the sender
    /// can read it.
    pub(super) entries: Vec<(LogId, Option<Bytes>)>,
    /// The sender's member id, and the last membership of its log. Only a running member
    /// sends them.
    pub(super) members: Option<(MemberId, Membership)>,
}

impl Offered {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![u8::from(self.is_whole), u8::from(self.leads)];
        out.put_u64_le(self.generation.into());
        out.put_u64_le(self.first);
        codec::put_optional_log_id(&mut out, self.last.as_ref());
        out.put_u16_le(self.entries.len() as u16);
        for (id, payload) in &self.entries {
            let payload = payload.as_deref().unwrap_or_default();
            codec::put_log_id(&mut out, id);
            out.put_u64_le(payload.len() as u64);
            out.extend_from_slice(payload);
        }
        if let Some((member, membership)) = &self.members {
            out.put_u64_le(member.0);
            codec::put_membership(&mut out, membership);
        }
        out
    }

    pub(crate) fn decode(bytes: &Bytes) -> Result<Offered, Malformed> {
        let reader = &mut Reader::new(bytes);
        let mut offered = Offered {
            is_whole: reader.u8(WHAT)? != 0,
            leads: reader.u8(WHAT)? != 0,
            generation: take_u32(reader)?,
            first: reader.u64(WHAT)?,
            last: codec::take_optional_log_id(reader)?,
            ..Offered::default()
        };
        for _ in 0..reader.u16(WHAT)? {
            let id = codec::take_log_id(reader)?;
            let follows = |(later, _): &(LogId, _)| {
                id < *later && id.index.checked_add(1) == Some(later.index)
            };
            if !offered.entries.last().is_none_or(follows) {
                return Err(Malformed(WHAT));
            }
            let len = take_u32(reader)? as usize;
            let payload = Some(reader.bytes(len, WHAT)?).filter(|payload| !payload.is_empty());
            let payload = payload.map(|payload| bytes.slice_ref(payload));
            if let Some(payload) = &payload {
                codec::decode_body(payload.clone())?;
            }
            offered.entries.push((id, payload));
        }
        if let Ok(member) = reader.member(WHAT) {
            offered.members = Some((member, codec::take_membership(reader)?));
        }
        Ok(offered)
    }
}
