//! Nodes with a resource alarm or a slow disk or link. The broker's own decisions
//! (`leveret_node::cluster::health`) pause their replicas and move their leaderships.
//!
//! A third of all runs raise alarms among their other faults, under the usual invariants. An
//! [`Episode`] is a run with one such fault and the invariants of that fault.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::types::{MemberId, node_of};
use leveret_cluster::{METADATA_GROUP, MIRRORED_DURABLE};
use leveret_node::cluster::health::policy::{Candidate, Cause, members_to_pause, successor};
use leveret_node::cluster::health::slow::{
    DISK_MARGIN_US, LINK_MARGIN_US, Probation, SAMPLE_INTERVAL, compare,
};
use leveret_node::membership::generations::member;
use openraft::rt::AsyncRuntime;

use super::{LOOK_MS, Plan, Report, Violation, World, name_seed_in_panics, simulate};
use crate::hosted::Group;
use crate::network::Weather;
use crate::node::Level;
use crate::random::Random;
use crate::runtime::NodeRuntime;

/// The longest pause in confirms that an alarm may cause.
const CONFIRM_PAUSE_MS: u64 = 2000;
/// The time within which a slow node loses its leaderships.
const SLOW_HANDOVER_MS: u64 = 5000;
/// A leadership transfer is repeated after this long.
const TRANSFER_RETRY_MS: u64 = 1000;

/// One fault of a cluster of three that is otherwise well.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Episode {
    /// A leader gets an alarm. Later a second node dies.
    Alarm,
    /// A leader's disk is slow.
    SlowDisk,
    /// A leader's link is slow.
    SlowLink,
    /// All disks and links are slow.
    AllSlow,
}

/// Runs one episode.
///
/// # Errors
/// An invariant was violated.
pub fn run_episode(episode: Episode, seed: u64) -> Result<Report, Box<Violation>> {
    name_seed_in_panics(seed);
    let mut runtime = NodeRuntime::with_seed(seed);
    runtime.block_on(simulate(
        Level::Broker,
        seed,
        false,
        None,
        None,
        Some(episode),
    ))
}

impl Plan {
    /// Leaves out all other faults.
    pub(super) fn clear_for_episode(&mut self) {
        self.groups = vec![MIRRORED_DURABLE, MIRRORED_DURABLE + 1];
        (self.nodes, self.led_first, self.lasts_ms, self.changes) = (3, true, 0, 0);
        (self.load, self.log_keep_bytes) = ((40, 100), 0);
    }
}

/// The sick nodes of a run.
pub(super) struct SickNodes {
    random: Random,
    raises_alarms: bool,
    /// The nodes that have an alarm, and until when.
    alarms: BTreeMap<u64, u64>,
    is_pausing: bool,
    /// For each node that watches its latencies, the probations of its disk and its link.
    probations: BTreeMap<u64, [Probation; 2]>,
    looked_ms: u64,
    sampled_ms: u64,
    transferred_ms: BTreeMap<(u64, u32), u64>,
}

impl SickNodes {
    pub(super) fn new(seed: u64) -> SickNodes {
        let mut random = Random::new(!seed);
        SickNodes {
            raises_alarms: random.one_in(3),
            random,
            alarms: BTreeMap::new(),
            is_pausing: false,
            probations: BTreeMap::new(),
            looked_ms: 0,
            sampled_ms: 0,
            transferred_ms: BTreeMap::new(),
        }
    }

    fn is_slow(&self, node: u64) -> bool {
        let probations = self.probations.get(&node);
        probations.is_some_and(|both| both.iter().any(Probation::is_active))
    }
}

impl World {
    /// Sometimes gives a node an alarm that ends by itself.
    pub(super) fn maybe_raise_alarm(&mut self) {
        let random = &mut self.sick.random;
        if self.sick.raises_alarms && random.one_in(3) {
            let node = random.between(1, self.nodes.len() as u64);
            let until_ms = self.judge.now_ms() + random.skewed(100, 3000);
            self.sick.alarms.insert(node, until_ms);
            self.judge.note(format_args!("node {node} has an alarm"));
        }
    }

    /// Does what each node's health task does.
    pub(super) fn watch_health(&mut self) {
        let now = self.judge.now_ms();
        if now < self.sick.looked_ms + LOOK_MS {
            return;
        }
        self.sick.looked_ms = now;
        self.sick.alarms.retain(|_, until_ms| now < *until_ms);
        if now >= self.sick.sampled_ms + SAMPLE_INTERVAL.as_millis() as u64 {
            self.sick.sampled_ms = now;
            self.sample_latencies();
        }
        let was_pausing =
            std::mem::replace(&mut self.sick.is_pausing, !self.sick.alarms.is_empty());
        if !was_pausing && !self.sick.is_pausing && self.sick.probations.is_empty() {
            return;
        }
        for node in 1..=self.nodes.len() as u64 {
            for raft in self.rafts(node) {
                if raft.group() != METADATA_GROUP {
                    self.review_pauses(node, &raft);
                }
                if self.sick.alarms.contains_key(&node) {
                    self.hand_over(node, raft, Cause::Alarm);
                } else if self.sick.is_slow(node) {
                    self.hand_over(node, raft, Cause::Slow);
                }
            }
        }
    }

    fn rafts(&self, node: u64) -> Vec<Arc<Group>> {
        let groups = self.groups(node);
        groups.iter().filter_map(|state| state.raft()).collect()
    }

    fn reaches(&self, node: u64, peer: u64) -> bool {
        let runs = self.nodes.iter().any(|n| n.id == peer && n.life.is_some());
        runs && (node == peer || !self.net.weather(peer, node).cut)
    }

    fn review_pauses(&mut self, node: u64, raft: &Arc<Group>) {
        let (topology, membership) = (self.view.topology(), raft.membership());
        let up = topology.nodes().filter(|info| self.reaches(node, info.id));
        let available = up.map(|info| member(topology, raft.group(), info));
        let is_alarmed =
            |id: &MemberId| node_of(*id) != node && self.sick.alarms.contains_key(&node_of(*id));
        let members = membership.nodes().map(|(id, ())| *id);
        let alarmed: Vec<MemberId> = members.filter(is_alarmed).collect();
        let voter_sets = membership.get_joint_config();
        let paused = members_to_pause(voter_sets, &available.collect(), &alarmed);
        raft.set_paused(&paused);
        if self.sick.raises_alarms && !paused.is_empty() && self.sick.random.one_in(10) {
            let bytes_max = self.sick.random.skewed(100, 100_000);
            self.refresh(node, raft, bytes_max);
        }
    }

    /// Compacts a node's log, and lets one snapshot through to each paused member.
    fn refresh(&self, node: u64, raft: &Arc<Group>, bytes_max: u64) {
        let (Some(life), raft) = (&self.node(node).life, Arc::clone(raft)) else {
            return;
        };
        drop(life.process.spawn(async move {
            // The disk may fail.
            let _ = raft.compact_log().await;
            for member in raft.paused() {
                raft.allow_snapshot(member, bytes_max);
            }
        }));
    }

    fn hand_over(&mut self, node: u64, raft: Arc<Group>, cause: Cause) {
        let (now, key) = (self.judge.now_ms(), (node, raft.group()));
        let last = self.sick.transferred_ms.get(&key);
        if !matches!(raft.role(), Role::Leading { .. })
            || last.is_some_and(|at| now < at + TRANSFER_RETRY_MS)
        {
            return;
        }
        let can_lead = |member: &MemberId| {
            let id = node_of(*member);
            let is_healthy = !self.sick.alarms.contains_key(&id);
            id != node && is_healthy && self.reaches(node, id) && raft.is_near(*member)
        };
        let candidate = |member: MemberId| Candidate {
            member,
            is_willing: !self.sick.is_slow(node_of(member)),
            leads: (self.leaderships(node_of(member)), 0),
        };
        let membership = raft.membership();
        let to = successor(
            cause,
            membership.voter_ids().filter(can_lead).map(candidate),
        );
        if let (Some(to), Some(life)) = (to, &self.node(node).life) {
            drop(life.process.spawn(async move {
                let _ = raft.transfer_leader(to).await;
            }));
            self.sick.transferred_ms.insert(key, now);
        }
    }

    /// Draws each node's latencies from the delays of its disk and links, and judges them.
    fn sample_latencies(&mut self) {
        let nodes: Vec<u64> = self.sick.probations.keys().copied().collect();
        let mut figures = BTreeMap::new();
        for node in nodes.iter().copied() {
            let disk_us = *self.node(node).weather.delay_us.lock();
            let mut draw = |(low, high)| self.sick.random.skewed(low, high);
            let sync_us = draw(disk_us);
            let peers = nodes.iter().copied().filter(|peer| *peer != node);
            let way = |from, to| self.net.weather(from, to).delay_us;
            let trips = peers.map(|peer| draw(way(node, peer)) + draw(way(peer, node)));
            // Of three nodes, the nearest peer completes a majority.
            let trip_us = trips.min();
            figures.insert(node, [sync_us, trip_us.unwrap_or(0)]);
        }
        for (node, probations) in &mut self.sick.probations {
            for (at, margin_us) in [DISK_MARGIN_US, LINK_MARGIN_US].into_iter().enumerate() {
                let peers = figures.iter().filter(|(id, _)| *id != node);
                let peers = peers.map(|(_, of)| of[at]).collect();
                let own = Some(figures[node][at]);
                probations[at].observe(compare(own, peers, nodes.len(), margin_us));
            }
        }
    }

    fn leaderships(&self, node: u64) -> usize {
        let leads = |raft: &&Arc<Group>| matches!(raft.role(), Role::Leading { .. });
        self.rafts(node).iter().filter(leads).count()
    }

    /// The first and the next log index of each of a node's groups.
    fn logs(&self, node: u64) -> Vec<(u64, u64)> {
        let range = |raft: &Arc<Group>| {
            let log = raft.log();
            log.with_index(|index| (index.first_index(), index.next_index()))
        };
        self.rafts(node).iter().map(range).collect()
    }

    fn require(&self, holds: bool, what: &str) {
        if !holds {
            self.judge.fail(format_args!("violated: {what}"));
        }
    }

    /// Lets `ms` pass, within which each group must apply new entries and publishers get confirms.
    async fn require_progress(&mut self, ms: u64, what: &str) {
        let progress = |world: &World| {
            let groups = world.common.groups.iter();
            let applied = groups.map(|group| world.judge.last_applied(*group));
            Vec::from_iter(applied.chain([world.judge.counts().1 as u64]))
        };
        let before = progress(self);
        self.pass(ms).await;
        let mut both = progress(self).into_iter().zip(before);
        self.require(both.all(|(now, before)| now > before), what);
    }

    /// Inflicts an episode's fault and checks its invariants. The caller heals the fault.
    pub(super) async fn play_episode(&mut self, episode: Episode) {
        self.sick.raises_alarms = false;
        let nodes = BTreeSet::from([1, 2, 3]);
        let leaders = nodes.iter().copied();
        let sick = leaders.max_by_key(|id| self.leaderships(*id)).unwrap_or(1);
        self.require(self.leaderships(sick) > 0, "the sick node leads at first");
        let others = Vec::from_iter(nodes.iter().copied().filter(|id| *id != sick));
        if episode == Episode::Alarm {
            return self.play_alarm(sick, &others).await;
        }
        let fresh = [Probation::default(), Probation::for_link()];
        self.sick.probations = nodes.iter().map(|id| (*id, fresh)).collect();
        for node in nodes.iter().copied() {
            if episode == Episode::AllSlow || (node, episode) == (sick, Episode::SlowDisk) {
                *self.node(node).weather.delay_us.lock() = (40_000, 80_000);
            }
            for peer in nodes.iter().copied().filter(|peer| *peer != node) {
                let is_sick = episode == Episode::SlowLink && [node, peer].contains(&sick);
                if episode == Episode::AllSlow || is_sick {
                    let slow = |way: &mut Weather| way.delay_us = (25_000, 40_000);
                    self.net.set_weather(node, peer, slow);
                }
            }
        }
        self.pass(SLOW_HANDOVER_MS).await;
        let only_it = |world: &World| !others.iter().any(|id| world.sick.is_slow(*id));
        if episode == Episode::AllSlow {
            let is_calm = self.sick.transferred_ms.is_empty() && only_it(self);
            self.require(is_calm, "no leadership moves when all nodes are slow");
        } else {
            self.require(self.leaderships(sick) == 0, "a slow node leads nothing");
            let transfers = self.sick.transferred_ms.clone();
            self.require_progress(CONFIRM_PAUSE_MS, "the others go on")
                .await;
            let is_stable = self.sick.transferred_ms == transfers && only_it(self);
            self.require(is_stable && self.sick.is_slow(sick), "no flapping");
        }
        self.sick.probations.clear();
    }

    async fn play_alarm(&mut self, sick: u64, others: &[u64]) {
        self.sick.alarms.insert(sick, u64::MAX);
        self.pass(500).await;
        let held = self.logs(sick);
        self.require_progress(CONFIRM_PAUSE_MS - 500, "confirms go on during an alarm")
            .await;
        self.require(self.leaderships(sick) == 0, "an alarmed node leads nothing");
        for (node, raft) in others.iter().flat_map(|id| {
            let rafts = self.rafts(*id).into_iter();
            rafts.map(|raft| (*id, raft))
        }) {
            // No snapshot is this small.
            self.refresh(node, &raft, 1);
        }
        self.pass(500).await;
        self.require(self.logs(sick) == held, "a paused replica takes nothing");
        for node in others {
            let mut both = self.logs(*node).into_iter().zip(&held);
            let is_purged = both.all(|((first, _), (_, needed))| first > *needed);
            self.require(is_purged, "a paused replica holds back no purge");
            for raft in self.rafts(*node) {
                self.refresh(*node, &raft, u64::MAX);
            }
        }
        self.pass(1000).await;
        let mut both = self.logs(sick).into_iter().zip(&held);
        let is_refreshed = both.all(|((first, next), (_, before))| first == next && next > *before);
        self.require(is_refreshed, "a refresh sends a snapshot and no entries");
        let (net, judge) = (self.net.clone(), Arc::clone(&self.judge));
        judge.session_over(others[0]);
        self.node_mut(others[0]).kill(&net, &judge, None).await;
        self.pass(3000).await;
        self.require_progress(
            CONFIRM_PAUSE_MS,
            "an alarmed node that is needed takes entries",
        )
        .await;
        self.sick.alarms.clear();
    }
}
