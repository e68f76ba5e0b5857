//! Tracks who leads each group: follows this node's Raft roles, handles the announcements of peers,
//! and starts elections and leadership transfers.

pub(super) mod balance;
pub(super) mod changes;
mod drain;
mod placed_plan;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use leveret_cluster::grid::next_line;
use leveret_cluster::peers::PeerState;
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::{Payload, node_of};
use leveret_cluster::silence::SURE;
use leveret_cluster::{GroupId, METADATA_GROUP};
use leveret_host::Age;
use leveret_queue::Location;
use leveret_replication::leader::{LeaderInit, ReplicatedGroup};
use leveret_replication::proposals::NumberedCommand;
use leveret_replication::session::Leader;

use super::{ClusterNode, Mirrored};
use crate::cluster::handover;
use crate::cluster::member_ids::global_term;
use crate::cluster::rpc::frames::kind;
use crate::cluster::tick::POLL_INTERVAL;

/// How often a non-leader rechecks its role. Role changes also wake it.
const FOLLOWER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Poll interval while the last proposals of the previous era are in flight.
const IN_FLIGHT_POLL_INTERVAL: Duration = Duration::from_millis(2);

impl ClusterNode {
    /// This node as leader of the metadata group; `None` if it does not lead it.
    pub(crate) fn metadata_leader(&self) -> Option<Leader> {
        let term = self.leads_metadata.load(Ordering::Acquire);
        (term > 0).then_some(Leader {
            node: self.id,
            term,
            era: 0,
        })
    }

    /// This node as leader of `group`; `None` if it does not lead it.
    pub(crate) fn own_leader(&self, group: GroupId) -> Option<Leader> {
        match self.mirrored(group) {
            Some(mirrored) => mirrored.group.leader(),
            None if group == METADATA_GROUP => self.metadata_leader(),
            None => None,
        }
    }

    /// Asks for the leader of each group that has no known leader. An announcement may have been
    /// lost, or may have arrived before the previous leader was forgotten.
    pub(crate) fn ask_for_leaders(&self) {
        let ask = |group: GroupId| match self.own_leader(group) {
            Some(own) => self.handle_announcement(group, own, 0),
            None => self.broadcast(kind::WHO_LEADS_IT, group, &[]),
        };
        if self.proposals.leader().is_none() {
            ask(METADATA_GROUP);
        }
        for mirrored in self.all_groups() {
            if mirrored.session.leader().is_none() {
                ask(mirrored.group.id());
            }
        }
    }

    /// Whether this node's leader lease for the group is valid, so that no other node can lead it.
    pub(crate) fn has_leader_lease(&self, mirrored: &Mirrored) -> bool {
        let now_ms = self.started.age().as_millis() as u64;
        if now_ms < mirrored.lease_until_ms.load(Ordering::Relaxed) {
            return true;
        }
        let age = mirrored.raft.get().and_then(|raft| raft.quorum_age());
        let Some(left) = age.and_then(|age| SURE.checked_sub(age)) else {
            return false;
        };
        let until_ms = now_ms + left.as_millis() as u64;
        mirrored.lease_until_ms.store(until_ms, Ordering::Relaxed);
        now_ms < until_ms
    }

    /// Handles a leader's announcement, received on the inbound connection `connection` (0 for this
    /// node).
    ///
    /// An earlier leader's announcement is ignored even while the current leader is unreachable:
    /// deposed leaders send no notice, so a session would stay with it. A repeated announcement
    /// means that frames may have been lost, so the session resynchronises.
    pub(crate) fn handle_announcement(&self, group: GroupId, leader: Leader, connection: u64) {
        let earlier = |known: Option<Leader>| {
            known.is_some_and(|l| (l.term, l.era) > (leader.term, leader.era))
        };
        if group == METADATA_GROUP {
            if !earlier(self.proposals.last_leader()) {
                self.proposals.set_leader(None);
                self.proposals.set_leader(Some(leader));
            }
        } else if let Some(Mirrored {
            session,
            via,
            changes,
            ..
        }) = self.mirrored(group)
            && !earlier(session.last_leader())
        {
            let to = self.outbound.lock().get(&leader.node).copied();
            let over = Some((leader, (connection, to.unwrap_or(0))));
            if std::mem::replace(&mut *via.lock(), over) == over && session.leader() == Some(leader)
            {
                // The session has already reattached over these same connections.
                return;
            }
            changes.led(leader.node, leader.term, leveret_host::now());
            session.set_leader(None);
            session.set_leader(Some(leader));
        }
    }

    pub(crate) fn propose_metadata(&self, term: u64, payload: Bytes) {
        let led = self.leads_metadata.load(Ordering::Acquire);
        let (Some(raft), Some(payload)) = (self.metadata.get(), Payload::new(payload)) else {
            return;
        };
        if led != term || NumberedCommand::head(payload.encoded()).is_none() {
            return;
        }
        // A session resends unapplied commands to the next leader, or when this leader announces
        // itself again. It does so after Raft refused a command for lack of a majority.
        let refused = Arc::clone(&self.refused);
        let on_done = move |result: Result<_, _>| {
            if result.is_err() {
                refused.store(true, Ordering::Release);
            }
        };
        if raft.propose(term, payload, on_done).is_err() {
            self.refused.store(true, Ordering::Release);
        }
    }

    /// Follows this node's Raft role in the queue group at index `at`, across generations.
    pub(crate) async fn follow_role(self: Arc<Self>, at: usize) {
        let Some(mirrored) = self.groups.get(at) else {
            return;
        };
        loop {
            // There is no Raft instance between two generations.
            match mirrored.raft.get() {
                Some(raft) => self.follow_role_of(mirrored, &raft).await,
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
            if self.stopping.load(Ordering::Acquire) {
                return;
            }
        }
    }

    /// Starts and stops the leader logic as the role changes, until this Raft instance stops.
    pub(crate) async fn follow_role_of(&self, mirrored: &Mirrored, raft: &Arc<NodeGroup>) {
        use openraft_watch::changed;
        let mut roles = raft.watch_role();
        let mut began = 0;
        loop {
            let role = raft.role();
            // Nothing signals that a leader must start a new era, so a leader polls.
            let mut next_check = match role {
                Role::Leading { .. } => next_line(),
                _ => tokio::time::Instant::now() + FOLLOWER_POLL_INTERVAL,
            };
            match role {
                _ if !mirrored.raft.is(raft) => return,
                // Start another era in the same term only with a valid leader lease: each new era
                // makes all sessions resend everything that is not committed.
                Role::Leading { term, .. }
                    if mirrored.group.leader_term() != global_term(raft, term)
                        && (began != term || self.has_leader_lease(mirrored))
                        && self.may_begin_era(raft) =>
                {
                    if mirrored.group.leader_term() > 0 {
                        mirrored.group.step_down();
                    }
                    if mirrored.group.no_proposals_in_flight() {
                        began = term;
                        self.begin_to_lead(mirrored, global_term(raft, term));
                    } else {
                        next_check = tokio::time::Instant::now() + IN_FLIGHT_POLL_INTERVAL;
                    }
                }
                Role::Leading { .. } => {}
                Role::Stopped => {
                    self.handle_group_stopped(raft.group());
                    return tokio::time::sleep(POLL_INTERVAL).await;
                }
                _ if mirrored.group.leader_term() > 0 => {
                    mirrored.group.step_down();
                    mirrored.not_led_by(self.id);
                }
                _ => {}
            }
            // The timeout covers a group that was elected before the node was ready, or that needs
            // a new era.
            if let Ok(false) = tokio::time::timeout_at(next_check, changed(&mut roles)).await {
                return tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Whether this node may start to serve a group that it leads. Its metadata must have caught
    /// up. If the group's majority need not be one of the metadata group, it must reach that too:
    /// a new era requeues the messages of unreachable nodes, whose delivery leases may be valid.
    fn may_begin_era(&self, raft: &NodeGroup) -> bool {
        let has_same_voters = || self.voters_of(raft.group()) == self.voters();
        self.ready.load(Ordering::Acquire) && (self.has_majority() || has_same_voters())
    }

    /// Handles a stopped Raft group. Outside a shutdown this means that a write failed, so the node
    /// stops, as it does when the journal fails.
    pub(crate) fn handle_group_stopped(&self, group: GroupId) {
        let failure = self
            .rafts()
            .find_map(|raft| raft.failure().map(str::to_owned));
        if let Some((failure, node)) = failure.zip(self.node()) {
            return node.stop().request(&failure);
        }
        if !self.stopping.load(Ordering::Acquire)
            && let Some(node) = self.node()
        {
            node.stop().request(&format!(
                "Raft group {group} stopped after a storage error. Check the disk, then restart \
                 the node"
            ));
        }
    }

    pub(crate) fn begin_to_lead(&self, mirrored: &Mirrored, term: u64) {
        let Some(node) = self.node() else { return };
        let id = mirrored.group.id();
        let leader = node.with_group_metadata(id, |known| {
            let beginning = LeaderInit {
                term,
                queues: known.queues,
                metadata: known.index,
                formed: known.formed,
                lives: known.lives,
                up: known.up,
                end: Location(node.store().journal().end().to_u64()),
                now_ms: node.now_ms(),
            };
            mirrored
                .group
                .become_leader(beginning, || self.reachable_nodes())
        });
        tracing::debug!(group = id, term, era = leader.era, "leading");
        self.announce(id, leader);
        self.handle_announcement(id, leader, 0);
    }

    pub(crate) async fn follow_metadata_role(self: Arc<Self>) {
        use openraft_watch::changed;
        let Some(raft) = self.metadata.get().cloned() else {
            return;
        };
        let mut roles = raft.watch_role();
        loop {
            match raft.role() {
                Role::Leading { term, .. } => {
                    if self.leads_metadata.swap(term, Ordering::AcqRel) != term {
                        tracing::debug!(group = METADATA_GROUP, term, "leading");
                        let leader = Leader {
                            node: self.id,
                            term,
                            era: 0,
                        };
                        self.announce(METADATA_GROUP, leader);
                        self.handle_announcement(METADATA_GROUP, leader, 0);
                    }
                }
                Role::Stopped => return self.handle_group_stopped(raft.group()),
                _ => {
                    if self.leads_metadata.swap(0, Ordering::AcqRel) > 0 {
                        self.proposals.clear_leader_on(self.id);
                    }
                }
            }
            if !changed(&mut roles).await {
                return;
            }
        }
    }

    /// Starts elections in the groups that an exited node led, without waiting for its leases to
    /// expire.
    pub(crate) fn elect_after_exit(self: &Arc<Self>, node: u64) {
        self.start_elections(node, PeerState::Gone, &self.up_nodes());
    }

    /// Starts elections in the groups that unreachable nodes lead, if this node reaches a majority.
    /// Their leases have expired by now.
    pub(crate) fn elect_after_timeout(self: &Arc<Self>) {
        let Some(peers) = self.peers.get() else {
            return;
        };
        let alive = self.reachable_nodes();
        if !self.are_majority(&alive) {
            return;
        }
        let is_silent = |node: &u64| peers.state(*node).0 == PeerState::Silent;
        for node in peers.nodes().into_iter().filter(is_silent) {
            self.start_elections(node, PeerState::Silent, &alive);
        }
    }

    /// Starts an election in each group that the exited or unreachable `node` leads. The `alive`
    /// nodes take turns as candidates.
    fn start_elections(&self, node: u64, state: PeerState, alive: &BTreeSet<u64>) {
        for raft in self.rafts() {
            let alive = alive.clone();
            leveret_host::spawn(async move {
                let started = match state {
                    PeerState::Gone => raft.leader_is_gone(node, &alive).await,
                    _ => raft.leader_is_silent(node, &alive).await,
                };
                if let Err(error) = started {
                    tracing::debug!(%error, "no election");
                }
            });
        }
    }

    pub(crate) async fn transfer_all_to(self: Arc<Self>, node: u64) {
        for raft in self.rafts() {
            let member = raft.membership().voter_ids().find(|m| node_of(*m) == node);
            let member = member.filter(|m| raft.is_near(*m));
            if let (Role::Leading { .. }, Some(to)) = (raft.role(), member) {
                tracing::debug!(
                    group = raft.group(),
                    peer = %self.peer_name(node),
                    "transferring a leadership to a peer that reaches more nodes"
                );
                if let Err(error) = handover::transfer(self.mirrored(raft.group()), &raft, to).await
                {
                    tracing::debug!(%error, "leadership stays");
                }
            }
        }
    }

    /// Transfers the leadership of the queue groups that `which` selects.
    pub(crate) async fn transfer_leaderships(&self, which: fn(&ReplicatedGroup) -> bool) {
        let up = self.up_nodes();
        for mirrored in self.all_groups().collect::<Vec<_>>() {
            let Some(raft) = mirrored.raft.get() else {
                continue;
            };
            if mirrored.group.leader_term() == 0 || !which(&mirrored.group) {
                continue;
            }
            if let Some(to) = self.successor(&raft, &up) {
                let _ = raft.transfer_leader(to).await;
            }
        }
    }
}

/// Helper for openraft's watch channels.
mod openraft_watch {
    use openraft::async_runtime::watch::WatchReceiver;

    /// Waits for the next change. Returns `false` if the sender was dropped.
    pub async fn changed<W, T>(watch: &mut impl WatchReceiver<W, T>) -> bool
    where
        W: openraft::async_runtime::watch::Watch,
        T: openraft::OptionalSend + openraft::OptionalSync,
    {
        watch.changed().await.is_ok()
    }
}
