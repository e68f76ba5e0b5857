//! A process in a run with placed groups. It starts and stops its replicas by the broker's own
//! rules (`leveret_node::placement`), and reconciles the members of the groups that it leads.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::AnyMachine;
use leveret_cluster::raft::reconcile::Step;
use leveret_cluster::raft::types::{
    MemberId, Term, admission_of, generation_of, member_of, with_admission,
};
use leveret_cluster::silence::FENCE;
use leveret_cluster::{GroupId, LogStore, Recovered, RecoveredGroup, is_durable, is_placed};
use leveret_node::membership::generations::member;
use leveret_node::membership::{completion, target_members};
use leveret_node::metadata::replicated::QueueMachine;
use leveret_node::placement::{ReplicaStep, Running, replica_step, settlement};
use leveret_queue::{Replica, Store};
use leveret_topology::PlacementChange;
use openraft::rt::AsyncRuntime;

use super::{END_LOOKS, LOOK, Start};
use crate::broker::host::{Host, Kept, Making};
use crate::broker::machine::Watched;
use crate::directory::{View, up};
use crate::hosted::{Hosted, Slot};
use crate::random::Random;
use crate::runtime::{NodeRuntime, in_flight};

/// Retry interval for a report to the group table.
const REPORT_RETRY_MS: u64 = 1000;
/// Pause in a group after a leadership transfer or a failed step.
const STEP_BACKOFF: Duration = Duration::from_millis(500);
/// One poll in this many applies the metadata commands that the node lacks.
const LAG_POLLS: u64 = 8;

/// A group on this node, which may or may not hold a replica of it.
struct Seat {
    kept: Arc<Kept>,
    /// The disk has, or may have, the replica's checkpoint.
    is_held: AtomicBool,
    /// A membership change is in flight.
    is_changing: AtomicBool,
}

impl Hosted for Seat {
    fn group(&self) -> GroupId {
        self.kept.group.id()
    }

    fn slot(&self) -> &Slot {
        self.kept.slot()
    }

    fn is_outside(&self) -> bool {
        !self.is_held.load(Ordering::Relaxed)
    }

    fn replica(&self) -> Replica {
        self.kept.replica()
    }

    fn leads(&self) -> Option<Term> {
        self.kept.leads()
    }

    fn store(&self) -> &dyn Store {
        self.kept.store()
    }

    fn live_segments(&self, out: &mut BTreeSet<u32>) {
        self.kept.live_segments(out);
    }

    fn relocate(&self, segments: &[u32]) -> bool {
        self.kept.relocate(segments)
    }
}

/// The state of a running process.
struct Member<'a> {
    start: &'a Start,
    host: Arc<Host>,
    store: &'a Arc<LogStore>,
    /// The log epoch of the non-durable groups.
    epoch: u16,
    view: View,
    /// The process has proposed its `NodeUp`.
    is_announced: bool,
    /// When `view` last had all commands. The metadata lease runs from then.
    current_ms: Option<u64>,
    /// The recent reports to the group table, with their times.
    reported: Vec<(PlacementChange, u64)>,
    random: Random,
}

impl Start {
    pub(super) async fn placed(
        &self,
        store: &Arc<LogStore>,
        epoch: u16,
        mut recovered: Recovered,
        random: &mut Random,
    ) {
        let view = View::of(&self.common.directory);
        let host = Host::new(Making {
            id: self.session(),
            nodes: view.nodes(),
            groups: self.common.groups.clone(),
            judge: Arc::clone(&self.judge),
            net: self.net.clone(),
            clock_ms: self.clock_ms.load(Ordering::Relaxed),
            store: Arc::clone(store),
            failed: Arc::clone(&self.failed),
            random: random.fork(),
        });
        let found = recovered.placed_groups();
        let seat = |kept: &Arc<Kept>| {
            let group = kept.group.id();
            Arc::new(Seat {
                kept: Arc::clone(kept),
                is_held: AtomicBool::new(!is_placed(group) || found.contains(&group)),
                is_changing: AtomicBool::new(false),
            })
        };
        let seats: Vec<Arc<Seat>> = host.groups().iter().map(seat).collect();
        for seat in &seats {
            self.groups.lock().push(Arc::clone(seat) as Arc<dyn Hosted>);
        }
        let mut process = Member {
            start: self,
            host: Arc::clone(&host),
            store,
            epoch,
            view,
            is_announced: false,
            current_ms: None,
            reported: Vec::new(),
            random: random.fork(),
        };
        for seat in &seats {
            if !seat.is_outside() && !process.resume(seat, &mut recovered).await {
                return self.fails();
            }
        }
        let Some(clients) = host.clients().cloned() else {
            return;
        };
        self.listen(&host, &clients);
        loop {
            NodeRuntime::sleep(LOOK).await;
            process.follow_metadata();
            if process.view.has_forgotten(self.id) || !host.look() {
                return self.fails();
            }
            for seat in &seats {
                if !process.follow_table(seat).await {
                    return self.fails();
                }
                process.reconcile(seat);
                if is_placed(seat.group()) {
                    let phase = *self.phase.lock();
                    clients.work(&seat.kept, random, phase, self.common.load);
                }
            }
        }
    }
}

impl Member<'_> {
    /// Whether this node reaches a majority of the cluster, and so the metadata.
    fn has_majority(&self) -> bool {
        let (own, net, nodes) = (self.start.id, &self.start.net, self.view.nodes());
        let is_open = |from, to| !net.weather(from, to).cut;
        let mut running = net.nodes();
        running.retain(|node| nodes.contains(node) && is_open(own, *node) && is_open(*node, own));
        running.len() * 2 > nodes.len()
    }

    fn follow_metadata(&mut self) {
        if !self.random.one_in(LAG_POLLS) || !self.has_majority() {
            return;
        }
        let (start, directory) = (self.start, &self.start.common.directory);
        if !std::mem::replace(&mut self.is_announced, true) {
            directory.propose(up(start.id, start.incarnation, self.epoch));
        }
        if directory.is_ahead_of(&self.view) {
            let before = self.view.nodes();
            self.view.follow(directory);
            if self.view.nodes() != before {
                self.host.set_nodes(self.view.nodes());
            }
        }
        self.current_ms = Some(start.judge.now_ms());
    }

    /// Proposes a change, which takes a while to commit.
    fn report(&mut self, change: PlacementChange) {
        let now_ms = self.start.judge.now_ms();
        self.reported
            .retain(|(_, at)| now_ms < at + REPORT_RETRY_MS);
        if self.reported.iter().any(|(known, _)| *known == change) || !self.has_majority() {
            return;
        }
        self.reported.push((change.clone(), now_ms));
        let (node, directory) = (self.start.id, Arc::clone(&self.start.common.directory));
        self.start
            .judge
            .note(format_args!("node {node}: {change:?}"));
        let delay = Duration::from_millis(self.random.skewed(1, 500));
        in_flight(async move {
            NodeRuntime::sleep(delay).await;
            directory.propose(change.into());
        });
    }

    /// Starts a replica that recovery found. Returns whether the node can go on, as do the next three.
    async fn resume(&self, seat: &Arc<Seat>, recovered: &mut Recovered) -> bool {
        let found = recovered.take_raft(seat.group());
        let logged = found.index.member().unwrap_or_default();
        let epoch = if is_durable(seat.group()) {
            0
        } else {
            self.epoch
        };
        let own = member_of(generation_of(logged), self.start.id, epoch);
        self.run(seat, with_admission(own, admission_of(logged)), found)
            .await
    }

    async fn run(&self, seat: &Arc<Seat>, member: MemberId, found: RecoveredGroup) -> bool {
        let (start, kept, generation) = (self.start, &seat.kept, generation_of(member));
        kept.group.set_generation(generation);
        let clock = Arc::downgrade(&self.host);
        let now_ms = Box::new(move || clock.upgrade().map_or(0, |host| host.now_ms()));
        let machine = QueueMachine::new(Arc::clone(&kept.group), now_ms, generation);
        let machine = Watched::new(machine, generation, kept, &start.judge);
        let machine = AnyMachine(Box::new(machine));
        let hosted = Arc::clone(seat) as Arc<dyn Hosted>;
        let runs = start
            .start_group(&hosted, machine, self.store, member, found)
            .await;
        start.watch();
        runs
    }

    async fn delete(&self, seat: &Seat) -> bool {
        let (start, kept, group) = (self.start, &seat.kept, seat.group());
        let Some(old) = seat.raft() else { return true };
        seat.slot().set(None);
        start.net.remove_group(start.id, group);
        kept.group.step_down();
        if kept.session.leader().is_some_and(|l| l.node == start.id) {
            kept.session.set_leader(None);
        }
        old.shutdown().await;
        start.watch();
        for _ in 0..END_LOOKS {
            if !old.may_write() {
                break;
            }
            NodeRuntime::sleep(Duration::from_millis(5)).await;
        }
        if old.may_write() {
            let node = start.id;
            start.judge.fail(format_args!(
                "node {node} group {group}: its tasks do not end"
            ));
        }
        if self.store.remove_placed_group(group).is_err() {
            return false;
        }
        kept.group.recreate(0);
        seat.is_held.store(false, Ordering::Relaxed);
        true
    }

    /// Takes the next step for this node's replica of a placed group.
    async fn follow_table(&mut self, seat: &Arc<Seat>) -> bool {
        let (node, group, judge) = (self.start.id, seat.group(), &self.start.judge);
        let running = seat.raft().map(|raft| Running {
            member: raft.member(),
            is_new: matches!(raft.role(), Role::NoLeader { term: 0 }),
        });
        let step = replica_step(self.view.topology(), group, node, self.epoch, running);
        match step.filter(|_| self.current_ms.is_some()) {
            None => {}
            Some(ReplicaStep::Start { member, initial }) => {
                judge.note(format_args!("node {node} group {group}: starts {member:x}"));
                seat.is_held.store(true, Ordering::Relaxed);
                let Ok(seeded) = self.store.seed_group(group, initial) else {
                    return false;
                };
                return self.run(seat, member, seeded).await;
            }
            // No fault of these runs damages a disk, or destroys the majority of a durable group.
            Some(ReplicaStep::Recover(_) | ReplicaStep::GiveUp(_) | ReplicaStep::Inherit(_)) => {
                judge.fail(format_args!(
                    "node {node} has lost its replica of group {group}"
                ));
            }
            Some(ReplicaStep::Stop) => {
                judge.note(format_args!(
                    "node {node} group {group}: deletes its replica"
                ));
                return self.delete(seat).await;
            }
            Some(ReplicaStep::Report(change)) => self.report(change),
            Some(ReplicaStep::Elect) => {
                if let Some(raft) = seat.raft() {
                    raft.start_first_election().await;
                }
            }
        }
        true
    }

    /// On a group's leader, takes the next step towards the members that the metadata ask for.
    fn reconcile(&mut self, seat: &Arc<Seat>) {
        let leading = seat.raft();
        let Some(raft) = leading.filter(|raft| matches!(raft.role(), Role::Leading { .. })) else {
            return;
        };
        let (start, group, topology) = (self.start, seat.group(), self.view.topology());
        let lease_ms = FENCE.as_millis() as u64;
        let has_lease = self
            .current_ms
            .is_some_and(|at| start.judge.now_ms() < at + lease_ms);
        let own = topology.node(start.id);
        let is_listed = own.is_some_and(|own| member(topology, group, own) == raft.member());
        if is_placed(group) && !(has_lease && is_listed) {
            return;
        }
        let members: Vec<MemberId> = raft.membership().nodes().map(|(id, ())| *id).collect();
        let step = raft.next_step(&target_members(topology, group, members.into_iter()));
        let directory = &start.common.directory;
        if !is_placed(group) && has_lease && !directory.is_ahead_of(&self.view) {
            let base = std::iter::once((group, raft.committed_membership()));
            if let Some(command) = completion(topology, base) {
                start.judge.note(format_args!("metadata: {command:?}"));
                directory.propose(command);
            }
        }
        if step == Step::Done {
            if let Some(change) = settlement(topology, group).filter(|_| seat.is_sure()) {
                self.report(change);
            }
        } else if step != Step::Wait && !seat.is_changing.swap(true, Ordering::Relaxed) {
            let (node, seat) = (start.id, Arc::clone(seat));
            start
                .judge
                .note(format_args!("node {node} group {group}: {step:x?}"));
            drop(NodeRuntime::spawn(async move {
                if raft.take_step(step).await.is_err() || matches!(step, Step::HandOver(_)) {
                    NodeRuntime::sleep(STEP_BACKOFF).await;
                }
                seat.is_changing.store(false, Ordering::Relaxed);
            }));
        }
    }
}
