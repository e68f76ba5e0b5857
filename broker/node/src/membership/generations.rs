//! Logs that a power cut took: nodes that take part again under the next epoch, and groups that are formed anew.
//!
//! A group of queues that are not durable counts what is written, so a machine that starts again may lack some of what its node has
//! acknowledged ([`leveret_cluster::power`]). The node says its epoch when it comes up; the group's leader takes the new member in as a
//! learner, and lets it vote in the place of the old one ([`super::membership`]).
//!
//! If a majority has lost the log, nothing can be committed any more. Each node that does not vote in a group as far as its own log goes says so to
//! all, and so does a leader that a majority follows. When those that have something of a group are no majority and nobody leads it for `FORM`, the
//! leader of group 0 proposes the group's next generation: empty, with first
//! members that the command names. Whoever applies that stops the old member, drops its log for good and starts the new one. So no two halves can
//! form it: the metadata's log is the judge, and once a majority has applied the command the old generation has no majority.
//!
//! In a later generation terms are later ([`lasting_term`]), messages have numbers that no earlier one gave, and a session that the
//! group does not know goes on where it is: sessions on live nodes notice nothing but a leader without their messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use leveret_cluster::power::Power;
use leveret_cluster::raft::group::{RaftGroup, Role};
use leveret_cluster::raft::network::{Network, RaftService};
use leveret_cluster::raft::node::{NodeGroup, start_group};
use leveret_cluster::raft::state_machine::Machine;
use leveret_cluster::raft::types::{
    GENERATION_MAX, MemberId, generation_of, lasting_term, member_of,
};
use leveret_cluster::silence::Silence;
use leveret_cluster::{GroupId, METADATA_GROUP, RecoveredGroup, is_durable};
use leveret_topology::{Command, FormGroup, NodeInfo, NodeState, Topology};
use openraft::rt::AsyncRuntime;
use parking_lot::{Mutex, RwLock};

use crate::Node;
use crate::cluster::{Mirror, Mirrored};
use crate::metadata::replicated::QueueMachine;

/// How long a majority of the nodes has to be without a group's log, and without a leader of it, before the group is formed anew. It outlasts some
/// elections, and so grows with the lease.
const FORM: Duration = Duration::from_secs(5);
/// What a node said of a group counts for so long.
const SAID: Duration = Duration::from_secs(2);
/// A generation that was proposed and has not come is proposed again.
const AGAIN: Duration = Duration::from_secs(3);
/// How long the tasks of a group that was stopped may take to end.
const END: Duration = Duration::from_secs(30);
/// Between two looks at them.
const LOOK: Duration = Duration::from_millis(5);

/// The Raft of a group: another one for each generation, none between two.
#[derive(Default)]
pub struct Slot(RwLock<Option<Arc<NodeGroup>>>);

impl Slot {
    /// The one that runs.
    pub fn get(&self) -> Option<Arc<NodeGroup>> {
        self.0.read().clone()
    }

    /// Whether that one runs, and not one of another generation.
    pub fn is(&self, raft: &Arc<NodeGroup>) -> bool {
        let now = self.0.read();
        now.as_ref().is_some_and(|now| Arc::ptr_eq(now, raft))
    }

    /// This one runs from now on.
    pub fn set(&self, raft: Arc<NodeGroup>) {
        *self.0.write() = Some(raft);
    }

    fn take(&self) -> Option<Arc<NodeGroup>> {
        self.0.write().take()
    }
}

/// What a node said of a generation of a group, and when.
type Said = (Word, u32, Instant);

/// What nodes say of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Word {
    /// That they have nothing of its log that counts.
    Nothing,
    /// That they lead it, and that a majority follows.
    Led,
}

/// What nodes say of groups that a majority may have lost.
#[derive(Default)]
pub struct Losses {
    said: BTreeMap<(GroupId, u64), Said>,
    /// Since when a majority has nothing of a group.
    since: BTreeMap<GroupId, Instant>,
}

impl Losses {
    /// A node said something of a generation of a group.
    pub fn heard(&mut self, group: GroupId, node: u64, of: (u32, Word), now: Instant) {
        let (generation, word) = of;
        self.said.insert((group, node), (word, generation, now));
    }

    /// Somebody says that it has nothing of a group.
    pub fn any(&self, group: GroupId, now: Instant) -> bool {
        let mut said = self.said.range((group, 0)..=(group, u64::MAX));
        said.any(|(_, (word, _, at))| {
            *word == Word::Nothing && now.saturating_duration_since(*at) < SAID
        })
    }

    /// The next generation of a group, if there has to be one: those of the nodes that have something of the present one are no majority, of all or
    /// of those that stay, and nobody has led it for `FORM`. `leads`: who asks leads group 0.
    pub fn form(
        &mut self,
        topology: &Topology,
        group: GroupId,
        leads: bool,
        silence: Silence,
        now: Instant,
    ) -> Option<FormGroup> {
        let current = generation(topology, group);
        // One that joins and has lost its logs since may have voted before.
        let counts = |n: &&NodeInfo| n.state != NodeState::Joining || n.epoch > 0;
        let nodes: Vec<&NodeInfo> = topology.nodes().filter(counts).collect();
        let say = |n: &NodeInfo, word: Word| {
            let said = self.said.get(&(group, n.id));
            said.is_some_and(|(what, of, at)| {
                *what == word && *of == current && now.saturating_duration_since(*at) < SAID
            })
        };
        // What is to go and is not there does not come back.
        let lacks =
            |n: &&&NodeInfo| say(n, Word::Nothing) || (n.state == NodeState::Leaving && !n.up);
        // Also of half of them: members that are no more count as long as nobody can take them out.
        let too_many = |nodes: &[&NodeInfo]| {
            let lost = nodes.iter().filter(lacks).count();
            lost > 0 && lost * 2 >= nodes.len()
        };
        let stays = |n: &&NodeInfo| n.state != NodeState::Leaving;
        let stay: Vec<&NodeInfo> = nodes.iter().copied().filter(stays).collect();
        // A change that takes one out needs a majority of either.
        let too_many = too_many(&nodes) || too_many(&stay);
        let led = nodes.iter().any(|n| say(n, Word::Led));
        if led || !too_many || !leads || current >= GENERATION_MAX {
            self.since.remove(&group);
            return None;
        }
        let since = *self.since.entry(group).or_insert(now);
        let slower = silence.lease().div_duration_f64(Silence::SHORTEST.lease());
        if now.saturating_duration_since(since) < FORM.mul_f64(slower) {
            return None;
        }
        let stay = nodes.iter().filter(|n| n.state == NodeState::Member);
        Some(FormGroup {
            group,
            generation: current + 1,
            members: stay
                .map(|n| member_of(current + 1, n.id, n.epoch))
                .collect(),
        })
    }
}

/// See the module.
#[derive(Default)]
pub struct Generations {
    power: OnceLock<Power>,
    network: OnceLock<(Network, Arc<RaftService>)>,
    losses: Mutex<Losses>,
    proposed: Mutex<BTreeMap<GroupId, Instant>>,
    /// Groups that are between two generations.
    switching: Mutex<BTreeSet<GroupId>>,
    /// How many: while there are any, no segment of the journal goes.
    between: AtomicU32,
}

impl Generations {
    /// Once, at the start.
    pub fn begin(&self, power: Power) {
        let _ = self.power.set(power);
    }

    /// What groups reach other nodes with; once, at the start.
    pub fn connect(&self, network: Network, service: Arc<RaftService>) {
        let _ = self.network.set((network, service));
    }

    /// The epoch of this node's logs that do not wait for the disk.
    pub fn epoch(&self) -> u16 {
        self.power.get().map_or(0, Power::epoch)
    }

    /// Everything that this process wrote is synced, and it writes no more.
    pub fn end_clean(&self) {
        if let Some(power) = self.power.get()
            && let Err(error) = power.end_clean()
        {
            tracing::warn!(%error, "that this node ended in order is not on disk");
        }
    }

    /// A group is between two generations.
    pub fn any_between(&self) -> bool {
        self.between.load(Ordering::Acquire) > 0
    }

    /// Somebody says that it has nothing of a group.
    fn lacks(&self, group: GroupId) -> bool {
        self.losses.lock().any(group, Instant::now())
    }

    /// A node said something of a generation of a group.
    pub fn heard(&self, group: GroupId, node: u64, generation: u32, word: Word) {
        let mut losses = self.losses.lock();
        losses.heard(group, node, (generation, word), Instant::now());
    }
}

/// The generation that the metadata here know of a group.
pub fn generation(topology: &Topology, group: GroupId) -> u32 {
    topology.formed(group).map_or(0, |formed| formed.generation)
}

/// Which member a node is in a group.
pub fn member(topology: &Topology, group: GroupId, node: &NodeInfo) -> MemberId {
    match group == METADATA_GROUP || is_durable(group) {
        true => member_of(0, node.id, 0),
        false => member_of(generation(topology, group), node.id, node.epoch),
    }
}

/// This node has nothing of the group's log that counts: it learns, or has not even begun, or is only about to vote.
pub fn has_nothing<R: AsyncRuntime, M: Machine>(raft: &RaftGroup<R, M>) -> bool {
    let membership = raft.membership();
    let configs = membership.get_joint_config();
    configs.is_empty() || !configs.iter().all(|voters| voters.contains(&raft.member()))
}

fn transient(mirror: &Mirror) -> impl Iterator<Item = &Mirrored> {
    let groups = mirror.groups().iter();
    groups.filter(|mirrored| !is_durable(mirrored.group.id()))
}

impl Mirror {
    /// Which member this node is in a group, in a generation of it.
    pub fn own_member(&self, group: GroupId, generation: u32) -> MemberId {
        match group == METADATA_GROUP || is_durable(group) {
            true => member_of(0, self.id(), 0),
            false => member_of(generation, self.id(), self.generations.epoch()),
        }
    }

    /// Says of which groups this node has nothing and which it leads, and, as the leader of group 0, forms anew what a majority has
    /// nothing of.
    pub(crate) fn keep_generations(self: &Arc<Self>, tell: impl Fn(GroupId, u32, Word)) {
        let Some(node) = self.node() else { return };
        if !self.ready.load(Ordering::Acquire) {
            // The metadata here may be those of before.
            return;
        }
        for mirrored in transient(self) {
            let group = mirrored.group.id();
            let Some(raft) = mirrored.raft.get() else {
                continue;
            };
            let leads = matches!(raft.role(), Role::Leading { .. } | Role::Elected { .. });
            let word = match has_nothing(&raft) {
                true => Some(Word::Nothing),
                // Only if somebody wonders.
                false => (leads && self.generations.lacks(group) && self.is_sure(mirrored))
                    .then_some(Word::Led),
            };
            if let Some(word) = word {
                let generation = generation_of(raft.member());
                self.generations.heard(group, self.id(), generation, word);
                tell(group, generation, word);
            }
            self.form(&node, group);
        }
    }

    fn form(&self, node: &Arc<Node>, group: GroupId) {
        let known = &self.generations;
        let leads = self.leads_metadata.load(Ordering::Acquire) > 0;
        let mut losses = known.losses.lock();
        let silence = crate::cluster::start::silence(node.config());
        let command = losses.form(&node.topology(), group, leads, silence, Instant::now());
        drop(losses);
        let Some(command) = command else { return };
        let mut proposed = known.proposed.lock();
        if proposed.get(&group).is_some_and(|at| at.elapsed() < AGAIN) {
            return;
        }
        proposed.insert(group, Instant::now());
        drop(proposed);
        tracing::warn!(
            group,
            generation = command.generation,
            "a majority of the nodes lost the log of a group in a power cut: it is formed anew, without messages"
        );
        // Said late, it would empty a group that lives again.
        let form = Command::FormGroup(command);
        self.proposals().propose_once(&form, Box::new(|_| ()));
    }

    /// Starts what the metadata have formed anew.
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
                tokio::spawn(async move {
                    if formed.generation > now {
                        this.generations.between.fetch_add(1, Ordering::AcqRel);
                        let switched = this.switch(&node, at, formed.generation).await;
                        this.generations.between.fetch_sub(1, Ordering::AcqRel);
                        if let Err(reason) = switched {
                            node.stop().now(&format!("group {group}: {reason}"));
                        }
                    }
                    this.initialise(at, formed.members.into_iter().collect())
                        .await;
                    this.generations.switching.lock().remove(&group);
                });
            }
        }
    }

    /// Everybody whom the command names says the same; who has a log already refuses.
    async fn initialise(&self, at: usize, members: BTreeSet<MemberId>) {
        let raft = self.groups().get(at).and_then(|m| m.raft.get());
        if let Some(raft) = raft.filter(|raft| members.contains(&raft.member())) {
            let _ = raft.initialize(members).await;
        }
    }

    /// Ends the group's generation here, and begins a later one.
    async fn switch(&self, node: &Arc<Node>, at: usize, generation: u32) -> Result<(), String> {
        let mirrored = self.groups().get(at).ok_or("no such group")?;
        let (network, service) = self.generations.network.get().ok_or("the node starts")?;
        let group = mirrored.group.id();
        let Some(old) = mirrored.raft.take() else {
            return Ok(());
        };
        tracing::warn!(group, generation, "the group is formed anew");
        service.remove(u16::try_from(group).unwrap_or(u16::MAX));
        mirrored.group.step_down();
        mirrored.session.lead_by(None);
        mirrored.unsure();
        old.shutdown().await;
        let until = Instant::now() + END;
        while old.may_write() {
            if Instant::now() >= until {
                return Err("its tasks do not end".to_owned());
            }
            tokio::time::sleep(LOOK).await;
        }
        // Not before: nothing may be applied or appended behind it.
        old.log().drop_log().map_err(|e| e.to_string())?;
        drop(old);
        mirrored.group.begin_anew(generation);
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

    /// Starts this node's member of a group of queues.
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
        mirrored.group.in_generation(generation);
        let clock = Arc::downgrade(node);
        let now_ms = Box::new(move || clock.upgrade().map_or(0, |node| node.now_ms()));
        let machine = QueueMachine::new(Arc::clone(&mirrored.group), now_ms, generation);
        let whose = recovered.index.member();
        let staged = match whose == Some(me) {
            true => leveret_replication::transfer::staged(&recovered),
            false => Vec::new(),
        };
        let raft = start_group(
            crate::cluster::start::config_of(node, group, me),
            Arc::clone(node.store()),
            recovered,
            Box::new(machine),
            network.group(group, me),
        )
        .await
        .map_err(|e| e.to_string())?;
        if !staged.is_empty() {
            // Before anybody can offer a snapshot.
            let state = Arc::clone(&mirrored.group);
            tokio::task::spawn_blocking(move || {
                leveret_replication::transfer::take_up(&state, &staged)
            })
            .await
            .map_err(|e| e.to_string())?;
        }
        service.add(raft.clone());
        mirrored.raft.set(raft);
        Ok(())
    }
}

/// A term of a group's Raft, as sessions and leaders compare it with those of other generations.
pub fn lasting(raft: &NodeGroup, term: u64) -> u64 {
    lasting_term(generation_of(raft.member()), term)
}

#[cfg(test)]
mod tests {
    use leveret_cluster::MIRRORED_TRANSIENT;
    use leveret_topology::{AdmitNode, ChangeNode, NodeDown};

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

    /// What is formed when so many of `nodes` say all the time that they have nothing, and one perhaps that it leads.
    fn formed(nodes: u64, nothing: u64, led: bool, more: &[Command]) -> Option<FormGroup> {
        let (topology, start) = (topology(nodes, more), Instant::now());
        let mut losses = Losses::default();
        for looks in 0..=FORM.as_millis() as u64 / 250 {
            let now = start + Duration::from_millis(looks * 250);
            for node in 1..=nothing {
                losses.heard(GROUP, node, (0, Word::Nothing), now);
            }
            if led {
                losses.heard(GROUP, nodes, (0, Word::Led), now);
            }
            let slowly = losses.form(&topology, GROUP, true, Silence::from_millis(1000), now);
            assert!(slowly.is_none(), "elections take longer there");
            let form = losses.form(&topology, GROUP, true, Silence::SHORTEST, now);
            if form.is_some() {
                assert_eq!(now, start + FORM);
                return form;
            }
        }
        None
    }

    #[test]
    fn a_group_is_formed_anew_if_those_that_have_it_are_no_majority() {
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
    fn those_that_come_or_go_count_as_far_as_they_may_vote() {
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
        // A node whose disk is gone cannot say so; it counts once it is to go.
        assert!(!formed(4, &[down(4)]));
        assert!(formed(4, &[down(4), forget(4)]));
        // A change that takes one out cannot be committed without half of those that stay.
        assert!(formed(3, &[forget(3)]));
        assert!(!formed(4, &[forget(4)]));
        // Whoever joins counts if it may have voted before it lost its logs.
        assert!(formed(2, std::slice::from_ref(&admit)));
        assert!(!formed(2, &[admit, up(9, 1)]));
    }
}
