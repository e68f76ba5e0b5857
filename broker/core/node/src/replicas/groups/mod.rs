//! This node's Raft groups: the metadata group, and a replica and a session for each queue group.
//!
//! [`Groups`] knows only what the logs say. [`Holders`] adds what the metadata say about the groups.

mod changes;
mod choice;
pub(crate) mod directory;
pub(crate) mod electable;
pub(crate) mod generations;
mod holders;
mod hosted;
mod leading;
pub(crate) mod log_reports;
pub(crate) mod member_ids;
mod placed;
pub(crate) mod raft_slot;
mod rounds;
mod switches;
mod turns;
mod worker_load;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use leveret_body_store::BodyStore;
use leveret_bytes::{GroupId, MemberId, NodeId};
use leveret_cluster::raft::figures::Figures;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::{member_id, member_of, node_of};
use leveret_cluster::{
    METADATA_GROUP, MIRRORED_DURABLE, MIRRORED_TRANSIENT, is_durable, is_placed,
};
use leveret_host::Age;
use leveret_queue::SessionId;
use leveret_replication::proposals::{Carrier, OnOutcome, Proposals};
use leveret_replication::session::GroupSession;
use leveret_replication::{Forwarding, GroupHost, Transport};
use leveret_topology::{Command, Outcome, Refusal, Topology};
use litemap::LiteMap;
use tokio::sync::oneshot;

use crate::clients::pending_reply::Orphans;
use crate::replicas::groups::generations::Generations;
use crate::replicas::groups::member_ids::member;
use crate::replicas::groups::placed::PlacedHandles;
use crate::replicas::groups::rounds::Rounds;
use crate::replicas::groups::worker_load::WorkerLoad;

pub use holders::Holders;
pub(crate) use hosted::HostedGroup;

/// Timeout for shutting down the Raft groups.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Carries the messages between sessions and leaders, and the effects of the leaders.
pub(crate) trait GroupTransport: Transport + Carrier + GroupHost {}

/// The Raft groups of one process.
pub struct Groups {
    session: SessionId,
    /// Number of queue groups per durability class.
    groups_per_class: u32,
    /// The base groups, which are on every node.
    groups: Vec<HostedGroup>,
    placed: PlacedHandles,
    /// The rounds of proposals of the non-durable and of the durable groups.
    rounds: [Arc<Rounds>; 2],
    pub(crate) turns: turns::Turns,
    pub(crate) worker_load: WorkerLoad,
    /// Notified when a leader finds its lease expired, so that the periodic task retries soon.
    pub(crate) lease_expired: tokio::sync::Notify,
    /// Notifies all waiters when a queue group discards its leader state.
    pub(crate) stepped_down: tokio::sync::Notify,
    /// Notifies all waiters when a move opens or closes.
    pub(crate) moves_changed: tokio::sync::Notify,
    pub(crate) forwarding: Arc<Forwarding>,
    /// The number of each group's switches that its session has followed.
    switches: parking_lot::Mutex<LiteMap<GroupId, u32>>,
    /// Empty until the metadata group runs. It starts after the parts that its state machine calls.
    metadata: OnceLock<Arc<NodeGroup>>,
    proposals: Arc<Proposals>,
    generations: Generations,
    /// The term in which this node leads the metadata group and accepts commands; 0 otherwise.
    leads_metadata: AtomicU64,
    /// Raft refused a metadata command while this node led the metadata group.
    refused: Arc<AtomicBool>,
    applied: AtomicU64,
    orphans: Arc<Orphans>,
    ready: AtomicBool,
    shutting_down: AtomicBool,
    stopping: AtomicBool,
    started: Instant,
}

/// Proposes a metadata command with `propose`, and waits up to `timeout` for its outcome.
pub(crate) async fn await_outcome(
    propose: impl FnOnce(OnOutcome),
    timeout: Duration,
) -> Result<Outcome, Refusal> {
    let (sender, outcome) = oneshot::channel();
    propose(Box::new(move |result| {
        // The caller may have timed out.
        let _ = sender.send(result);
    }));
    match tokio::time::timeout(timeout, outcome).await {
        Ok(Ok(result)) => result,
        _ => Err(Refusal::precondition(
            "timed out waiting for the cluster to commit the change",
        )),
    }
}

impl Groups {
    /// Creates empty replicas. No Raft instance runs yet.
    pub(crate) fn new(
        session: SessionId,
        groups_per_class: u32,
        bodies: &Arc<BodyStore>,
        transport: Arc<dyn GroupTransport>,
        generations: Generations,
    ) -> Arc<Groups> {
        let ids = Groups::base_ids(groups_per_class);
        let groups = ids.map(|id| HostedGroup::new(id, session, bodies, &transport));
        Arc::new(Groups {
            session,
            groups_per_class,
            groups: groups.collect(),
            placed: PlacedHandles::new(bodies, &transport),
            rounds: Default::default(),
            turns: Default::default(),
            worker_load: WorkerLoad::default(),
            lease_expired: Default::default(),
            stepped_down: Default::default(),
            moves_changed: Default::default(),
            forwarding: transport.forwarding(),
            switches: Default::default(),
            metadata: OnceLock::new(),
            proposals: Arc::new(Proposals::new(session, transport)),
            generations,
            leads_metadata: AtomicU64::new(0),
            refused: Arc::default(),
            applied: AtomicU64::new(0),
            orphans: Arc::default(),
            ready: AtomicBool::new(false),
            shutting_down: AtomicBool::new(false),
            stopping: AtomicBool::new(false),
            started: leveret_host::now(),
        })
    }

    /// The ids of the base groups, the durable ones first.
    pub(crate) fn base_ids(groups_per_class: u32) -> impl Iterator<Item = GroupId> {
        let class = |first: GroupId| first.up_to(first.plus(groups_per_class));
        class(MIRRORED_DURABLE).chain(class(MIRRORED_TRANSIENT))
    }

    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.session.node
    }

    /// This process as the groups identify it: node id and boot number.
    pub(crate) fn session_id(&self) -> SessionId {
        self.session
    }

    /// Number of queue groups per durability class.
    pub(crate) fn queue_groups(&self) -> u8 {
        u8::try_from(self.groups_per_class).unwrap_or(u8::MAX)
    }

    /// The queue group with this id.
    #[inline]
    pub(crate) fn hosted(&self, group: GroupId) -> Option<&HostedGroup> {
        if leveret_cluster::is_placed(group) {
            return self.placed(group);
        }
        let at = match group.0.checked_sub(MIRRORED_TRANSIENT.0) {
            Some(at) => at.checked_add(self.groups_per_class)?,
            None => group.0.checked_sub(MIRRORED_DURABLE.0)?,
        };
        self.groups.get(at as usize)
    }

    /// The base groups, the durable ones first. See also [`Self::all_groups`].
    pub(crate) fn base_groups(&self) -> &[HostedGroup] {
        &self.groups
    }

    /// This node's session with a group.
    #[inline]
    pub fn session(&self, group: GroupId) -> Option<&Arc<GroupSession>> {
        self.hosted(group).map(|m| &m.session)
    }

    /// The Raft instances that run on this node, the metadata group first.
    pub(crate) fn rafts(&self) -> impl Iterator<Item = Arc<NodeGroup>> {
        let queues = self.all_groups().filter_map(|m| m.raft.get());
        self.metadata.get().cloned().into_iter().chain(queues)
    }

    /// Registers the running metadata group.
    pub(crate) fn set_metadata(&self, raft: Arc<NodeGroup>) {
        let _ = self.metadata.set(raft);
    }

    /// The metadata group, once it runs.
    pub(crate) fn metadata_raft(&self) -> Option<&Arc<NodeGroup>> {
        self.metadata.get()
    }

    /// The log epoch and the group generations of the transient groups.
    pub fn generations(&self) -> &Generations {
        &self.generations
    }

    /// This node's pending metadata commands.
    pub fn proposals(&self) -> &Proposals {
        &self.proposals
    }

    /// Proposes a metadata command and waits for its outcome, up to the given timeout.
    pub(crate) async fn submit(
        &self,
        command: &Command,
        timeout: Duration,
    ) -> Result<Outcome, Refusal> {
        let propose = |on_done| self.proposals().propose(command, on_done);
        await_outcome(propose, timeout).await
    }

    /// Index of the last metadata command applied on this node.
    pub fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// The cell that holds [`Self::applied`].
    pub(crate) fn applied_cell(&self) -> &AtomicU64 {
        &self.applied
    }

    /// The voters of the metadata group; empty until this node knows them.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        let metadata = self.metadata.get();
        metadata.map_or_else(BTreeSet::new, |raft| {
            raft.with_membership(|membership| {
                let mut nodes = BTreeSet::new();
                let voters = membership.get_joint_config().iter().flatten();
                nodes.extend(voters.copied().map(node_of));
                nodes
            })
        })
    }

    pub(crate) fn are_majority(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let voters = self.voters();
        nodes.intersection(&voters).count() * 2 > voters.len()
    }

    /// This node's member id in the given generation of a group.
    pub(crate) fn own_member(&self, group: GroupId, generation: u32) -> MemberId {
        if !is_durable(group) {
            member_of(generation, self.id(), self.generations.epoch())
        } else if is_placed(group) {
            member_of(generation, self.id(), 0)
        } else {
            member_of(0, self.id(), 0)
        }
    }

    /// Whether `raft` is the member that the metadata name for this node.
    pub(crate) fn is_listed(&self, topology: &Topology, raft: &NodeGroup) -> bool {
        let own = topology.node(self.id());
        own.is_some_and(|own| member(topology, raft.group(), own) == raft.member())
    }

    /// The initial member ids of a group in which all of these nodes vote.
    pub fn members(nodes: &[NodeId]) -> BTreeSet<MemberId> {
        nodes.iter().map(|node| member_id(*node, 0)).collect()
    }

    /// Collects consumers that were attached but that no channel took over.
    pub(crate) fn orphans(&self) -> &Arc<Orphans> {
        &self.orphans
    }

    /// Retries what the leaders could not do earlier, and cancels the [orphans](Self::orphans).
    pub(crate) fn tick(&self) {
        for hosted in self.all_groups() {
            hosted.group.retry_blocked_actions();
        }
        for (group, slot) in self.orphans.take() {
            if let Some(session) = self.session(group) {
                session.release(slot);
            }
        }
    }

    /// Tells all sessions that the clients were disconnected because this node is cut off.
    pub fn clients_left(&self) {
        for hosted in self.all_groups() {
            hosted.session.clients_disconnected();
        }
    }

    /// The Raft statistics of each group on this node, by group id. The metadata group has id 0.
    pub(crate) fn raft_stats(&self) -> Vec<(GroupId, Figures)> {
        let metadata = self
            .metadata
            .get()
            .cloned()
            .map(|raft| (METADATA_GROUP, raft));
        let queues = self.all_groups();
        let queues = queues.filter_map(|m| Some((m.group.id(), m.raft.get()?)));
        let all = metadata.into_iter().chain(queues);
        all.map(|(id, raft)| (id, raft.figures())).collect()
    }

    /// The time since the groups were created.
    pub(crate) fn uptime(&self) -> Duration {
        self.started.age()
    }

    /// Whether the local metadata has caught up with what the cluster had when this process joined.
    /// Only then may this node lead queue groups.
    pub(crate) fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Acquire)
    }

    pub(crate) fn set_ready(&self) {
        self.ready.store(true, Ordering::Release);
    }

    /// Whether this process has begun to transfer its leaderships in order to exit.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.shutting_down.load(Ordering::Acquire)
    }

    pub(crate) fn begin_shutdown(&self) {
        self.shutting_down.store(true, Ordering::Release);
    }

    /// Whether the Raft groups are being shut down.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Shuts down the Raft instances, the metadata group last.
    pub(crate) async fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        let mut rafts: Vec<_> = self.all_groups().filter_map(|m| m.raft.get()).collect();
        rafts.extend(self.metadata.get().cloned());
        // A task survives the timeout. After a cancelled shutdown, openraft panics in its next call.
        let ended = leveret_host::spawn(async move {
            for raft in rafts {
                raft.shutdown().await;
            }
        });
        // The groups do not stop while the disk is stalled, and peers must not wait for this node.
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, ended).await;
    }
}

/// Builds a `NodeUp` command for tests.
#[cfg(test)]
pub(crate) fn node_up(node: NodeId, epoch: u16) -> leveret_topology::Command {
    leveret_topology::Command::NodeUp(leveret_topology::NodeUp {
        node,
        name: format!("n{node}@h").as_str().into(),
        boot: 1,
        disk: node.0,
        address: "".into(),
        epoch,
        founders: Default::default(),
    })
}
