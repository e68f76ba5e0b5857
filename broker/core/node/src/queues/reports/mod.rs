//! Read-only queries on queues for operators: statistics, leaders, replicas and peeks.

mod ages;
mod codec;
mod contents;
mod dedup;
mod details;
mod length;
pub(crate) mod message_keys;
mod retries;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::internal::ClusterFeature;
use leveret_cluster::GroupId;
use leveret_host::Age;
use leveret_queue::{GetResult, QueueId, QueueView, StoreError};
use leveret_stats::StuckReport;
use leveret_topology::{NodeInfo, QueueInfo};
use rustc_hash::FxHashSet;

use self::codec::{decode_views, encode_views};
use crate::queues::GroupHandle;
use crate::replicas::rpc::RequestKind;
use crate::{Base, Queues};

/// Timeout for a leader's answer to a request for one queue's stats.
const VIEW_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which such a request waits for a new leader, before the queue is shown as down.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// The body of a `Views` request that asks for stuck dead letters. It needs cluster version 6.
const STUCK_REQUEST: &[u8] = b"stuck";

/// Answers questions about queues, from this node and from its peers.
pub struct QueueReports {
    base: Arc<Base>,
    queues: Arc<Queues>,
    oldest: ages::OldestMessages,
    heads: details::ColdHeads,
}

impl QueueReports {
    pub(crate) fn new(base: &Arc<Base>, queues: &Arc<Queues>) -> Self {
        QueueReports {
            base: Arc::clone(base),
            queues: Arc::clone(queues),
            oldest: Default::default(),
            heads: Default::default(),
        }
    }

    /// The answers of the peers, of which a standalone node has none. Blocks.
    fn ask_peers(&self, kind: RequestKind, request: &[u8]) -> Vec<(u64, bytes::Bytes)> {
        let cluster = self.queues.cluster();
        cluster.map_or_else(Vec::new, |cluster| cluster.rpc.request_all(kind, request))
    }

    /// Stats snapshots of the queues that this node serves: in a cluster, those that it leads.
    pub fn views(&self) -> Vec<QueueView> {
        self.queues
            .group_handles()
            .flat_map(GroupHandle::views)
            .collect()
    }

    /// Stats snapshots of all queues of the cluster. It waits up to 2 s for groups whose leader
    /// changes. Blocks, so runtime threads must not call it.
    pub fn views_everywhere(&self) -> Vec<QueueView> {
        let start = leveret_host::now();
        let mut views = self.views();
        for (_, bytes) in self.ask_peers(RequestKind::Views, &[]) {
            views.extend(decode_views(&bytes));
        }
        let Some(cluster) = self.queues.cluster() else {
            return views;
        };
        let left = || ELECTION_TIMEOUT.saturating_sub(start.age());
        let mut seen: FxHashSet<QueueId> = views.iter().map(|view| view.id).collect();
        for queue in self.unreported_groups(&seen) {
            if seen.contains(&queue.id.0) || left().is_zero() {
                continue;
            }
            self.queues.ask_leader(&queue, left(), |peer| {
                let more = match peer {
                    Some(peer) => {
                        let rpc = &cluster.rpc;
                        decode_views(&rpc.request_blocking(
                            peer,
                            RequestKind::Views,
                            &[],
                            left(),
                        )?)
                    }
                    None => self.views(),
                };
                views.extend(more.into_iter().filter(|view| seen.insert(view.id)));
                seen.contains(&queue.id.0).then_some(())
            });
        }
        views
    }

    /// One queue of each replicated group that has none of its queues in `seen`.
    fn unreported_groups(&self, seen: &FxHashSet<QueueId>) -> Vec<Arc<QueueInfo>> {
        let topology = self.base.topology();
        let mut groups = BTreeMap::new();
        for queue in topology.queues() {
            let unreported = groups.entry(queue.group).or_insert(Some(queue));
            if seen.contains(&queue.id.0) {
                *unreported = None;
            }
        }
        groups.retain(|group, _| self.queues.replicated_group(*group).is_some());
        groups.into_values().flatten().cloned().collect()
    }

    /// The stats snapshot of one queue, or `None` if its leader does not answer. Blocks, so runtime
    /// threads must not call it.
    pub fn view_everywhere(&self, queue: &QueueInfo) -> Option<QueueView> {
        let id = queue.id.0;
        let group = match self.queues.group_handle(queue.group)? {
            GroupHandle::Local(_, group) => return group.view(id),
            GroupHandle::Replicated(group) => group,
        };
        let mut request = id.to_le_bytes().to_vec();
        request.extend_from_slice(&queue.group.to_le_bytes());
        self.queues.ask_leader(queue, ELECTION_TIMEOUT, |peer| {
            let Some(peer) = peer else {
                return group.replica().view(id);
            };
            let rpc = &group.cluster.rpc;
            decode_views(&rpc.request_blocking(peer, RequestKind::View, &request, VIEW_TIMEOUT)?)
                .pop()
        })
    }

    /// Answers a peer's request (`queue u64, group u32`) for the stats of a queue that this node
    /// leads, in the format of [`Self::encode_views`].
    pub fn encode_view(&self, request: &[u8]) -> Option<Vec<u8>> {
        let (id, group) = request.split_first_chunk::<8>()?;
        if let Some((group, length::REQUEST)) = group.split_first_chunk::<4>() {
            return self.encode_length(u32::from_le_bytes(*group), u64::from_le_bytes(*id));
        }
        let group = self
            .queues
            .replicated_group(u32::from_le_bytes(group.try_into().ok()?))?;
        let view = group.replica().view(u64::from_le_bytes(*id))?;
        Some(encode_views(&[view]))
    }

    /// Encodes [`Self::views`] for a peer: 20 little-endian `u64` words per queue.
    pub fn encode_views(&self) -> Vec<u8> {
        encode_views(&self.views())
    }

    /// Reads ready messages without removing them, skipping the first `skip`. Returns `None` if
    /// this node does not serve the queue.
    pub fn peek(
        &self,
        group: u32,
        queue: u64,
        skip: u64,
        count: usize,
    ) -> Option<Result<Vec<GetResult>, StoreError>> {
        self.queues.group_handle(group)?.peek(queue, skip, count)
    }

    /// The id of the node that leads a replicated group. `None` if there is no leader, or if this
    /// node is in a minority and cannot know.
    pub fn leader_id(&self, group: GroupId) -> Option<u64> {
        self.queues.replicated_group(group)?.leader()
    }

    /// The name of the node that serves a queue. `None` in the same cases as [`Self::leader_id`].
    pub fn leader_of(&self, queue: &QueueInfo) -> Option<String> {
        let Some(group) = self.queues.replicated_group(queue.group) else {
            return Some(self.base.name().to_owned());
        };
        let leader = group.leader()?;
        let topology = self.base.topology();
        topology.node(leader).map(|node| node.name.to_string())
    }

    /// The names of the nodes that hold a replica of a queue, and of those among them that are up.
    pub fn members_of(&self, queue: &QueueInfo) -> (Vec<String>, Vec<String>) {
        let topology = self.base.topology();
        if !self.queues.is_replicated() {
            return (
                vec![self.base.name().to_owned()],
                vec![self.base.name().to_owned()],
            );
        }
        let placed = topology.placed_group(queue.group);
        let votes = |node: &&NodeInfo| placed.is_none_or(|g| g.voters().any(|id| id == node.id));
        let members = || topology.nodes().filter(votes);
        let name = |node: &NodeInfo| node.name.to_string();
        let up = members().filter(|node| node.up).map(name).collect();
        (members().map(name).collect(), up)
    }

    /// Whether the queue is empty and a consumer of priority 0 or higher could take a message.
    /// False if this node does not serve the queue.
    pub fn has_demand(&self, queue: &QueueInfo) -> bool {
        let demand = self.queues.group_handle(queue.group).and_then(|group| {
            group.with_machine(|machine| machine.queue(queue.id.0).is_some_and(|q| q.has_demand()))
        });
        demand == Some(true)
    }

    /// The number of dead letters that this node did not route to a queue because of a cycle.
    pub fn dead_letter_cycles(&self) -> u64 {
        self.queues.dead_letters().cycles.total()
    }

    /// The stuck dead letters and due messages of each queue that this node serves and that has any.
    pub fn stuck_reports(&self) -> BTreeMap<QueueId, StuckReport> {
        self.queues.dead_letters().stuck.reports(&self.queues)
    }

    /// Like [`Self::stuck_reports`], for all queues of the cluster. Blocks, so runtime threads
    /// must not call it.
    pub fn stuck_reports_everywhere(&self) -> BTreeMap<QueueId, StuckReport> {
        let mut reports = self.stuck_reports();
        if ClusterFeature::StuckReports.is_on(&self.base) {
            for (_, bytes) in self.ask_peers(RequestKind::Views, STUCK_REQUEST) {
                reports.append(&mut serde_json::from_slice(&bytes).unwrap_or_default());
            }
        }
        reports
    }

    /// Answers a peer's request of the kind `Views`.
    pub(crate) fn answer_views(&self, request: &[u8]) -> Vec<u8> {
        match request {
            retries::RETRY_REPORTS_REQUEST => self.encode_retry_reports(),
            _ if request.starts_with(ages::AGES_REQUEST) => self.answer_ages(request),
            _ if request.starts_with(message_keys::KEYS_REQUEST) => {
                self.answer_keys(request).unwrap_or_default()
            }
            contents::REQUEST => serde_json::to_vec(&self.replica_lengths()).unwrap_or_default(),
            STUCK_REQUEST => serde_json::to_vec(&self.stuck_reports()).unwrap_or_default(),
            _ => self.encode_views(),
        }
    }
}
