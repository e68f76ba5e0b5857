//! The task that carries out the membership plan.
//!
//! Each group's leader moves its own group towards the target
//! ([`leveret_cluster::raft::reconcile`]), and the metadata leader commits the end of the change
//! once all groups have reached it. A new leader resumes from the metadata and the groups'
//! configurations, so a leader change loses nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_bytes::{MemberId, NodeId};
use leveret_cluster::peers::Peer;
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::reconcile::Step;
use leveret_cluster::raft::types::node_of;
use leveret_cluster::ticks::next_beat;
use leveret_cluster::timeouts::METADATA_LEASE;
use leveret_cluster::{METADATA_GROUP, is_placed};
use leveret_host::Age;
use leveret_topology::{Command, Topology};
use parking_lot::Mutex;

use crate::base::rest::{REST_INTERVAL, RestWatch};
use crate::membership::members::Membership;
use crate::membership::members::plan::{
    completing_command, keeps_metadata, next_learner, returned_leaver,
};
use crate::membership::placement::{metadata_target, settlement, target_members};
use crate::replicas::leadership::handover;

/// Retry interval for the command that ends a membership change.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Retry interval for writing the address book.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which a node without a majority asks whether it was removed.
const FORGOTTEN_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Pause in a group after a leadership transfer or a failed step.
const STEP_BACKOFF: Duration = Duration::from_millis(500);
/// How long the addition of a replica waits for the compaction of its group's log.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The last membership command proposed, kept to rate-limit retries.
#[derive(Default)]
pub(super) struct Proposed(Mutex<Option<(Command, Instant)>>);

impl Proposed {
    fn is_new(&self, command: &Command) -> bool {
        let mut last = self.0.lock();
        let known = |(seen, at): &(Command, Instant)| seen == command && at.age() < RETRY_INTERVAL;
        let new = !last.as_ref().is_some_and(known);
        if new {
            *last = Some((command.clone(), leveret_host::now()));
        }
        new
    }
}

impl Membership {
    /// The membership driver: keeps the peer list, the address book and each group's members in
    /// line with the metadata.
    pub(crate) async fn drive(self: Arc<Self>) {
        let mut connected: Option<Vec<Peer>> = None;
        let mut written: Option<Vec<Peer>> = None;
        let mut failed: Option<Instant> = None;
        let (mut polled_at, mut transferred_at) = (leveret_host::now(), leveret_host::now());
        let (mut rest, mut checked_at) = (RestWatch::default(), leveret_host::now());
        while !self.groups.is_stopping() {
            let waited = tokio::time::timeout_at(next_beat(), self.directory.next_change());
            let is_routine = waited.await.is_err() && self.detector.without_majority().is_zero();
            if rest.is_resting(&self.base) && is_routine && checked_at.age() < REST_INTERVAL {
                continue;
            }
            checked_at = leveret_host::now();
            let (peers, forgotten) = {
                let topology = self.base.topology();
                let forgotten: BTreeSet<NodeId> =
                    topology.forgotten_nodes().map(|n| n.id).collect();
                (self.directory.known(&topology), forgotten)
            };
            if forgotten.contains(&self.groups.id()) {
                self.mark_forgotten();
            }
            self.leadership.refresh_drained();
            if self.holders.must_not_lead(self.groups.id()) && transferred_at.age() >= STEP_BACKOFF
            {
                transferred_at = leveret_host::now();
                self.leadership.transfer_all_leaderships().await;
            }
            if connected.as_ref() != Some(&peers) {
                self.update_peers(&peers, forgotten, connected.as_deref().unwrap_or_default());
                connected = Some(peers.clone());
            }
            if written.as_ref() != Some(&peers)
                && failed.is_none_or(|at| at.age() >= WRITE_RETRY_INTERVAL)
            {
                if self.write_address_book(peers.clone()).await {
                    written = Some(peers);
                    failed = None;
                } else {
                    failed = Some(leveret_host::now())
                }
            }
            self.replicas.follow_generations();
            self.replicas.follow_placement();
            self.placement.move_replicas();
            self.reconcile_groups();
            // The members close their connections to a node once they have removed it.
            let is_dismissed = self.expects_removal()
                && self.detector.up_nodes() != self.detector.reachable_nodes();
            if (is_dismissed || self.detector.without_majority() >= METADATA_LEASE)
                && polled_at.age() >= FORGOTTEN_POLL_INTERVAL
            {
                polled_at = leveret_host::now();
                self.ask_whether_forgotten().await;
            }
        }
    }

    /// Takes the next reconciliation step in each group that this node leads.
    fn reconcile_groups(self: &Arc<Self>) {
        let up = self.detector.up_nodes();
        let topology = self.base.topology();
        let mut settled = Vec::new();
        for raft in self.groups.rafts() {
            if !matches!(raft.role(), Role::Leading { .. }) {
                continue;
            }
            let (group, present) = (raft.group(), raft.membership());
            if is_placed(group) && !self.may_reconcile(&topology, &raft) {
                continue;
            }
            let (wanted, demote) = match group {
                METADATA_GROUP => {
                    let target = metadata_target(&topology, &present);
                    (target.wanted, target.demote)
                }
                _ => {
                    let members = present.nodes().map(|(id, ())| *id);
                    (target_members(&topology, group, members), BTreeSet::new())
                }
            };
            let mut step = raft.next_step(&wanted);
            if step == Step::Done {
                let holds_lease = |m| self.groups.has_leader_lease(m);
                let settle = settlement(&topology, group);
                settled
                    .extend(settle.filter(|_| self.groups.hosted(group).is_some_and(holds_lease)));
                self.demote_one(&raft, &wanted.voters, &demote, &up);
            }
            let needs_metadata = |node| {
                let queues = self.groups.base_groups().iter();
                let queues = queues.filter_map(|m| Some(m.raft.get()?.membership()));
                up.contains(&node) && keeps_metadata(&topology, node, queues)
            };
            if let (Step::Remove(member), METADATA_GROUP) = (step, group)
                && needs_metadata(node_of(member))
            {
                step = Step::Wait;
            }
            if matches!(step, Step::Done | Step::Wait) {
                let present = raft.committed_membership();
                let present = present.filter(|_| group == METADATA_GROUP);
                match present.and_then(|present| {
                    next_learner(&topology, &present)
                        .or_else(|| returned_leaver(&topology, &present, needs_metadata))
                }) {
                    Some(member) => step = Step::Add(member),
                    None => continue,
                }
            }
            if !self.busy.lock().insert(group) {
                continue;
            }
            let this = Arc::clone(self);
            leveret_host::spawn(async move {
                tracing::info!(group = group.0, ?step, "changing the members of a group");
                if matches!(step, Step::Add(_)) && leveret_cluster::is_placed(group) {
                    // The node has room for the live messages. The log also has removed ones.
                    let _ = tokio::time::timeout(COMPACTION_TIMEOUT, raft.compact_log()).await;
                }
                let taken = match step {
                    Step::HandOver(to) => {
                        handover::transfer(this.groups.hosted(group), &raft, to).await
                    }
                    _ => raft.take_step(step).await,
                };
                if let Err(error) = &taken {
                    tracing::debug!(group = group.0, ?step, %error, "membership change failed; retrying");
                }
                if taken.is_err() || matches!(step, Step::HandOver(_)) {
                    tokio::time::sleep(STEP_BACKOFF).await;
                }
                this.busy.lock().remove(&group);
                this.directory.changed();
            });
        }
        let command = self.completion_command(&topology);
        drop(topology);
        settled
            .into_iter()
            .for_each(|change| self.holders.report_placement(change));
        if let Some(command) = command
            && self.proposed.is_new(&command)
        {
            self.metadata.submit_quietly(&command);
        }
    }

    /// Whether the local metadata are recent enough to change the members of a placed group.
    fn may_reconcile(&self, topology: &Topology, raft: &NodeGroup) -> bool {
        self.groups.is_listed(topology, raft) && self.leases.has_metadata_lease(self.base.now_ms())
    }

    /// Turns one of the voters in `demote` into a learner, if a majority of those that `stay` is
    /// up. This node goes last, and hands its leadership over instead.
    fn demote_one(
        self: &Arc<Self>,
        raft: &Arc<NodeGroup>,
        stay: &BTreeSet<MemberId>,
        demote: &BTreeSet<MemberId>,
        up: &BTreeSet<NodeId>,
    ) {
        let Some(&demoted) = demote.iter().min_by_key(|id| **id == raft.member()) else {
            return;
        };
        let is_fit = |id: &MemberId| up.contains(&node_of(*id)) && raft.is_near(*id);
        let fit: Vec<MemberId> = stay.iter().copied().filter(is_fit).collect();
        let Some(&successor) = fit.first().filter(|_| fit.len() * 2 > stay.len()) else {
            return;
        };
        if !self.busy.lock().insert(raft.group()) {
            return;
        }
        let (this, raft) = (Arc::clone(self), Arc::clone(raft));
        leveret_host::spawn(async move {
            let is_own = demoted == raft.member();
            let done = if is_own {
                handover::transfer(this.groups.hosted(raft.group()), &raft, successor).await
            } else {
                raft.demote(demoted).await.map(drop)
            };
            if is_own || done.is_err() {
                tokio::time::sleep(STEP_BACKOFF).await;
            }
            this.busy.lock().remove(&raft.group());
            this.directory.changed();
        });
    }

    /// On the metadata leader, the command that ends the current change once all groups have
    /// completed it.
    fn completion_command(&self, topology: &Topology) -> Option<Command> {
        self.groups.metadata_leader()?;
        let groups = self.groups.rafts();
        completing_command(
            topology,
            groups.map(|r| (r.group(), r.committed_membership())),
        )
    }
}
