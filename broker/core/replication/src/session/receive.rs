//! Handles messages from the leader: commits, replies and deliveries.

use std::cell::LazyCell;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::QueueReply;
use leveret_bytes::QueueId;
use leveret_cluster::Notify;
use leveret_queue::{ConsumerSlot, Delivery, GetResult, Link, Seq, SettleCause};
use parking_lot::MutexGuard;
use smallvec::SmallVec;

use super::consumer::{Consumer, State, Unacked};
use super::state::{SessionState, UncommittedBatch, add_auto_ack, same_target};
use super::{GroupSession, Leader};
use crate::protocol::{ConsumerKey, FromLeader, Item, RefusedPublishes, ToLeader};

/// Limit on connections for which deliveries are batched at a time. Thousands of stream consumers
/// can get the same message, and a linear search through all of them would dominate.
const LINKS_MAX: usize = 16;

/// The capacity up to which an emptied list of deliveries is kept for another connection.
const SPARE_LIST_MAX: usize = 16;

/// The deliveries of one message from the leader, by connection.
type ByLink = SmallVec<(Arc<dyn Link>, Vec<Delivery>), LINKS_MAX>;

impl SessionState {
    /// Hands the batched deliveries to their connections.
    fn flush_deliveries(&mut self, links: &mut ByLink) {
        for (link, mut deliveries) in links.drain(..) {
            link.deliver(&mut deliveries);
            if (1..=SPARE_LIST_MAX).contains(&deliveries.capacity()) {
                deliveries.clear();
                self.spare_lists.push(deliveries);
            }
        }
    }
}

impl GroupSession {
    /// The queue of a consumer.
    pub fn queue_of_consumer(&self, key: ConsumerKey) -> Option<QueueId> {
        Some(self.inner.lock().consumer(key)?.queue)
    }

    /// The queue of a pending `basic.get`.
    pub fn queue_of_get(&self, request: u64) -> Option<QueueId> {
        match self.inner.lock().requests.get(&request)?.msg {
            ToLeader::Get { queue, .. }
            | ToLeader::Backlog { queue, .. }
            | ToLeader::GetOrBacklog { queue, .. } => Some(queue),
            _ => None,
        }
    }

    /// Handles a message from a leader. Ignores it unless `from` is the current leader.
    pub fn receive(&self, from: Leader, msg: FromLeader) {
        let mut inner = self.inner.lock();
        if inner.leader != Some(from) {
            return;
        }
        match msg {
            FromLeader::Committed {
                first,
                last,
                refused,
            } => {
                // Ignore a report that skips a batch. The earlier report was lost in a reconnect,
                // and the reattach brings both again.
                let is_next = |batch: &UncommittedBatch| batch.number >= first;
                if inner.uncommitted.front().is_none_or(is_next) {
                    return self.commit(inner, last, refused);
                }
            }
            FromLeader::Renumbered { key, numbers } => {
                if let Some(consumer) = inner.consumer(key) {
                    // A transaction's own settles look like losses, but concern no unwritten delivery.
                    let mut maybe_unwritten = numbers.iter().skip(consumer.written_claims);
                    if maybe_unwritten.any(Option::is_none) {
                        consumer.spec.link.mark_redelivered();
                    }
                    // The reattach numbered the unacked messages from 1. Some may have been settled
                    // since.
                    let mut settled = numbers.iter().filter(|number| number.is_none()).count();
                    for held in consumer.held.iter_mut() {
                        let at = held.number.map(|number| (number.get() - 1) as usize);
                        if let Some(number) = at.and_then(|at| numbers.get(at)) {
                            held.number = *number;
                            settled = settled.saturating_sub(usize::from(number.is_none()));
                        }
                    }
                    if let Some(report) = consumer.lost_settled(settled) {
                        inner.send(report);
                    }
                }
            }
            FromLeader::Deliver { items } => return self.deliver(inner, items),
            FromLeader::Standing { key, standing } => {
                if let Some(consumer) = inner.consumer(key) {
                    consumer.standing = standing;
                }
            }
            FromLeader::Membership { key, membership } => {
                // An attach whose reply was lost is sent again, as that of a new member.
                if let Some(consumer) = inner.consumer(key)
                    && consumer.state != State::Attaching
                    && let Some(member) = &consumer.member
                {
                    member.set_membership(membership);
                }
            }
            FromLeader::StreamAnswer { request, answer } => {
                if let Some(pending) = inner.requests.remove(&request) {
                    pending.reply.complete_query(answer);
                }
            }
            FromLeader::Outcome { request, outcome } => {
                if let Some(pending) = inner.requests.remove(&request) {
                    pending.reply.complete(QueueReply::Outcome(outcome));
                }
            }
            FromLeader::SlotsWanted { key } => {
                if let Some(consumer) = inner.consumer(key) {
                    (consumer.wanted, consumer.is_declined) = (true, false);
                    inner.grant(self.group, key);
                }
            }
            FromLeader::SlotsUnused { key, slots } => {
                if let Some(consumer) = inner.consumer(key) {
                    let slots = slots.min(consumer.granted);
                    consumer.granted -= slots;
                    consumer.is_rationed = false;
                    let limiter = consumer.spec.limiter.clone();
                    let is_repaid = slots > 0 && consumer.granted == 0;
                    inner.free_slots(&limiter, slots);
                    if let Some(limiter) = limiter.filter(|_| is_repaid) {
                        inner.to_wake.extend(limiter.end_loan());
                    }
                }
            }
            FromLeader::Cancelled { key } => {
                // The consumer's unacked messages are gone with its queue.
                if let Some(gone) = inner.remove(key)
                    && gone.state == State::Attached
                    && (!gone.spec.passive || gone.member.is_some())
                {
                    // Under the lock, so that nothing reaches the consumer after its client cancels
                    // it.
                    gone.spec.link.cancelled(gone.spec.handle);
                }
            }
            FromLeader::Attached {
                request,
                is_accepted,
                stream_start,
            } => self.attached(&mut inner, request, is_accepted, stream_start),
            FromLeader::Ended { request } => {
                if let Some(pending) = inner.requests.remove(&request) {
                    match pending.msg {
                        ToLeader::Cancel { key, .. } => inner.release_if_empty(key),
                        ToLeader::Attach { attach, .. } => drop(inner.remove(attach.key)),
                        _ => {}
                    }
                    pending.reply.complete(QueueReply::Ended);
                }
            }
            FromLeader::DeliveriesStopped => {}
            FromLeader::Got {
                request,
                item,
                remaining,
            } => self.got(&mut inner, request, Some((item, remaining))),
            FromLeader::Empty { request } => {
                self.probe_answered(&mut inner, request);
                self.got(&mut inner, request, None);
            }
            FromLeader::Removed { request, messages } => {
                if let Some(pending) = inner.requests.remove(&request) {
                    pending.reply.complete(QueueReply::Purged(messages));
                }
            }
            FromLeader::Counts {
                request,
                ready,
                consumers,
            } => {
                if let Some(pending) = inner.requests.remove(&request) {
                    pending.reply.complete(QueueReply::Counts(ready, consumers));
                }
            }
            FromLeader::NotLeading => {
                inner.leader = None;
                self.suspend_lease(&mut inner);
                inner.send_queue.clear();
                inner.revoke_grants();
            }
        }
        self.pump(inner);
    }

    pub(super) fn commit(
        &self,
        mut inner: MutexGuard<'_, SessionState>,
        number: u64,
        refused: Vec<RefusedPublishes>,
    ) {
        let mut wake: Vec<Arc<dyn Notify>> = Vec::new();
        let mut parts = Vec::new();
        while inner
            .uncommitted
            .front()
            .is_some_and(|b| b.number <= number)
        {
            let Some(batch) = inner.uncommitted.pop_front() else {
                break;
            };
            if let Some(refused) = refused.iter().find(|refused| refused.batch == batch.number) {
                batch.refused.fill(refused.encode_ops());
            }
            if let Some(split) = batch.split {
                let own = refused
                    .iter()
                    .filter(|refused| refused.batch == batch.number);
                parts.push((
                    split,
                    own.flat_map(|refused| refused.encode_ops()).collect(),
                ));
            }
            wake.extend(batch.notify);
        }
        wake.dedup_by(|next, kept| same_target(next, kept));
        // The committed number never decreases and never exceeds the last batch sent.
        let known = number.min(inner.last);
        self.committed
            .fetch_max(inner.watermark.advance(known, &wake), Ordering::AcqRel);
        debug_assert!(
            inner
                .uncommitted
                .front()
                .is_none_or(|batch| batch.number > self.committed()),
            "the session of group {} reports batch {} as committed, but still waits for it",
            self.group,
            self.committed()
        );
        if let Some(window) = inner.timer.committed(known, self.window()) {
            self.window.store(window, Ordering::Relaxed);
        }
        drop(inner);
        for (split, refused) in parts {
            split.commit_part(refused);
        }
        for notify in wake {
            notify.notify();
        }
    }

    pub(super) fn attached(
        &self,
        inner: &mut SessionState,
        request: u64,
        is_accepted: bool,
        stream_start: Option<Seq>,
    ) {
        let Some(pending) = inner.requests.remove(&request) else {
            return;
        };
        let ToLeader::Attach { attach, .. } = &pending.msg else {
            return;
        };
        let key = attach.key;
        if !is_accepted {
            inner.remove(key);
            return pending.reply.complete(QueueReply::Attached(None));
        }
        // The session holds the only reference, so the connection that asked has closed.
        if pending.is_abandoned() {
            inner.remove(key);
            inner.send(ToLeader::Release { key });
            return;
        }
        if let Some(consumer) = inner.consumer(key) {
            consumer.state = State::Attached;
            if let Some(next) = stream_start {
                // Record the start offset, so that a failover before the first delivery skips
                // nothing.
                consumer.advance_stream(next.saturating_sub(1));
            }
            let slot = ConsumerSlot::from_key(key);
            pending.reply.complete(QueueReply::Attached(Some(slot)));
        }
    }

    pub(super) fn got(&self, inner: &mut SessionState, request: u64, got: Option<(Item, u64)>) {
        let Some(pending) = inner.requests.remove(&request) else {
            return;
        };
        let holder = match pending.msg {
            ToLeader::Get { holder, .. } => holder,
            ToLeader::Backlog { key, .. } | ToLeader::GetOrBacklog { key, .. } => Some(key),
            _ => return,
        };
        let result = got.map(|(item, remaining)| {
            let mut number = 0;
            if let Some((key, consumer)) = holder.and_then(|key| Some((key, inner.consumer(key)?)))
            {
                if consumer.spec.no_ack && self.has_lease(self.transport.now_ms()) {
                    let (queue, mut auto_acks) = (consumer.queue, Vec::new());
                    add_auto_ack(&mut auto_acks, queue, key, &item, SettleCause::Plain);
                    inner.submit_auto_acks(auto_acks);
                } else {
                    number = consumer.held.add(Unacked::of(&item));
                }
            }
            GetResult {
                message: item.message,
                seq: item.seq,
                number,
                redelivered: item.redelivered,
                delivery_count: item.delivery_count,
                remaining,
            }
        });
        pending.reply.complete(QueueReply::Got(result));
    }

    pub(super) fn deliver<'a>(
        &'a self,
        mut inner: MutexGuard<'a, SessionState>,
        items: Vec<(ConsumerKey, Item)>,
    ) {
        // Batch by connection, so that the consumers of one connection see the queue's order.
        let mut links = ByLink::new();
        let mut owing: SmallVec<(ConsumerKey, u32), LINKS_MAX> = SmallVec::new();
        let (mut auto_acks, mut to_wake) = (Vec::new(), Vec::new());
        let has_lease = LazyCell::new(|| self.has_lease(self.transport.now_ms()));
        for (key, item) in items {
            // Skip consumers that are still attaching: the reply was lost in a reconnect. The
            // delivery would precede `consume-ok`, and a reattach would not report it.
            let attached = |c: &&mut Consumer| c.state != State::Attaching;
            let Some(consumer) = inner.consumer(key).filter(attached) else {
                continue;
            };
            if !consumer.accepts(item.number) {
                continue;
            }
            let bytes = u32::try_from(item.message.encoded_len()).unwrap_or(u32::MAX);
            consumer.advance_stream(item.seq);
            match owing.last_mut() {
                Some((last, sum)) if *last == key => *sum = sum.saturating_add(bytes),
                _ => owing.push((key, bytes)),
            }
            let mut number = 0;
            if consumer.spec.no_ack && consumer.spec.start.is_some() {
                // A stream keeps nothing for such a delivery.
            } else if consumer.spec.no_ack && !*has_lease {
                number = consumer.held.add(Unacked::of(&item));
            } else if consumer.spec.no_ack {
                let cause = consumer.ack_cause();
                add_auto_ack(&mut auto_acks, consumer.queue, key, &item, cause);
            } else {
                number = consumer.held.add(Unacked::of(&item));
                if let Some(limiter) = &consumer.spec.limiter {
                    match consumer.granted.checked_sub(1) {
                        Some(0) => {
                            consumer.granted = 0;
                            to_wake.extend(limiter.end_loan());
                        }
                        Some(rest) => consumer.granted = rest,
                        // The delivery was in flight when the shared window was set, so it has no
                        // slot yet.
                        None => limiter.occupy(1),
                    }
                }
            }
            let delivery = Delivery {
                handle: consumer.spec.handle,
                number,
                seq: item.seq,
                message: item.message,
                redelivered: item.redelivered,
                delivery_count: item.delivery_count,
                turn: 0,
            };
            let link = &consumer.spec.link;
            match links.iter_mut().find(|(known, _)| Arc::ptr_eq(known, link)) {
                Some((_, deliveries)) => deliveries.push(delivery),
                None => {
                    // Deliver under the lock, so that the connection gets messages in the order of
                    // their numbers.
                    let link = Arc::clone(link);
                    if links.len() >= LINKS_MAX {
                        inner.flush_deliveries(&mut links);
                    }
                    let mut deliveries = inner.spare_lists.pop().unwrap_or_default();
                    deliveries.push(delivery);
                    links.push((link, deliveries));
                }
            }
        }
        inner.flush_deliveries(&mut links);
        inner.to_wake.append(&mut to_wake);
        inner.submit_auto_acks(auto_acks);
        owing.sort_unstable();
        owing.dedup_by(|next, kept| {
            let is_same = next.0 == kept.0;
            if is_same {
                kept.1 = kept.1.saturating_add(next.1);
            }
            is_same
        });
        for (key, bytes) in owing {
            inner.owe(self.group, key, bytes);
        }
        self.pump(inner);
    }
}
