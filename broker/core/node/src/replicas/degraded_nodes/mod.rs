//! Keeps one sick node from holding up the others.
//!
//! A node with a resource alarm hands over its leaderships, and the leaders pause replication to it
//! (`pausing`). A node whose disk or link is slow only hands over its leaderships (`latency`).
//! [`policy`] and [`slow`] hold the decisions as pure functions.

mod disk_watchdog;
mod group_alarms;
mod latency;
mod pausing;
pub mod policy;
pub mod slow;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_bytes::{GroupId, MemberId, NodeId};
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::node_of;
use leveret_cluster::ticks::{next_tick, on_beat};
use leveret_cluster::{METADATA_GROUP, MIRRORED_DURABLE, is_durable};
use leveret_host::Age;
use leveret_stats::NodeCondition;
use leveret_topology::NodeState;
use litemap::LiteMap;

use crate::Base;
use crate::base::alarms::Quorum;
use crate::replicas::degraded_nodes::latency::{Latencies, LatencyWatch, Slowness};
use crate::replicas::degraded_nodes::pausing::{Pausing, ReplicaReports};
use crate::replicas::degraded_nodes::policy::{Candidate, Cause};
use crate::replicas::degraded_nodes::slow::{Probation, SAMPLE_INTERVAL, Sample};
use crate::replicas::failure_detector::FailureDetector;
use crate::replicas::group_majorities::{Majorities, WaitingLog};
use crate::replicas::groups::{Groups, Holders, HostedGroup};
use crate::replicas::leadership::Leadership;
use crate::replicas::rpc::PeerRpc;

pub(crate) use disk_watchdog::DiskWatchdog;

/// How long a leadership transfer has before it is repeated.
const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_secs(1);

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
    transferred_at: LiteMap<GroupId, Instant>,
}

/// Watches the alarms and latencies of the nodes.
pub struct DegradedNodes {
    base: Arc<Base>,
    groups: Arc<Groups>,
    holders: Arc<Holders>,
    rpc: Arc<PeerRpc>,
    detector: Arc<FailureDetector>,
    majorities: Arc<Majorities>,
    leadership: Arc<Leadership>,
    pub(crate) latencies: Latencies,
    pub(crate) replicas: ReplicaReports,
}

impl DegradedNodes {
    pub(crate) fn new(
        base: Arc<Base>,
        groups: Arc<Groups>,
        holders: Arc<Holders>,
        rpc: Arc<PeerRpc>,
        detector: Arc<FailureDetector>,
        majorities: Arc<Majorities>,
        leadership: Arc<Leadership>,
    ) -> Arc<Self> {
        Arc::new(Self {
            base,
            groups,
            holders,
            rpc,
            detector,
            majorities,
            leadership,
            latencies: Latencies::default(),
            replicas: ReplicaReports::default(),
        })
    }

    /// The health task. It takes its samples on beats, and runs on every tick during an alarm.
    pub(crate) async fn watch_health(self: Arc<Self>) {
        let mut watch = Watch::default();
        let mut sampled_at = next_tick();
        let is_cluster_wide = self.base.config.cluster.shares_alarms;
        loop {
            let mut line = on_beat(sampled_at + SAMPLE_INTERVAL).max(next_tick());
            let changed = self.base.blocker.changed.notified();
            if self.base.alarms().is_raised()
                || tokio::time::timeout_at(line, changed).await.is_ok()
            {
                line = next_tick();
                tokio::time::sleep_until(line).await;
            }
            let is_sample_due = line >= sampled_at + SAMPLE_INTERVAL;
            if is_sample_due {
                // Keep the average interval, but do not make up for a pause.
                sampled_at += SAMPLE_INTERVAL;
                if line >= sampled_at + SAMPLE_INTERVAL {
                    sampled_at = line;
                }
            }
            // A node that has yet to receive the metadata does not know who holds the replicas.
            if !(is_sample_due || self.base.alarms().is_raised())
                || !self.base.topology().has_placement()
            {
                continue;
            }
            // Peers learn that this node declines leaderships one sample before it sheds any.
            let was_slow = watch.latency.slowness() != Slowness::default();
            if is_sample_due {
                watch.latency.sample(&self);
                watch.alarm.observe(Sample::Well);
                self.majorities.review_majorities(&mut watch.waiting);
            }
            if !is_cluster_wide {
                self.base.blocker.set_quorum(self.quorum());
                self.review_group_alarms();
                watch.pausing.review(&self);
            }
            let alarms = self.base.alarms();
            let has_alarm = (alarms.memory() || alarms.disk()) && alarms.is_contained();
            if has_alarm {
                watch.alarm.start();
            }
            let is_slow = watch.latency.slowness() != Slowness::default();
            self.leadership.set_sick(is_slow || watch.alarm.is_active());
            if has_alarm {
                self.hand_over(Cause::Alarm, &mut watch.transferred_at);
            } else if is_slow && was_slow {
                self.hand_over(Cause::Slow, &mut watch.transferred_at);
            }
        }
    }

    /// The nodes that a commit needs, and those that are reachable. While a node leaves, the nodes
    /// that stay need a majority of their own.
    fn quorum(&self) -> Quorum {
        // The metadata group is never paused, and may lack some of the base groups' voters.
        let voters = self.holders.voters_of(MIRRORED_DURABLE);
        let mut staying = voters.clone();
        for info in self.base.topology().nodes() {
            if info.state == NodeState::Leaving {
                staying.remove(&info.id);
            }
        }
        Quorum {
            own: self.groups.id(),
            voter_sets: vec![voters, staying],
            up: self.detector.up_nodes(),
        }
    }

    /// Starts to transfer each group that this node leads, and spreads them over the peers.
    fn hand_over(&self, cause: Cause, transferred_at: &mut LiteMap<GroupId, Instant>) {
        let is_due = |raft: &Arc<NodeGroup>| {
            let last = transferred_at.get(&raft.group());
            matches!(raft.role(), Role::Leading { .. })
                && last.is_none_or(|at| at.age() >= TRANSFER_RETRY_INTERVAL)
        };
        let own: Vec<_> = self.groups.rafts().filter(is_due).collect();
        if own.is_empty() {
            return;
        }
        let mut healthy: BTreeSet<NodeId> = self.detector.up_nodes();
        healthy.remove(&self.groups.id());
        for (id, ..) in self.base.alarms().others() {
            healthy.remove(&id);
        }
        // The leader and the durability class of each queue group.
        let led = |m: &HostedGroup| Some((m.session.leader()?.node, is_durable(m.group.id())));
        let mut leaders: Vec<(NodeId, bool)> = self.groups.all_groups().filter_map(led).collect();
        for raft in own {
            let class = is_durable(raft.group());
            let candidate = |member: MemberId| {
                let id = node_of(member);
                let all = leaders.iter().filter(|(leader, _)| *leader == id);
                Candidate {
                    member,
                    is_willing: self.detector.accepts_leadership(id)
                        && !self.holders.must_not_lead_group(raft.group(), id),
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
                    tracing::debug!(group = raft.group().0, %error, "leadership stays");
                }
            });
        }
    }
}

/// How alarms and slowness affect this node and each of its peers. Sends no request.
/// `degraded` is `None` on a standalone node.
pub(crate) fn conditions(base: &Base, degraded: Option<&DegradedNodes>) -> Vec<NodeCondition> {
    let alarms = base.alarms();
    let is_contained = alarms.is_contained();
    let blocks_all = alarms.is_raised() && !is_contained;
    let condition = |name: String, memory: bool, disk: bool, slow: Slowness| NodeCondition {
        name,
        publishers_blocked: memory || blocks_all,
        replicas_paused: (memory || disk) && is_contained,
        slow_disk: slow.disk,
        slow_link: slow.link,
    };
    let slowness = degraded.map(|it| it.latencies.slowness(it.groups.id()));
    let (name, slowness) = (base.name().to_owned(), slowness.unwrap_or_default());
    let mut own = condition(name, alarms.memory(), alarms.disk(), slowness);
    own.publishers_blocked = alarms.any();
    let mut all = vec![own];
    if let Some(degraded) = degraded {
        let others = alarms.others();
        for id in degraded
            .detector
            .up_nodes()
            .into_iter()
            .filter(|id| *id != degraded.groups.id())
        {
            let found = others.iter().find(|(peer, ..)| *peer == id);
            let (_, memory, disk) = found.copied().unwrap_or_default();
            let slowness = degraded.latencies.slowness(id);
            all.push(condition(
                degraded.rpc.peer_name(id),
                memory,
                disk,
                slowness,
            ));
        }
    }
    all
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
