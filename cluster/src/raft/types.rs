//! openraft's type configuration.
//!
//! [`Types`] is generic over the async runtime, so that the same code runs on tokio
//! ([`TokioTypes`]) and on the runtime of a test. Everything else is fixed:
//!
//! - A [`MemberId`] packs the node id and log epoch into one integer, and is never reused.
//! - As in standard Raft, a term has one leader. A log id is thus (term, index), as in a journal
//!   record.
//! - A [`Payload`] is reference-counted and encoded once, for the journal, memory and the wire.
//! - An [`Entry`] read from the log carries its [`Location`] in this node's journal.
//! - An entry's result is `()`, because the state machine reports outcomes itself. A [`Responder`]
//!   reports only whether a proposal was applied.
//!
//! [`Responder`]: openraft::raft::responder::Responder

use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use leveret_bytes::{GroupId, Location, MemberId, NodeId};
use openraft::type_config::AsyncRuntime;
use openraft::vote::RaftTerm;
use openraft::{EntryPayload, LogId as RaftLogId, RaftTypeConfig};

leveret_bytes::ids! {
    /// A Raft term. It is defined here because openraft needs a trait on it.
    Term(u64);
    /// A term that also rises when its group is recreated: see [`lasting_term`]. Sessions and the
    /// messages to and from a leader name terms in this form.
    LastingTerm(u64);
}

/// openraft's test suite numbers its terms.
impl From<u64> for Term {
    fn from(number: u64) -> Term {
        Term(number)
    }
}

impl RaftTerm for Term {
    fn next(&self) -> Term {
        Term(self.0.next())
    }

    fn as_u64(&self) -> Option<u64> {
        Some(self.0)
    }
}

/// A leader or candidate, and its term. A term has at most one leader.
pub type LeaderId = openraft::impls::leader_id_std::LeaderId<Term, MemberId>;

/// The leader of an entry: only its term.
pub type CommittedLeaderId = openraft::vote::leader_id_std::CommittedLeaderId<Term>;

/// A vote, which is committed once a majority has granted it.
pub type Vote = openraft::impls::Vote<LeaderId>;

/// Term and index of an entry.
pub type LogId = RaftLogId<CommittedLeaderId>;

/// A group's voters and learners.
pub type Membership = openraft::Membership<MemberId, ()>;

/// A membership and its log id.
pub type StoredMembership = openraft::StoredMembership<CommittedLeaderId, Membership>;

/// An entry's content: data, nothing, or a membership.
pub type Body = EntryPayload<Payload, Membership>;

/// A snapshot's last log id and membership.
pub type SnapshotMeta = openraft::SnapshotMeta<CommittedLeaderId, Membership>;

/// A snapshot as openraft passes it between the state machine and the network.
pub(crate) type Snapshot =
    openraft::Snapshot<CommittedLeaderId, Membership, super::snapshot::SnapshotHandle>;

/// The types of a group on the runtime `R`.
pub struct Types<R>(PhantomData<fn() -> R>);

/// The types of a group on tokio.
pub type TokioTypes = Types<crate::raft::runtime::NodeRuntime>;

/// The largest generation. It shares an integer with the term; see [`lasting_term`].
pub const GENERATION_MAX: u32 = (1 << 23) - 1;

/// The number of low bits that hold the Raft term in a `lasting_term`.
const TERM_BITS: u32 = 40;

/// The sort key of candidates after the leader of `term` fails. It is a hash, to spread the groups'
/// leaders over the nodes. Replication prefers the first members; see `network::quorum`.
pub fn rank(group: GroupId, member: MemberId, term: Term) -> u64 {
    let mut hash = u64::from(group.0) << 32 ^ term.0 ^ member.0.rotate_left(17);
    // splitmix64
    hash = hash.wrapping_add(0x9e37_79b9_7f4a_7c15);
    hash = (hash ^ hash >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    hash = (hash ^ hash >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    hash ^ hash >> 31
}

/// The member id of `node` (16 bits) in a group's first generation. A node that lost the group's
/// log rejoins under the next `epoch`.
pub const fn member_id(node: NodeId, epoch: u16) -> MemberId {
    member_of(0, node, epoch)
}

/// The member id of `node` (16 bits) for a group generation and log epoch. A group is recreated in
/// the next generation when a majority has lost its log.
pub const fn member_of(generation: u32, node: NodeId, epoch: u16) -> MemberId {
    MemberId((generation as u64) << 32 | node.0 << 16 | epoch as u64)
}

/// The node id of a member.
pub const fn node_of(member: MemberId) -> NodeId {
    NodeId(member.0 >> 16 & 0xffff)
}

/// The generation of its group that a member belongs to.
pub const fn generation_of(member: MemberId) -> u32 {
    (member.0 >> 32) as u32 & GENERATION_MAX
}

/// The position of the admission in a member id: above the generation.
const ADMISSION_SHIFT: u32 = 55;

/// `member` in its node's given admission to a placed group. A node that is added to a group again
/// has deleted its earlier log, so it must be another member.
pub const fn with_admission(member: MemberId, admission: u16) -> MemberId {
    MemberId(member.0 | (admission as u64) << ADMISSION_SHIFT)
}

/// A member's admission to a placed group, from 1; 0 in any other group.
pub const fn admission_of(member: MemberId) -> u16 {
    (member.0 >> ADMISSION_SHIFT) as u16
}

/// A term that keeps rising across group generations, although the Raft term restarts in each.
pub const fn lasting_term(generation: u32, term: Term) -> LastingTerm {
    LastingTerm((generation as u64) << TERM_BITS | term.0)
}

/// Raft's own part of a [`lasting_term`].
pub const fn raft_term(lasting: LastingTerm) -> Term {
    Term(lasting.0 & ((1 << TERM_BITS) - 1))
}

/// The log epoch of a member.
pub const fn epoch_of(member: MemberId) -> u16 {
    member.0 as u16
}

/// The log id of the entry `index` of `term`.
pub fn log_id(term: Term, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term), index)
}

/// The first byte of every entry's bytes. Also on disk and on the wire: never renumber.
pub mod body_kind {
    /// Data of the state machine.
    pub const NORMAL: u8 = 1;
    /// A new leader's no-op entry.
    pub const BLANK: u8 = 2;
    /// A membership.
    pub const MEMBERSHIP: u8 = 3;
}

/// The data of an entry, as they are in the journal and on the wire: [`body_kind::NORMAL`], then
/// the state machine's bytes.
///
/// Clones share the bytes. Formatting prints only the length, because openraft traces entries.
#[derive(Clone, PartialEq, Eq)]
pub struct Payload(Bytes);

impl Payload {
    /// Wraps encoded bytes. Returns `None` unless they start with [`body_kind::NORMAL`].
    pub fn new(encoded: Bytes) -> Option<Payload> {
        (encoded.first() == Some(&body_kind::NORMAL)).then_some(Payload(encoded))
    }

    /// Copies the state machine's bytes and prepends the kind byte.
    pub fn copied(data: &[u8]) -> Payload {
        let mut encoded = Vec::with_capacity(data.len() + 1);
        encoded.push(body_kind::NORMAL);
        encoded.extend_from_slice(data);
        Payload(Bytes::from(encoded))
    }

    /// All bytes, with the kind.
    pub fn encoded(&self) -> &Bytes {
        &self.0
    }

    /// The state machine's bytes.
    pub fn data(&self) -> Bytes {
        self.0.slice(1..)
    }

    /// The length, including the kind byte.
    #[allow(clippy::len_without_is_empty, reason = "a payload has its kind")]
    pub fn len(&self) -> usize {
        self.0.len()
    }
}

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// An entry of a group's log.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Its term and index.
    pub log_id: LogId,
    /// The entry's content.
    pub body: Body,
    /// The location in this node's journal, or [`Location::ZERO`] before the entry is appended.
    pub location: Location,
}

impl PartialEq for Entry {
    /// Ignores the location.
    fn eq(&self, other: &Self) -> bool {
        self.log_id == other.log_id && self.body == other.body
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.log_id, self.body)
    }
}

impl openraft::entry::RaftEntry for Entry {
    type CommittedLeaderId = CommittedLeaderId;
    type Payload = Body;

    fn new(log_id: LogId, body: Body) -> Self {
        let location = Location::ZERO;
        Entry {
            log_id,
            body,
            location,
        }
    }

    fn log_id_parts(&self) -> (&CommittedLeaderId, u64) {
        (&self.log_id.leader_id, self.log_id.index)
    }

    fn get_membership(&self) -> Option<Membership> {
        match &self.body {
            Body::Membership(membership) => Some(membership.clone()),
            _ => None,
        }
    }
}

/// A proposal's completion callback. It runs once, on the Raft core's task, and must not block.
///
/// A stopping core drops it without calling it. Put a drop guard in the closure to detect that.
pub struct Answer<T>(Box<dyn FnOnce(T) + Send>);

impl<T> Answer<T> {
    /// Calls `on_done` with the result.
    pub fn new(on_done: impl FnOnce(T) + Send + 'static) -> Self {
        Answer(Box::new(on_done))
    }
}

impl<T> fmt::Debug for Answer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Answer")
    }
}

impl<C: RaftTypeConfig, T: Send + 'static> openraft::raft::responder::Responder<C, T>
    for Answer<T>
{
    fn on_complete(self, result: T) {
        (self.0)(result);
    }
}

impl<R: AsyncRuntime> RaftTypeConfig for Types<R> {
    type D = Payload;
    type R = ();
    type NodeId = MemberId;
    type Node = ();
    type Term = Term;
    type LeaderId = LeaderId;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<MemberId, ()>;
    type Payload = Body;
    type Entry = Entry;
    type AsyncRuntime = R;
    type Responder<T>
        = Answer<T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

// Implemented manually, because deriving would put the same bounds on `R`.
impl<R> Clone for Types<R> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<R> Copy for Types<R> {}

impl<R> Default for Types<R> {
    fn default() -> Self {
        Types(PhantomData)
    }
}

impl<R> fmt::Debug for Types<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Types")
    }
}

impl<R> PartialEq for Types<R> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<R> Eq for Types<R> {}

impl<R> PartialOrd for Types<R> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl<R> Ord for Types<R> {
    fn cmp(&self, _: &Self) -> std::cmp::Ordering {
        std::cmp::Ordering::Equal
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_id_packs_node_and_epoch() {
        let member = member_id(NodeId(7), 3);
        assert_eq!((node_of(member), epoch_of(member)), (NodeId(7), 3));
        assert!(member_id(NodeId(7), 4) > member);
        let later = member_of(2, NodeId(7), 3);
        assert_eq!(
            (generation_of(later), node_of(later), epoch_of(later)),
            (2, NodeId(7), 3)
        );
        assert!(member_of(GENERATION_MAX, NodeId(0xffff), 0xffff) > later && later > member);
    }

    #[test]
    fn lasting_term_rises_across_generations() {
        let early = lasting_term(0, Term(900));
        assert_eq!(early, LastingTerm(900));
        let late = lasting_term(GENERATION_MAX, Term(3));
        assert!(late > lasting_term(1, Term(900)) && lasting_term(1, Term(1)) > early);
        assert_eq!(raft_term(late), Term(3));
    }

    #[test]
    fn payloads_print_their_length_only() {
        let payload = Payload::copied(b"secret");
        assert_eq!(format!("{payload} {payload:?}"), "7 bytes 7 bytes");
        assert_eq!(payload.data(), b"secret"[..]);
        assert_eq!(Payload::new(payload.encoded().clone()), Some(payload));
        assert_eq!(Payload::new(Bytes::from_static(&[2, 1])), None);
        assert_eq!(Payload::new(Bytes::new()), None);
    }
}
