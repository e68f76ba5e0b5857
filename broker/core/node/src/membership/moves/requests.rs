//! The requests of a move's driver to the nodes of its groups.

use std::time::Duration;

use bytes::{BufMut, Bytes};
use leveret_bytes::ByteReader;
use leveret_cluster::GroupId;
use leveret_host::Age;
use leveret_queue::MoveMark;
use leveret_replication::leader::DeadLetterPause;
use leveret_replication::{Step, StepState};
use leveret_topology::SHARING_QUEUES_MAX;

use super::QueueMover;
use crate::replicas::rpc::PeerRequest;

/// How long a node works on one request. The driver then repeats it.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Each request is answered with a number, unless it says otherwise, or with nothing if the node cannot serve it now.
pub(super) enum Request {
    /// Asks for the bytes that moves may add to the node. With an alarm they are 0.
    FreeSpace,
    /// Stops a group's dead letters until this move ends. Asks for the number still in flight.
    PauseDeadLetters(GroupId, u64),
    /// Commits a step in a group. Asks for the number of messages in the copy.
    Commit(GroupId, Step),
    /// Only a node that is neither drained nor stopping answers, and only once it knows this move.
    /// Its later checks of whether it can stop then count the move's target.
    Stay(u64),
    /// Asks for the sizes of a group's queues. The answer is a list of bundles in JSON.
    Measure(GroupId, Vec<u64>),
    /// Asks for the last step of this move that the node's replica of the target has applied.
    Applied(GroupId, u64),
}

impl Request {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Request::FreeSpace => out.put_u8(1),
            Request::Stay(id) => {
                out.put_u8(4);
                out.put_u64_le(*id);
            }
            Request::PauseDeadLetters(group, id) => {
                out.put_u8(2);
                out.put_u32_le(*group);
                out.put_u64_le(*id);
            }
            Request::Commit(group, step) => {
                out.put_u8(3);
                out.put_u32_le(*group);
                step.encode(&mut out);
            }
            Request::Measure(group, queues) => {
                out.put_u8(5);
                out.put_u32_le(*group);
                out.put_u32_le(queues.len() as u32);
                queues.iter().for_each(|queue| out.put_u64_le(*queue));
            }
            Request::Applied(group, id) => {
                out.put_u8(6);
                out.put_u32_le(*group);
                out.put_u64_le(*id);
            }
        }
        out
    }

    fn decode(bytes: &Bytes) -> Option<Request> {
        let mut input = ByteReader::new(bytes);
        Some(match input.u8().ok()? {
            1 => Request::FreeSpace,
            2 => Request::PauseDeadLetters(input.u32().ok()?, input.u64().ok()?),
            3 => Request::Commit(
                input.u32().ok()?,
                Step::decode(&bytes.slice(input.offset()..))?,
            ),
            4 => Request::Stay(input.u64().ok()?),
            5 => {
                let group = input.u32().ok()?;
                let count = input
                    .count(8)
                    .ok()
                    .filter(|count| *count <= SHARING_QUEUES_MAX)?;
                Request::Measure(
                    group,
                    (0..count)
                        .map(|_| input.u64().ok())
                        .collect::<Option<_>>()?,
                )
            }
            6 => Request::Applied(input.u32().ok()?, input.u64().ok()?),
            _ => return None,
        })
    }
}

impl QueueMover {
    /// Sends a request to a node, which may be this one. Blocks.
    pub(super) fn ask(&self, node: u64, request: &Request, timeout: Duration) -> Option<u64> {
        if node == self.groups.id() {
            return self.execute(request);
        }
        let answer = self
            .rpc
            .ask(node, &PeerRequest::Move(&request.encode()), timeout)?;
        answer.first_chunk().copied().map(u64::from_le_bytes)
    }

    /// Answers a peer's request. Blocks.
    pub(crate) fn answer(&self, request: &Bytes) -> Option<Vec<u8>> {
        let request = Request::decode(request)?;
        if let Request::Measure(group, queues) = &request {
            return serde_json::to_vec(&self.groups.hosted(*group)?.group.measure(queues)).ok();
        }
        Some(self.execute(&request)?.to_le_bytes().to_vec())
    }

    fn execute(&self, request: &Request) -> Option<u64> {
        match request {
            Request::Stay(id) => {
                let topology = self.base.topology();
                let knows_move = topology.moves().open.iter().any(|open| open.id == *id);
                let is_drained = topology.node(self.groups.id())?.maintenance;
                (knows_move && !is_drained && !self.groups.is_shutting_down()).then_some(0)
            }
            Request::FreeSpace => self.own_space(),
            Request::Measure(..) => None,
            Request::Applied(group, id) => {
                // A node learns of a new group from the metadata.
                let step = self.groups.hosted(*group).and_then(|hosted| {
                    hosted.group.inspect_replica(|replica| {
                        (MoveMark::Incoming.get(replica) == *id)
                            .then(|| MoveMark::Step.get(replica))
                    })
                });
                Some(step.unwrap_or(0))
            }
            Request::PauseDeadLetters(group, id) => {
                let known = self.pauses.lock().remove(&(*id, *group));
                let mut pause =
                    known.or_else(|| DeadLetterPause::begin(&self.groups.hosted(*group)?.group))?;
                let in_flight = pause.outstanding();
                self.pauses.lock().insert((*id, *group), pause);
                Some(in_flight as u64)
            }
            Request::Commit(group, step) => {
                let (group, begun) = (&self.groups.hosted(*group)?.group, leveret_host::now());
                loop {
                    match group.offer_step(step, self.base.now_ms()) {
                        StepState::Committed(messages) => return Some(messages),
                        StepState::Proposed
                            if begun.age() < ANSWER_TIMEOUT && !self.groups.is_stopping() =>
                        {
                            leveret_host::thread::sleep(POLL_INTERVAL)
                        }
                        StepState::Proposed | StepState::Declined => return None,
                    }
                }
            }
        }
    }
}
