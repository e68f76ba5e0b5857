//! Keeps one sick node from holding up the others.
//!
//! A node with a resource alarm hands over its leaderships, and the leaders pause replication to it
//! (`pausing`). A node whose disk or link is slow only hands over its leaderships (`latency`).
//! [`policy`] and [`slow`] hold the decisions as pure functions, which the simulation runs too.
//!
//! All of this needs cluster version 3: a node of release 0.1.0 neither pauses replication nor
//! knows the frames.

mod group_alarms;
mod latency;
mod pausing;
pub mod policy;
pub mod slow;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use leveret_cluster::grid::next_line;
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::{MemberId, node_of};
use leveret_cluster::version::V3;
use leveret_cluster::{GroupId, METADATA_GROUP, MIRRORED_DURABLE, is_durable};
use leveret_host::Age;
use leveret_stats::NodeCondition;
use leveret_topology::NodeState;

use crate::Node;
use crate::alarms::Quorum;
use crate::cluster::ClusterNode;
use crate::cluster::majorities::{WaitingGroups, WaitingLog};
use latency::{Latencies, LatencyWatch, Slowness};
use pausing::{Pausing, ReplicaReports};
use policy::{Candidate, Cause};
use slow::{Probation, SAMPLE_INTERVAL, Sample};

/// How long a leadership transfer has before it is repeated.
const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// What the health task shares with the rest of the runtime.
#[derive(Default)]
pub(crate) struct Health {
    /// This node is slow, has an alarm, or has only just recovered.
    declines_leadership: AtomicBool,
    pub(crate) latencies: Latencies,
    pub(crate) replicas: ReplicaReports,
    pub(super) waiting: WaitingGroups,
}

impl Health {
    /// Whether peers should transfer no leadership to this node.
    pub(crate) fn declines_leadership(&self) -> bool {
        self.declines_leadership.load(Ordering::Acquire)
    }
}

fn encode_words(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

/// Decodes the first `N` words. A later release may append more.
fn decode_words<const N: usize>(body: &[u8]) -> Option<[u64; N]> {
    let words: &[[u8; 8]; N] = body.as_chunks().0.first_chunk()?;
    Some(words.map(u64::from_le_bytes))
}

/// The state of the health task.
#[derive(Default)]
struct Watch {
    pausing: Pausing,
    latency: LatencyWatch,
    waiting: WaitingLog,
    /// Runs while this node has an alarm and for a while after it, because alarms tend to recur.
    alarm: Probation,
    /// When a transfer of each group was last started.
    transferred_at: BTreeMap<GroupId, Instant>,
}

impl ClusterNode {
    /// The health task. It reacts to alarms on each line of the timer grid.
    pub(crate) async fn watch_health(self: Arc<Self>) {
        let mut watch = Watch::default();
        let mut sampled_at = next_line();
        let is_cluster_wide = self
            .node()
            .is_some_and(|n| n.config().has_cluster_wide_alarms());
        loop {
            let line = next_line();
            tokio::time::sleep_until(line).await;
            let Some(node) = self.node() else { return };
            let is_sample_due = line >= sampled_at + SAMPLE_INTERVAL;
            if is_sample_due {
                sampled_at = line;
            }
            if !(is_sample_due || node.alarms().is_raised()) || node.cluster_version() < V3 {
                continue;
            }
            // Peers learn that this node declines leaderships one sample before it sheds any.
            let was_slow = watch.latency.slowness() != Slowness::default();
            if is_sample_due {
                watch.latency.sample(&self, &node);
                watch.alarm.observe(Sample::Well);
                self.review_majorities(&node, &mut watch.waiting);
            }
            if !is_cluster_wide {
                node.set_quorum(self.quorum(&node));
                node.review_group_alarms(&self);
                watch.pausing.review(&self, &node);
            }
            let alarms = node.alarms();
            let has_alarm = (alarms.memory() || alarms.disk()) && alarms.is_contained();
            if has_alarm {
                watch.alarm.start();
            }
            let is_slow = watch.latency.slowness() != Slowness::default();
            let declines = &self.health.declines_leadership;
            declines.store(is_slow || watch.alarm.is_active(), Ordering::Release);
            if has_alarm {
                self.hand_over(&node, Cause::Alarm, &mut watch.transferred_at);
            } else if is_slow && was_slow {
                self.hand_over(&node, Cause::Slow, &mut watch.transferred_at);
            }
        }
    }

    /// The nodes that a commit needs, and those that are reachable. While a node leaves, the nodes
    /// that stay need a majority of their own.
    fn quorum(&self, node: &Node) -> Quorum {
        // The metadata group is never paused, and may lack some of the base groups' voters.
        let has_placement = node.topology().has_placement();
        let voters = match has_placement {
            true => self.voters_of(MIRRORED_DURABLE),
            false => self.voters(),
        };
        let mut staying = voters.clone();
        for info in node.topology().nodes() {
            if info.state == NodeState::Leaving {
                staying.remove(&info.id);
            }
        }
        Quorum {
            own: self.id,
            voter_sets: vec![voters, staying],
            up: self.up_nodes(),
        }
    }

    /// Starts to transfer each group that this node leads, and spreads them over the peers.
    fn hand_over(
        &self,
        node: &Node,
        cause: Cause,
        transferred_at: &mut BTreeMap<GroupId, Instant>,
    ) {
        let is_due = |raft: &Arc<NodeGroup>| {
            let last = transferred_at.get(&raft.group());
            matches!(raft.role(), Role::Leading { .. })
                && last.is_none_or(|at| at.age() >= TRANSFER_RETRY_INTERVAL)
        };
        let own: Vec<_> = self.rafts().filter(is_due).collect();
        if own.is_empty() {
            return;
        }
        let mut healthy: BTreeSet<u64> = self.up_nodes();
        healthy.remove(&self.id);
        for (id, ..) in node.alarms().others() {
            healthy.remove(&id);
        }
        // The leader and the durability class of each queue group.
        let led = |m: &super::Mirrored| Some((m.session.leader()?.node, is_durable(m.group.id())));
        let mut leaders: Vec<(u64, bool)> = self.all_groups().filter_map(led).collect();
        for raft in own {
            let class = is_durable(raft.group());
            let candidate = |member: MemberId| {
                let id = node_of(member);
                let all = leaders.iter().filter(|(leader, _)| *leader == id);
                Candidate {
                    member,
                    is_willing: self.accepts_leadership(id) && !self.must_not_lead(id),
                    leads: (
                        all.clone().filter(|(_, of)| *of == class).count(),
                        all.count(),
                    ),
                }
            };
            let can_lead = |id: &MemberId| healthy.contains(&node_of(*id)) && raft.is_near(*id);
            let membership = raft.membership();
            let candidates = membership.voter_ids().filter(can_lead).map(candidate);
            let Some(to) = policy::successor(cause, candidates) else {
                continue;
            };
            if raft.group() != METADATA_GROUP {
                leaders.push((node_of(to), class));
            }
            transferred_at.insert(raft.group(), leveret_host::now());
            leveret_host::spawn(async move {
                if let Err(error) = raft.transfer_leader(to).await {
                    tracing::debug!(group = raft.group(), %error, "leadership stays");
                }
            });
        }
    }
}

impl Node {
    /// How alarms and slowness affect this node and each of its peers. Sends no request.
    pub fn conditions(&self) -> Vec<NodeCondition> {
        let alarms = self.alarms();
        let is_contained = alarms.is_contained();
        let blocks_all = alarms.is_raised() && !is_contained;
        let condition = |name: String, memory: bool, disk: bool, slow: Slowness| {
            let mut condition = NodeCondition::default();
            condition.name = name;
            condition.publishers_blocked = memory || blocks_all;
            condition.replicas_paused = (memory || disk) && is_contained;
            (condition.slow_disk, condition.slow_link) = (slow.disk, slow.link);
            condition
        };
        let cluster = self.cluster();
        let slowness = cluster.map(|c| c.health.latencies.slowness(c.id));
        let (name, slowness) = (self.name().to_owned(), slowness.unwrap_or_default());
        let mut own = condition(name, alarms.memory(), alarms.disk(), slowness);
        own.publishers_blocked = alarms.any();
        let mut all = vec![own];
        if let Some(cluster) = cluster {
            let others = alarms.others();
            for id in cluster
                .up_nodes()
                .into_iter()
                .filter(|id| *id != cluster.id)
            {
                let found = others.iter().find(|(peer, ..)| *peer == id);
                let (_, memory, disk) = found.copied().unwrap_or_default();
                let slowness = cluster.health.latencies.slowness(id);
                all.push(condition(cluster.peer_name(id), memory, disk, slowness));
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_report_is_refused_and_a_longer_one_is_read() {
        let body = encode_words(&[1, 2, u64::MAX]);
        assert_eq!(decode_words(&body), Some([1, 2, u64::MAX]));
        assert_eq!(decode_words(&body), Some([1, 2]));
        assert_eq!(decode_words::<3>(&body[..23]), None);
    }
}
