//! Receives the frames of one `session` connection, and completes its
//! [packed deliveries](leveret_replication::packed).
//!
//! To the sessions, a frame that waits here is still in flight, and it is lost with its connection.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leveret_bytes::{ByteReader, GroupId};
use leveret_cluster::ids::Boot;
use leveret_cluster::raft::types::{Term, raft_term};
use leveret_cluster::wire::frame::Frame;
use leveret_queue::SessionId;
use leveret_replication::FromLeader;
use leveret_replication::leader::{Lookup, LookupState};
use leveret_replication::packed::{References, Unpacked, Unpacker};
use leveret_replication::session::Leader;
use tokio::time::Instant;

use super::frames::{SHORT, dispatch};
use super::held_frames::HeldFrames;
use super::inboxes::Inboxes;
use super::parts::Parts;
use crate::replicas::ids::{LinkId, RequestId};
use crate::replicas::rpc::{decode_leader, kind, sequence};

const MALFORMED: &str = "malformed packed deliveries";
/// The interval between the attempts of a search.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);
/// A search times out after this time, plus 1 ms for each [`BYTES_PER_MS`] of its messages.
const TIMEOUT: Duration = Duration::from_millis(20);
const BYTES_PER_MS: usize = 128 << 10;
/// A smaller frame does not wait for a lagging replica: a spare follower gets its entries late.
const AWAITED_BYTES_MIN: usize = 128 << 10;
/// The connection's task yields after it has found this many bytes.
const SLICE_BYTES: usize = 512 << 10;
/// Limit on the held frames. Credit and the timeout keep their number far lower.
const HELD_MAX: usize = 1 << 20;

enum Held {
    Plain(Frame),
    Packed(GroupId, Leader, Unpacked),
}

/// The search for one frame's references in this node's replica.
struct Search {
    group: GroupId,
    term: Term,
    lookup: Lookup,
    references: References,
    deadline: Instant,
}

pub(super) struct Receiver<'a> {
    parts: &'a Parts,
    peer: SessionId,
    connection: LinkId,
    unpacker: Unpacker,
    held: HeldFrames<Held>,
    inboxes: Inboxes,
    searches: BTreeMap<RequestId, Search>,
    /// The references whose messages the leader has been asked for.
    requested: BTreeMap<RequestId, References>,
    retry_at: Option<Instant>,
    /// The bytes that were found since the last yield.
    found_bytes: usize,
}

impl<'a> Receiver<'a> {
    pub(super) fn new(parts: &'a Parts, peer: SessionId) -> Self {
        Receiver {
            parts,
            peer,
            connection: parts.rpc.next_connection(),
            unpacker: Unpacker::default(),
            held: HeldFrames::new(),
            inboxes: Inboxes::default(),
            searches: BTreeMap::new(),
            requested: BTreeMap::new(),
            retry_at: None,
            found_bytes: 0,
        }
    }

    /// When [`Receiver::advance`] is due even if no frame arrives.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Handles a frame if one has arrived, continues the searches, and passes on the frames that no
    /// longer wait. After an error the connection must end.
    pub(super) async fn advance(&mut self, frame: Option<Frame>) -> Result<(), &'static str> {
        if (frame.as_ref()).is_some_and(|frame| frame.header.kind == kind::TO_LEADER) {
            let network = &self.parts.groups.generations().network;
            network.note_clients_of(self.peer.node);
        }
        if let Some(frame) = frame
            && let Some(frame) = self.inboxes.offer(self.parts, self.peer, frame).await?
        {
            self.receive(frame)?;
        }
        if self.retry_at.take_if(|at| *at <= Instant::now()).is_some() {
            // The searches of a group wait for the same log and disk, so its oldest stands for all.
            let mut waiting = BTreeSet::new();
            for (id, search) in std::mem::take(&mut self.searches) {
                let group = search.group;
                if waiting.contains(&group) && Instant::now() < search.deadline {
                    self.searches.insert(id, search);
                } else if !self.attempt(id, search) {
                    waiting.insert(group);
                }
                self.release().await?;
            }
        }
        self.release().await
    }

    /// Admits the forwarded batches that arrived before the connection ended.
    pub(super) async fn finish(&self) {
        self.inboxes.drain().await;
    }

    async fn release(&mut self) -> Result<(), &'static str> {
        let is_complete =
            |held: &Held| !matches!(held, Held::Packed(.., unpacked) if !unpacked.is_complete());
        while let Some(held) = self.held.pop(is_complete) {
            self.pass_on(held)?;
        }
        if self.found_bytes >= SLICE_BYTES {
            self.found_bytes = 0;
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    fn receive(&mut self, frame: Frame) -> Result<(), &'static str> {
        let (group, mut input) = (frame.header.group, ByteReader::new(&frame.body));
        match frame.header.kind {
            kind::PACKED => self.unpack(&frame)?,
            kind::REVOKE => self.unpacker.revoke(input.u64().or(Err(SHORT))?),
            kind::BODIES => {
                // A leader that has given up on the response sends them unasked.
                let id = RequestId(input.u64().or(Err(SHORT))?);
                let searched = self.searches.remove(&id).map(|search| search.references);
                if let Some(references) = searched.or_else(|| self.requested.remove(&id)) {
                    leveret_host::reached("a leader sends the messages that a replica lacks");
                    let supplied =
                        references.supply(&frame.body.slice(8..), &self.parts.received_bodies);
                    supplied.or(Err(MALFORMED))?;
                }
            }
            // These belong to the peer's session, whose order with its leader's frames is arbitrary.
            kind::TO_LEADER => self.pass_on(Held::Plain(frame))?,
            _ if self.held.blocks(group, None) => {
                let sequence = self.sequence_of(&frame);
                if self.held.blocks(group, sequence) {
                    self.held.push(group, sequence, Held::Plain(frame))
                } else {
                    self.pass_on(Held::Plain(frame))?
                }
            }
            _ => self.pass_on(Held::Plain(frame))?,
        }
        if self.held.len() > HELD_MAX {
            Err("too many frames wait for the messages of a delivery")
        } else {
            Ok(())
        }
    }

    /// The sequence in which the peer has sent a plain frame, if that is known.
    fn sequence_of(&self, frame: &Frame) -> Option<u64> {
        let reply = frame
            .body
            .get(24..)
            .filter(|_| frame.header.kind == kind::FROM_LEADER)?;
        match FromLeader::decode(&frame.body.slice_ref(reply)).ok()? {
            FromLeader::Committed { .. } => Some(sequence::COMMITS),
            FromLeader::Deliver { items } => {
                let session = self
                    .parts
                    .groups
                    .session(GroupId(frame.header.group.into()))?;
                let mut queues = items.iter().map(|(key, _)| session.queue_of_consumer(*key));
                let first = queues.next()?;
                first
                    .filter(|_| queues.all(|queue| queue == first))
                    .map(|queue| queue.0)
            }
            _ => None,
        }
    }

    fn pass_on(&self, held: Held) -> Result<(), &'static str> {
        match held {
            Held::Plain(frame) => dispatch(self.parts, self.peer, self.connection, &frame),
            Held::Packed(group, leader, frame) => {
                let hosted = self
                    .parts
                    .groups
                    .hosted(group)
                    .ok_or("the frame names an unknown queue group")?;
                let reply = FromLeader::from_unpacked(frame).ok_or(MALFORMED)?;
                hosted.receive(leader, self.connection, reply);
                Ok(())
            }
        }
    }

    fn unpack(&mut self, frame: &Frame) -> Result<(), &'static str> {
        let (parts, mut input) = (self.parts, ByteReader::new(&frame.body));
        let group = GroupId(frame.header.group.into());
        let leader = decode_leader(self.peer.node, &mut input).ok_or(SHORT)?;
        let boot = Boot(input.u64().or(Err(SHORT))?);
        let id = RequestId(input.u64().or(Err(SHORT))?);
        let unpacked = self
            .unpacker
            .unpack(&frame.body.slice(32..), &parts.received_bodies);
        let (unpacked, references) = unpacked.or(Err(MALFORMED))?;
        let sequence = unpacked.queue();
        // Even a frame that the session ignores can supply the messages of later ones.
        if id.0 > 0 {
            let lookup = parts.groups.hosted(group).and_then(|hosted| {
                let queue =
                    sequence.or_else(|| hosted.session.queue_of_get(unpacked.request()?))?;
                Some(Lookup::new(hosted.group.clone(), queue))
            });
            if let Some(lookup) = lookup {
                let timeout =
                    TIMEOUT + Duration::from_millis((references.bytes() / BYTES_PER_MS) as u64);
                let (term, deadline) = (raft_term(leader.term), Instant::now() + timeout);
                self.attempt(
                    id,
                    Search {
                        group,
                        term,
                        lookup,
                        references,
                        deadline,
                    },
                );
            } else {
                self.request(id, references);
            }
        }
        if boot != Boot(parts.groups.session_id().boot) {
            // Addressed to an earlier process of this node.
            return Ok(());
        }
        if unpacked.is_complete()
            && !self
                .held
                .blocks(frame.header.group, sequence.map(|queue| queue.0))
        {
            return self.pass_on(Held::Packed(group, leader, unpacked));
        }
        let held = Held::Packed(group, leader, unpacked);
        self.held
            .push(frame.header.group, sequence.map(|queue| queue.0), held);
        Ok(())
    }

    /// Continues a search. Returns whether it has ended.
    fn attempt(&mut self, id: RequestId, mut search: Search) -> bool {
        let (parts, bytes) = (self.parts, search.references.bytes());
        let hosted = parts.groups.hosted(search.group);
        let state = hosted.and_then(|hosted| hosted.raft.get()).map(|raft| {
            let unapplied = raft.log().payloads_in_memory(search.term);
            search
                .lookup
                .attempt(&mut search.references, &unapplied, &parts.received_bodies)
        });
        let may_wait = match state {
            Some(LookupState::Found) => {
                leveret_host::reached("a delivery is read from the replica of its node");
                self.found_bytes += bytes;
                parts.rpc.respond_later(self.peer.node, id);
                return true;
            }
            Some(LookupState::Reading) => true,
            Some(LookupState::Lagging) => bytes >= AWAITED_BYTES_MIN,
            Some(LookupState::Missing) | None => false,
        };
        let now = Instant::now();
        if may_wait && now < search.deadline {
            leveret_host::reached("a delivery waits for the replica of its node");
            self.searches.insert(id, search);
            self.retry_at.get_or_insert(now + RETRY_INTERVAL);
            return false;
        }
        self.request(id, search.references);
        true
    }

    /// Asks the leader for the messages of these references.
    fn request(&mut self, id: RequestId, references: References) {
        self.requested.insert(id, references);
        self.parts.rpc.respond(self.peer.node, id, None);
    }
}
