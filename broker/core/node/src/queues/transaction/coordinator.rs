//! Commits a transaction in a cluster, on the node of its client.
//!
//! The commit point is one entry in one group, the *home*. Before it, each other group checks the
//! publishes that it could refuse, and holds its settles. After it, the home's leader finishes the
//! transaction without this node. If the client goes before that, this node keeps no message.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use leveret_bytes::{ClusterFeature, GroupId, QueueId};
use leveret_cluster::{MIRRORED_DURABLE, MIRRORED_TRANSIENT, is_durable, is_placed};
use leveret_host::blocking::run_blocking;
use leveret_queue::transaction::{Failure, OutboxItem, TransactionId};
use leveret_queue::{EntryBuilder, SettleRange};
use leveret_replication::StepAction;
use leveret_topology::QueueType;

use super::Transaction;
use super::steps::{PendingStep, RETRY_MAX, RETRY_MIN, for_client, has_client};
use crate::clients::pending_reply::{Answer, PendingReply};
use crate::queues::dead_letter::attempt::refuses_at_limit;
use crate::{Committed, Queues};

/// The fewest replicas of a home that forwards parts, unless the cluster has fewer nodes.
pub(super) const HOME_REPLICAS_MIN: usize = 3;

/// One group's share of an attempt to commit.
#[derive(Default)]
struct Share {
    /// The queues that get a message, and the size of those messages.
    targets: BTreeSet<QueueId>,
    bytes: usize,
    /// Those of the targets that can refuse a message.
    refusing: BTreeSet<QueueId>,
    /// The settles that no group holds yet.
    settles: Vec<SettleRange>,
}

struct Coordinator {
    queues: Arc<Queues>,
    id: TransactionId,
    reply: Arc<PendingReply>,
    transaction: Transaction,
    /// The finished entry of all publishes. It is empty if there are none.
    entry: Bytes,
    /// The first attempt chooses it, and each hold names it.
    home: Option<GroupId>,
    /// The queues that may hold the transaction's settles, with their groups at that time.
    holds: BTreeMap<QueueId, GroupId>,
    /// The groups other than the home that were unavailable at the latest attempt.
    delaying: Vec<GroupId>,
}

/// Commits a transaction, and answers `reply`. It ends the holds even if the client has gone.
pub(super) async fn commit(
    queues: Arc<Queues>,
    mut transaction: Transaction,
    reply: Arc<PendingReply>,
) {
    let Some(id) = (queues.cluster()).map(|cluster| queues.new_transaction_id(cluster)) else {
        return;
    };
    let entry = transaction.entry.take();
    let mut coordinator = Coordinator {
        queues,
        id,
        reply,
        transaction,
        entry: entry.map_or(Bytes::new(), |entry| entry.finish(None).to_bytes()),
        home: None,
        holds: BTreeMap::new(),
        delaying: Vec::new(),
    };
    let mut pause = RETRY_MIN;
    let outcome = loop {
        let outcome = coordinator.attempt().await;
        if !matches!(outcome, Err(Failure::Busy | Failure::Moved)) {
            break outcome;
        }
        let backoff = coordinator.await_next_attempt(pause);
        if !has_client(&coordinator.reply)
            || for_client(&coordinator.reply, backoff).await.is_none()
        {
            break outcome;
        }
        pause = RETRY_MAX.min(2 * pause);
    };
    coordinator.finish(outcome.is_ok());
    let failure = outcome.err();
    (coordinator.reply).answer(Answer::Committed(Committed { at: None, failure }));
}

impl Coordinator {
    /// The outcome of a step. Once the client has gone, the step is dropped with its messages,
    /// unless a leader has it already, and its outcome is unknown.
    async fn await_step(&self, group: GroupId, step: &Arc<PendingStep>) -> Result<(), Failure> {
        let outcome = for_client(&self.reply, step.outcome()).await;
        outcome.unwrap_or_else(|| {
            if let Some(session) = self.queues.session(group) {
                session.abandon_step(step);
            }
            Err(Failure::Unknown)
        })
    }

    /// Waits for `pause`, and until the groups that have delayed the commit are available.
    async fn await_next_attempt(&self, pause: Duration) {
        tokio::time::sleep(pause).await;
        while self
            .delaying
            .iter()
            .any(|group| self.is_unavailable(*group))
        {
            tokio::time::sleep(RETRY_MAX).await;
        }
    }

    /// Divides the work that is left by the present groups of its queues.
    fn shares(&self) -> BTreeMap<GroupId, Share> {
        let topology = self.queues.base.topology();
        let info_of = |queue| topology.queue_by_id(queue);
        let mut shares = BTreeMap::<GroupId, Share>::new();
        for (&queue, target) in &self.transaction.targets {
            let info = info_of(queue);
            let group = info.map_or(target.group, |info| info.group);
            let share = shares.entry(group).or_default();
            share.targets.insert(queue);
            share.bytes += target.bytes;
            // Only its group knows whether a deleted queue had to be empty.
            let may_refuse = info.is_none_or(|info| info.is_ending() || refuses_at_limit(info));
            if may_refuse || target.may_refuse_duplicates {
                share.refusing.insert(queue);
            }
        }
        let settles = (self.transaction.parts.values()).flat_map(|part| &part.settles);
        for settle in settles.filter(|settle| !self.holds.contains_key(&settle.queue)) {
            // An ack removes nothing from a stream, and a deleted queue delivers nothing again.
            if let Some(info) = info_of(settle.queue).filter(|info| info.kind != QueueType::Stream)
            {
                shares.entry(info.group).or_default().settles.push(*settle);
            }
        }
        shares
    }

    /// Whether a part for this group would have to wait in the outbox.
    fn is_unavailable(&self, group: GroupId) -> bool {
        let session = self.queues.session(group);
        self.queues.lacks_majority(group) || session.is_some_and(|own| own.leader().is_none())
    }

    /// The group of the commit point. All shares depend on it until they are forwarded, so it is as
    /// durable as any of them, and has as many replicas, and at least three. Among such groups it is
    /// that of the acks, which saves their holds, or else that of the largest share.
    fn choose_home(&self, shares: &BTreeMap<GroupId, Share>) -> GroupId {
        if let Some((only, _)) = shares.first_key_value().filter(|_| shares.len() == 1) {
            return *only;
        }
        let needs_disk = shares.keys().any(|group| is_durable(*group));
        let base = if needs_disk {
            MIRRORED_DURABLE
        } else {
            MIRRORED_TRANSIENT
        };
        let mut candidates = Vec::from_iter(shares.keys().copied().chain([base]));
        candidates.retain(|group| {
            is_durable(*group) == needs_disk && !self.queues.lacks_majority(*group)
        });
        let topology = self.queues.base.topology();
        let nodes = topology.nodes().count();
        let replicas = |group: &GroupId| {
            let placed = topology.placed_group(*group);
            placed.map_or(nodes, |placed| placed.voters().count())
        };
        let enough = shares
            .keys()
            .map(replicas)
            .fold(HOME_REPLICAS_MIN, usize::max);
        let best = candidates.into_iter().max_by_key(|group| {
            let share = shares.get(group);
            let size = share.map(|share| (share.settles.len(), !is_placed(*group), share.bytes));
            (replicas(group).min(enough), size)
        });
        best.unwrap_or(base)
    }

    /// The publishes for those targets that `keeps` accepts, of which there are `count`.
    fn entry_for(&self, count: usize, keeps: impl Fn(QueueId) -> bool) -> Bytes {
        if count == 0 {
            return Bytes::new();
        }
        if count == self.transaction.targets.len() {
            return self.entry.clone();
        }
        run_blocking(self.entry.len(), || {
            let part = EntryBuilder::part_of(&self.entry, keeps);
            part.map_or(Bytes::new(), |part| part.finish(None).to_bytes())
        })
    }

    async fn attempt(&mut self) -> Result<(), Failure> {
        // The index is read before the topology, which is therefore at least as recent.
        let cluster = self.queues.cluster();
        let planned_at = cluster
            .filter(|_| ClusterFeature::OrderedCommits.is_on(&self.queues.base))
            .map(|cluster| cluster.groups.applied_cell().load(Ordering::Acquire));
        let mut others = self.shares();
        self.delaying.clear();
        if others.is_empty() && self.holds.is_empty() {
            return Ok(());
        }
        let home = self.home.unwrap_or_else(|| self.choose_home(&others));
        self.home = Some(home);
        let own = others.remove(&home).unwrap_or_default();
        self.prepare(home, &others).await?;
        let foreign = self.transaction.targets.len() - own.targets.len();
        let outgoing = (foreign > 0 || !self.holds.is_empty()).then(|| {
            let groups = BTreeSet::from_iter(others.keys().chain(self.holds.values()).copied());
            OutboxItem {
                entry: self.entry_for(foreign, |queue| !own.targets.contains(&queue)),
                holds: self.holds.keys().copied().collect(),
                groups: groups.into_iter().collect(),
            }
        });
        self.delaying = Vec::from_iter(
            others
                .into_keys()
                .filter(|group| self.is_unavailable(*group)),
        );
        let commit = StepAction::Commit {
            entry: self.entry_for(own.targets.len(), |queue| own.targets.contains(&queue)),
            outgoing,
            is_delayed: !self.delaying.is_empty(),
            planned_at,
        };
        let pending = self.queues.submit_step(home, self.id, commit, &own.settles);
        let outcome = self.await_step(home, &pending).await;
        if outcome == Err(Failure::Unknown) && !self.holds.is_empty() {
            // The holds may end only when the home can no longer commit the transaction, or has
            // applied them.
            self.entry = Bytes::new();
            _ = pending.outcome().await;
        }
        outcome
    }

    /// Has the other groups check their publishes and hold their settles, all at once.
    async fn prepare(
        &mut self,
        home: GroupId,
        others: &BTreeMap<GroupId, Share>,
    ) -> Result<(), Failure> {
        let mut pending = Vec::new();
        for (&group, share) in others {
            let Share {
                refusing, settles, ..
            } = share;
            // A step commits behind the earlier batches of its session.
            let may_overtake = !self.transaction.earlier_batches.is_empty();
            if !refusing.is_empty() || !settles.is_empty() || may_overtake {
                let entry = self.entry_for(refusing.len(), |queue| refusing.contains(&queue));
                let prepare = StepAction::Prepare { home, entry };
                let step = self.queues.submit_step(group, self.id, prepare, settles);
                pending.push((group, settles, step));
            }
        }
        let mut result = Ok(());
        for (group, settles, step) in pending {
            let outcome = self.await_step(group, &step).await;
            if matches!(outcome, Ok(()) | Err(Failure::Unknown)) {
                self.holds
                    .extend(settles.iter().map(|settle| (settle.queue, group)));
            }
            // A failure that a further attempt cannot mend comes first.
            if matches!(result, Ok(()) | Err(Failure::Moved)) && outcome.is_err() {
                result = outcome;
            }
        }
        result
    }

    /// Takes the settled deliveries from their consumers, and ends the holds that are left.
    fn finish(&self, is_committed: bool) {
        for (group, part) in self.transaction.parts.iter().filter(|_| is_committed) {
            if let Some(session) = self.queues.session(*group) {
                let by_consumer = part.settles.chunk_by(|a, b| a.range.slot == b.range.slot);
                by_consumer.for_each(|settles| session.end_deliveries(settles));
            }
        }
        // After a commit, a hold is left only if a home that is not durable has lost its log.
        if !is_committed || self.home.is_some_and(|home| !is_durable(home)) {
            for (queue, group) in &self.holds {
                if let Some(session) = self.queues.session(*group) {
                    session.decide((*queue, self.id), false, None);
                }
            }
        }
    }
}
