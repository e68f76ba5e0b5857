//! Commits the steps of a copy in the target's log. The queue machine does not know the copied
//! queues until the era after the switch.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes};
use leveret_bytes::{ByteReader, QueueId};
use leveret_queue::entry::EntryReader;
use leveret_queue::{EntryBuf, MoveMark, QueueState, SessionId};

use crate::leader::ReplicatedGroup;
use crate::leader::state::LeaderState;

/// One entry of the target's log. The source sends a step once the previous one is committed.
#[derive(Clone, Debug, Default)]
pub struct Step {
    /// The move's id.
    pub id: u64,
    /// The step's number, from 1.
    pub number: u64,
    /// The step completes the copy, and fences the target.
    pub is_last: bool,
    /// The queues that begin empty with this step, each with its highest priority level.
    pub created: Vec<(QueueId, u8)>,
    /// Queue entries with messages or state.
    pub entries: Vec<Bytes>,
}

impl Step {
    /// The size of the entries.
    pub fn bytes(&self) -> usize {
        self.entries.iter().map(Bytes::len).sum()
    }

    /// Appends the bytes for a peer.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.id);
        out.put_u64_le(self.number);
        out.put_u8(self.is_last.into());
        out.put_u32_le(self.created.len() as u32);
        for (queue, max_priority) in &self.created {
            out.put_u64_le(queue.0);
            out.put_u8(*max_priority);
        }
        for entry in &self.entries {
            out.put_u32_le(entry.len() as u32);
            out.extend_from_slice(entry);
        }
    }

    /// Returns `None` for malformed bytes, which would stop every replica if they were logged.
    pub fn decode(bytes: &Bytes) -> Option<Step> {
        let mut input = ByteReader::new(bytes);
        let (id, number, is_last) = (input.u64().ok()?, input.u64().ok()?, input.flag().ok()?);
        let mut step = Step {
            id,
            number,
            is_last,
            ..Step::default()
        };
        for _ in 0..input.count(9).ok()? {
            step.created
                .push((QueueId(input.u64().ok()?), input.u8().ok()?));
        }
        while !input.is_empty() {
            let length = input.count(1).ok()?;
            let entry = bytes.slice_ref(input.bytes(length).ok()?);
            let shared = EntryBuf::shared(entry.clone());
            EntryReader::new(&shared)
                .ok()?
                .ops()
                .try_for_each(|op| op.map(drop))
                .ok()?;
            step.entries.push(entry);
        }
        (number > 0).then_some(step)
    }
}

/// How far a step has come on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepState {
    /// The node cannot propose it now.
    Declined,
    /// The node has proposed it.
    Proposed,
    /// It is committed, and the copied queues have this many messages.
    Committed(u64),
}

fn add_step(leading: &mut LeaderState, step: &Step) {
    for (queue, max_priority) in &step.created {
        // An aborted move may have left a copy.
        leading.batch.remove(*queue);
        leading.batch.create(*queue, *max_priority);
    }
    for entry in &step.entries {
        leading
            .batch
            .entry(SessionId::LEADER, 0, &EntryBuf::shared(entry.clone()));
    }
    MoveMark::Incoming.set(&mut leading.batch, step.id);
    MoveMark::Step.set(&mut leading.batch, step.number);
    leading.propose_now();
}

impl ReplicatedGroup {
    /// Proposes a step unless that has been done. The caller repeats this until the step is
    /// committed.
    pub fn offer_step(&self, step: &Step, now_ms: u64) -> StepState {
        let mut guard = self.state.lock_for("move");
        let state = &mut *guard;
        let (known, replica, position) =
            (&state.moving.known, &state.replica, (step.id, step.number));
        if known.open != Some(step.id) {
            return StepState::Declined;
        }
        if (MoveMark::Incoming.get(replica), MoveMark::Step.get(replica)) >= position {
            let queues = known.incoming.iter().filter_map(|id| replica.queue(*id));
            return StepState::Committed(queues.map(QueueState::messages).sum());
        }
        let Some(leading) = state.leading.as_mut() else {
            return StepState::Declined;
        };
        if leading.last_step >= position {
            return StepState::Proposed;
        }
        if !leading.is_serving() {
            return StepState::Declined;
        }
        leading.last_step = position;
        if step.is_last {
            self.fence(guard, step.id, now_ms, |leading| add_step(leading, step));
        } else {
            add_step(leading, step);
            self.unlock_and_flush(guard, now_ms);
        }
        StepState::Proposed
    }

    /// Removes the copies of an aborted move. Without a leader, the next era removes them.
    pub(super) fn discard_copies(&self, queues: &BTreeSet<QueueId>) {
        let mut guard = self.state.lock();
        if let Some(leading) = guard.leading.as_mut() {
            for queue in queues {
                leading.batch.remove(*queue);
                leading.propose_now();
            }
        }
        self.unlock_and_flush(guard, 0);
    }
}
