//! Commits a transaction in a cluster, on the node of its client.
//!
//! The commit point is one entry in one group, the *home*. Before it, each other group checks the
//! publishes that it could refuse, and holds its settles. After it, the home's leader finishes the
//! transaction without this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use leveret_cluster::{GroupId, MIRRORED_DURABLE, MIRRORED_TRANSIENT, is_durable, is_placed};
use leveret_host::blocking::run_blocking;
use leveret_queue::transaction::{Failure, OutboxItem, TransactionId};
use leveret_queue::{EntryBuilder, QueueId, SettleRange};
use leveret_replication::StepAction;
use leveret_topology::QueueType;

use super::Transaction;
use super::steps::PendingStep;
use crate::clients::pending_reply::{Answer, PendingReply};
use crate::queues::dead_letter::attempt::refuses_at_limit;
use crate::{Committed, Queues};

/// The first and the longest pause before a step is repeated.
const RETRY_MIN: Duration = Duration::from_millis(1);
const RETRY_MAX: Duration = Duration::from_millis(250);

/// How often a step that waits for its group checks that the client is still there.
const CLIENT_POLL: Duration = Duration::from_secs(1);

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
    };
    let mut pause = RETRY_MIN;
    let outcome = loop {
        let outcome = coordinator.attempt().await;
        if !coordinator.has_client() || !matches!(outcome, Err(Failure::Busy | Failure::Moved)) {
            break outcome;
        }
        tokio::time::sleep(pause).await;
        pause = RETRY_MAX.min(2 * pause);
    };
    coordinator.finish(outcome.is_ok());
    let failure = outcome.err();
    (coordinator.reply).answer(Answer::Committed(Committed { at: None, failure }));
}

impl Coordinator {
    fn has_client(&self) -> bool {
        Arc::strong_count(&self.reply) > 1
    }

    /// The outcome of a step before the commit point. It is unknown once the client has given up.
    async fn await_prepared(&self, step: &PendingStep) -> Result<(), Failure> {
        loop {
            match tokio::time::timeout(CLIENT_POLL, step.outcome()).await {
                Ok(outcome) => return outcome,
                Err(_) if !self.has_client() => return Err(Failure::Unknown),
                Err(_) => {}
            }
        }
    }

    /// Divides the work that is left by the present groups of its queues.
    fn shares(&self) -> BTreeMap<GroupId, Share> {
        let topology = self.queues.base.topology();
        let info_of = |queue| topology.queue_by_id(leveret_topology::QueueId(queue));
        let mut shares = BTreeMap::<GroupId, Share>::new();
        for (&queue, target) in &self.transaction.targets {
            let info = info_of(queue);
            let group = info.map_or(target.group, |info| info.group);
            let share = shares.entry(group).or_default();
            share.targets.insert(queue);
            share.bytes += target.bytes;
            // Only its group knows whether a deleted queue had to be empty.
            if target.may_refuse_duplicates || info.is_none_or(|info| refuses_at_limit(info)) {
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

    fn lacks_majority(&self, group: GroupId) -> bool {
        let cluster = self.queues.cluster();
        cluster.is_some_and(|cluster| cluster.majorities.is_waiting(group))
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
        candidates.retain(|group| is_durable(*group) == needs_disk && !self.lacks_majority(*group));
        let topology = self.queues.base.topology();
        let nodes = topology.nodes().count();
        let replicas = |group: &GroupId| {
            let placed = topology.placed_group(*group);
            placed.map_or(nodes, |placed| placed.voters().count())
        };
        let enough = shares.keys().map(replicas).fold(3, usize::max);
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
        let mut others = self.shares();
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
        let commit = StepAction::Commit {
            entry: self.entry_for(own.targets.len(), |queue| own.targets.contains(&queue)),
            outgoing,
            is_delayed: others.keys().any(|group| self.lacks_majority(*group)),
        };
        let pending = self.queues.submit_step(home, self.id, commit, &own.settles);
        pending.outcome().await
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
            let outcome = self.await_prepared(&step).await;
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
