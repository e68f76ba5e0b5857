//! Connects sessions, leaders and metadata proposers: by a direct call on the same node, by a frame
//! otherwise.

use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use leveret_cluster::raft::types::{Payload, raft_term};
use leveret_cluster::{GroupId, METADATA_GROUP};
use leveret_host::Age;
use leveret_queue::{DeadLetter, QueueId, SessionId};
use leveret_replication::leader::{Flow, GroupHost};
use leveret_replication::message::{FromLeader, ToLeader};
use leveret_replication::proposals::Carrier;
use leveret_replication::session::{Leader, Transport};

use super::frames::kind;
use crate::cluster::ClusterNode;
use crate::cluster::member_ids::global_term;

/// Encodes a leader's term and era as a frame prefix.
pub(crate) fn encode_epoch(leader: Leader) -> Vec<u8> {
    let mut out = leader.term.to_le_bytes().to_vec();
    out.extend_from_slice(&leader.era.to_le_bytes());
    out
}

/// Implements the replication crate's transport and host traits on top of the cluster runtime.
pub(crate) struct ClusterTransport(pub(crate) OnceLock<Weak<ClusterNode>>);

impl ClusterTransport {
    fn mirror(&self) -> Option<Arc<ClusterNode>> {
        self.0.get()?.upgrade()
    }
}

impl Transport for ClusterTransport {
    fn send(&self, to: Leader, group: GroupId, from: SessionId, up: ToLeader) {
        let Some(cluster) = self.mirror() else { return };
        if to.node == cluster.id {
            if let Some(mirrored) = cluster.mirrored(group) {
                mirrored.group.receive(from, to, up, cluster.now_ms());
            }
            return;
        }
        let mut head = encode_epoch(to);
        let tail = up.encode(&mut head);
        cluster.push(to.node, kind::TO_LEADER, group, head, tail);
    }

    fn send_later(&self, to: Leader, group: GroupId, from: SessionId, up: ToLeader) {
        let Some(cluster) = self.mirror() else { return };
        if to.node == cluster.id {
            return self.send(to, group, from, up);
        }
        let mut head = encode_epoch(to);
        let tail = up.encode(&mut head);
        cluster.push_later(to.node, kind::TO_LEADER, group, head, tail);
    }

    fn wake(&self, waiters: Vec<leveret_queue::Waiter>) {
        if let Some(node) = self.mirror().and_then(|m| m.node()) {
            let now_ms = node.now_ms();
            node.resume(waiters, now_ms);
        }
    }

    fn relieve(&self, group: GroupId) -> bool {
        let Some(cluster) = self.mirror() else {
            return false;
        };
        let (Some(runtime), Some(session)) = (cluster.runtime(), cluster.session(group)) else {
            return false;
        };
        let session = Arc::clone(session);
        leveret_host::spawn_on(runtime, async move { session.resume_sending() });
        true
    }
}

impl Carrier for ClusterTransport {
    fn carry(&self, to: Leader, payload: Bytes) {
        let Some(cluster) = self.mirror() else { return };
        if to.node == cluster.id {
            return cluster.propose_metadata(to.term, payload);
        }
        let head = to.term.to_le_bytes().to_vec();
        cluster.push(to.node, kind::PROPOSE, METADATA_GROUP, head, Some(payload));
    }
}

impl GroupHost for ClusterTransport {
    fn propose(&self, group: GroupId, term: u64, payload: Bytes) {
        let Some(cluster) = self.mirror() else { return };
        let Some(mirrored) = cluster.mirrored(group) else {
            return;
        };
        let (Some(raft), Some(payload)) = (mirrored.raft.get(), Payload::new(payload)) else {
            return mirrored.group.proposal_ended();
        };
        let state = Arc::clone(&mirrored.group);
        if global_term(&raft, raft_term(term)) != term {
            // The proposal predates the recreation of the group (an earlier generation), so it is
            // dropped.
            return mirrored.group.proposal_ended();
        }
        let rounds = Arc::clone(cluster.rounds_of(group));
        let proposed_at = leveret_host::now();
        let refused = raft.propose(raft_term(term), payload, move |result| {
            // On success the state machine has already reported the entry. An error means that this
            // node has lost the leadership.
            if result.is_err() && state.leader_term() == term {
                state.step_down();
            }
            state.proposal_ended();
            rounds.ended(group, result.is_ok().then(|| proposed_at.age()));
        });
        if refused.is_err() {
            // Raft has more proposals in flight than a leader ever submits. This era cannot
            // continue.
            tracing::error!(
                group,
                "Raft refused a proposal; resetting the leader state, after which nodes resend \
                 their unconfirmed publishes. Report a bug if this repeats"
            );
            mirrored.group.step_down();
            mirrored.group.proposal_ended();
        }
    }

    fn holds_proposal(&self, group: GroupId, flow: Flow) -> bool {
        let cluster = self.mirror();
        cluster.is_some_and(|cluster| cluster.rounds_of(group).holds(group, flow))
    }

    fn tell(&self, to: SessionId, group: GroupId, from: Leader, down: FromLeader) {
        let Some(cluster) = self.mirror() else { return };
        if to.node == cluster.id {
            if to == cluster.session
                && let Some(mirrored) = cluster.mirrored(group)
            {
                mirrored.session.receive(from, down);
            }
            return;
        }
        let mut head = encode_epoch(from);
        head.extend_from_slice(&to.incarnation.to_le_bytes());
        cluster.push_parts(to.node, kind::FROM_LEADER, group, down.encode_parts(head));
    }

    fn applied(&self, group: GroupId, index: u64, payload: &Bytes, now_ms: u64) {
        if let Some(node) = self.mirror().and_then(|cluster| cluster.node())
            && node.tracing().has_watches()
        {
            node.tracing().applied(group, index, payload, now_ms);
        }
    }

    fn dead_letter(&self, group: GroupId, dead: DeadLetter) {
        if let Some(node) = self.mirror().and_then(|m| m.node()) {
            node.dead_letter_replicated(group, dead);
        }
    }

    fn unused(&self, group: GroupId, queue: QueueId) {
        if let Some(cluster) = self.mirror()
            && let Some(node) = cluster.node()
        {
            node.delete_unused_replicated(&cluster, group, queue);
        }
    }

    fn is_sure(&self, group: GroupId) -> bool {
        let Some(cluster) = self.mirror() else {
            return false;
        };
        cluster
            .mirrored(group)
            .is_some_and(|m| cluster.has_leader_lease(m))
    }

    fn ahead_ms(&self, of: SessionId) -> Option<i64> {
        self.mirror()?.ahead_ms(of)
    }

    fn node_name(&self, node: u64) -> String {
        let cluster = self.mirror();
        cluster.map_or_else(|| format!("node {node}"), |cluster| cluster.peer_name(node))
    }

    fn timer(&self, _: GroupId, _: u64) {
        if let Some(node) = self.mirror().and_then(|m| m.node()) {
            node.wake_timers();
        }
    }

    fn relieve(&self, group: GroupId) -> bool {
        let Some(cluster) = self.mirror() else {
            return false;
        };
        let (Some(runtime), Some(mirrored)) = (cluster.runtime(), cluster.mirrored(group)) else {
            return false;
        };
        let state = Arc::clone(&mirrored.group);
        leveret_host::spawn_on(runtime, async move { state.pump() });
        true
    }
}
