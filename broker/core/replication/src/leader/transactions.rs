//! A leader's part in transactions: it runs their steps, and reports their outcomes.
//!
//! A step's records follow its entry in the log, so both apply or neither does. `outbox` has the
//! work that a commit leaves for other groups. `docs/internals/transactions.md` has the design.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_bytes::{GroupId, QueueId};
use leveret_queue::transaction::{
    Failure, Fences, OutboxItem, OutboxPosition, Record, TransactionId,
};
use leveret_queue::{EntryBuilder, Replica, Settle};

use super::ReplicatedGroup;
use super::outbox::TransactionOutbox;
use super::state::LeaderState;
use crate::protocol::{FromLeader, SessionId, Settlement, StepAction, TransactionStep};

/// How long a pause lasts unless it is renewed or ended, in milliseconds.
pub const PAUSE_MS: u64 = 10_000;
/// The size up to which an outbox takes items for a group without a majority. Every replica keeps
/// them in memory, even after their clients have gone.
const DELAYED_BYTES_MAX: usize = 1 << 20;
/// The size up to which it takes any other item. A snapshot has the whole outbox.
const OUTBOX_BYTES_MAX: usize = 512 << 20;

/// A session's request for the outcome of a step.
#[derive(Clone, Copy)]
pub(super) struct Inquiry {
    pub session: SessionId,
    pub request: u64,
    pub batch: u64,
    pub id: TransactionId,
}

/// A pause of commits.
struct Pause {
    end_ms: u64,
    /// The queue of a conditional delete. A backup has none, and pauses all commits.
    queue: Option<QueueId>,
    /// The number of the latest item that was admitted before the pause.
    latest: u64,
}

/// One era's state. It includes the steps that are admitted and not applied yet.
pub(super) struct LeaderTransactions {
    latest: OutboxPosition,
    fences: Fences,
    pauses: BTreeMap<TransactionId, Pause>,
    /// The metadata's index when the era began, or when the latest pause ended. A commit that was
    /// planned by older metadata may publish to a queue that has been deleted as empty since.
    planned_min: u64,
    /// The number of each session's latest step, until it is applied.
    unapplied: BTreeMap<SessionId, u64>,
    /// The requests whose batches are not applied yet.
    inquiries: Vec<Inquiry>,
    pub outbox: TransactionOutbox,
}

impl LeaderTransactions {
    pub fn new(replica: &Replica, metadata: u64, now_ms: u64) -> LeaderTransactions {
        let stored = replica.transactions();
        let pauses = stored.pauses().map(|(id, queue)| {
            let pause = Pause {
                end_ms: now_ms + PAUSE_MS,
                queue,
                latest: stored.latest().number,
            };
            (id, pause)
        });
        LeaderTransactions {
            latest: stored.latest(),
            fences: stored.fences().clone(),
            pauses: pauses.collect(),
            planned_min: metadata,
            unapplied: BTreeMap::new(),
            inquiries: Vec::new(),
            outbox: TransactionOutbox::default(),
        }
    }

    /// Drops the requests of a session.
    pub fn forget(&mut self, session: SessionId) {
        self.inquiries.retain(|inquiry| inquiry.session != session);
    }

    /// The position of the next item. It follows the clock, so that it still rises if the group's
    /// replicas are older copies.
    fn next_position(&mut self, now_ms: u64) -> OutboxPosition {
        if self.latest.outbox == 0 {
            self.latest.outbox = leveret_host::random::fast() | 1;
        }
        self.latest.number = (self.latest.number + 1).max(now_ms << 16);
        self.latest
    }

    /// Begins or renews a pause. Returns the number of the latest item from before its beginning.
    fn pause(
        &mut self,
        id: TransactionId,
        queue: Option<QueueId>,
        now_ms: u64,
        records: &mut Vec<u8>,
    ) -> u64 {
        Record::Paused(id, queue).encode(records);
        let pause = self.pauses.entry(id).or_insert(Pause {
            end_ms: 0,
            queue,
            latest: self.latest.number,
        });
        pause.end_ms = now_ms + PAUSE_MS;
        pause.latest
    }

    /// Ends the pauses that `ends` accepts. `metadata` is the index of this node's metadata.
    fn resume(
        &mut self,
        ends: impl Fn(TransactionId, &Pause) -> bool,
        metadata: u64,
        records: &mut Vec<u8>,
    ) {
        for (id, _) in self.pauses.extract_if(.., |id, pause| ends(*id, pause)) {
            Record::Resumed(id).encode(records);
            self.planned_min = metadata;
        }
    }

    /// Whether a commit must be planned again later.
    fn is_busy(
        &self,
        outgoing: Option<&OutboxItem>,
        is_delayed: bool,
        planned_at: Option<u64>,
    ) -> bool {
        if !self.pauses.is_empty() {
            let targets = outgoing.map_or(Vec::new(), OutboxItem::targets);
            let applies = |pause: &Pause| pause.queue.is_none_or(|queue| targets.contains(&queue));
            if self.pauses.values().any(applies) {
                return true;
            }
        }
        let Some(item) = outgoing else {
            return false;
        };
        let bytes_max = if is_delayed {
            DELAYED_BYTES_MAX
        } else {
            OUTBOX_BYTES_MAX
        };
        let is_outdated = planned_at.is_some_and(|index| index < self.planned_min);
        is_outdated || self.outbox.bytes_with(item) > bytes_max
    }
}

impl ReplicatedGroup {
    /// Runs a step, and returns its encoded records. `entry` has the step's publishes, and is left
    /// with those that the group must store.
    pub(super) fn run_step(
        &self,
        leading: &mut LeaderState,
        (session, batch): (SessionId, u64),
        (step, settles): (TransactionStep, &[Settlement]),
        entry: &mut EntryBuilder,
        now_ms: u64,
    ) -> Vec<u8> {
        let oldest_open = step.oldest_open;
        let mut records = Vec::new();
        let step = (step, settles);
        let latest = leading.transactions.unapplied.entry(session).or_default();
        // A session that reattaches resends its steps. The log has the first run ahead of this one.
        let is_repeat = batch <= *latest;
        *latest = batch.max(*latest);
        if is_repeat {
            leveret_host::reached("a step of a transaction is resent before it is applied");
        } else if let Err(failure) =
            self.try_step(leading, session, step, entry, &mut records, now_ms)
        {
            let failed = Record::Failed {
                session,
                batch,
                oldest_open,
                failure,
            };
            failed.encode(&mut records);
        }
        if !entry.is_committed {
            *entry = EntryBuilder::with_capacity(0);
        }
        records
    }

    fn try_step(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        (step, settles): (TransactionStep, &[Settlement]),
        entry: &mut EntryBuilder,
        records: &mut Vec<u8>,
        now_ms: u64,
    ) -> Result<(), Failure> {
        let id = step.id;
        let transactions = &mut leading.transactions;
        let metadata = self.metadata.load(Ordering::SeqCst);
        transactions.resume(|_, pause| pause.end_ms <= now_ms, metadata, records);
        match step.action {
            StepAction::Prepare { home, .. } => {
                let held = self.prepare(leading, session, (id, home), entry, settles, now_ms)?;
                leading.log_holds(id, &held, records);
            }
            StepAction::Commit {
                outgoing,
                is_delayed,
                planned_at,
                ..
            } => {
                let has_holds = outgoing.as_ref().is_some_and(|item| !item.holds.is_empty());
                if has_holds && transactions.fences.contains(id) {
                    leveret_host::reached("a fenced transaction fails");
                    return Err(Failure::Fenced);
                }
                if transactions.is_busy(outgoing.as_ref(), is_delayed, planned_at) {
                    return Err(Failure::Busy);
                }
                // Acks show nothing before their entry commits, so they need no hold. A reject
                // would send a dead letter or a delivery at once.
                let is_plain = (settles.iter()).all(|settle| leading.is_valid_ack(session, settle));
                let (acks, others) = settles.split_at(if is_plain { settles.len() } else { 0 });
                let held = self.prepare(leading, session, (id, self.id), entry, others, now_ms)?;
                for ack in acks {
                    leading.settle(session, ack, now_ms, &self.store);
                }
                for queue in &held {
                    leading.machine.commit_hold(*queue, id);
                }
                leading.log_holds(id, &held, records);
                entry.is_committed = true;
                if let Some(item) = outgoing.map(Arc::new) {
                    let position = leading.transactions.next_position(now_ms);
                    Record::Outgoing { position, id, item }.encode(records);
                }
            }
            StepAction::Decide {
                queue,
                is_committed,
            } => {
                let machine = &mut leading.machine;
                if !is_committed {
                    machine.abort_hold(queue, id, now_ms, &*self.store, &mut leading.effects);
                } else if machine.commit_hold(queue, id) {
                    Record::Decided { id, queue }.encode(records);
                }
            }
            StepAction::Fence => {
                transactions.fences.add(id);
                Record::Fenced(id).encode(records);
            }
            StepAction::Pause { unavailable } => {
                transactions.pause(id, None, now_ms, records);
                let latest = transactions.latest.number;
                if !transactions.outbox.is_drained(latest, &unavailable) {
                    return Err(Failure::Busy);
                }
            }
            StepAction::PauseQueue { queue } => {
                let latest = transactions.pause(id, Some(queue), now_ms, records);
                if transactions.outbox.may_publish_to(queue, latest) {
                    return Err(Failure::Busy);
                }
            }
            StepAction::Resume => transactions.resume(|other, _| other == id, metadata, records),
        }
        Ok(())
    }

    /// Checks that no queue refuses `entry`, and holds the settles. Returns the queues with a hold.
    fn prepare(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        (id, home): (TransactionId, GroupId),
        entry: &mut EntryBuilder,
        settles: &[Settlement],
        now_ms: u64,
    ) -> Result<Vec<QueueId>, Failure> {
        let store = &*self.store;
        if (leading.machine).refuses(entry, now_ms, store, &mut leading.effects) {
            leveret_host::reached("a queue refuses a transaction");
            return Err(Failure::Refused);
        }
        let is_complete = settles.iter().all(|settle| {
            let holder = settle
                .consumer
                .and_then(|key| leading.consumer(session, key));
            leading.machine.hold(
                (settle.queue, id, home),
                holder.map(|(_, slot)| slot),
                (settle.how, &settle.ranges),
                now_ms,
                store,
                &mut leading.effects,
            )
        });
        let mut queues = Vec::from_iter(settles.iter().map(|settle| settle.queue));
        queues.sort_unstable();
        queues.dedup();
        if is_complete {
            return Ok(queues);
        }
        leveret_host::reached("a transaction has lost a delivery");
        for queue in queues {
            (leading.machine).abort_hold(queue, id, now_ms, store, &mut leading.effects);
        }
        Err(Failure::LostDelivery)
    }

    /// Answers a request for an outcome, now or once its batch is applied.
    pub(super) fn inquire(&self, leading: &mut LeaderState, replica: &Replica, inquiry: Inquiry) {
        let Inquiry { session, batch, .. } = inquiry;
        if batch > replica.last_number(session) {
            return leading.transactions.inquiries.push(inquiry);
        }
        let peer = leading.peers.get(&session);
        let outcome = if peer.is_some_and(|peer| batch <= peer.lost_up_to) {
            Err(Failure::Unknown)
        } else {
            replica.transactions().outcome(session, batch)
        };
        if outcome.is_err() || !leading.transactions.outbox.add_waiter(inquiry) {
            let request = inquiry.request;
            self.send(leading, session, FromLeader::Outcome { request, outcome });
        }
    }

    /// Continues the transactions after an entry is applied.
    #[inline]
    pub(super) fn follow_transactions(&self, leading: &mut LeaderState, replica: &Replica) {
        let unapplied = &mut leading.transactions.unapplied;
        if !unapplied.is_empty() {
            unapplied.retain(|session, batch| *batch > replica.last_number(*session));
        }
        if leading.transactions.outbox.follow(replica) {
            self.host.transactions_changed(self.id);
        }
        if !leading.transactions.inquiries.is_empty() {
            for inquiry in std::mem::take(&mut leading.transactions.inquiries) {
                self.inquire(leading, replica, inquiry);
            }
        }
    }
}

impl LeaderState {
    /// Whether these are acks of deliveries that their consumer still has.
    fn is_valid_ack(&self, session: SessionId, settle: &Settlement) -> bool {
        let holder = (settle.consumer).and_then(|key| self.consumer(session, key));
        settle.how == Settle::Ack
            && holder.is_some_and(|(_, slot)| {
                self.machine.has_unacked(settle.queue, slot, &settle.ranges)
            })
    }

    fn log_holds(&self, id: TransactionId, queues: &[QueueId], records: &mut Vec<u8>) {
        for &queue in queues {
            if let Some(settles) = self.machine.held_settles(queue, id) {
                Record::Held { id, queue, settles }.encode(records);
            }
        }
    }
}
