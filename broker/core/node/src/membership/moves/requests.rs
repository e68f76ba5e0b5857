//! The queries of a move's driver to the nodes of its groups. A node that cannot serve one now gives
//! no answer.

use std::time::Duration;

use bytes::Bytes;
use leveret_bytes::{GroupId, NodeId, QueueId};
use leveret_host::Age;
use leveret_queue::MoveMark;
use leveret_replication::leader::DeadLetterPause;
use leveret_replication::{Bundle, Step, StepState};
use leveret_topology::SHARING_QUEUES_MAX;

use super::QueueMover;
use crate::replicas::rpc::query::{Binary, Codec, Form, Query};

/// How long a node works on one query. The driver then repeats it.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(1);

crate::queries! {
    /// The bytes that moves may add to the node. With an alarm they are 0.
    pub(crate) struct FreeSpace;
    fn answer(&self, mover: &QueueMover) -> Option<u64> as Binary {
        mover.own_space()
    }

    /// Stops a group's dead letters until this move ends. The answer counts those still in flight.
    pub(crate) struct PauseDeadLetters(pub GroupId, pub u64);
    fn answer(&self, mover: &QueueMover) -> Option<u64> as Binary {
        let Self(group, id) = *self;
        let known = mover.pauses.lock().remove(&(id, group));
        let begin = || DeadLetterPause::begin(&mover.groups.hosted(group)?.group);
        let mut pause = known.or_else(begin)?;
        let in_flight = pause.outstanding();
        mover.pauses.lock().insert((id, group), pause);
        Some(in_flight as u64)
    }

    /// Only a node that is neither drained nor stopping answers, and only once it knows this move.
    /// Its later checks of whether it can stop then count the move's target.
    pub(crate) struct Stay(pub u64);
    fn answer(&self, mover: &QueueMover) -> Option<u64> as Binary {
        let topology = mover.base.topology();
        let knows_move = topology.moves().open.iter().any(|open| open.id == self.0);
        let is_drained = topology.node(mover.groups.id())?.maintenance;
        (knows_move && !is_drained && !mover.groups.is_shutting_down()).then_some(0)
    }

    /// The sizes of these queues of a group.
    pub(crate) struct Measure(pub GroupId, pub Vec<QueueId>);
    fn answer(&self, mover: &QueueMover) -> Option<Vec<Bundle>> {
        let group = &mover.groups.hosted(self.0)?.group;
        (self.1.len() <= SHARING_QUEUES_MAX).then(|| group.measure(&self.1))
    }

    /// The last step of this move that the node's replica of the target has applied.
    pub(crate) struct AppliedStep(pub GroupId, pub u64);
    fn answer(&self, mover: &QueueMover) -> Option<u64> as Binary {
        // A node learns of a new group from the metadata.
        let step = mover.groups.hosted(self.0).and_then(|hosted| {
            hosted.group.inspect_replica(|replica| {
                (MoveMark::Incoming.get(replica) == self.1).then(|| MoveMark::Step.get(replica))
            })
        });
        Some(step.unwrap_or(0))
    }
}

/// Commits a step in a group. The answer is the number of messages in the copy.
pub(crate) struct CommitStep(pub GroupId, pub Step);

impl Query for CommitStep {
    const NAME: &str = "CommitStep";
    type Part = QueueMover;
    type Answer = u64;
    type Codec = Binary;

    fn answer(&self, mover: &QueueMover) -> Option<u64> {
        let (group, begun) = (&mover.groups.hosted(self.0)?.group, leveret_host::now());
        loop {
            match group.offer_step(&self.1, mover.base.now_ms()) {
                StepState::Committed(messages) => return Some(messages),
                StepState::Proposed
                    if begun.age() < ANSWER_TIMEOUT && !mover.groups.is_stopping() =>
                {
                    leveret_host::thread::sleep(POLL_INTERVAL)
                }
                StepState::Proposed | StepState::Declined => return None,
            }
        }
    }

    fn encode(&self) -> Option<Bytes> {
        let mut out = self.0.to_le_bytes().to_vec();
        self.1.encode(&mut out);
        Some(out.into())
    }

    fn decode(bytes: Bytes) -> Option<Self> {
        let (group, step) = bytes.split_first_chunk()?;
        let step = Step::decode(&bytes.slice_ref(step))?;
        Some(Self(GroupId(u32::from_le_bytes(*group)), step))
    }
}

impl Codec<u64> for Binary {
    fn encode(number: u64, _: Form) -> Option<Vec<u8>> {
        Some(number.to_le_bytes().to_vec())
    }

    fn decode(bytes: Bytes, _: Form) -> Option<u64> {
        bytes.first_chunk().copied().map(u64::from_le_bytes)
    }
}

impl QueueMover {
    /// Asks a node, which may be this one. Blocks.
    pub(super) fn ask<Q: Query<Part = Self>>(
        &self,
        node: NodeId,
        query: &Q,
        timeout: Duration,
    ) -> Option<Q::Answer> {
        self.rpc.nodes().ask(self, node, query, timeout)
    }

    /// Asks a group's current leader once. Blocks.
    pub(super) fn ask_leader<Q: Query<Part = Self>>(
        &self,
        group: GroupId,
        query: &Q,
        timeout: Duration,
    ) -> Option<Q::Answer> {
        self.ask(self.groups.session(group)?.leader()?.node, query, timeout)
    }
}
