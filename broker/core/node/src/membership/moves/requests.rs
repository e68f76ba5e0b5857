//! The requests of a move's driver to the nodes of its groups.

use std::time::Duration;

use bytes::{BufMut, Bytes};
use leveret_bytes::ByteReader;
use leveret_cluster::GroupId;
use leveret_host::Age;
use leveret_replication::internal::{Step, StepState};
use leveret_replication::leader::DeadLetterPause;
use leveret_topology::internal::Moves;

use super::QueueMover;
use crate::replicas::rpc::PeerRequest;

/// How long a node works on one request. The driver then repeats it.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Each request is answered with a number, or with nothing if the node cannot serve it now.
pub(super) enum Request {
    /// Asks for the bytes that the node can store before its disk alarm. With an alarm they are 0.
    FreeSpace,
    /// Stops a group's dead letters until this move ends. Asks for the number still in flight.
    PauseDeadLetters(GroupId, u64),
    /// Commits a step in a group. Asks for the number of messages in the copy.
    Commit(GroupId, Step),
    /// Only a node that is neither drained nor stopping answers, and only once it knows this move.
    /// Its later checks of whether it can stop then count the move's target.
    Stay(u64),
}

impl Request {
    fn encode(&self) -> Vec<u8> {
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
        Some(
            self.execute(&Request::decode(request)?)?
                .to_le_bytes()
                .to_vec(),
        )
    }

    fn execute(&self, request: &Request) -> Option<u64> {
        match request {
            Request::Stay(id) => {
                let topology = self.base.topology();
                let knows_move = Moves::of(&topology).open.iter().any(|open| open.id == *id);
                let is_drained = topology.node(self.groups.id())?.maintenance;
                (knows_move && !is_drained && !self.groups.is_shutting_down()).then_some(0)
            }
            Request::FreeSpace => {
                let alarms = self.base.alarms();
                if alarms.memory() || alarms.disk() {
                    return Some(0);
                }
                let available = self.base.store().journal().space().ok()?.available_bytes;
                Some(available.saturating_sub(alarms.limits().disk_bytes()))
            }
            Request::PauseDeadLetters(group, id) => {
                let known = self.pauses.lock().remove(&(*id, *group));
                let mut pause = known
                    .or_else(|| DeadLetterPause::begin(&self.groups.mirrored(*group)?.group))?;
                let in_flight = pause.outstanding();
                self.pauses.lock().insert((*id, *group), pause);
                Some(in_flight as u64)
            }
            Request::Commit(group, step) => {
                let (group, begun) = (&self.groups.mirrored(*group)?.group, leveret_host::now());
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
