//! Pauses replication to peers that have a resource alarm, and lets paused replicas shrink.
//!
//! Every node keeps the paused members of every queue group up to date, so that they apply from the
//! moment it is elected. The metadata group is never paused: it is small, and a node needs it to
//! serve its clients.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_bytes::{GroupId, MemberId, NodeId};
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::node_of;
use leveret_host::Age;
use litemap::LiteMap;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::replicas::degraded_nodes::policy::{Content, members_to_pause, refresh_limit};
use crate::replicas::degraded_nodes::{DegradedNodes, decode_words, encode_words};
use crate::replicas::groups::HostedGroup;
use crate::replicas::groups::member_ids::member;
use crate::replicas::rpc::kind;

/// A reachable peer counts as alarmed for this long after its alarm was last seen. A returning peer
/// announces its alarm within this time.
const ALARM_LINGER: Duration = Duration::from_secs(1);
/// The minimum pause between two rounds of reports and refreshes.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a round is at least this many times the round's duration.
const UPKEEP_REST_FACTOR: u32 = 4;
/// How long a group that needs a paused member waits for its log to be compacted.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(3);
/// The least that a message takes in the journal, even with an empty body.
const MESSAGE_BYTES_MIN: u64 = 32;

/// What a node with an alarm holds of one group: the body of a `REPLICA` frame.
#[derive(Clone, Copy, Debug)]
struct ReplicaReport {
    applied_index: u64,
    content: Content,
    free_bytes: u64,
    /// No refresh was attempted on the basis of this report yet.
    is_new: bool,
}

/// The latest reports of the peers that have an alarm, by group and node.
#[derive(Default)]
pub(crate) struct ReplicaReports(Mutex<LiteMap<(GroupId, NodeId), ReplicaReport>>);

impl ReplicaReports {
    /// Records a `REPLICA` frame. Returns `None` if it is truncated.
    pub(crate) fn receive(&self, group: GroupId, from: NodeId, body: &[u8]) -> Option<()> {
        let [applied_index, messages, bytes, free_bytes] = decode_words(body)?;
        let report = ReplicaReport {
            applied_index,
            content: Content { messages, bytes },
            free_bytes,
            is_new: true,
        };
        self.0.lock().insert((group, from), report);
        Some(())
    }

    /// A peer without a report has only just raised its alarm, so it counts as current.
    fn applied_index(&self, group: GroupId, node: NodeId) -> u64 {
        let reports = self.0.lock();
        let report = reports.get(&(group, node));
        report.map_or(u64::MAX, |report| report.applied_index)
    }

    fn take_new(&self, group: GroupId, node: NodeId) -> Option<ReplicaReport> {
        let mut reports = self.0.lock();
        let report = reports.get_mut(&(group, node))?;
        std::mem::take(&mut report.is_new).then_some(*report)
    }
}

/// A peer's alarm.
struct PeerAlarm {
    last_seen: Instant,
    /// The bytes that this node's journal had written when the alarm began.
    written_bytes: u64,
}

/// The state of pausing between reviews.
#[derive(Default)]
pub(super) struct Pausing {
    alarmed: LiteMap<NodeId, PeerAlarm>,
    /// Some group has paused members.
    is_pausing: bool,
    /// Log compactions that must finish before a group resumes a member that still has its alarm.
    compactions: LiteMap<GroupId, JoinHandle<()>>,
    upkeep: Option<JoinHandle<()>>,
}

impl Pausing {
    /// Brings the paused members of all queue groups in line with the alarms.
    pub(super) fn review(&mut self, degraded: &Arc<DegradedNodes>) {
        let alarms = degraded.base.alarms();
        let (others, has_own) = (alarms.others(), alarms.memory() || alarms.disk());
        if others.is_empty() && self.alarmed.is_empty() && !self.is_pausing && !has_own {
            return;
        }
        let up = degraded.detector.up_nodes();
        let written_bytes = degraded.base.store().journal().stats().written_bytes;
        let last_seen = leveret_host::now();
        let new = || PeerAlarm {
            last_seen,
            written_bytes,
        };
        for (id, ..) in &others {
            self.alarmed.entry(*id).or_insert_with(new).last_seen = last_seen;
        }
        for (id, alarm) in &mut self.alarmed {
            if !up.contains(id) && degraded.base.topology().node(*id).is_some() {
                alarm.last_seen = last_seen;
            }
        }
        self.alarmed
            .retain(|_, alarm| alarm.last_seen.age() < ALARM_LINGER);
        let mut reports = degraded.replicas.0.lock();
        reports.retain(|(_, id), _| self.alarmed.contains_key(id));
        drop(reports);
        // A member that lacks more than the journal's reserve can take must not catch up by the log.
        let reserve_bytes = degraded.base.config.journal.segment_size_bytes / 2;
        self.is_pausing = false;
        for raft in degraded.groups.all_groups().filter_map(|m| m.raft.get()) {
            let wanted = self.wanted(degraded, &raft, &up);
            let is_far_behind = |member: &MemberId| {
                let id = node_of(*member);
                let alarm = self.alarmed.get(&id).filter(|_| up.contains(&id));
                alarm.is_some_and(|alarm| written_bytes - alarm.written_bytes > reserve_bytes)
            };
            if raft.paused().difference(&wanted).any(is_far_behind) && !self.compact(&raft) {
                self.is_pausing = true;
                continue;
            }
            self.compactions.remove(&raft.group());
            self.is_pausing |= !wanted.is_empty();
            raft.set_paused(&wanted);
        }
        if self.upkeep.as_ref().is_none_or(JoinHandle::is_finished) {
            let round = upkeep(Arc::clone(degraded));
            self.upkeep = Some(leveret_host::spawn(round));
        }
    }

    /// The members of a group that should be paused.
    fn wanted(
        &self,
        degraded: &DegradedNodes,
        raft: &NodeGroup,
        up: &BTreeSet<NodeId>,
    ) -> BTreeSet<MemberId> {
        let (group, membership) = (raft.group(), raft.membership());
        // A node that lost its log in a power cut has a new member id, which may not vote yet.
        let available: BTreeSet<MemberId> = {
            let topology = degraded.base.topology();
            let reachable = topology.nodes().filter(|info| up.contains(&info.id));
            reachable
                .map(|info| member(&topology, group, info))
                .collect()
        };
        let members = membership.nodes().map(|(id, ())| *id);
        let is_alarmed = |id: &MemberId| self.alarmed.contains_key(&node_of(*id));
        let mut alarmed: Vec<MemberId> = members.filter(is_alarmed).collect();
        let reports = &degraded.replicas;
        alarmed.sort_by_cached_key(|id| reports.applied_index(group, node_of(*id)));
        members_to_pause(membership.get_joint_config(), &available, &alarmed)
    }

    /// Compacts a group's log in the background, and returns whether that has ended. A member then
    /// catches up by a snapshot, which has only live messages and never overfills its journal.
    fn compact(&mut self, raft: &Arc<NodeGroup>) -> bool {
        let task = self.compactions.entry(raft.group()).or_insert_with(|| {
            let raft = Arc::clone(raft);
            leveret_host::spawn(async move {
                let _ = tokio::time::timeout(COMPACTION_TIMEOUT, compact_log(&raft)).await;
            })
        });
        task.is_finished()
    }
}

async fn compact_log(raft: &NodeGroup) {
    if let Err(error) = raft.compact_log().await {
        tracing::debug!(group = raft.group().0, %error, "the log stays");
    }
}

async fn content(hosted: &HostedGroup) -> Option<Content> {
    let group = Arc::clone(&hosted.group);
    let sum = move || {
        let mut segments = BTreeMap::new();
        group.live(&mut segments);
        let messages: u64 = segments.values().map(|live| live.messages).sum();
        let bytes: u64 = segments.values().map(|live| live.bytes).sum();
        let bytes = bytes.max(messages * MESSAGE_BYTES_MIN);
        Content { messages, bytes }
    };
    leveret_host::spawn_blocking(sum).await.ok()
}

/// Runs one round of reports and refreshes, then rests.
async fn upkeep(degraded: Arc<DegradedNodes>) {
    let begun = leveret_host::now();
    for hosted in degraded.groups.all_groups().collect::<Vec<_>>() {
        let Some(raft) = hosted.raft.get() else {
            continue;
        };
        if matches!(raft.role(), Role::Leading { .. }) {
            refresh(&degraded, hosted, &raft).await;
        } else if degraded.base.alarms().memory() || degraded.base.alarms().disk() {
            report(&degraded, hosted, &raft).await;
        }
    }

    tokio::time::sleep(UPKEEP_INTERVAL.max(begun.age() * UPKEEP_REST_FACTOR)).await;
}

/// On a leader: sends a snapshot to each paused member that it would shrink.
async fn refresh(degraded: &DegradedNodes, hosted: &HostedGroup, raft: &NodeGroup) {
    for member in raft.paused() {
        let reports = &degraded.replicas;
        if let Some(report) = reports.take_new(raft.group(), node_of(member))
            && let Some(own) = content(hosted).await
            && let Some(bytes_max) = refresh_limit(report.content, own, report.free_bytes)
        {
            compact_log(raft).await;
            raft.allow_snapshot(member, bytes_max);
        }
    }
}

/// On a follower with an alarm: tells the peers what its replica holds. If the disk is low, it also
/// gives up the applied log that it keeps for other members.
async fn report(degraded: &DegradedNodes, hosted: &HostedGroup, raft: &NodeGroup) {
    let store = Arc::clone(degraded.base.store());
    let space = leveret_host::spawn_blocking(move || store.journal().space()).await;
    let (Ok(Ok(space)), Some(content)) = (space, content(hosted).await) else {
        return;
    };
    let applied_index = raft.figures().applied_index;
    let free_bytes = space.available_bytes;
    let body = encode_words(&[applied_index, content.messages, content.bytes, free_bytes]);
    degraded.rpc.broadcast(kind::REPLICA, raft.group(), &body);
    let has_log = raft.log().with_index(|index| index.first_index()) <= applied_index;
    if has_log && degraded.base.alarms().disk() && degraded.base.alarms().is_contained() {
        compact_log(raft).await;
    }
}
