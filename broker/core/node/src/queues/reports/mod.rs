//! Read-only queries on queues for operators: statistics, leaders, replicas and peeks.

pub(crate) mod activity;
mod ages;
mod codec;
pub(crate) mod contents;
mod dedup;
mod measurements;
pub(crate) mod message_keys;
pub(crate) mod peers;
mod retries;
pub(crate) mod selected;

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_bytes::{GroupId, QueueId};
use leveret_host::Age;
use leveret_queue::{GetResult, QueueView, StoreError};
use leveret_stats::StuckReport;
use leveret_topology::{NodeInfo, QueueInfo};
use rustc_hash::FxHashSet;

use self::peers::{ELECTION_TIMEOUT, Stuck, View, Views};
use crate::queues::GroupHandle;
use crate::{Base, Queues};

/// Answers questions about queues, from this node and from its peers.
pub struct QueueReports {
    base: Arc<Base>,
    queues: Arc<Queues>,
    oldest: ages::OldestMessages,
    heads: measurements::ColdHeads,
    retrying: retries::RetryingQueues,
}

impl QueueReports {
    pub(crate) fn new(base: &Arc<Base>, queues: &Arc<Queues>) -> Self {
        QueueReports {
            base: Arc::clone(base),
            queues: Arc::clone(queues),
            oldest: Default::default(),
            heads: Default::default(),
            retrying: Default::default(),
        }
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
        let mut views = self.ask_all(&Views).concat();
        if self.queues.cluster().is_none() {
            return views;
        }
        let left = || ELECTION_TIMEOUT.saturating_sub(start.age());
        let mut seen: FxHashSet<QueueId> = views.iter().map(|view| view.id).collect();
        for queue in self.unreported_groups(&seen) {
            if seen.contains(&queue.id) || left().is_zero() {
                continue;
            }
            self.queues.retry_on_leader(&queue, left(), &mut |leader| {
                let more = self.queues.nodes().ask(self, leader, &Views, left());
                views.extend(
                    more.into_iter()
                        .flatten()
                        .filter(|view| seen.insert(view.id)),
                );
                seen.contains(&queue.id)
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
            if seen.contains(&queue.id) {
                *unreported = None;
            }
        }
        groups.retain(|group, _| self.queues.replicated_group(*group).is_some());
        groups.into_values().flatten().cloned().collect()
    }

    /// The stats snapshot of one queue, or `None` if its leader does not answer. Blocks, so runtime
    /// threads must not call it.
    pub fn view_everywhere(&self, queue: &QueueInfo) -> Option<QueueView> {
        let id = queue.id;
        match self.queues.group_handle(queue.group)? {
            GroupHandle::Local(_, group) => group.view(id),
            GroupHandle::Replicated(_) => self.ask_leader(queue, &View(id, queue.group))?.pop(),
        }
    }

    /// Reads ready messages without removing them, skipping the first `skip`. Returns `None` if
    /// this node does not serve the queue.
    pub fn peek(
        &self,
        group: GroupId,
        queue: QueueId,
        skip: u64,
        count: usize,
    ) -> Option<Result<Vec<GetResult>, StoreError>> {
        self.queues.group_handle(group)?.peek(queue, skip, count)
    }

    /// The name of the node that serves a queue. `None` if its group has no leader, or if this node
    /// is in a minority and cannot know.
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
            group.with_machine(|machine| machine.queue(queue.id).is_some_and(|q| q.has_demand()))
        });
        demand == Some(true)
    }

    /// The number of dead letters that this node did not route to a queue because of a cycle.
    pub fn dead_letter_cycles(&self) -> u64 {
        self.queues.dead_letters().cycles.total()
    }

    /// The stuck dead letters and due messages of each queue that this node serves and that has any.
    pub fn stuck_reports(&self) -> BTreeMap<QueueId, StuckReport> {
        self.queues.dead_letters().stuck.reports(&self.queues, None)
    }

    /// Like [`Self::stuck_reports_everywhere`], but the cost of one queue's report does not depend
    /// on the others. A node of release 0.7.0 can only list them all.
    pub fn stuck_report_of(&self, queue: QueueId) -> BTreeMap<QueueId, StuckReport> {
        if self.queues.nodes().form() == crate::query::Form::Version10 {
            return self.stuck_reports_everywhere();
        }
        self.ask_all(&peers::StuckIn(queue)).concat()
    }

    /// The queues of this node that have dropped a dead letter or a due message within `window`,
    /// because it had no route. Each has the number of such messages and the cause.
    pub fn dropped_letters(&self, window: std::time::Duration) -> Vec<(QueueId, (u64, String))> {
        let dropped = &self.queues.dead_letters().dropped;
        dropped.within(window, &self.base.topology())
    }

    /// Like [`Self::stuck_reports`], for all queues of the cluster. Blocks, so runtime threads
    /// must not call it.
    pub fn stuck_reports_everywhere(&self) -> BTreeMap<QueueId, StuckReport> {
        self.ask_all(&Stuck).concat()
    }
}
