//! A node's part in changes of members: it follows the metadata, and takes the steps of the groups that it leads.
//!
//! By docs/internals/membership.md, as `broker/node/src/membership` does it; what is wanted, and when it is reached, is decided there, and each step in
//! [`leveret_cluster::raft::reconcile`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::reconcile::Step;
use leveret_cluster::raft::types::{MemberId, generation_of, member_of, node_of};
use leveret_cluster::silence::Silence;
use leveret_cluster::{GroupId, is_durable};
use leveret_node::membership::generations::{LogReport, LossReports, generation, lacks_log};
use leveret_node::membership::{completion, must_not_lead, target_members};
use leveret_queue::SessionId;
use leveret_topology::{Command, Formed, Topology};
use openraft::rt::AsyncRuntime;
use parking_lot::Mutex;

use crate::directory::{Directory, View, up};
use crate::hosted::Hosted;
use crate::judge::Judge;
use crate::network::Net;
use crate::random::Random;
use crate::runtime::NodeRuntime;

/// Nothing is tried in a group for so long after a leadership was handed over, or a step could not be taken.
const PAUSE: Duration = Duration::from_millis(500);
/// Between two words of a node about groups that may be lost.
const SAYS_MS: u64 = 250;
/// A generation that was proposed and has not come is proposed again.
const AGAIN_MS: u64 = 3000;
/// Of so many looks one finds that the metadata have come further.
const LAG_LOOKS: u64 = 8;

/// See the module.
pub struct Members {
    id: SessionId,
    epoch: u16,
    directory: Arc<Directory>,
    view: Mutex<View>,
    /// What the others say, where group 0 is run: who was removed does not hear of it there.
    others: Mutex<View>,
    /// It has said that it is there.
    said: AtomicBool,
    /// Groups of which a change is under way.
    busy: Arc<Mutex<BTreeSet<GroupId>>>,
    losses: Mutex<LossReports>,
    said_ms: AtomicU64,
    gave_ms: AtomicU64,
    formed_ms: Mutex<BTreeMap<GroupId, u64>>,
    /// The beginning of time.
    start: Instant,
    judge: Arc<Judge>,
    net: Net,
}

/// What a look came to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Looked {
    /// Nothing is new.
    Same,
    /// The nodes may be others.
    Changed,
    /// This node was removed.
    Forgotten,
}

impl Members {
    /// Of a process that begins. `epoch`: of its logs that do not wait for the disk.
    pub fn new(
        id: SessionId,
        epoch: u16,
        directory: &Arc<Directory>,
        judge: &Arc<Judge>,
        net: &Net,
    ) -> Members {
        Members {
            id,
            epoch,
            directory: Arc::clone(directory),
            view: Mutex::new(View::of(directory)),
            others: Mutex::default(),
            said: AtomicBool::new(false),
            busy: Arc::default(),
            losses: Mutex::default(),
            said_ms: AtomicU64::new(0),
            gave_ms: AtomicU64::new(0),
            formed_ms: Mutex::default(),
            start: Instant::now(),
            judge: Arc::clone(judge),
            net: net.clone(),
        }
    }

    /// Who this node is in a generation of a group.
    pub fn own(&self, group: GroupId, generation: u32) -> MemberId {
        match is_durable(group) {
            true => member_of(0, self.id.node, 0),
            false => member_of(generation, self.id.node, self.epoch),
        }
    }

    /// The nodes, as far as this one knows.
    pub fn nodes(&self) -> Vec<u64> {
        self.view.lock().nodes()
    }

    /// The generation of a group, as far as this node knows.
    pub fn generation(&self, group: GroupId) -> u32 {
        generation(self.view.lock().topology(), group)
    }

    /// What is known of a group that was formed anew.
    pub fn formed(&self, group: GroupId) -> Option<Formed> {
        self.view.lock().topology().formed(group).cloned()
    }

    fn now(&self) -> Instant {
        self.start + Duration::from_millis(self.judge.now_ms())
    }

    /// Another node said something of a group.
    pub fn heard(&self, from: u64, bytes: &[u8]) {
        let [word, group @ .., a, b, c, d] = bytes else {
            return;
        };
        let Ok(group) = group.try_into().map(u32::from_le_bytes) else {
            return;
        };
        let word = if *word == 0 {
            LogReport::Nothing
        } else {
            LogReport::Led
        };
        let of = (u32::from_le_bytes([*a, *b, *c, *d]), word);
        self.losses.lock().record(group, from, of, self.now());
    }

    /// Says of which groups this node has nothing and which it leads, and, as the leader of the first, forms anew what too many have
    /// nothing of.
    pub fn keep_generations(&self, groups: &[Arc<dyn Hosted>]) {
        let (now_ms, now) = (self.judge.now_ms(), self.now());
        let view = self.view.lock();
        if view.is_settled() || now_ms < self.said_ms.load(Ordering::Relaxed) + SAYS_MS {
            return;
        }
        self.said_ms.store(now_ms, Ordering::Relaxed);
        for state in groups.iter().filter(|state| !is_durable(state.group())) {
            let Some(raft) = state.raft() else { continue };
            let group = state.group();
            let leads = matches!(raft.role(), Role::Leading { .. } | Role::Elected { .. });
            let wondered = self.losses.lock().any_lost(group, now);
            let word = match lacks_log(&raft) {
                true => Some(LogReport::Nothing),
                false => (leads && wondered && state.is_sure()).then_some(LogReport::Led),
            };
            if let Some(word) = word {
                let of = generation_of(raft.member());
                let mut bytes = vec![u8::from(word == LogReport::Led)];
                bytes.extend_from_slice(&group.to_le_bytes());
                bytes.extend_from_slice(&of.to_le_bytes());
                self.heard(self.id.node, &bytes);
                for node in view.nodes().into_iter().filter(|n| *n != self.id.node) {
                    self.net
                        .say(self.id.node, node, Bytes::copy_from_slice(&bytes));
                }
            }
            self.form(&view, groups, group, now);
        }
    }

    fn form(&self, view: &View, groups: &[Arc<dyn Hosted>], group: GroupId, now: Instant) {
        let leads = self.leads_first(groups) && self.hears_a_majority();
        let form = self.losses.lock().recreation_due(
            view.topology(),
            group,
            leads,
            Silence::SHORTEST,
            now,
        );
        let Some(form) = form else { return };
        let mut formed = self.formed_ms.lock();
        let now_ms = self.judge.now_ms();
        if formed.get(&group).is_some_and(|at| now_ms < at + AGAIN_MS) {
            return;
        }
        formed.insert(group, now_ms);
        self.judge.note(format_args!("metadata: {form:x?}"));
        self.directory.propose(Command::FormGroup(form));
    }

    /// Whoever leads the first group does what the leader of group 0 would.
    fn leads_first(&self, groups: &[Arc<dyn Hosted>]) -> bool {
        let first = groups.first().and_then(|state| state.raft());
        first.is_some_and(|raft| matches!(raft.role(), Role::Leading { .. }))
    }

    /// Whether this node reaches a majority of those that run, and so the metadata.
    fn hears_a_majority(&self) -> bool {
        let (me, there) = (self.id.node, self.net.nodes());
        let open = |from, to| !self.net.weather(from, to).cut;
        let heard = |node: &&u64| **node == me || (open(me, **node) && open(**node, me));
        there.iter().filter(heard).count() * 2 > there.len()
    }

    /// Follows the metadata, and takes the next step of each group that this node leads.
    pub fn look(&self, groups: &[Arc<dyn Hosted>], random: &mut Random) -> Looked {
        let mut view = self.view.lock();
        let mut looked = Looked::Same;
        let says = !self.said.load(Ordering::Relaxed);
        if (says || self.directory.is_ahead_of(&view))
            && random.one_in(LAG_LOOKS)
            && self.hears_a_majority()
        {
            if says {
                let SessionId { node, incarnation } = self.id;
                self.directory.propose(up(node, incarnation, self.epoch));
                self.said.store(true, Ordering::Relaxed);
            }
            view.follow(&self.directory);
            looked = Looked::Changed;
        }
        match self.take_steps(&view, groups) {
            true => looked,
            false => Looked::Forgotten,
        }
    }

    /// Where group 0 is run: goes by what it says here, which is `topology` if that has changed. `false`: this node was removed.
    pub fn look_by(&self, topology: Option<Topology>, groups: &[Arc<dyn Hosted>]) -> bool {
        let mut view = self.view.lock();
        if let Some(topology) = topology {
            *view = View::seen(topology);
        }
        let mut others = self.others.lock();
        if self.directory.is_ahead_of(&others) && self.hears_a_majority() {
            others.follow(&self.directory);
        }
        !others.has_forgotten(self.id.node) && self.take_steps(&view, groups)
    }

    /// `false`: this node was removed.
    fn take_steps(&self, view: &View, groups: &[Arc<dyn Hosted>]) -> bool {
        if view.has_forgotten(self.id.node) {
            return false;
        }
        if !view.is_settled() {
            if must_not_lead(view.topology(), self.id.node) {
                self.give_away(view, groups);
            }
            self.drive(view, groups);
        }
        true
    }

    /// Hands over what this node leads.
    fn give_away(&self, view: &View, groups: &[Arc<dyn Hosted>]) {
        let (now_ms, pause_ms) = (self.judge.now_ms(), PAUSE.as_millis() as u64);
        if now_ms < self.gave_ms.load(Ordering::Relaxed) + pause_ms {
            return;
        }
        self.gave_ms.store(now_ms, Ordering::Relaxed);
        for raft in groups.iter().filter_map(|state| state.raft()) {
            let membership = raft.membership();
            let takes = |member: &MemberId| {
                let node = node_of(*member);
                let is_other = node != self.id.node && !must_not_lead(view.topology(), node);
                is_other && raft.is_near(*member)
            };
            let nearest = membership
                .voter_ids()
                .filter(takes)
                .min_by_key(|member| raft.lag(*member).unwrap_or(u64::MAX));
            if let (Role::Leading { .. }, Some(to)) = (raft.role(), nearest) {
                drop(NodeRuntime::spawn(async move {
                    let _ = raft.transfer_leader(to).await;
                }));
            }
        }
    }

    fn drive(&self, view: &View, groups: &[Arc<dyn Hosted>]) {
        for state in groups {
            let Some(raft) = state.raft() else { continue };
            if !matches!(raft.role(), Role::Leading { .. }) {
                continue;
            }
            let group = state.group();
            let members: Vec<u64> = raft.membership().nodes().map(|(id, ())| *id).collect();
            let step = raft.next_step(&target_members(view.topology(), group, members.into_iter()));
            if matches!(step, Step::Done | Step::Wait) || !self.busy.lock().insert(group) {
                continue;
            }
            let node = self.id.node;
            self.judge
                .note(format_args!("node {node} group {group}: {step:x?}"));
            let busy = Arc::clone(&self.busy);
            drop(NodeRuntime::spawn(async move {
                if raft.take_step(step).await.is_err() || matches!(step, Step::HandOver(_)) {
                    NodeRuntime::sleep(PAUSE).await;
                }
                busy.lock().remove(&group);
            }));
        }
        if !self.leads_first(groups) || self.directory.is_ahead_of(view) {
            return;
        }
        let rafts = groups.iter().filter_map(|state| state.raft());
        let command = completion(
            view.topology(),
            rafts.map(|raft| (raft.group(), raft.committed_membership())),
        );
        if let Some(command) = command {
            self.judge.note(format_args!("metadata: {command:?}"));
            self.directory.propose(command);
        }
    }
}
