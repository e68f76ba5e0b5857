//! Connects sessions, leaders and metadata proposers: by a direct call on the same node, by a frame
//! otherwise.

use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use leveret_cluster::raft::types::{Payload, raft_term};
use leveret_cluster::{GroupId, METADATA_GROUP};
use leveret_queue::{DeadLetter, QueueId, SessionId};
use leveret_replication::leader::GroupHost;
use leveret_replication::message::{FromLeader, ToLeader};
use leveret_replication::proposals::Carrier;
use leveret_replication::session::{Leader, Transport};

use super::frames::kind;
use crate::cluster::ClusterNode;
use crate::membership::generations::lasting;

/// Encodes a leader's term and era as a frame prefix.
pub(crate) fn reign(leader: Leader) -> Vec<u8> {
    let mut out = leader.term.to_le_bytes().to_vec();
    out.extend_from_slice(&leader.era.to_le_bytes());
    out
}

/// Implements the replication crate's transport and host traits on top of the cluster runtime.
pub(crate) struct Wires(pub(crate) OnceLock<Weak<ClusterNode>>);

impl Wires {
    fn mirror(&self) -> Option<Arc<ClusterNode>> {
        self.0.get()?.upgrade()
    }
}

impl Transport for Wires {
    fn send(&self, to: Leader, group: GroupId, from: SessionId, up: ToLeader) {
        let Some(mirror) = self.mirror() else { return };
        if to.node == mirror.id {
            if let Some(mirrored) = mirror.mirrored(group) {
                mirrored.group.receive(from, to, up, mirror.now_ms());
            }
            return;
        }
        let mut head = reign(to);
        let tail = up.encode(&mut head);
        mirror.push(to.node, kind::UP, group, head, tail);
    }

    fn send_later(&self, to: Leader, group: GroupId, from: SessionId, up: ToLeader) {
        let Some(mirror) = self.mirror() else { return };
        if to.node == mirror.id {
            return self.send(to, group, from, up);
        }
        let mut head = reign(to);
        let tail = up.encode(&mut head);
        mirror.push_later(to.node, kind::UP, group, head, tail);
    }

    fn wake(&self, waiters: Vec<leveret_queue::Waiter>) {
        if let Some(node) = self.mirror().and_then(|m| m.node()) {
            let now_ms = node.now_ms();
            node.resume(waiters, now_ms);
        }
    }

    fn relieve(&self, group: GroupId) -> bool {
        let Some(mirror) = self.mirror() else {
            return false;
        };
        let (Some(runtime), Some(session)) = (mirror.runtime(), mirror.session(group)) else {
            return false;
        };
        let session = Arc::clone(session);
        runtime.spawn(async move { session.go_on() });
        true
    }
}

impl Carrier for Wires {
    fn carry(&self, to: Leader, payload: Bytes) {
        let Some(mirror) = self.mirror() else { return };
        if to.node == mirror.id {
            return mirror.propose_metadata(to.term, payload);
        }
        let head = to.term.to_le_bytes().to_vec();
        mirror.push(to.node, kind::PROPOSE, METADATA_GROUP, head, Some(payload));
    }
}

impl GroupHost for Wires {
    fn propose(&self, group: GroupId, term: u64, payload: Bytes) {
        let Some(mirror) = self.mirror() else { return };
        let Some(mirrored) = mirror.mirrored(group) else {
            return;
        };
        let (Some(raft), Some(payload)) = (mirrored.raft.get(), Payload::new(payload)) else {
            return mirrored.group.proposal_ended();
        };
        let state = Arc::clone(&mirrored.group);
        if lasting(&raft, raft_term(term)) != term {
            // The proposal belongs to an earlier generation.
            return mirrored.group.proposal_ended();
        }
        let refused = raft.propose(raft_term(term), payload, move |result| {
            // On success the state machine has already reported the entry. An error means that this
            // node has lost the leadership.
            if result.is_err() && state.leads() == term {
                state.step_down();
            }
            state.proposal_ended();
        });
        if refused.is_err() {
            // Raft has more proposals in flight than a leader ever submits. This era cannot
            // continue.
            tracing::error!(group, "a proposal was not taken");
            mirrored.group.step_down();
            mirrored.group.proposal_ended();
        }
    }

    fn tell(&self, to: SessionId, group: GroupId, from: Leader, down: FromLeader) {
        let Some(mirror) = self.mirror() else { return };
        if to.node == mirror.id {
            if to == mirror.session
                && let Some(mirrored) = mirror.mirrored(group)
            {
                mirrored.session.receive(from, down);
            }
            return;
        }
        let mut head = reign(from);
        head.extend_from_slice(&to.incarnation.to_le_bytes());
        down.encode(&mut head);
        mirror.push(to.node, kind::DOWN, group, head, None);
    }

    fn applied(&self, group: GroupId, index: u64, payload: &Bytes, now_ms: u64) {
        if let Some(node) = self.mirror().and_then(|mirror| mirror.node())
            && node.tracing().watches()
        {
            node.tracing().applied(group, index, payload, now_ms);
        }
    }

    fn dead_letter(&self, group: GroupId, dead: DeadLetter) {
        if let Some(node) = self.mirror().and_then(|m| m.node()) {
            node.dead_letter_mirrored(group, dead);
        }
    }

    fn unused(&self, group: GroupId, queue: QueueId) {
        if let Some(mirror) = self.mirror()
            && let Some(node) = mirror.node()
        {
            node.delete_unused_mirrored(&mirror, group, queue);
        }
    }

    fn is_sure(&self, group: GroupId) -> bool {
        let Some(mirror) = self.mirror() else {
            return false;
        };
        mirror.mirrored(group).is_some_and(|m| mirror.is_sure(m))
    }

    fn ahead_ms(&self, of: SessionId) -> Option<i64> {
        self.mirror()?.ahead_ms(of)
    }

    fn timer(&self, _: GroupId, _: u64) {
        if let Some(node) = self.mirror().and_then(|m| m.node()) {
            node.ring_timer();
        }
    }

    fn relieve(&self, group: GroupId) -> bool {
        let Some(mirror) = self.mirror() else {
            return false;
        };
        let (Some(runtime), Some(mirrored)) = (mirror.runtime(), mirror.mirrored(group)) else {
            return false;
        };
        let state = Arc::clone(&mirrored.group);
        runtime.spawn(async move { state.pump() });
        true
    }
}
