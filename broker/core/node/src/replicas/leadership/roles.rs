//! Follows this node's Raft roles, and exchanges the announcements of leaders.
//!
//! A leader announces itself. A session sends to the leader that announced itself last, and
//! resynchronises when that leader announces itself again.

use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::GroupId;
use leveret_cluster::METADATA_GROUP;
use leveret_cluster::peers::Link;
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::{LastingTerm, Term};
use leveret_cluster::ticks::next_tick;
use leveret_cluster::timeouts::LEADER_LEASE;
use leveret_replication::leader::LeaderInit;
use leveret_replication::session::Leader;

use crate::Base;
use crate::replicas::failure_detector::FailureDetector;
use crate::replicas::groups::member_ids::global_term;
use crate::replicas::groups::{Groups, Holders, HostedGroup};
use crate::replicas::ids::LinkId;
use crate::replicas::leadership::POLL_INTERVAL;
use crate::replicas::peer_clocks::PeerClocks;
use crate::replicas::rpc::{PeerRpc, encode_epoch, kind};

/// Poll interval while the last proposals of the previous era are in flight.
const IN_FLIGHT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Starts and stops the leader logic of the groups, and points the sessions at their leaders.
pub(crate) struct Roles {
    base: Arc<Base>,
    groups: Arc<Groups>,
    holders: Arc<Holders>,
    rpc: Arc<PeerRpc>,
    detector: Arc<FailureDetector>,
    clocks: Arc<PeerClocks>,
}

impl Roles {
    pub(crate) fn new(
        base: Arc<Base>,
        groups: Arc<Groups>,
        holders: Arc<Holders>,
        rpc: Arc<PeerRpc>,
        detector: Arc<FailureDetector>,
        clocks: Arc<PeerClocks>,
    ) -> Arc<Self> {
        Arc::new(Self {
            base,
            groups,
            holders,
            rpc,
            detector,
            clocks,
        })
    }

    /// Announces a leadership of this node to all nodes, including this one.
    fn announce(&self, group: GroupId, leader: Leader) {
        self.rpc
            .broadcast(kind::LEADS, group, &encode_epoch(leader));
        self.handle_announcement(group, leader, LinkId::NONE);
    }

    /// Makes the nodes resend their metadata commands if Raft has refused one. Call on every tick.
    pub(crate) fn recover_refused_commands(&self) {
        if let Some(leader) = self.groups.metadata_leader()
            && self.groups.take_refusal()
        {
            self.announce(METADATA_GROUP, leader);
        }
    }

    /// Announces all of this node's leaderships to one peer. Requests the peer's clock first,
    /// because the messages that its sessions then send are stamped by that clock.
    pub(crate) fn announce_all(&self, to: &Link) {
        self.clocks.request_clock(to.peer().node);
        let announce = |group: GroupId, leader: Option<Leader>| {
            if let Some(leader) = leader {
                self.rpc
                    .push_on(to, kind::LEADS, group, encode_epoch(leader), None);
            }
        };
        announce(METADATA_GROUP, self.groups.metadata_leader());
        for hosted in self.groups.all_groups() {
            announce(hosted.group.id(), hosted.group.leader());
        }
    }

    /// Asks for the leader of each group that has no known leader. An announcement may have been
    /// lost, or may have arrived before the previous leader was forgotten.
    pub(crate) fn ask_for_leaders(&self) {
        let ask = |group: GroupId| match self.groups.own_leader(group) {
            Some(own) => self.handle_announcement(group, own, LinkId::NONE),
            None => self.rpc.broadcast(kind::WHO_LEADS_IT, group, &[]),
        };
        if self.groups.proposals().leader().is_none() {
            ask(METADATA_GROUP);
        }
        for hosted in self.groups.all_groups() {
            if hosted.session.leader().is_none() {
                ask(hosted.group.id());
            }
        }
    }

    /// Handles a leader's announcement, received on the inbound connection `connection`.
    ///
    /// An earlier leader's announcement is ignored even while the current leader is unreachable:
    /// deposed leaders send no notice, so a session would stay with it. A repeated announcement
    /// means that frames may have been lost, so the session resynchronises.
    pub(crate) fn handle_announcement(&self, group: GroupId, leader: Leader, connection: LinkId) {
        let earlier = |known: Option<Leader>| {
            known.is_some_and(|l| (l.term, l.era) > (leader.term, leader.era))
        };
        if group == METADATA_GROUP {
            if !earlier(self.groups.proposals().last_leader()) {
                self.groups.proposals().set_leader(None);
                self.groups.proposals().set_leader(Some(leader));
            }
        } else if let Some(hosted) = self.groups.hosted(group)
            && !earlier(hosted.session.last_leader())
        {
            hosted.follow(leader, (connection, self.rpc.outbound(leader.node)));
        }
    }

    /// Follows this node's Raft role in the queue group at index `at`, across generations.
    pub(crate) async fn follow_role(self: Arc<Self>, at: usize) {
        let Some(hosted) = self.groups.base_groups().get(at) else {
            return;
        };
        loop {
            // There is no Raft instance between two generations.
            match hosted.raft.get() {
                Some(raft) => self.follow_role_of(hosted, &raft).await,
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
            if self.groups.is_stopping() {
                return;
            }
        }
    }

    /// Starts and stops the leader logic as the role changes, until this Raft instance stops.
    pub(crate) async fn follow_role_of(&self, hosted: &HostedGroup, raft: &Arc<NodeGroup>) {
        use openraft_watch::changed;
        let mut roles = raft.watch_role();
        let mut began = Term(0);
        loop {
            let role = raft.role();
            let stepped_down = self.groups.stepped_down.notified();
            let moves_changed = self.groups.moves_changed.notified();
            // A leader without an era polls until it may start one. Other members need no timer.
            let mut next_check = match role {
                Role::Leading { term, .. }
                    if hosted.group.leader_term() != global_term(raft, term) =>
                {
                    Some(next_tick())
                }
                _ => None,
            };
            match role {
                _ if !hosted.raft.is(raft) => return,
                // Start another era in the same term only with a valid leader lease: each new era
                // makes all sessions resend everything that is not committed, and repeats dead
                // letters. The cached lease would outlast the start of a transfer.
                Role::Leading { term, .. }
                    if hosted.group.leader_term() != global_term(raft, term)
                        && (began != term
                            || raft.quorum_age().is_some_and(|age| age < LEADER_LEASE))
                        && self.may_begin_era(raft) =>
                {
                    if hosted.group.leader_term() > LastingTerm(0) {
                        hosted.group.step_down();
                    }
                    if hosted.group.no_proposals_in_flight() {
                        began = term;
                        self.begin_to_lead(hosted, global_term(raft, term));
                    } else {
                        next_check = Some(tokio::time::Instant::now() + IN_FLIGHT_POLL_INTERVAL);
                    }
                }
                Role::Leading { .. } => {}
                Role::Stopped => {
                    self.handle_group_stopped(raft.group());
                    return tokio::time::sleep(POLL_INTERVAL).await;
                }
                _ if hosted.group.leader_term() > LastingTerm(0) => {
                    hosted.group.step_down();
                    hosted.not_led_by(self.groups.id());
                }
                // The group may have stepped down by itself. Its session must not keep its lease.
                _ => hosted.not_led_by(self.groups.id()),
            }
            let due = async {
                if next_check.is_none() {
                    stepped_down.await;
                }
                // An era that fails at once must not restart in a tight loop.
                tokio::time::sleep_until(next_check.unwrap_or_else(next_tick)).await;
            };
            let is_running = tokio::select! {
                            biased;
                            is_running = changed(&mut roles) => is_running,
                            () = moves_changed => true,
            () = due => true,
                        };
            if !is_running {
                return tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Whether this node may start to serve a group that it leads. Its metadata must have caught
    /// up. If the group's majority need not be one of the metadata group, it must reach that too:
    /// a new era requeues the messages of unreachable nodes, whose delivery leases may be valid.
    fn may_begin_era(&self, raft: &NodeGroup) -> bool {
        let has_same_voters = || self.holders.voters_of(raft.group()) == self.groups.voters();
        self.groups.is_ready() && (self.detector.has_majority() || has_same_voters())
    }

    /// Handles a stopped Raft group. Outside a shutdown this means that a write failed, so the node
    /// stops, as it does when the journal fails.
    fn handle_group_stopped(&self, group: GroupId) {
        let failure = self
            .groups
            .rafts()
            .find_map(|raft| raft.failure().map(str::to_owned));
        if let Some(failure) = failure {
            return self.base.stop().request(&failure);
        }
        if !self.groups.is_stopping() {
            self.base.stop().request(&format!(
                "Raft group {group} stopped after a storage error. Check the disk, then restart \
                 the node"
            ));
        }
    }

    fn begin_to_lead(&self, hosted: &HostedGroup, term: LastingTerm) {
        let id = hosted.group.id();
        let version = || self.base.store.data_version();
        let topology = &self.base.topology;
        let leader = topology.with_group_metadata(id, version, |known| {
            if known.index < hosted.group.required_metadata() || hosted.group.is_fenced() {
                leveret_host::reached("a leader waits for the outcome of a move");
                return None;
            }
            let beginning = LeaderInit {
                term,
                queues: known.queues,
                metadata: known.index,
                formed: known.formed,
                lives: known.lives,
                up: known.up,
                end: self.base.store().journal().end(),
                now_ms: self.base.now_ms(),
            };
            Some(
                hosted
                    .group
                    .become_leader(beginning, || self.detector.reachable_nodes()),
            )
        });
        let Some(leader) = leader else { return };
        tracing::debug!(group = id.0, term = term.0, era = leader.era, "leading");
        self.announce(id, leader);
    }

    pub(crate) async fn follow_metadata_role(self: Arc<Self>) {
        use openraft_watch::changed;
        let Some(raft) = self.groups.metadata_raft().cloned() else {
            return;
        };
        let mut roles = raft.watch_role();
        loop {
            match raft.role() {
                Role::Leading { term, .. } => {
                    let term = global_term(&raft, term);
                    if self.groups.swap_metadata_term(term) != term {
                        tracing::debug!(group = METADATA_GROUP.0, term = term.0, "leading");
                        let leader = Leader {
                            node: self.groups.id(),
                            term,
                            era: 0,
                        };
                        self.announce(METADATA_GROUP, leader);
                    }
                }
                Role::Stopped => return self.handle_group_stopped(raft.group()),
                _ => {
                    if self.groups.swap_metadata_term(LastingTerm(0)) > LastingTerm(0) {
                        self.groups.proposals().clear_leader_on(self.groups.id());
                    }
                }
            }
            if !changed(&mut roles).await {
                return;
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
