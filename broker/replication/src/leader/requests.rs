//! Executes a session's batches and requests on the queue machine.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_queue::{DeadReason, EntryBuilder, QueueId, Replica, Seq};
use rustc_hash::FxHashSet;

use super::leading::{Batch, Leading, Peer, Then};
use super::link::{Done, granted};
use super::{BATCH_BYTES_MAX, MirrorGroup};
use crate::message::{Claim, FromLeader, Item, SessionId, ToLeader};

impl MirrorGroup {
    /// Settles a dead letter in its source queue, now that it is committed in its targets. Returns
    /// `false` if this node does not lead.
    ///
    /// The dead letter may have been sent in an earlier era. It is settled unless the current era
    /// has sent it again.
    pub fn dead_lettered(&self, queue: QueueId, seq: Seq, reason: DeadReason, now_ms: u64) -> bool {
        let mut guard = self.state.lock();
        let Some(leading) = guard.leading.as_mut() else {
            return false;
        };
        let (machine, effects) = (&mut leading.machine, &mut leading.effects);
        machine.dead_lettered(queue, seq, reason, now_ms, &*self.store, effects);
        self.finish(guard, now_ms);
        true
    }

    /// Reports that an at-least-once dead letter reached only the target queues in `done`. If this
    /// node has stopped leading, the next leader finds the message in its source queue.
    pub fn dead_refused(&self, queue: QueueId, seq: Seq, done: Vec<QueueId>, now_ms: u64) {
        let mut guard = self.state.lock();
        if let Some(leading) = guard.leading.as_mut() {
            let (machine, effects) = (&mut leading.machine, &mut leading.effects);
            machine.dead_refused(queue, seq, done, now_ms, &*self.store, effects);
        }
        self.finish(guard, now_ms);
    }

    pub(super) fn handle(
        &self,
        leading: &mut Leading,
        replica: &Replica,
        session: SessionId,
        up: ToLeader,
        now_ms: u64,
    ) {
        match up {
            ToLeader::Claim {
                next,
                last,
                asked,
                claims,
            } => {
                let before = next.saturating_sub(1);
                if self.was_formed_anew() && before > 0 && replica.last_number(session) == 0 {
                    // The session's earlier batches were lost with the previous generation's log.
                    leading.batch.begin(session, before);
                    leading.hurry();
                }
                let peer = Peer {
                    received: next.saturating_sub(1),
                    last,
                    claims: Some(claims),
                    asked,
                    ..Peer::default()
                };
                leading.peers.insert(session, peer);
            }
            ToLeader::Batch {
                number,
                settles,
                entry,
            } => {
                let repeated = number <= replica.last_number(session);
                let batch = Batch {
                    number,
                    repeated,
                    settles,
                    entry,
                };
                self.batch(leading, session, batch, now_ms);
            }
            // The remaining requests depend on which messages are ready, which is unknown until the
            // sessions have reattached.
            up if leading.machine.is_armed()
                && !matches!(up, ToLeader::Credit { .. } | ToLeader::Release { .. }) =>
            {
                leading.deferred.push((session, up));
            }
            // A session reads its own publishes.
            up if let Some(number) = leading.is_early(replica, session, &up) => {
                if let Some(peer) = leading.peers.get_mut(&session) {
                    peer.late.push_back((number, up));
                }
            }
            up => self.request(leading, session, up, now_ms),
        }
    }

    /// Executes any message other than a reattach or a batch.
    pub(super) fn request(
        &self,
        leading: &mut Leading,
        session: SessionId,
        up: ToLeader,
        now_ms: u64,
    ) {
        let store = &*self.store;
        let Some(up) = leading.unless_leaving(session, up) else {
            return;
        };
        match up {
            ToLeader::Claim { .. } | ToLeader::Batch { .. } => {}
            // Commit the first use before attaching, so that an auto-delete queue is deleted even
            // if the consumer's node and this one fail together.
            ToLeader::Attach { ref attach, .. } if leading.is_first_use(attach) => {
                self.when_committed(leading, session, Then::Do(up), now_ms);
            }
            ToLeader::Attach { request, attach } => {
                let slot = leading.attach(session, &attach, &self.out, now_ms);
                let done = slot.is_some();
                let next = slot.and_then(|slot| {
                    let (machine, effects) = (&mut leading.machine, &mut leading.effects);
                    machine.goes_on_with(attach.queue, slot, now_ms, store, effects)
                });
                let down = match leading.machine.queue(attach.queue) {
                    Some(_) => FromLeader::Attached {
                        request,
                        done,
                        next,
                    },
                    None => FromLeader::Ended { request },
                };
                self.tell(leading, session, down);
                leading
                    .machine
                    .run(attach.queue, now_ms, store, &mut leading.effects);
            }
            ToLeader::Cancel { request, key } => {
                let found = leading
                    .peers
                    .get(&session)
                    .and_then(|p| p.consumers.get(&key));
                if let Some((queue, slot)) = found.map(|c| (c.queue, c.slot)) {
                    let effects = &mut leading.effects;
                    match request {
                        0 => leading.machine.silence(queue, slot, now_ms, store, effects),
                        _ => leading.machine.cancel(queue, slot, now_ms, store, effects),
                    }
                }
                self.tell(leading, session, FromLeader::Ended { request });
            }
            ToLeader::Release { key } => {
                let peer = leading.peers.get_mut(&session);
                if let Some(gone) = peer.and_then(|p| p.consumers.remove(&key)) {
                    leading.machine.release(
                        gone.queue,
                        gone.slot,
                        now_ms,
                        store,
                        &mut leading.effects,
                    );
                }
            }
            ToLeader::Credit { key, bytes } => {
                let found = leading
                    .peers
                    .get(&session)
                    .and_then(|p| p.consumers.get(&key));
                let Some(link) = found.map(|c| Arc::clone(&c.link)) else {
                    return;
                };
                link.credit.fetch_add(i64::from(bytes), Ordering::AcqRel);
                let waiter = link.waiter.lock().take();
                if let Some(waiter) = waiter {
                    leading
                        .machine
                        .resume(waiter, now_ms, store, &mut leading.effects);
                }
            }
            ToLeader::Grant { key, places } => {
                let found = leading
                    .peers
                    .get(&session)
                    .and_then(|p| p.consumers.get(&key));
                let Some((queue, slot)) = found.map(|c| (c.queue, c.slot)) else {
                    return;
                };
                let effects = &mut leading.effects;
                let places = leading
                    .machine
                    .grant(queue, slot, places, now_ms, store, effects);
                if places > 0 {
                    self.tell(leading, session, FromLeader::Unused { key, places });
                }
            }
            ToLeader::Share { key } => {
                let peer = leading.peers.get(&session);
                if let Some(shared) = peer.and_then(|p| p.consumers.get(&key)) {
                    let window = granted(&shared.link);
                    leading
                        .machine
                        .share_window(shared.queue, shared.slot, &window);
                }
            }
            ToLeader::Get {
                request,
                queue,
                holder,
            } => {
                let held = holder.map(|key| {
                    let peer = leading.peers.get(&session)?;
                    peer.consumers.get(&key).map(|c| c.slot)
                });
                let got = match held {
                    // The holder is released, so the channel that asked is closed.
                    Some(None) => None,
                    held => leading.machine.get(
                        queue,
                        held.flatten(),
                        now_ms,
                        store,
                        &mut leading.effects,
                    ),
                };
                if std::mem::take(&mut leading.effects.is_unfinished) {
                    let up = ToLeader::Get {
                        request,
                        queue,
                        holder,
                    };
                    return leading.defer(session, up, now_ms);
                }
                let machine = leading.machine.queue(queue);
                let is_known = got.as_ref().is_none_or(|got| {
                    machine.is_none_or(|queue| queue.may_have_delivered(got.seq))
                });
                let got = got.map(|got| {
                    let item = Item {
                        number: got.number,
                        seq: got.seq,
                        redelivered: got.redelivered,
                        delivery_count: got.delivery_count,
                        message: got.message,
                    };
                    (item, got.remaining)
                });
                let down = FromLeader::Got { request, got };
                match is_known {
                    true => self.tell(leading, session, down),
                    // Wait for the commit, or the next leader would not mark the message as
                    // redelivered.
                    false => self.when_committed(leading, session, Then::Tell(down), now_ms),
                }
            }
            ToLeader::Purge { request, queue } => {
                let effects = &mut leading.effects;
                let messages = leading.machine.purge(queue, now_ms, store, effects);
                // Reply after the commit, so that a failover cannot bring the messages back.
                let down = FromLeader::Purged { request, messages };
                self.when_committed(leading, session, Then::Tell(down), now_ms);
            }
            ToLeader::Counts {
                request,
                queue,
                touch,
            } => {
                if touch {
                    leading.machine.touch(queue, now_ms);
                }
                let (ready, consumers) = leading.machine.queue(queue).map_or((0, 0), |q| {
                    let depth = q.depth();
                    (depth.ready, depth.consumers)
                });
                let down = FromLeader::Counts {
                    request,
                    ready,
                    consumers,
                };
                self.tell(leading, session, down);
            }
            ToLeader::Delete {
                request,
                queue,
                if_empty,
                if_unused,
            } => {
                let conditions = (if_empty, if_unused);
                self.delete(leading, (session, request), queue, conditions, now_ms);
            }
            ToLeader::DeadLettered { queue, seq, reason } => {
                let effects = &mut leading.effects;
                leading
                    .machine
                    .dead_lettered(queue, seq, reason, now_ms, store, effects);
            }
            ToLeader::Read { settle } => leading.settle(session, &settle, now_ms, store),
        }
    }

    /// Runs deferred requests ([`Leading::defer`]) in order, until one is deferred again.
    pub(super) fn go_on_with_deferred(&self, leading: &mut Leading, now_ms: u64) {
        if leading.machine.is_armed() {
            return;
        }
        let mut deferred = std::mem::take(&mut leading.deferred).into_iter();
        while leading.deferred.is_empty()
            && let Some((session, up)) = deferred.next()
        {
            self.request(leading, session, up, now_ms);
        }
        leading.deferred.extend(deferred);
    }

    pub(super) fn tell(&self, leading: &Leading, session: SessionId, down: FromLeader) {
        let done = Done::Tell(leading.reign, session, down);
        self.out.lock().push_back(done);
    }

    /// Runs `then` once everything that the queue machine has done so far is committed.
    fn when_committed(&self, leading: &mut Leading, session: SessionId, then: Then, now_ms: u64) {
        leading.hurry();
        self.collect(leading, now_ms);
        let is_proposed = leading.batch.is_empty();
        if is_proposed && leading.proposals == 0 {
            return self.follow(leading, session, then, now_ms);
        }
        leading.thens.push((session, then));
        if is_proposed {
            leading.await_commit();
        }
    }

    /// Runs an action whose commit has happened.
    pub(super) fn follow(
        &self,
        leading: &mut Leading,
        session: SessionId,
        then: Then,
        now_ms: u64,
    ) {
        match then {
            Then::Tell(down) => self.tell(leading, session, down),
            Then::Do(up) => self.request(leading, session, up, now_ms),
        }
    }

    pub(super) fn claim(
        &self,
        leading: &mut Leading,
        session: SessionId,
        claims: Vec<Claim>,
        now_ms: u64,
    ) {
        let queues: FxHashSet<QueueId> = claims.iter().map(|claim| claim.attach.queue).collect();
        for Claim { attach, held } in claims {
            let key = attach.key;
            let queue = attach.queue;
            let Some(slot) = leading.attach(session, &attach, &self.out, now_ms) else {
                self.tell(leading, session, FromLeader::Cancelled { key });
                continue;
            };
            // Record the use again, in case the log that had it was lost.
            leading.is_first_use(&attach);
            let got = leading.machine.claim(
                queue,
                slot,
                &held,
                now_ms,
                &*self.store,
                &mut leading.effects,
            );
            // Both sides number the unacked messages from 1. The session needs the numbers only if
            // some messages could not be restored.
            if got.contains(&None) {
                let numbers = got.iter().map(|n| n.unwrap_or(0)).collect();
                self.tell(leading, session, FromLeader::Claimed { key, numbers });
            }
        }
        if !leading.machine.is_armed() {
            // The session reattached after delivery resumed, so dispatch to its consumers now.
            for queue in queues {
                leading
                    .machine
                    .run(queue, now_ms, &*self.store, &mut leading.effects);
            }
        }
    }

    pub(super) fn batch(
        &self,
        leading: &mut Leading,
        session: SessionId,
        batch: Batch,
        now_ms: u64,
    ) {
        let Batch {
            number,
            repeated,
            settles,
            entry,
        } = batch;
        let Some(peer) = leading.peers.get_mut(&session) else {
            return;
        };
        if number != peer.received + 1 {
            // A reconnect lost an earlier batch. The session will reattach and resend.
            return;
        }
        peer.received = number;
        if repeated {
            let known = self.refusals.lock().of(session, number);
            // Unknown if the batch predates this replica's checkpoint or snapshot. If any of its
            // queues can refuse publishes, report all of them as refused.
            let ops = known.unwrap_or_else(|| leading.may_refuse(&entry));
            let refused = match ops.is_empty() {
                true => Vec::new(),
                false => vec![(number, ops)],
            };
            let (first, last) = (number, number);
            let down = FromLeader::Committed {
                first,
                last,
                refused,
            };
            self.tell(leading, session, down);
            return;
        }
        let mut builder = match entry.is_empty() {
            true => EntryBuilder::default(),
            false => match EntryBuilder::reopen(entry.into()) {
                Ok(builder) => builder,
                Err(error) => {
                    tracing::error!(%error, ?session, "malformed entry of a session");
                    return;
                }
            },
        };
        if let Some(ahead_ms) = self.surroundings.ahead_ms(session) {
            builder.dated_by(ahead_ms);
        }
        for settle in &settles {
            leading.settle(session, settle, now_ms, &self.store);
        }
        if builder.ops() > 0
            && let Some(peer) = leading.peers.get_mut(&session)
        {
            peer.published = number;
        }
        // The entry records which publishes were refused. The session is told when it is applied.
        let effects = &mut leading.effects;
        leading
            .machine
            .admit(&mut builder, now_ms, &*self.store, effects);
        self.collect(leading, now_ms);
        match builder.ops() {
            0 => leading.hold(now_ms),
            _ => leading.hurry(),
        }
        let entry = builder.finish(None);
        leading.batch.entry(session, number, &entry);
        if leading.batch.len() >= BATCH_BYTES_MAX {
            let done = leading.take_batch(&self.gauge);
            self.out.lock().push_back(done);
        }
    }
}
