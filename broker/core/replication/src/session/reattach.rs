//! Leader changes: reattaching consumers, and resending uncommitted batches and pending requests.

use std::num::NonZeroU64;

use leveret_bytes::NodeId;
use leveret_cluster::raft::types::LastingTerm;
use leveret_queue::{Seq, Settle};
use parking_lot::MutexGuard;
use rustc_hash::FxHashSet;

use super::consumer::State;
use super::state::{SessionState, UncommittedBatch};
use super::{CONSUMER_CREDIT_BYTES, GroupSession, Leader};
use crate::leader::moves::switches_of;
use crate::protocol::{Claim, ConsumerEvent, ConsumerKey, InitialCredit, ToLeader};

/// Makes a consumer start without credit. Returns the bytes that it would have had.
fn withhold(credit: &mut InitialCredit) -> u32 {
    match credit {
        InitialCredit::Bytes(bytes) => std::mem::take(bytes),
        InitialCredit::Pooled { is_stalled, .. } => {
            u32::from(!std::mem::replace(is_stalled, true)) * CONSUMER_CREDIT_BYTES
        }
    }
}

impl SessionState {
    fn mark_unwritten_deliveries(&self) {
        for consumer in self.consumers.iter().flatten() {
            if consumer.spec.no_ack || !consumer.held.is_empty() {
                consumer.spec.link.mark_redelivered();
            }
        }
    }
}

impl GroupSession {
    /// Sets the group's leader, or `None` if it is unknown, and reattaches to a new one. Ignores a
    /// leader older than the last one followed.
    pub fn set_leader(&self, leader: Option<Leader>) {
        self.reattach(self.inner.lock(), leader);
    }

    /// Accepts a leader of any term again, if the last one was an earlier process of `node`. That
    /// process or the new one may run on an older copy, whose terms are not the group's.
    pub fn node_restarted(&self, node: NodeId) {
        let inner = &mut *self.inner.lock();
        if let (None, Some(last)) = (inner.leader, &mut inner.last_leader)
            && last.node == node
        {
            last.term = LastingTerm(0);
        }
    }

    /// Clears the leader if it is on `node`. Returns whether it was.
    pub fn clear_leader_on(&self, node: NodeId) -> bool {
        let mut inner = self.inner.lock();
        inner.announced.take_if(|leader| leader.node == node);
        let has_led = inner.leader.is_some_and(|leader| leader.node == node);
        if has_led {
            self.reattach(inner, None);
        }
        has_led
    }

    pub(super) fn reattach<'a>(
        &'a self,
        mut inner: MutexGuard<'a, SessionState>,
        leader: Option<Leader>,
    ) {
        if inner.leader == leader {
            return;
        }
        let epoch = |leader: Leader| (leader.term, leader.era);
        let last = inner.last_leader.map(epoch);
        if leader.is_some_and(|next| Some(epoch(next)) < last) {
            // Two announcements crossed. The older leader steps down without notifying the session,
            // so following it would stall the session.
            return;
        }
        if let Some(next) = leader.filter(|next| switches_of(next.era) != inner.switches) {
            // The two would disagree about which queues are in the group.
            if switches_of(next.era) > inner.switches
                && Some(epoch(next)) >= inner.announced.map(epoch)
            {
                inner.announced = leader;
            }
            return;
        }
        inner.drop_abandoned_requests();
        inner.close_batch();
        inner.leader = leader;
        self.suspend_lease(&mut inner);
        inner.send_queue.clear();
        inner.revoke_grants();
        let Some(next) = leader else {
            return self.pump(inner);
        };
        if self.has_lease_expired(self.transport.now_ms()) {
            // An earlier leader may have given the messages to other consumers, and the next one
            // would restore them without knowing of that.
            inner.mark_unwritten_deliveries();
        }
        // A new era on the same node and in the same term is not a failover.
        let before = inner.last_leader.replace(next);
        let failover = before.is_some_and(|l| (l.node, l.term) != (next.node, next.term));
        let mut claims = Vec::new();
        let mut reports = Vec::new();
        let mut cancelled = Vec::new();
        let mut held_again: FxHashSet<(ConsumerKey, Seq)> = FxHashSet::default();
        let has_requeues = inner
            .uncommitted
            .iter()
            .flat_map(|batch| &batch.settles)
            .any(|settle| settle.how == Settle::Requeue);
        for cell in &mut inner.consumers {
            let Some(consumer) = cell.as_mut().filter(|c| c.state != State::Attaching) else {
                continue;
            };
            let key = consumer.key;
            if failover && consumer.cancel_on_failover && consumer.state == State::Attached {
                // `x-cancel-on-ha-failover`: its unacked messages are requeued as redelivered.
                consumer.spec.link.cancelled(consumer.spec.handle);
                cancelled.push(key);
                continue;
            }
            let mut number = 0;
            let mut held = Vec::new();
            for message in consumer.held.iter_mut() {
                if message.number.is_some() {
                    number += 1;
                    message.number = NonZeroU64::new(number);
                    held.push(message.seq);
                    if has_requeues {
                        held_again.insert((key, message.seq));
                    }
                }
            }
            consumer.written_claims = (consumer.held.iter())
                .take_while(|(delivery, _)| *delivery <= consumer.last_written)
                .filter(|(_, message)| message.number.is_some())
                .count();
            let expected = consumer.next_before_reconnect.unwrap_or(consumer.next);
            consumer.next_before_reconnect = (before == Some(next)).then_some(expected);
            consumer.next = number + 1;
            // The reattach withholds `owed` from the initial credit and returns it later, so it
            // must not exceed that credit.
            consumer.owed = match consumer.pool {
                Some(_) => u32::from(consumer.is_stalled) * CONSUMER_CREDIT_BYTES,
                None => consumer.owed.min(CONSUMER_CREDIT_BYTES),
            };
            let mut attach = consumer.attach(key);
            let lost = consumer.held.len() - held.len();
            let lost = (lost > 0 && consumer.has_own_window()).then(|| ConsumerEvent::Lost {
                count: u32::try_from(lost).unwrap_or(u32::MAX),
            });
            let late = (consumer.exceeded_ms).map(|timeout_ms| ConsumerEvent::Late { timeout_ms });
            if lost.is_some() || late.is_some() {
                let queue = consumer.queue;
                let events = lost.into_iter().chain(late);
                reports.extend(events.map(|event| ToLeader::Report { queue, key, event }));
                // A leader that already delivers would serve the consumer before it has the reports.
                if let bytes @ 1.. = withhold(&mut attach.credit) {
                    reports.push(ToLeader::Credit { key, bytes });
                }
            }
            claims.push(Claim { attach, held });
        }
        for key in cancelled {
            inner.remove(key);
        }
        if has_requeues {
            for batch in &mut inner.uncommitted {
                batch.drop_requeues_of_held(&held_again);
            }
        }
        for batch in &mut inner.uncommitted {
            batch.drop_abandoned_named_publishes();
        }
        let next = inner
            .uncommitted
            .front()
            .map_or(inner.last + 1, |b| b.number);
        let last = inner.last;
        debug_assert!(
            inner
                .uncommitted
                .iter()
                .map(|batch| batch.number)
                .eq(next..=last),
            "the session of group {} resends {} batches as the numbers {next} to {last}",
            self.group,
            inner.uncommitted.len()
        );
        let asked = u32::try_from(reports.len() + inner.requests.len()).unwrap_or(u32::MAX);
        inner.send(ToLeader::Reattach {
            next,
            last,
            asked,
            claims,
        });
        let mut resent: Vec<ToLeader> = inner
            .uncommitted
            .iter()
            .map(UncommittedBatch::to_message)
            .collect();
        resent.append(&mut reports);
        // Resend requests under new ids. The same leader's reply to the first attempt may still
        // arrive. It would be taken for the reply to the second, and a message in the real reply
        // would have no holder.
        for mut pending in std::mem::take(&mut inner.requests).into_values() {
            inner.last_request += 1;
            let request = inner.last_request;
            pending.msg.set_request_id(request);
            resent.push(pending.msg.clone());
            inner.requests.insert(request, pending);
        }
        for msg in resent {
            inner.send(msg);
        }
        self.advance_lease(&mut inner);
        self.pump(inner);
    }
}
