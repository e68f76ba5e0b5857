//! The settles that a leader holds for transactions, from their check until their commit.
//!
//! A held message stays unacked with its consumer. If that consumer ends, or the machine is new, a
//! passive consumer of the machine's own, the *keeper*, takes the message over. So no held message
//! becomes ready, and a failed transaction leaves a live consumer as it was.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_bytes::{GroupId, QueueId};

use super::{Effects, Lead, Machine};
use crate::handover::records;
use crate::queue::{Ctx, Queue};
use crate::transaction::{HeldSettles, TransactionId};
use crate::{ConsumerSlot, ConsumerSpec, Replica, Seq, Settle, SettledRange, Store};

/// Messages that one consumer has, and that are settled in one way.
#[derive(Debug)]
struct Share {
    slot: ConsumerSlot,
    is_keeper: bool,
    how: Settle,
    ranges: Vec<SettledRange>,
}

#[derive(Debug)]
struct Hold {
    home: GroupId,
    state: State,
    shares: Vec<Share>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The leader does not know the transaction's outcome.
    Open,
    /// The transaction commits, and the entry that says so is not applied yet.
    Committing,
    /// That entry is applied. The settles wait only for [`Machine::go`].
    Committed,
}

/// The holds of a group's queues.
#[derive(Debug, Default)]
pub(super) struct Holds(BTreeMap<(QueueId, TransactionId), Hold>);

impl Holds {
    /// Drops the holds of a deleted queue.
    pub fn remove_queue(&mut self, id: QueueId) {
        self.0.retain(|(queue, _), _| *queue != id);
    }
}

impl Queue {
    fn add_keeper(&mut self) -> ConsumerSlot {
        let spec = ConsumerSpec {
            passive: true,
            ..ConsumerSpec::new(Arc::new(()), u64::MAX)
        };
        self.consumers.add(spec).1
    }

    /// Gives a new keeper those of the messages that are ready and that their last consumer may
    /// reclaim. Returns whether that is all of them.
    fn keep_ready(
        &mut self,
        how: Settle,
        ranges: &[SettledRange],
        ctx: &mut Ctx<'_>,
    ) -> (Share, bool) {
        let slot = self.add_keeper();
        let mut ranges = ranges.to_vec();
        let mut is_complete = true;
        for range in &mut ranges {
            let seqs = Vec::from_iter((range.first..Seq::MAX).take(range.count as usize));
            let numbers = self.claim(slot, &seqs, ctx);
            range.number = numbers.iter().find_map(|number| *number).unwrap_or(0);
            is_complete &= numbers.iter().all(Option::is_some);
        }
        let share = Share {
            slot,
            is_keeper: true,
            how,
            ranges,
        };
        (share, is_complete)
    }

    /// Moves a share from its consumer to a new keeper.
    fn keep_unacked(&mut self, share: &mut Share, ctx: &mut Ctx<'_>) {
        let slot = self.add_keeper();
        for range in &mut share.ranges {
            let mut taken = Vec::new();
            self.take_held_seqs(share.slot, range, ctx, &mut taken);
            if let Some(keeper) = self.consumers.find(slot) {
                let numbers = taken.into_iter().map(|hot| keeper.hold(hot));
                range.number = numbers.min().unwrap_or(0);
            }
        }
        share.slot = slot;
        share.is_keeper = true;
    }

    fn has_unacked(&self, slot: ConsumerSlot, ranges: &[SettledRange]) -> bool {
        let consumer = self.consumers.peek(slot);
        consumer.is_some_and(|consumer| ranges.iter().all(|range| consumer.has_all(range)))
    }
}

impl Machine {
    /// Whether a consumer has all these deliveries.
    pub fn has_unacked(&self, queue: QueueId, slot: ConsumerSlot, ranges: &[SettledRange]) -> bool {
        (self.queues.get(&queue)).is_some_and(|queue| queue.has_unacked(slot, ranges))
    }

    /// Adds messages to a transaction's hold in a queue. `slot` is their consumer, or `None` if that
    /// has not reattached. Returns `false` if the consumer has lost any of them; the caller must
    /// then call [`Machine::abort_hold`].
    pub fn hold(
        &mut self,
        (queue, id, home): (QueueId, TransactionId, GroupId),
        slot: Option<ConsumerSlot>,
        (how, ranges): (Settle, &[SettledRange]),
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) -> bool {
        let found = self.with(queue, now_ms, store, effects, |queue, ctx| {
            let Some(slot) = slot else {
                return queue.keep_ready(how, ranges, ctx);
            };
            let is_complete = queue.has_unacked(slot, ranges);
            let share = Share {
                slot,
                is_keeper: false,
                how,
                ranges: ranges.to_vec(),
            };
            (share, is_complete)
        });
        // The messages of a deleted queue can reach no other consumer.
        let Some((share, is_complete)) = found else {
            return true;
        };
        let hold = self.holds.0.entry((queue, id)).or_insert_with(|| Hold {
            home,
            state: State::Open,
            shares: Vec::with_capacity(1),
        });
        hold.shares.push(share);
        is_complete
    }

    /// A hold as the log has it.
    pub fn held_settles(&self, queue: QueueId, id: TransactionId) -> Option<HeldSettles> {
        let hold = self.holds.0.get(&(queue, id))?;
        let ranges = (hold.shares.iter())
            .flat_map(|share| share.ranges.iter().map(|range| (share.how, *range)));
        Some(HeldSettles {
            home: hold.home,
            is_committed: hold.state != State::Open,
            ranges: ranges.collect(),
        })
    }

    /// Records that a hold's transaction commits, so that nothing aborts the hold any more. Its
    /// settles apply once the log says the same. Returns whether the hold exists.
    pub fn commit_hold(&mut self, queue: QueueId, id: TransactionId) -> bool {
        let Some(hold) = self.holds.0.get_mut(&(queue, id)) else {
            return false;
        };
        if hold.state == State::Open {
            hold.state = State::Committing;
        }
        true
    }

    /// Ends a hold without its settles, unless its transaction commits. A keeper's messages are
    /// requeued.
    pub fn abort_hold(
        &mut self,
        queue: QueueId,
        id: TransactionId,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        let hold = self.holds.0.get(&(queue, id));
        if hold.is_some_and(|hold| hold.state == State::Open) {
            self.end_hold((queue, id), now_ms, store, effects);
        }
    }

    /// The holds whose outcome this leader does not know, each with its home.
    pub fn open_holds(&self) -> impl Iterator<Item = (QueueId, TransactionId, GroupId)> {
        let open = (self.holds.0.iter()).filter(|(_, hold)| hold.state == State::Open);
        open.map(|((queue, id), hold)| (*queue, *id, hold.home))
    }

    /// Takes over the holds of the replica. Call it before any consumer reattaches. It reads the
    /// held messages from the disk.
    pub fn restore_holds(
        &mut self,
        replica: &Replica,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        for (queue, id, held) in replica.holds() {
            for alike in held.ranges.chunk_by(|a, b| a.0 == b.0) {
                let ranges = Vec::from_iter(alike.iter().map(|(_, range)| *range));
                let settles = (alike[0].0, &ranges[..]);
                self.hold(
                    (queue, id, held.home),
                    None,
                    settles,
                    now_ms,
                    store,
                    effects,
                );
            }
            if held.is_committed {
                self.apply_commit((queue, id), now_ms, store, effects);
            }
        }
    }

    /// Applies the settles of a hold whose commit is in the log.
    pub(super) fn apply_commit(
        &mut self,
        key: (QueueId, TransactionId),
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        if let Some(hold) = self.holds.0.get_mut(&key) {
            hold.state = State::Committed;
            if self.lead != Lead::Armed {
                self.end_hold(key, now_ms, store, effects);
            }
        }
    }

    /// Applies the settles that have waited for [`Machine::go`].
    pub(super) fn end_committed_holds(
        &mut self,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        let committed = (self.holds.0.iter()).filter(|(_, hold)| hold.state == State::Committed);
        for key in Vec::from_iter(committed.map(|(key, _)| *key)) {
            self.end_hold(key, now_ms, store, effects);
        }
    }

    fn end_hold(
        &mut self,
        (queue, id): (QueueId, TransactionId),
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        let Some(hold) = self.holds.0.remove(&(queue, id)) else {
            return;
        };
        effects.marks_letters = true;
        for share in &hold.shares {
            if hold.state == State::Committed {
                let slot = Some(share.slot);
                self.settle_ranges(
                    queue,
                    slot,
                    &share.ranges,
                    share.how,
                    now_ms,
                    store,
                    effects,
                );
            }
            if share.is_keeper {
                self.release(queue, share.slot, now_ms, store, effects);
            }
        }
        effects.marks_letters = false;
        effects.log_notes(queue, &records::hold_ended(id));
    }

    /// Moves the held messages of a consumer that ends to keepers.
    #[inline]
    pub(super) fn keep_held(
        &mut self,
        id: QueueId,
        slot: ConsumerSlot,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        if self.holds.0.is_empty() {
            return;
        }
        let mut holds = std::mem::take(&mut self.holds);
        self.with(id, now_ms, store, effects, |queue, ctx| {
            let of_queue = (holds.0.range_mut((id, TransactionId::MIN)..))
                .take_while(|((queue, _), _)| *queue == id);
            let shares = of_queue.flat_map(|(_, hold)| &mut hold.shares);
            for share in shares.filter(|share| share.slot == slot) {
                queue.keep_unacked(share, ctx);
            }
        });
        self.holds = holds;
    }
}
