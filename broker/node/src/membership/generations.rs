//! Recovers transient groups from logs lost in a power cut, with log epochs and group generations.
//!
//! A transient group acknowledges entries without an fsync, so a rebooted machine may lack entries
//! that it acknowledged ([`leveret_cluster::power`]). Such a node announces a new log epoch. The
//! group's leader adds it as a learner under a new member id, then promotes it in place of the old
//! member.
//!
//! If a majority has lost the log, the group cannot commit anything. Each node that is not a voter
//! according to its own log broadcasts that, and a leader with a majority broadcasts that it leads.
//! When the nodes that have the log are no majority and the group has had no leader for
//! `RECREATE_DELAY`, the metadata leader proposes the next generation: an empty group whose initial
//! members the command names. Each node that applies it stops the old member, drops its log for
//! good and starts the new member. Split brain is impossible: the metadata log decides, and once a
//! majority has applied the command the old generation has no majority.
//!
//! A later generation has higher terms ([`lasting_term`]) and message numbers that no earlier one
//! used, and it lets an unknown session continue at its current position. Sessions on surviving
//! nodes only see a new leader that lacks their messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use leveret_cluster::power::Power;
use leveret_cluster::raft::group::{RaftGroup, Role};
use leveret_cluster::raft::network::{Network, RaftService};
use leveret_cluster::raft::node::{NodeGroup, start_group_electing};
use leveret_cluster::raft::state_machine::Machine;
use leveret_cluster::raft::types::{
    GENERATION_MAX, MemberId, generation_of, lasting_term, member_of, node_of, with_admission,
};
use leveret_cluster::silence::Silence;
use leveret_cluster::{GroupId, RecoveredGroup, is_durable, is_placed};
use leveret_host::Age;
use leveret_topology::{FormGroup, NodeInfo, NodeState, Topology};
use openraft::rt::AsyncRuntime;
use parking_lot::{Mutex, RwLock};

use crate::Node;
use crate::cluster::{ClusterNode, Mirrored};
use crate::metadata::replicated::QueueMachine;
use crate::placement::has_lost_majority;

/// How long a group must be leaderless, with a majority lacking its log, before it is recreated.
/// This must outlast several elections, so it is scaled with the lease.
const RECREATE_DELAY: Duration = Duration::from_secs(5);
/// How long a node's report about a group stays valid.
const REPORT_TTL: Duration = Duration::from_secs(2);
/// How long a report of a lost log explains the recreation of its group.
const LOSS_TTL: Duration = Duration::from_secs(30);
/// Retry interval for proposing a generation.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Timeout for the tasks of a stopped group to finish.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Poll interval while those tasks finish.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Holds a group's current Raft instance. Each generation has its own, and there is none between
/// two generations.
#[derive(Default)]
pub struct RaftSlot(RwLock<Option<Arc<NodeGroup>>>);

impl RaftSlot {
    /// The running instance.
    pub fn get(&self) -> Option<Arc<NodeGroup>> {
        self.0.read().clone()
    }

    /// Whether `raft` is the running instance, rather than that of another generation.
    pub fn is(&self, raft: &Arc<NodeGroup>) -> bool {
        let now = self.0.read();
        now.as_ref().is_some_and(|now| Arc::ptr_eq(now, raft))
    }

    /// Makes `raft` the running instance.
    pub fn set(&self, raft: Arc<NodeGroup>) {
        *self.0.write() = Some(raft);
    }

    fn take(&self) -> Option<Arc<NodeGroup>> {
        self.0.write().take()
    }
}

/// A node's report about a group: its content, the generation and the time of receipt.
type TimedReport = (LogReport, u32, Instant);

/// What a node reports about a transient group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogReport {
    /// The node has no usable log of the group.
    Nothing,
    /// The node leads the group, and a majority follows it.
    Led,
}

/// Collects the nodes' reports and decides when a group must be recreated.
#[derive(Default)]
pub struct LossReports {
    reports: BTreeMap<(GroupId, u64), TimedReport>,
    /// Per group, generation and node, the last report of a missing log.
    lacked: BTreeMap<(GroupId, u32, u64), Instant>,
    /// Per group, since when a majority has lacked its log.
    since: BTreeMap<GroupId, Instant>,
}

impl LossReports {
    /// Records a node's report about one generation of a group.
    pub fn record(&mut self, group: GroupId, node: u64, of: (u32, LogReport), now: Instant) {
        let (generation, report) = of;
        if report == LogReport::Nothing
            && self.lacked.insert((group, generation, node), now).is_none()
        {
            self.lacked
                .retain(|_, at| now.saturating_duration_since(*at) < LOSS_TTL);
        }
        self.reports
            .insert((group, node), (report, generation, now));
    }

    /// Whether any node recently reported that it lacks the group's log.
    pub fn any_lost(&self, group: GroupId, now: Instant) -> bool {
        let mut reports = self.reports.range((group, 0)..=(group, u64::MAX));
        reports.any(|(_, (report, _, at))| {
            *report == LogReport::Nothing && now.saturating_duration_since(*at) < REPORT_TTL
        })
    }

    /// The nodes that lacked the log of a generation until it ended. Such a node repeats its report,
    /// so one that stopped long before the others had got the log.
    fn lost_by(&self, group: GroupId, generation: u32, now: Instant) -> Vec<u64> {
        let lacked = self
            .lacked
            .range((group, generation, 0)..=(group, generation, u64::MAX));
        let last = lacked.clone().map(|(_, at)| *at).max();
        let last = last.filter(|at| now.saturating_duration_since(*at) < LOSS_TTL);
        let lost = lacked.filter(|(_, at)| last.is_some_and(|last| last - **at < RECREATE_DELAY));
        lost.map(|((.., node), _)| *node).collect()
    }

    /// Returns the command that recreates a group, if one is due. That requires that the nodes with
    /// the log are no majority, either of all nodes or of those that stay, and that the group has
    /// had no leader for `RECREATE_DELAY`. `leads`: the caller leads the metadata group.
    pub fn recreation_due(
        &mut self,
        topology: &Topology,
        group: GroupId,
        leads: bool,
        silence: Silence,
        now: Instant,
    ) -> Option<FormGroup> {
        if !leads {
            self.since.remove(&group);
            return None;
        }
        let current = generation(topology, group);
        let placed = topology.placed_group(group);
        // A joining node that has lost its logs may have voted before, so it counts.
        let counts = |n: &&NodeInfo| n.state != NodeState::Joining || n.epoch > 0;
        let nodes: Vec<&NodeInfo> = topology.nodes().filter(counts).collect();
        let has_reported = |n: &NodeInfo, report: LogReport| {
            let reports = self.reports.get(&(group, n.id));
            reports.is_some_and(|(what, of, at)| {
                *what == report && *of == current && now.saturating_duration_since(*at) < REPORT_TTL
            })
        };
        // A leaving node that is down will not return.
        let lacks = |n: &&&NodeInfo| {
            has_reported(n, LogReport::Nothing) || (n.state == NodeState::Leaving && !n.up)
        };
        // Exactly half is too many as well: lost members count as voters until a majority removes
        // them.
        let too_many = |nodes: &[&NodeInfo]| {
            let lost = nodes.iter().filter(lacks).count();
            lost > 0 && lost * 2 >= nodes.len()
        };
        let stays = |n: &&NodeInfo| n.state != NodeState::Leaving;
        let stay: Vec<&NodeInfo> = nodes.iter().copied().filter(stays).collect();
        let too_many = match placed {
            // Removing a member needs a majority of both the old and the new configuration.
            None => too_many(&nodes) || too_many(&stay),
            Some(placed) => has_lost_majority(topology, placed, |id| {
                let node = topology.node(id);
                node.is_some_and(|node| has_reported(node, LogReport::Nothing))
            }),
        };
        let led = nodes.iter().any(|n| has_reported(n, LogReport::Led));
        if led || !too_many || current >= GENERATION_MAX {
            self.since.remove(&group);
            return None;
        }
        let since = *self.since.entry(group).or_insert(now);
        let slower = silence.lease().div_duration_f64(Silence::SHORTEST.lease());
        if now.saturating_duration_since(since) < RECREATE_DELAY.mul_f64(slower) {
            return None;
        }
        let votes = |n: &NodeInfo| placed.is_none_or(|placed| placed.voters().any(|id| id == n.id));
        let stay = nodes
            .iter()
            .filter(|n| n.state == NodeState::Member && votes(n));
        Some(FormGroup {
            group,
            generation: current + 1,
            members: stay
                .map(|n| member_of(current + 1, n.id, n.epoch))
                .collect(),
        })
    }
}

/// This node's log epoch, and its state for recreating transient groups.
#[derive(Default)]
pub struct Generations {
    power: OnceLock<Power>,
    network: OnceLock<(Network, Arc<RaftService>)>,
    losses: Mutex<LossReports>,
    proposed: Mutex<BTreeMap<GroupId, Instant>>,
    /// Groups that are switching to their next generation, that is, being recreated.
    switching: Mutex<BTreeSet<GroupId>>,
    /// Number of groups that are being recreated. No journal segment is removed while it is
    /// nonzero.
    switching_count: AtomicU32,
}

/// See [`Generations::hold_reclaim`].
pub(crate) struct ReclaimHold<'a>(&'a AtomicU32);

impl Drop for ReclaimHold<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Generations {
    /// Sets the power-loss record. Called once at startup.
    pub fn begin(&self, power: Power) {
        let _ = self.power.set(power);
    }

    /// Sets the network that recreated groups use. Called once at startup.
    pub fn connect(&self, network: Network, service: Arc<RaftService>) {
        let _ = self.network.set((network, service));
    }

    /// The log epoch of this node's transient groups.
    pub fn epoch(&self) -> u16 {
        self.power.get().map_or(0, Power::epoch)
    }

    /// Makes the next start use a log epoch above `known`, if this one's is below it. Returns
    /// whether it is: the leaders then replicate to a member that this process does not run.
    pub(crate) fn skip_stale_epoch(&self, known: u16) -> std::io::Result<bool> {
        let stale = self.power.get().filter(|power| power.epoch() < known);
        stale.map_or(Ok(false), |power| power.skip_past(known).map(|()| true))
    }

    /// Records a clean shutdown. Call after the last write of this process is synced.
    pub fn mark_clean_shutdown(&self) {
        if let Some(power) = self.power.get()
            && let Err(error) = power.end_clean()
        {
            tracing::warn!(%error, "cannot record the clean shutdown; after a reboot this node will fetch its non-durable queues from its peers again. Check the disk");
        }
    }

    /// The network and the service of groups that start after the node has.
    pub(crate) fn network(&self) -> Result<&(Network, Arc<RaftService>), &'static str> {
        self.network.get().ok_or("this node is still starting")
    }

    /// Keeps all journal segments while the result lives, for a replica that starts or stops.
    pub(crate) fn hold_reclaim(&self) -> ReclaimHold<'_> {
        self.switching_count.fetch_add(1, Ordering::AcqRel);
        ReclaimHold(&self.switching_count)
    }

    /// Whether any group is between two generations, or a placed replica starts or stops.
    pub fn is_switching(&self) -> bool {
        self.switching_count.load(Ordering::Acquire) > 0
    }

    /// Whether any node recently reported that it lacks the group's log.
    fn lacks(&self, group: GroupId) -> bool {
        self.losses.lock().any_lost(group, leveret_host::now())
    }

    /// Records a node's report about one generation of a group.
    pub fn record_report(&self, group: GroupId, node: u64, generation: u32, report: LogReport) {
        let mut losses = self.losses.lock();
        losses.record(group, node, (generation, report), leveret_host::now());
    }
}

/// A group's generation according to the local metadata.
pub fn generation(topology: &Topology, group: GroupId) -> u32 {
    topology.formed(group).map_or(0, |formed| formed.generation)
}

/// A node's member id in a group.
pub fn member(topology: &Topology, group: GroupId, node: &NodeInfo) -> MemberId {
    let epoch = if is_durable(group) { 0 } else { node.epoch };
    let placed = topology.placed_group(group);
    let replica = placed.and_then(|placed| placed.replicas.get(&node.id));
    let member = member_of(generation(topology, group), node.id, epoch);
    with_admission(member, replica.map_or(0, |replica| replica.admission))
}

/// Whether this node has no usable log of the group: it is uninitialised, a learner, or not yet a
/// voter in every configuration.
pub fn lacks_log<R: AsyncRuntime, M: Machine>(raft: &RaftGroup<R, M>) -> bool {
    let membership = raft.membership();
    let configs = membership.get_joint_config();
    configs.is_empty() || !configs.iter().all(|voters| voters.contains(&raft.member()))
}

fn transient(cluster: &ClusterNode) -> impl Iterator<Item = &Mirrored> {
    let groups = cluster.all_groups();
    groups.filter(|mirrored| !is_durable(mirrored.group.id()))
}

impl ClusterNode {
    /// This node's member id in the given generation of a group.
    pub fn own_member(&self, group: GroupId, generation: u32) -> MemberId {
        match is_durable(group) {
            true if is_placed(group) => member_of(generation, self.id(), 0),
            true => member_of(0, self.id(), 0),
            false => member_of(generation, self.id(), self.generations.epoch()),
        }
    }

    /// Reports the transient groups whose log this node lacks and those that it leads. On the
    /// metadata leader, also recreates the groups that a majority has lost.
    pub(crate) fn report_transient_logs(
        self: &Arc<Self>,
        broadcast: impl Fn(GroupId, u32, LogReport),
    ) {
        let Some(node) = self.node() else { return };
        if !self.ready.load(Ordering::Acquire) {
            // The local metadata may be stale.
            return;
        }
        for mirrored in transient(self) {
            let group = mirrored.group.id();
            let Some(raft) = mirrored.raft.get() else {
                if is_placed(group) {
                    self.recreate_if_due(&node, group);
                }
                continue;
            };
            let leads = matches!(raft.role(), Role::Leading { .. } | Role::Elected { .. });
            let report = match lacks_log(&raft) {
                true => Some(LogReport::Nothing),
                // Report leadership only if some node lacks the log.
                false => {
                    (leads && self.generations.lacks(group) && self.has_leader_lease(mirrored))
                        .then_some(LogReport::Led)
                }
            };
            if let Some(report) = report {
                let generation = generation_of(raft.member());
                self.generations
                    .record_report(group, self.id(), generation, report);
                broadcast(group, generation, report);
            }
            self.recreate_if_due(&node, group);
        }
    }

    fn recreate_if_due(&self, node: &Arc<Node>, group: GroupId) {
        let known = &self.generations;
        let leads = self.leads_metadata.load(Ordering::Acquire) > 0;
        let mut losses = known.losses.lock();
        let silence = crate::cluster::config::silence(node.config());
        let topology = node.topology();
        let command = losses.recreation_due(&topology, group, leads, silence, leveret_host::now());
        drop(losses);
        let Some(command) = command else { return };
        let generation = command.generation;
        let form = crate::placement::recreation(&topology, command);
        drop(topology);
        let mut proposed = known.proposed.lock();
        if proposed
            .get(&group)
            .is_some_and(|at| at.age() < RETRY_INTERVAL)
        {
            return;
        }
        proposed.insert(group, leveret_host::now());
        drop(proposed);
        tracing::warn!(
            group,
            generation,
            "a majority of the nodes lost the log of a group in a power cut; recreating the group, whose non-durable queues have lost their messages"
        );
        // Never resend it: a late command would empty a group that has recovered.
        self.proposals().propose_once(&form, Box::new(|_| ()));
    }

    /// Starts the new generation of each group that the metadata has recreated.
    pub(crate) fn follow_generations(self: &Arc<Self>) {
        let Some(node) = self.node() else { return };
        for (at, mirrored) in self.groups().iter().enumerate() {
            let group = mirrored.group.id();
            let formed = node.topology().formed(group).cloned();
            let (Some(formed), Some(raft)) = (formed, mirrored.raft.get()) else {
                continue;
            };
            let now = generation_of(raft.member());
            let begins = formed.members.contains(&raft.member())
                && raft.log().with_index(|index| index.is_empty());
            if (formed.generation > now || (formed.generation == now && begins))
                && self.generations.switching.lock().insert(group)
            {
                let (this, node) = (Arc::clone(self), Arc::clone(&node));
                leveret_host::spawn(async move {
                    if formed.generation > now {
                        let _no_reclaim = this.generations.hold_reclaim();
                        let switched = this.switch_generation(&node, at, formed.generation).await;
                        if let Err(reason) = switched {
                            node.stop().request(&format!("group {group}: {reason}"));
                        }
                    }
                    this.initialise(at, formed.members.into_iter().collect())
                        .await;
                    this.generations.switching.lock().remove(&group);
                });
            }
        }
    }

    /// Initialises a recreated group. All named members do so with the same set, and Raft refuses
    /// if the member already has a log.
    async fn initialise(&self, at: usize, members: BTreeSet<MemberId>) {
        let raft = self.groups().get(at).and_then(|m| m.raft.get());
        if let Some(raft) = raft.filter(|raft| members.contains(&raft.member())) {
            let _ = raft.initialize(members).await;
        }
    }

    /// Stops the group's current generation on this node and starts a later one.
    async fn switch_generation(
        &self,
        node: &Arc<Node>,
        at: usize,
        generation: u32,
    ) -> Result<(), String> {
        let mirrored = self.groups().get(at).ok_or("no such group")?;
        let (network, service) = self.generations.network()?;
        let group = mirrored.group.id();
        tracing::warn!(
            group,
            generation,
            "the group is recreated empty; the messages in its non-durable queues are lost. The queues stay declared, and durable queues are not affected"
        );
        mirrored.session.set_leader(None);
        let Some(old) = self.stop_group(mirrored).await? else {
            return Ok(());
        };
        self.count_lost_messages(node, mirrored, &old);
        // Drop the log only now: nothing may be applied or appended after the drop.
        old.log().drop_log().map_err(|e| e.to_string())?;
        drop(old);
        mirrored.group.recreate(generation);
        let me = self.own_member(group, generation);
        self.run_group(
            node,
            mirrored,
            me,
            RecoveredGroup::default(),
            network,
            service,
        )
        .await
    }

    /// Counts the messages of the stopped replica `old` as damaged if its group was recreated after
    /// a power cut. Of the running voters that still have the log, only the first one counts.
    pub(crate) fn count_lost_messages(&self, node: &Node, mirrored: &Mirrored, old: &NodeGroup) {
        let group = old.group();
        let ended = generation_of(old.member());
        let losses = self.generations.losses.lock();
        let lost_by = losses.lost_by(group, ended, leveret_host::now());
        drop(losses);
        let voters = Vec::from_iter(old.membership().voter_ids().map(node_of));
        let topology = node.topology();
        let has_log = |id: u64| !lost_by.contains(&id) && topology.node(id).is_some_and(|n| n.up);
        let counts = !lost_by.is_empty()
            && !lacks_log(old)
            && generation(&topology, group) > ended
            && !voters.into_iter().any(|id| id < self.id() && has_log(id));
        drop(topology);
        if counts {
            mirrored.group.count_lost();
        }
    }

    /// Stops this node's member of a queue group, and returns it once it writes nothing more.
    pub(crate) async fn stop_group(
        &self,
        mirrored: &Mirrored,
    ) -> Result<Option<Arc<NodeGroup>>, String> {
        let (_, service) = self.generations.network()?;
        let Some(old) = mirrored.raft.take() else {
            return Ok(None);
        };
        service.remove(u16::try_from(old.group()).unwrap_or(u16::MAX));
        mirrored.group.step_down();
        mirrored.not_led_by(self.id());
        mirrored.clear_leader_lease();
        old.shutdown().await;
        let until = leveret_host::now() + STOP_TIMEOUT;
        while old.may_write() {
            if leveret_host::now() >= until {
                return Err("the tasks of its replica did not stop. Restart this node".to_owned());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(Some(old))
    }

    /// Starts this node's member of a queue group.
    pub(crate) async fn run_group(
        &self,
        node: &Arc<Node>,
        mirrored: &Mirrored,
        me: MemberId,
        recovered: RecoveredGroup,
        network: &Network,
        service: &Arc<RaftService>,
    ) -> Result<(), String> {
        let group = mirrored.group.id();
        let generation = generation_of(me);
        mirrored.group.set_generation(generation);
        let clock = Arc::downgrade(node);
        let now_ms = Box::new(move || clock.upgrade().map_or(0, |node| node.now_ms()));
        let machine = QueueMachine::new(Arc::clone(&mirrored.group), now_ms, generation);
        let whose = recovered.index.member();
        let staged = match whose == Some(me) {
            true => leveret_replication::transfer::staged_records(&recovered),
            false => Vec::new(),
        };
        let raft = start_group_electing(
            !self.guards_elections(),
            crate::cluster::config::group_config(node, group, me),
            Arc::clone(node.store()),
            recovered,
            Box::new(machine),
            network.group(group, me),
        )
        .await
        .map_err(|e| e.to_string())?;
        if !staged.is_empty() {
            // Load the staged messages before a leader can offer a snapshot.
            let state = Arc::clone(&mirrored.group);
            leveret_host::spawn_blocking(move || {
                leveret_replication::transfer::restage(&state, &staged)
            })
            .await
            .map_err(|e| e.to_string())?;
        }
        self.guard(&raft);
        service.add(raft.clone());
        mirrored.raft.set(raft);
        Ok(())
    }
}

/// Converts a Raft term to one that is ordered across generations, as sessions and leaders use it.
pub fn global_term(raft: &NodeGroup, term: u64) -> u64 {
    lasting_term(generation_of(raft.member()), term)
}

#[cfg(test)]
mod tests {
    use leveret_cluster::MIRRORED_TRANSIENT;
    use leveret_topology::{AdmitNode, ChangeNode, Command, NodeDown};

    use super::*;
    use crate::cluster::node_up as up;

    const GROUP: GroupId = MIRRORED_TRANSIENT;

    fn topology(nodes: u64, more: &[Command]) -> Topology {
        let mut topology = Topology::new();
        let ups = (1..=nodes).map(|node| up(node, 0));
        for (index, command) in (1..).zip(ups.chain(more.iter().cloned())) {
            topology.apply(index, &command).expect("applied");
        }
        topology
    }

    /// The command proposed when `nothing` of `nodes` keep reporting a lost log and, with `led`,
    /// one reports that it leads.
    fn formed(nodes: u64, nothing: u64, led: bool, more: &[Command]) -> Option<FormGroup> {
        let (topology, start) = (topology(nodes, more), Instant::now());
        let mut losses = LossReports::default();
        for tick in 0..=RECREATE_DELAY.as_millis() as u64 / 250 {
            let now = start + Duration::from_millis(tick * 250);
            for node in 1..=nothing {
                losses.record(GROUP, node, (0, LogReport::Nothing), now);
            }
            if led {
                losses.record(GROUP, nodes, (0, LogReport::Led), now);
            }
            let slowly =
                losses.recreation_due(&topology, GROUP, true, Silence::from_millis(1000), now);
            assert!(slowly.is_none(), "elections take longer there");
            let form = losses.recreation_due(&topology, GROUP, true, Silence::SHORTEST, now);
            if form.is_some() {
                assert_eq!(now, start + RECREATE_DELAY);
                return form;
            }
        }
        None
    }

    #[test]
    fn group_is_recreated_when_no_majority_has_its_log() {
        let (nothing, all) = (0..=5, 1..=5);
        for (nodes, lost) in all.flat_map(|n| nothing.clone().map(move |l| (n, l))) {
            if lost > nodes {
                continue;
            }
            let rest_is_majority = (nodes - lost) * 2 > nodes;
            let form = formed(nodes, lost, false, &[]);
            assert_eq!(form.is_none(), rest_is_majority, "{lost} of {nodes}");
            if let Some(form) = form {
                assert_eq!((form.generation, form.members.len() as u64), (1, nodes));
            }
            let led = formed(nodes, lost, true, &[]);
            assert_eq!(led, None, "{lost} of {nodes}, and led");
        }
    }

    #[test]
    fn joining_and_leaving_nodes_count_only_if_they_may_vote() {
        let forget = |node| Command::ForgetNode(ChangeNode { node });
        let down = |node| {
            let incarnation = 1;
            Command::NodeDown(NodeDown { node, incarnation })
        };
        let admit = Command::AdmitNode(AdmitNode {
            node: 9,
            name: "n9@h".into(),
            address: "".into(),
            disk: 9,
        });
        let formed = |nodes, more: &[Command]| formed(nodes, 1, false, more).is_some();
        // A node whose disk is gone cannot report it. It counts as lost once it is being removed.
        assert!(!formed(4, &[down(4)]));
        assert!(formed(4, &[down(4), forget(4)]));
        // A removal cannot commit if half of the remaining nodes lack the log.
        assert!(formed(3, &[forget(3)]));
        assert!(!formed(4, &[forget(4)]));
        // A joining node counts only if it may have voted before it lost its logs.
        assert!(formed(2, std::slice::from_ref(&admit)));
        assert!(!formed(2, &[admit, up(9, 1)]));
    }

    #[test]
    fn loss_outlasts_reports_of_the_next_generation_and_omits_a_node_that_recovered() {
        let (mut reports, start) = (LossReports::default(), Instant::now());
        let end = start + 2 * RECREATE_DELAY;
        reports.record(512, 1, (0, LogReport::Nothing), start);
        reports.record(512, 2, (0, LogReport::Nothing), end);
        reports.record(512, 2, (1, LogReport::Led), end);
        reports.record(512, 3, (1, LogReport::Nothing), end);
        assert_eq!(reports.lost_by(512, 0, end), [2]);
        assert!(reports.lost_by(512, 0, end + LOSS_TTL).is_empty());
    }
}
