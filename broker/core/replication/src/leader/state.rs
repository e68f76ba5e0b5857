//! The state that exists only while this node leads the group. Each era starts with a new one.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;

use bytes::Bytes;
use leveret_body_store::BodyStore;
use leveret_bytes::{NodeId, QueueId};
use leveret_cluster::ids::Boot;
use leveret_queue::entry::REFUSABLE;
use leveret_queue::entry::{BatchBuilder, EntryReader, MemoryGauge, OpRef};
use leveret_queue::{
    ConsumerSlot, ConsumerSpec, Effects, EntryBuf, Link, Machine, Overflow, Replica,
};
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};

use super::actions::{Action, SharedActions};
use super::link::{Attached, ConsumerLink, session_limiter};
use super::pending_delete::PendingDelete;
use super::{ACKS_HELD_MS, BATCH_BYTES_MAX, LeaderEpoch, SETTLES_HELD_BYTES, SETTLES_HELD_MS};
use crate::protocol::{
    Attach, BatchContent, Claim, ConsumerKey, FromLeader, InitialCredit, SessionId, SettleMode,
    Settlement, ToLeader,
};
use crate::session::CONSUMER_CREDIT_BYTES;

/// The leader's state for one session.
#[derive(Default)]
pub(super) struct PeerSession {
    /// Number of the last batch accepted.
    pub(super) received: u64,
    /// The group has lost the session's committed batches up to this number, with their outcomes.
    pub(super) lost_up_to: u64,
    /// Number of the last batch that the session resends as part of its reattach.
    pub(super) last: u64,
    /// The consumers to reattach once batch `last` has arrived. Attached earlier, they could
    /// receive messages that the resent batches settle or requeue.
    pub(super) claims: Option<Vec<Claim>>,
    /// Credit for the consumers in `claims` that has overtaken the resent batches. A consumer gets
    /// no deliveries before it is reattached, so it returns credit at most once.
    pub(super) early_credit: Vec<(ConsumerKey, u32)>,
    /// Some of the consumers are reattached, and the group's timer continues with `claims`.
    pub(super) is_attaching: bool,
    /// Resent requests of the reattach that have not arrived yet.
    pub(super) asked: u32,
    /// The reattach is complete: the leader knows all consumers of the session, including those
    /// still attaching.
    pub(super) is_reattached: bool,
    /// Its node is a [suspect](super::suspects), and its consumers get no deliveries.
    pub(super) is_suspended: bool,
    pub(super) consumers: FxHashMap<ConsumerKey, Attached>,
    /// Messages blocked behind the first one, which names a queue that the local metadata lacks.
    pub(super) held_back: VecDeque<ToLeader>,
    /// Messages that the reattach names and that are not read yet. The session's further messages
    /// are held back meanwhile.
    pub(super) loading: VecDeque<(QueueId, std::ops::Range<leveret_queue::Seq>)>,
    /// Number of the last resent batch whose settles were added to `loading`.
    pub(super) loaded_batch: u64,
    /// Acks that were applied ahead of their batches, oldest first.
    pub(super) early_acks: VecDeque<Vec<Settlement>>,
    /// Number of the last batch that contained publishes.
    pub(super) published: u64,
    /// Requests that must see the session's earlier publishes, each with the number of the batch
    /// that must be applied first.
    pub(super) after_publishes: VecDeque<(u64, ToLeader)>,
}

/// A batch received from a session.
pub(super) struct ReceivedBatch {
    pub(super) number: u64,
    /// The replica has already applied this batch.
    pub(super) is_duplicate: bool,
    pub(super) settles: Vec<Settlement>,
    pub(super) mode: SettleMode,
    pub(super) content: BatchContent,
}

/// An action to take after a commit.
pub(super) enum AfterCommit {
    /// Send this reply.
    Send(FromLeader),
    /// Send this reply once the leadership is confirmed. There may have been nothing to commit.
    Answer(FromLeader),
    /// Run this request.
    Run(ToLeader),
    /// Ask the host to delete this queue.
    Delete(QueueId),
    /// Drop this reference, which another task watches.
    Release(Arc<()>),
}

/// The leader's state for one era.
pub(super) struct LeaderState {
    pub(super) epoch: LeaderEpoch,
    pub(super) machine: Machine,
    pub(super) effects: Effects,
    /// The leader has logged its last notes, and ignores the sessions for the rest of its era.
    pub(super) is_frozen: bool,
    /// The start of the era, by the machine's clock and by the host's.
    pub(super) began: (u64, std::time::Instant),
    pub(super) peers: FxHashMap<SessionId, PeerSession>,
    pub(super) pools: super::pool::Pools,
    /// The move whose fence is this era's last entry.
    pub(super) fence: Option<u64>,
    /// The move and the number of the last step of a copy that this era has proposed.
    pub(super) last_step: (u64, u64),
    /// The Raft entry that is being filled.
    pub(super) batch: BatchBuilder,
    /// When to propose `batch`: 0 (at once) if a client waits for it, `u64::MAX` if it is empty.
    pub(super) due_ms: u64,
    /// The first few flows that have published into `batch`.
    pub(super) flows: Vec<super::Flow>,
    /// `batch` is due, and waits for the node's next round of proposals.
    pub(super) is_held: bool,
    /// Entries of this era that are proposed and not applied yet.
    pub(super) proposals: usize,
    /// Decides when the next entry may be proposed.
    pub(super) window: super::window::Window,
    pub(super) throttle: super::throttle::Throttle,
    /// Actions to take when `batch` is committed.
    pub(super) after_batch: Vec<(SessionId, AfterCommit)>,
    /// Actions that wait for proposed entries, each with the number of entries still to be applied.
    pub(super) after_proposed: Vec<(usize, SessionId, AfterCommit)>,
    /// An entry of this era has been applied, which proves that no other node has led since the era
    /// began.
    pub(super) leadership_proven: bool,
    /// Nodes that must reattach before delivery resumes.
    pub(super) awaited: FxHashSet<NodeId>,
    /// Deadline for the nodes in `awaited` to reattach their consumers. Once delivery has resumed,
    /// the time at which `deferred` requests run again.
    pub(super) until_ms: u64,
    pub(super) suspects: super::suspects::Suspects,
    pub(super) reads: super::reads::Reads,
    pub(super) transactions: super::transactions::LeaderTransactions,
    /// When the sessions' `loading` continues, or `u64::MAX` if none has any.
    pub(super) load_due_ms: u64,
    /// The latest known boot number of each node.
    pub(super) boots: FxHashMap<NodeId, Boot>,
    /// The current sessions of the nodes that are not marked down.
    pub(super) up_sessions: FxHashSet<SessionId>,
    /// For each dropped session, the queues that it consumed from. Kept until it reattaches or its
    /// node is marked down.
    pub(super) dropped_consumers: FxHashMap<SessionId, FxHashSet<QueueId>>,
    /// Requests that arrived before delivery resumed, or that would hold the lock too long in one
    /// run.
    pub(super) deferred: Vec<(SessionId, ToLeader)>,
    /// The publishes that wait until all consumers have reattached, because a
    /// length limit may refuse them. The sessions' limit on bytes in flight bounds them.
    pub(super) unadmitted: Vec<super::publish::Publishes>,
    /// Queues with a pending delete. Requests that use one wait for the outcome, so that a declare
    /// does not succeed for a queue that is about to disappear.
    pub(super) pending_deletes: FxHashMap<QueueId, PendingDelete>,
}

/// The queue whose ready messages a request reads, if any.
pub(super) fn reads_queue(msg: &ToLeader) -> Option<QueueId> {
    match msg {
        ToLeader::Get { queue, .. }
        | ToLeader::Backlog { queue, .. }
        | ToLeader::GetOrBacklog { queue, .. }
        | ToLeader::Purge { queue, .. }
        | ToLeader::Counts { queue, .. }
        | ToLeader::StreamQuery { queue, .. }
        | ToLeader::Delete { queue, .. } => Some(*queue),
        _ => None,
    }
}

/// The queue that a request would keep from counting as unused, if any.
pub(crate) fn uses_queue(msg: &ToLeader) -> Option<QueueId> {
    match msg {
        ToLeader::Attach { attach, .. } => Some(attach.queue),
        msg => reads_queue(msg),
    }
}

impl LeaderState {
    /// Parks a request whose queue has a pending delete. Returns the request if it can run now.
    pub(super) fn park_if_deleting(
        &mut self,
        session: SessionId,
        msg: ToLeader,
    ) -> Option<ToLeader> {
        let queue = uses_queue(&msg).filter(|_| !self.pending_deletes.is_empty());
        match queue.and_then(|queue| self.pending_deletes.get_mut(&queue)) {
            Some(pending) => {
                pending.waiting.push((session, msg));
                None
            }
            None => Some(msg),
        }
    }

    /// Postpones a request by 1 ms, so that other threads get the group lock first.
    pub(super) fn defer(&mut self, session: SessionId, msg: ToLeader, now_ms: u64) {
        self.deferred.push((session, msg));
        self.until_ms = now_ms + 1;
    }

    /// Whether `batch` is non-empty and has reached its size limit or its deadline.
    pub(super) fn is_due(&self, now_ms: u64) -> bool {
        let full = self.batch.len() >= SETTLES_HELD_BYTES;
        !self.batch.is_empty() && (full || self.due_ms <= now_ms)
    }

    /// Whether so many settles wait to be proposed that timers must not add more. This bounds the
    /// size of an entry while a backlog expires or overflows faster than the group commits.
    pub(super) fn is_backlogged(&self) -> bool {
        let has_publishes = self.due_ms == 0;
        self.batch.len()
            >= if has_publishes {
                BATCH_BYTES_MAX
            } else {
                2 * SETTLES_HELD_BYTES
            }
    }

    /// Makes `batch` due at once, because a client waits for it.
    pub(super) fn propose_now(&mut self) {
        self.due_ms = 0;
    }

    /// Makes `batch` due within [`SETTLES_HELD_MS`], for content that no client waits for.
    pub(super) fn propose_soon(&mut self, now_ms: u64) {
        self.due_ms = self.due_ms.min(now_ms + SETTLES_HELD_MS);
    }

    /// Returns when `batch` is due with these unawaited acks, if they may wait for
    /// [`ACKS_HELD_MS`]. Call this before they are applied.
    pub(super) fn hold_acks(&self, acks: &[Settlement], now_ms: u64) -> Option<u64> {
        let is_drained = |ack: &Settlement| {
            let queue = self.machine.queue(ack.queue);
            queue.is_some_and(|queue| queue.depth().ready == 0)
        };
        acks.iter().all(is_drained).then(|| {
            leveret_host::reached("acks wait for the next entry");
            self.due_ms.min(now_ms + ACKS_HELD_MS)
        })
    }

    /// Finishes `batch` and returns the action that proposes it.
    pub(super) fn take_batch(&mut self, gauge: &Arc<MemoryGauge>) -> Action {
        debug_assert!(
            self.fence.is_none(),
            "a batch is proposed behind the fence of move {:?}",
            self.fence
        );
        self.proposals += 1;
        self.window.proposed(self.batch.len());
        self.due_ms = u64::MAX;
        self.flows.clear();
        self.is_held = false;
        self.await_commit();
        let batch = std::mem::take(&mut self.batch);
        Action::Propose(self.epoch.term, batch.finish(Some(Arc::clone(gauge))))
    }

    /// Makes the actions queued for `batch` wait for all entries proposed so far.
    pub(super) fn await_commit(&mut self) {
        let entries = self.proposals;
        let after_batch = self.after_batch.drain(..);
        self.after_proposed
            .extend(after_batch.map(|(session, step)| (entries, session, step)));
    }

    /// Counts one proposed entry as applied, and returns the actions that are now due.
    pub(super) fn committed(&mut self) -> Vec<(SessionId, AfterCommit)> {
        self.proposals = self.proposals.saturating_sub(1);
        for (entries, ..) in &mut self.after_proposed {
            *entries = entries.saturating_sub(1);
        }
        let due = self
            .after_proposed
            .extract_if(.., |(entries, ..)| *entries == 0);
        due.map(|(_, session, step)| (session, step)).collect()
    }

    /// Records a node's boot number, unless a later one is known.
    pub(super) fn note_boot(&mut self, process: SessionId) {
        if !self.is_stale(process) {
            self.boots.insert(process.node, Boot(process.boot));
        }
    }

    /// Whether the session's node has restarted since the session began.
    pub(super) fn is_stale(&self, session: SessionId) -> bool {
        let known = self.boots.get(&session.node);
        known.is_some_and(|known| Boot(session.boot) < *known)
    }

    /// Returns the number of the batch that must be applied before a request runs, if any, so that
    /// a session reads its own publishes.
    pub(super) fn batch_to_await(
        &self,
        replica: &Replica,
        session: SessionId,
        msg: &ToLeader,
    ) -> Option<u64> {
        let queue = reads_queue(msg)?;
        let peer = self.peers.get(&session)?;
        if peer.published <= replica.last_number(session) {
            return None;
        }
        let admitted = self.machine.queue(queue)?.admitted();
        (admitted > 0 || !peer.after_publishes.is_empty()).then_some(peer.published)
    }

    /// Removes and returns the requests whose preceding publishes are now applied.
    pub(super) fn take_unblocked(&mut self, replica: &Replica) -> Vec<(SessionId, ToLeader)> {
        let mut ready = Vec::new();
        for (session, peer) in &mut self.peers {
            let applied = replica.last_number(*session);
            while peer
                .after_publishes
                .front()
                .is_some_and(|(n, _)| *n <= applied)
            {
                ready.extend(
                    peer.after_publishes
                        .pop_front()
                        .map(|(_, msg)| (*session, msg)),
                );
            }
        }
        ready
    }

    /// The queue and the slot of a session's consumer, if it is attached.
    pub(super) fn consumer(
        &self,
        session: SessionId,
        key: ConsumerKey,
    ) -> Option<(QueueId, ConsumerSlot)> {
        let consumer = self.peers.get(&session)?.consumers.get(&key)?;
        Some((consumer.queue, consumer.slot))
    }

    /// The number of messages that a session's consumer could get, unless it is passive or gone.
    pub(super) fn backlog(
        &self,
        session: SessionId,
        queue: QueueId,
        key: ConsumerKey,
    ) -> Option<u64> {
        let (_, slot) = self.consumer(session, key)?;
        self.machine.queue(queue)?.backlog(slot)
    }

    /// Runs a session's acks, rejects or requeues on the queue machine.
    pub(super) fn settle(
        &mut self,
        session: SessionId,
        settle: &Settlement,
        now_ms: u64,
        store: &BodyStore,
    ) {
        let holder = settle.consumer.and_then(|key| self.consumer(session, key));
        self.machine.settle_ranges(
            settle.queue,
            holder.map(|(_, slot)| slot),
            &settle.ranges,
            settle.how,
            now_ms,
            store,
            &mut self.effects,
        );
    }

    /// Records that an auto-delete queue has a consumer. Returns `true` if this is its first one,
    /// which must be committed so that the next leader knows of it.
    pub(super) fn is_first_use(&mut self, attach: &Attach) -> bool {
        let queue = self.machine.queue(attach.queue);
        let is_single = queue.is_some_and(|q| q.settings().single_active_consumer);
        // A queue with a single active consumer refuses exclusive consumers.
        let consumes = !(attach.passive || attach.is_mover || attach.exclusive && is_single);
        consumes && self.machine.note_use(attach.queue, &mut self.effects)
    }

    /// Attaches a consumer. Returns `None` if it conflicts with an exclusive consumer or the queue
    /// is deleted.
    pub(super) fn attach(
        &mut self,
        session: SessionId,
        attach: &Attach,
        actions: &SharedActions,
        now_ms: u64,
    ) -> Option<ConsumerSlot> {
        let (credit, pool) = match attach.credit {
            InitialCredit::Bytes(bytes) => (bytes, None),
            InitialCredit::Pooled { pool, is_stalled } => {
                let credit = if is_stalled { 0 } else { CONSUMER_CREDIT_BYTES };
                let member = self.pools.join(session, pool);
                member.charge((CONSUMER_CREDIT_BYTES - credit) as usize);
                (credit, Some(member))
            }
        };
        let link = Arc::new(ConsumerLink {
            epoch: self.epoch,
            session,
            queue: attach.queue,
            is_stream: attach.start.is_some(),
            is_mover: attach.is_mover,
            key: attach.key,
            credit: AtomicI64::new(i64::from(credit)),
            pool,
            waiter: Mutex::new(None),
            actions: Arc::clone(actions),
        });
        let spec = ConsumerSpec {
            link: Arc::clone(&link) as Arc<dyn Link>,
            handle: attach.key,
            no_ack: attach.no_ack,
            exclusive: attach.exclusive,
            priority: attach.priority,
            prefetch: attach.prefetch,
            limiter: attach.shared.then(|| session_limiter(&link)),
            // A cancelled consumer only holds messages, like the passive one behind `basic.get`.
            passive: attach.passive || attach.cancelled,
            start: attach.start,
        };
        let slot = match attach.before {
            Some(before) => self
                .machine
                .consume_again(attach.queue, spec, before, now_ms)?,
            None => self.machine.consume(attach.queue, spec, now_ms)?,
        };
        if let Some(attached_as) = attach.membership {
            let link = Arc::clone(&link);
            let member = Arc::new(super::link::RemoteMember { link, attached_as });
            self.machine.join_group(attach.queue, slot, member);
        }
        self.peers.entry(session).or_default().consumers.insert(
            attach.key,
            Attached {
                queue: attach.queue,
                slot,
                link,
            },
        );
        Some(slot)
    }

    /// Resumes the consumers whose connections have credit again.
    pub(super) fn resume_pooled(&mut self, store: &BodyStore, now_ms: u64) {
        while let Some(waiter) = self.pools.next_waiter() {
            self.machine
                .resume(waiter, now_ms, store, &mut self.effects);
        }
    }

    /// Whether a queue may have consumers unknown to this leader, on a node that has neither
    /// reattached nor been marked down.
    pub(super) fn may_be_consumed(&self, queue: QueueId) -> bool {
        let is_unknown = |boot: &SessionId| {
            let is_reattached = self.peers.get(boot).is_some_and(|peer| peer.is_reattached);
            let consumed = self.dropped_consumers.get(boot);
            !is_reattached && consumed.is_none_or(|queues| queues.contains(&queue))
        };
        !self.awaited.is_empty()
            || self.suspects.is_contested(queue)
            || self.up_sessions.iter().any(is_unknown)
    }

    /// Looks again for auto-delete queues that have lost their last consumer. Called when the
    /// leader learns more about which consumers exist.
    pub(super) fn find_unused_queues(&mut self) {
        if !self.machine.is_armed() {
            self.machine.left(&mut self.effects);
        }
    }

    /// Returns the indexes of the ops in an entry that a queue may have refused.
    pub(super) fn may_refuse(&self, entry: &Bytes) -> Vec<u32> {
        let refuses = |queue| {
            if self.machine.is_refused_as_deleted(queue) {
                return true;
            }
            let queue = self.machine.queue(queue);
            // A queue that the group lacks may have moved away.
            let has_switched = super::moves::switches_of(self.epoch.era) > 0;
            queue.map_or(has_switched, |q| {
                q.settings().overflow != Overflow::DropHead
            })
        };
        let entry = EntryBuf::shared(entry.clone());
        let Ok(reader) = EntryReader::new(&entry) else {
            return Vec::new();
        };
        let is_refusable = reader.queues().any(|(_, first)| first == REFUSABLE);
        if is_refusable || reader.may_refuse_duplicates() || reader.has_named_publishes() {
            return (0..reader.ops_len()).collect();
        }
        // The other ops may be those of other connections.
        let is_in_doubt = |op: &OpRef<'_>| {
            let mut queues = op.slots().filter_map(|slot| reader.queue(slot));
            queues.any(refuses)
        };
        let ops = (0..).zip(reader.stored_ops().map_while(Result::ok));
        ops.filter_map(|(index, op)| is_in_doubt(&op).then_some(index))
            .collect()
    }
}

/// Adds ops to `batch` that forget the sessions of a node's earlier boots.
pub(super) fn forget_before(replica: &Replica, batch: &mut BatchBuilder, process: SessionId) {
    for (session, _) in replica.sessions() {
        if session.node == process.node && session.boot < process.boot {
            batch.forget(session);
        }
    }
}
