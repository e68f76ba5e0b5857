//! Connects sessions, leaders and metadata proposers: by a direct call on the same node, by a frame
//! otherwise.

use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use leveret_bytes::{GroupId, NodeId, QueueId};
use leveret_cluster::METADATA_GROUP;
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::{LastingTerm, Payload, raft_term};
use leveret_cluster::ticks::next_tick;
use leveret_host::Age;
use leveret_queue::{DeadLetter, SessionId};
use leveret_replication::leader::Flow;
use leveret_replication::packed::Packing;
use leveret_replication::proposals::Carrier;
use leveret_replication::session::Leader;
use leveret_replication::{Forwarding, FromLeader, GroupHost, LeasePeriod, ToLeader, Transport};

use crate::queues::packed_sender::PackedSenders;
use crate::replicas::groups::member_ids::global_term;
use crate::replicas::groups::{GroupTransport, Groups};
use crate::replicas::lease::Leases;
use crate::replicas::peer_clocks::PeerClocks;
use crate::replicas::rpc::sequence::{BATCHES, COMMITS, FLOW_CONTROL};
use crate::replicas::rpc::{PeerRpc, encode_epoch, kind};
use crate::{Base, Queues};

/// The parts that the traffic of the groups reaches.
pub(crate) struct Endpoints {
    pub(crate) base: Arc<Base>,
    pub(crate) groups: Arc<Groups>,
    pub(crate) rpc: Arc<PeerRpc>,
    pub(crate) clocks: Arc<PeerClocks>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) queues: Arc<Queues>,
}

/// Implements the replication crate's transport and host traits. The groups own it, so it is built
/// before them, and refers to them weakly. The cell is empty until the parts are built.
#[derive(Default)]
pub(crate) struct ClusterTransport(OnceLock<Weak<Endpoints>>, PackedSenders, Arc<Forwarding>);

impl ClusterTransport {
    /// Carries traffic for as long as the caller keeps `endpoints`.
    pub(crate) fn connect(&self, endpoints: &Arc<Endpoints>) {
        self.0.get_or_init(|| Arc::downgrade(endpoints));
    }

    fn ends(&self) -> Option<Arc<Endpoints>> {
        self.0.get()?.upgrade()
    }

    fn send_to_leader(
        &self,
        to: Leader,
        group: GroupId,
        from: SessionId,
        msg: ToLeader,
        may_delay: bool,
    ) {
        let Some(ends) = self.ends() else { return };
        if to.node == ends.groups.id() {
            if let Some(hosted) = ends.groups.hosted(group) {
                hosted.group.receive(from, to, msg, ends.base.now_ms());
            }
            return;
        }
        let sequence = match msg {
            ToLeader::EarlyAcks { .. } | ToLeader::Credit { .. } => Some(FLOW_CONTROL),
            ToLeader::Batch { .. } => Some(BATCHES),
            _ => None,
        };
        let mut head = encode_epoch(to);
        let tail = msg.encode(&mut head, ends.base.store.data_version());
        let parts = std::iter::once(head.into()).chain(tail).collect();
        ends.rpc.push_in_sequence(
            to.node,
            kind::TO_LEADER,
            (group, sequence),
            parts,
            may_delay,
        );
    }

    fn send_to_session(
        &self,
        to: SessionId,
        (group, sequence): (GroupId, Option<u64>),
        from: Leader,
        reply: FromLeader,
        is_stream: bool,
    ) {
        let Some(ends) = self.ends() else { return };
        if to.node == ends.groups.id() {
            if to == ends.groups.session_id()
                && let Some(hosted) = ends.groups.hosted(group)
            {
                hosted.session.receive(from, reply);
            }
            return;
        }
        let mut head = encode_epoch(from);
        head.extend_from_slice(&to.boot.to_le_bytes());
        let packing = Packing {
            queue: QueueId(sequence.unwrap_or(0)),
            is_stream,
            has_replica: true,
        };
        if reply.is_worth_packing(packing)
            && self.1.send(
                &ends.rpc,
                (to.node, group, sequence),
                &head,
                &reply,
                packing,
            )
        {
            return;
        }
        let parts = reply.encode_parts(head, ends.base.store.data_version());
        ends.rpc
            .push_in_sequence(to.node, kind::FROM_LEADER, (group, sequence), parts, false);
    }
}

fn has_other_voters(raft: &NodeGroup) -> bool {
    raft.with_membership(|members| members.voter_ids().any(|id| id != raft.member()))
}

impl GroupTransport for ClusterTransport {}

impl Transport for ClusterTransport {
    fn forwarding(&self) -> Arc<Forwarding> {
        Arc::clone(&self.2)
    }

    fn send(&self, to: Leader, group: GroupId, from: SessionId, msg: ToLeader) {
        self.send_to_leader(to, group, from, msg, false);
    }

    fn send_later(&self, to: Leader, group: GroupId, from: SessionId, msg: ToLeader) {
        self.send_to_leader(to, group, from, msg, true);
    }

    fn lease_period(&self, node: NodeId) -> Option<LeasePeriod> {
        Some(self.ends()?.leases.delivery_period(node))
    }

    fn now_ms(&self) -> u64 {
        self.ends().map_or(0, |ends| ends.base.now_ms())
    }

    fn wake(&self, waiters: Vec<leveret_queue::Waiter>) {
        if let Some(ends) = self.ends() {
            ends.queues.resume(waiters, ends.base.now_ms());
        }
    }

    fn relieve(&self, group: GroupId) -> bool {
        let Some(ends) = self.ends() else {
            return false;
        };
        let Some(session) = ends.groups.session(group) else {
            return false;
        };
        let session = Arc::clone(session);
        leveret_host::spawn_on(ends.rpc.runtime(), async move { session.resume_sending() });
        true
    }

    fn await_end_of_turn(&self, group: GroupId) -> bool {
        let Some(ends) = self.ends() else {
            return false;
        };
        let session = ends.groups.session(group);
        session
            .inspect(|session| ends.groups.turns.await_end(session))
            .is_some()
    }
}

impl Carrier for ClusterTransport {
    fn carry(&self, to: Leader, payload: Bytes) {
        let Some(ends) = self.ends() else { return };
        if to.node == ends.groups.id() {
            return ends.groups.propose_metadata(to.term, payload);
        }
        let head = to.term.to_le_bytes().to_vec();
        ends.rpc
            .push(to.node, kind::PROPOSE, METADATA_GROUP, head, Some(payload));
    }
}

impl GroupHost for ClusterTransport {
    fn propose(&self, group: GroupId, term: LastingTerm, payload: Bytes) {
        let Some(ends) = self.ends() else { return };
        let Some(hosted) = ends.groups.hosted(group) else {
            return;
        };
        let (Some(raft), Some(payload)) = (hosted.raft.get(), Payload::new(payload)) else {
            return hosted.group.proposal_ended();
        };
        let state = Arc::clone(&hosted.group);
        if global_term(&raft, raft_term(term)) != term {
            // The proposal predates the recreation of the group (an earlier generation), so it is
            // dropped.
            return hosted.group.proposal_ended();
        }
        let rounds = Arc::clone(ends.groups.rounds_of(group));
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
                group = group.0,
                "Raft refused a proposal; resetting the leader state, after which nodes resend \
                 their unconfirmed publishes. Report a bug if this repeats"
            );
            hosted.group.step_down();
            hosted.group.proposal_ended();
        }
    }

    fn holds_proposal(&self, group: GroupId, flow: Flow) -> bool {
        let ends = self.ends();
        ends.is_some_and(|ends| ends.groups.rounds_of(group).holds(group, flow))
    }

    fn send_reply(&self, to: SessionId, group: GroupId, from: Leader, reply: FromLeader) {
        let sequence = matches!(reply, FromLeader::Committed { .. }).then_some(COMMITS);
        self.send_to_session(to, (group, sequence), from, reply, false);
    }

    fn deliver(
        &self,
        to: SessionId,
        group: GroupId,
        from: Leader,
        queue: QueueId,
        is_stream: bool,
        reply: FromLeader,
    ) {
        self.send_to_session(to, (group, Some(queue.0)), from, reply, is_stream);
    }

    fn is_link_clear(&self, node: NodeId) -> bool {
        let Some(ends) = self.ends() else {
            return false;
        };
        node == ends.groups.id()
            || !self.1.awaits_response(node)
                && (ends.rpc.link(node)).is_some_and(|link| !link.sender().has_backlog())
    }

    fn pause_publishers(&self, node: NodeId, group: GroupId, queue: QueueId, pause_ms: u8) {
        let Some(ends) = self.ends() else { return };
        if node == ends.groups.id() {
            if let Some(session) = ends.groups.session(group) {
                session.pause_publishers(queue, pause_ms);
            }
        } else {
            let body = [&queue.to_le_bytes()[..], &[pause_ms]].concat();
            ends.rpc.push(node, kind::THROTTLE, group, body, None);
        }
    }

    fn applied(&self, group: GroupId, index: u64, payload: &Bytes, now_ms: u64) {
        if let Some(ends) = self.ends()
            && ends.base.tracing().has_watches()
        {
            ends.base.tracing().applied(group, index, payload, now_ms);
        }
    }

    fn dead_letter(&self, _: GroupId, dead: DeadLetter) {
        if let Some(ends) = self.ends() {
            ends.queues.dead_letter_replicated(dead);
        }
    }

    fn transactions_changed(&self, group: GroupId) {
        if let Some(ends) = self.ends() {
            ends.queues.transactions.forwarder.group_changed(group);
        }
    }

    fn unused(&self, group: GroupId, queue: QueueId) {
        if let Some(ends) = self.ends() {
            ends.queues.delete_unused_replicated(group, queue);
        }
    }

    fn has_leader_lease(&self, group: GroupId) -> bool {
        let Some(ends) = self.ends() else {
            return false;
        };
        let hosted = ends.groups.hosted(group);
        let has_lease = hosted.is_some_and(|m| ends.groups.has_leader_lease(m));
        if !has_lease {
            ends.groups.lease_expired.notify_one();
        }
        has_lease
    }

    fn confirm_leadership(&self, group: GroupId, leader: Leader) -> bool {
        let Some(ends) = self.ends() else {
            return false;
        };
        let Some(hosted) = ends.groups.hosted(group) else {
            return false;
        };
        let Some(raft) = hosted.raft.get().filter(|raft| has_other_voters(raft)) else {
            return false;
        };
        let (state, base) = (Arc::clone(&hosted.group), Arc::clone(&ends.base));
        let term = raft_term(leader.term);
        leveret_host::spawn_on(ends.rpc.runtime(), async move {
            while !raft.confirm_leadership(term).await {
                // The sessions resend their reads to the next leader.
                if raft.role() == Role::Stopped || state.leader() != Some(leader) {
                    return;
                }
                tokio::time::sleep_until(next_tick()).await;
            }
            state.leadership_confirmed(leader, base.now_ms());
        });
        true
    }

    fn has_queue(&self, queue: QueueId) -> bool {
        let id = queue;
        self.ends()
            .is_some_and(|ends| ends.base.topology().queue_by_id(id).is_some())
    }

    fn may_hold_lease(&self, node: NodeId) -> bool {
        self.ends()
            .is_some_and(|ends| ends.leases.may_hold_lease(node))
    }

    fn stepped_down(&self, _: GroupId) {
        if let Some(ends) = self.ends() {
            ends.groups.stepped_down.notify_waiters();
        }
    }

    fn ahead_ms(&self, of: SessionId) -> Option<i64> {
        self.ends()?.clocks.ahead_ms(of)
    }

    fn round_trip(&self, node: NodeId) -> std::time::Duration {
        let ends = self.ends().filter(|ends| node != ends.groups.id());
        let timing = ends.and_then(|ends| ends.rpc.peers().timings().nodes.remove(&node));
        timing.unwrap_or_default().round_trip
    }

    fn node_name(&self, node: NodeId) -> String {
        let ends = self.ends();
        ends.map_or_else(|| format!("node {node}"), |ends| ends.rpc.peer_name(node))
    }

    fn timer(&self, _: GroupId, _: u64) {
        if let Some(ends) = self.ends() {
            ends.base.wake_timers();
        }
    }

    fn relieve(&self, group: GroupId) -> bool {
        let Some(ends) = self.ends() else {
            return false;
        };
        let Some(hosted) = ends.groups.hosted(group) else {
            return false;
        };
        let state = Arc::clone(&hosted.group);
        leveret_host::spawn_on(ends.rpc.runtime(), async move { state.pump() });
        true
    }
}
