//! Each leader keeps the order and the concurrency limit of each message key.
//!
//! The model replays the ledger's transitions. It takes keys and priorities from what the clients
//! published, and accepts a delivery if one of the rules that the queue may have had allows it.

use std::collections::{BTreeMap, BTreeSet};

use leveret_queue::Seq;

use super::faults::TRANSIT_MS;
use super::ledger::{Action, CopyId, MessageCopy, Transition};
use super::{Check, Checked, Checker, Excuse};
use crate::workload::rules::{KeyRules, Precedence, Rules};
use crate::workload::topology::{Kind, QueueIndex, Stage};

/// One leader's view of one queue.
#[derive(Default)]
struct Leader<'a> {
    /// The last transition of each copy that waits or is unacked.
    live: BTreeMap<Seq, &'a Transition>,
    /// The acks that no delivery of their key has followed yet.
    acks: Vec<&'a Transition>,
}

/// A delivery, and what the model knows just before it.
struct Turn<'a> {
    queue: QueueIndex,
    delivery: &'a Transition,
    leader: &'a Leader<'a>,
    /// The copies that any leader has delivered.
    delivered: &'a BTreeSet<CopyId>,
}

/// A violated check, and the copies that the delivery should have waited for.
type Conflict = (Check, Vec<CopyId>);

impl Checker<'_> {
    pub(super) fn key_of(&self, copy: &MessageCopy, header: usize) -> Option<u8> {
        self.history.messages[copy.message?].keys[header]
    }

    pub(super) fn check_keys(&self) -> Checked {
        for (id, queue) in self.topology.queues.iter().enumerate() {
            if queue.may(|it| it.by_key.is_some()) {
                self.replay_keys(id)?;
            }
        }
        Ok(())
    }

    fn replay_keys(&self, queue: QueueIndex) -> Checked {
        let copies = &self.ledger.copies;
        let mut leaders = BTreeMap::<usize, Leader<'_>>::new();
        let mut delivered = BTreeSet::new();
        // For each ack that must be committed, the delivery that had to wait for it.
        let mut successors = BTreeMap::<CopyId, &Transition>::new();
        let all = self.ledger.transitions.iter();
        for next in all.filter(|it| copies[it.copy].stage == Stage::Queue(queue)) {
            let leader = leaders.entry(next.machine).or_default();
            if next.action == Action::Delivered {
                let turn = Turn {
                    queue,
                    delivery: next,
                    leader: &*leader,
                    delivered: &delivered,
                };
                let successor = successors.get(&next.copy).copied();
                let judged = self
                    .judge_turn(&turn)
                    .and_then(|()| self.judge_return(&turn, successor));
                if let Err((check, others)) = judged
                    && !Excuse::LoneCopy.covers(next.is_on_lone_copy)
                {
                    let involved = [next.copy].into_iter().chain(others);
                    let ids = Vec::from_iter(involved.filter_map(|it| copies[it].message));
                    return Err(self.violation(check, queue, &ids).with(next));
                }
                delivered.insert(next.copy);
                for copy in self.take_awaited_acks(queue, leader, next) {
                    successors.insert(copy, next);
                }
            }
            match next.action {
                Action::Acked | Action::Removed => leader.live.remove(&next.seq),
                _ => leader.live.insert(next.seq, next),
            };
            if next.action == Action::Acked
                && next.at_ms > self.faults.member_since_ms
                && !next.is_on_lone_copy
            {
                leader.acks.push(next);
            }
        }
        Ok(())
    }

    /// Returns the copies whose acks had to be committed before `delivery`: with a concurrency
    /// of 1, those of its key.
    fn take_awaited_acks(
        &self,
        queue: QueueIndex,
        leader: &mut Leader<'_>,
        delivery: &Transition,
    ) -> Vec<CopyId> {
        let serial_since = |from_ms| {
            let serial = |it: Rules| it.by_key.filter(|it| it.concurrency == Some(1));
            self.constant(queue, from_ms, delivery.at_ms, serial)
        };
        let Some(rules) = serial_since(delivery.at_ms) else {
            return Vec::new();
        };
        let key = |copy: CopyId| self.key_of(&self.ledger.copies[copy], rules.header);
        let acks = leader
            .acks
            .extract_if(.., |it| key(it.copy) == key(delivery.copy));
        acks.filter(|it| key(it.copy).is_some() && serial_since(it.at_ms).is_some())
            .map(|it| it.copy)
            .collect()
    }

    fn judge_return(
        &self,
        turn: &Turn<'_>,
        successor: Option<&Transition>,
    ) -> Result<(), Conflict> {
        let Some(id) = self.ledger.copies[turn.delivery.copy].message else {
            return Ok(());
        };
        let may_be_lost = || self.may_have_lost(&self.history.messages[id], turn.queue);
        // A deposed leader does not know of later acks.
        let holds = successor.is_none_or(|it| it.machine > turn.delivery.machine)
            || Excuse::LostStorageRepeat.covers(may_be_lost());
        let judged = Check::KeySettled.judge(holds);
        judged.map_err(|check| (check, Vec::from_iter(successor.map(|it| it.copy))))
    }

    fn judge_turn(&self, turn: &Turn<'_>) -> Result<(), Conflict> {
        let at_ms = turn.delivery.at_ms;
        let possible = self.rules(turn.queue, at_ms, at_ms).into_iter();
        let judged = possible.map(|it| it.by_key.map_or(Ok(()), |it| self.judge_under(turn, it)));
        judged.reduce(|a, b| a.or(b)).unwrap_or(Ok(()))
    }

    fn judge_under(&self, turn: &Turn<'_>, rules: KeyRules) -> Result<(), Conflict> {
        let (copies, delivery) = (&self.ledger.copies, turn.delivery);
        let key = self.key_of(&copies[delivery.copy], rules.header);
        let limit = rules.concurrency.filter(|_| key.is_some());
        let is_first = !turn.delivered.contains(&delivery.copy);
        let has_retries = self.may_park(turn.queue);
        let has_jobs = self.history.reserved.contains(&turn.queue);
        let (mut slots, mut passed) = (Vec::new(), Vec::new());
        for other in turn
            .leader
            .live
            .values()
            .filter(|it| it.seq != delivery.seq)
        {
            let other_key = self.key_of(&copies[other.copy], rules.header);
            if matches!(other.action, Action::Delivered | Action::Reclaimed) {
                slots.extend((other_key == key).then_some(other.copy));
                continue;
            }
            // No limit holds back a message without a key, so only `fair` lets a key pass it.
            let competes = other_key == key
                || (other_key.is_none()
                    && rules.is_fair != Some(true)
                    && is_first
                    && other.action == Action::Stored);
            // A new leader restores the dead letters of its predecessor among the other messages.
            let is_dead = copies[other.copy]
                .discard
                .is_some_and(|it| it.0 <= delivery.at_ms);
            if !competes || is_dead || !self.goes_first(turn, other, limit.is_some()) {
                continue;
            }
            // A copy that waits for a retry or is reserved by a job can be passed, but takes a slot.
            if has_jobs || (has_retries && turn.delivered.contains(&other.copy)) {
                slots.extend((is_first && other_key == key).then_some(other.copy));
            } else {
                passed.push(other.copy);
            }
        }
        let judged = Check::KeyOrder.judge(passed.is_empty());
        judged.map_err(|check| (check, passed))?;
        let Some(limit) = limit else {
            return Ok(());
        };
        let judged = Check::KeyConcurrency.judge((slots.len() as u64) < limit);
        judged.map_err(|check| (check, slots))
    }

    /// Whether the waiting copy `other` ranks before the delivered one. A requeued copy precedes
    /// higher priorities only if its key `is_limited` in concurrency.
    fn goes_first(&self, turn: &Turn<'_>, other: &Transition, is_limited: bool) -> bool {
        let (queue, delivery) = (&self.topology.queues[turn.queue], turn.delivery);
        let priority = |it: &Transition| {
            let id = self.ledger.copies[it.copy]
                .message
                .filter(|_| queue.has_priorities);
            match id.map_or(0, |id| self.history.messages[id].priority) {
                0 if queue.has_built_in_priorities => 4,
                priority => priority,
            }
        };
        let is_older = priority(other) == priority(delivery) && other.seq < delivery.seq;
        let is_requeued = |it: &Transition| it.action == Action::Returned;
        if turn
            .leader
            .live
            .get(&delivery.seq)
            .copied()
            .is_some_and(is_requeued)
        {
            // RabbitMQ 4's quorum queues redeliver in the order of the requeues.
            let keeps_places =
                queue.kind != Kind::Quorum || queue.precedence == Precedence::Arguments;
            return is_older && is_requeued(other) && keeps_places;
        }
        // A requeued copy does not pass an older one of its priority. The newer copy may have been
        // delivered first if an earlier policy gave the two different keys.
        if priority(other) == priority(delivery) || turn.delivered.contains(&delivery.copy) {
            return is_older;
        }
        // A new index forgets the requeues, and may not have reached a higher priority yet.
        let since_ms = if is_limited && is_requeued(other) {
            other.at_ms
        } else if priority(other) > priority(delivery) {
            delivery.at_ms
        } else {
            return false;
        };
        !self.may_have_reset(
            turn.queue,
            since_ms.saturating_sub(TRANSIT_MS),
            delivery.at_ms,
        )
    }

    /// Whether the queue may have rebuilt its index or emptied its token buckets in this period.
    fn may_have_reset(&self, queue: QueueIndex, from_ms: u64, until_ms: u64) -> bool {
        let stage = Stage::Queue(queue);
        let mut takeovers = self.ledger.takeovers.iter();
        // A new leader delivers only once the consumers have reattached.
        takeovers.any(|it| it.0 == stage && it.1 <= until_ms && !self.faults.is_over(it.1, from_ms))
            || self.may_have_changed_index(queue, from_ms, until_ms)
    }

    /// Whether a purge or a change of the rules may have reset the key index in this period.
    pub(super) fn may_have_changed_index(
        &self,
        queue: QueueIndex,
        from_ms: u64,
        until_ms: u64,
    ) -> bool {
        let mut purges = self.history.purges.iter();
        purges.any(|purge| purge.stage == Stage::Queue(queue) && purge.overlaps(from_ms, until_ms))
            || self
                .constant(queue, from_ms, until_ms, |it| Some((it.by_key, it.rate)))
                .is_none()
    }
}
