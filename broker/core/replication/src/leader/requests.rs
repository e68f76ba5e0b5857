//! Dispatches a session's messages, and executes its requests on the queue machine.

use leveret_bytes::QueueId;
use leveret_queue::{DeadReason, Replica, Seq, StreamQuery};

use super::ReplicatedGroup;
use super::actions::Action;
use super::state::{AfterCommit, LeaderState, PeerSession, ReceivedBatch};
use super::transactions::Inquiry;
use crate::protocol::{ConsumerKey, FromLeader, Item, SessionId, ToLeader};

impl ReplicatedGroup {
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
        self.unlock_and_flush(guard, now_ms);
        true
    }

    /// Dispatches an accepted message. A request waits here for delivery to resume, and for the
    /// session's earlier publishes.
    pub(super) fn handle(
        &self,
        leading: &mut LeaderState,
        replica: &Replica,
        session: SessionId,
        msg: ToLeader,
        now_ms: u64,
    ) {
        match msg {
            ToLeader::Reattach {
                next,
                last,
                asked,
                claims,
            } => {
                let before = next.saturating_sub(1);
                let known = replica.last_number(session);
                if before > known {
                    // The group has lost committed batches: it was recreated, or its replicas were
                    // restored from older copies. Every later batch would be a gap.
                    if known > 0 {
                        leading.batch.forget(session);
                    }
                    leading.batch.begin(session, before);
                    leading.propose_now();
                }
                let peer = PeerSession {
                    received: before,
                    lost_up_to: if before > known { before } else { 0 },
                    last,
                    claims: Some(claims),
                    asked,
                    ..PeerSession::default()
                };
                leading.peers.insert(session, peer);
            }
            ToLeader::Batch {
                number,
                settles,
                mode,
                content,
            } => {
                let is_duplicate = number <= replica.last_number(session);
                let batch = ReceivedBatch {
                    number,
                    is_duplicate,
                    settles,
                    mode,
                    content,
                };
                self.admit_batch(leading, session, batch, now_ms);
            }
            ToLeader::Outcome { request, batch, id } => {
                let inquiry = Inquiry {
                    session,
                    request,
                    batch,
                    id,
                };
                self.inquire(leading, replica, inquiry);
            }
            ToLeader::EarlyAcks { acks } => self.apply_early_acks(leading, session, &acks, now_ms),
            ToLeader::Report { key, event, .. } => {
                self.apply_report(leading, session, key, event, now_ms);
            }
            // The remaining requests depend on which messages are ready, which is unknown until the
            // sessions have reattached.
            msg if leading.machine.is_armed()
                && !leading.is_frozen
                && !matches!(msg, ToLeader::Credit { .. } | ToLeader::Release { .. }) =>
            {
                leading.deferred.push((session, msg));
            }
            // A session reads its own publishes.
            msg => match leading.batch_to_await(replica, session, &msg) {
                Some(number) => {
                    if let Some(peer) = leading.peers.get_mut(&session) {
                        peer.after_publishes.push_back((number, msg));
                    }
                }
                None => self.run_request(leading, session, msg, now_ms),
            },
        }
    }

    /// Executes any message that [`ReplicatedGroup::handle`] does not execute itself.
    pub(super) fn run_request(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        msg: ToLeader,
        now_ms: u64,
    ) {
        if leading.ignores(&msg) {
            return;
        }
        let store = &*self.store;
        let msg = leading.park_if_deleting(session, msg);
        let msg = msg.and_then(|msg| leading.suspects.park(session, msg));
        let Some(msg) = msg.and_then(|msg| self.hold_stream_attach(leading, session, msg)) else {
            return;
        };
        match msg {
            ToLeader::Reattach { .. }
            | ToLeader::Batch { .. }
            | ToLeader::EarlyAcks { .. }
            | ToLeader::Outcome { .. }
            | ToLeader::Report { .. } => {}
            // Commit the first use before attaching, so that an auto-delete queue is deleted even
            // if the consumer's node and this one fail together.
            ToLeader::Attach { ref attach, .. } if leading.is_first_use(attach) => {
                self.when_committed(leading, session, AfterCommit::Run(msg), now_ms);
            }
            ToLeader::Attach { request, attach } => {
                self.attach_consumer(leading, session, request, &attach, now_ms);
            }
            ToLeader::Cancel { request, key } => {
                leading.with_consumer(session, key, |machine, queue, slot, effects| {
                    machine.cancel(queue, slot, now_ms, store, effects);
                });
                self.send(leading, session, FromLeader::Ended { request });
            }
            ToLeader::StopDeliveries { key } => {
                leading.with_consumer(session, key, |machine, queue, slot, effects| {
                    machine.stop_deliveries(queue, slot, now_ms, store, effects);
                });
                self.send(leading, session, FromLeader::DeliveriesStopped);
            }
            ToLeader::Release { key } => self.release_consumer(leading, session, key, now_ms),
            ToLeader::Credit { key, bytes } => {
                self.add_credit(leading, session, key, bytes, now_ms)
            }
            ToLeader::Grant { key, slots } => self.grant(leading, session, key, slots, now_ms),
            ToLeader::WindowFull { key } => self.grant(leading, session, key, 0, now_ms),
            ToLeader::ShareWindow { key } => leading.share_window(session, key),
            ToLeader::Get {
                request,
                queue,
                holder,
            } => self.get(leading, (session, request), queue, holder, now_ms),
            ToLeader::GetOrBacklog {
                request,
                queue,
                key,
            } if leading.backlog(session, queue, key).is_none() => {
                self.get(leading, (session, request), queue, Some(key), now_ms);
            }
            ToLeader::Backlog {
                request,
                queue,
                key,
            }
            | ToLeader::GetOrBacklog {
                request,
                queue,
                key,
            } => self.answer_backlog(leading, session, request, queue, key),
            ToLeader::LeaseProbe { request } => {
                self.send(leading, session, FromLeader::Empty { request });
            }
            ToLeader::Purge { request, queue } => {
                let effects = &mut leading.effects;
                let messages = leading.machine.purge(queue, now_ms, store, effects);
                // Reply after the commit, so that a failover cannot bring the messages back.
                let reply = FromLeader::Removed { request, messages };
                self.when_committed(leading, session, AfterCommit::Answer(reply), now_ms);
            }
            ToLeader::Counts {
                request,
                queue,
                touch,
            } => self.answer_counts(leading, session, request, queue, touch, now_ms),
            ToLeader::Delete {
                request,
                queue,
                if_empty,
                if_unused,
            } => {
                let conditions = (if_empty, if_unused);
                self.delete_if(leading, (session, request), queue, conditions, now_ms);
            }
            ToLeader::DeadLettered { queue, seq, reason } => {
                let effects = &mut leading.effects;
                leading
                    .machine
                    .dead_lettered(queue, seq, reason, now_ms, store, effects);
            }
            ToLeader::SettleStream { settle } => leading.settle(session, &settle, now_ms, store),
            ToLeader::StreamQuery {
                request,
                queue,
                query,
            } => self.answer_stream_query(leading, session, request, queue, &query, now_ms),
            ToLeader::Replayed { key, seqs } => {
                leading.with_consumer(session, key, |machine, queue, slot, effects| {
                    machine.skip_replayed(queue, slot, seqs, now_ms, store, effects);
                });
            }
            ToLeader::Deactivated { key } => {
                leading.with_consumer(session, key, |machine, queue, slot, effects| {
                    machine.end_deactivation(queue, slot, now_ms, store, effects);
                });
            }
        }
    }

    /// Answers with the number of messages that a consumer could get.
    fn answer_backlog(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        request: u64,
        queue: QueueId,
        key: ConsumerKey,
    ) {
        let reply = match leading.backlog(session, queue, key) {
            Some(ready) => FromLeader::Counts {
                request,
                ready,
                consumers: 1,
            },
            None => FromLeader::Empty { request },
        };
        self.answer_read(leading, session, reply);
    }

    /// Answers with a queue's ready messages and consumers. `touch` counts as a use of the queue.
    fn answer_counts(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        request: u64,
        queue: QueueId,
        touch: bool,
        now_ms: u64,
    ) {
        if touch {
            if leading.machine.queue(queue).is_none() {
                return self.await_past_delete(leading, (session, request), queue);
            }
            leading.machine.forget_use(queue, &mut leading.effects);
            leading.machine.touch(queue, now_ms);
        }
        let (ready, consumers) = leading.machine.queue(queue).map_or((0, 0), |queue| {
            let depth = queue.depth();
            (depth.ready, depth.consumers)
        });
        let reply = FromLeader::Counts {
            request,
            ready,
            consumers,
        };
        self.answer_read(leading, session, reply);
    }

    fn answer_stream_query(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        request: u64,
        queue: QueueId,
        query: &StreamQuery,
        now_ms: u64,
    ) {
        let effects = &mut leading.effects;
        let answer = leading
            .machine
            .query_stream(queue, query, now_ms, &*self.store, effects);
        let reply = FromLeader::StreamAnswer { request, answer };
        if query.awaits_commit() {
            self.when_committed(leading, session, AfterCommit::Answer(reply), now_ms);
        } else {
            self.answer_read(leading, session, reply);
        }
    }

    /// Executes `basic.get`, or defers it if the message cannot be read yet.
    fn get(
        &self,
        leading: &mut LeaderState,
        (session, request): (SessionId, u64),
        queue: QueueId,
        holder: Option<ConsumerKey>,
        now_ms: u64,
    ) {
        let store = &*self.store;
        let got = match holder.map(|key| leading.consumer(session, key)) {
            // The holder is released, so the channel that asked is closed.
            Some(None) => None,
            consumer => {
                let slot = consumer.flatten().map(|(_, slot)| slot);
                let effects = &mut leading.effects;
                leading.machine.get(queue, slot, now_ms, store, effects)
            }
        };
        let retry = || ToLeader::Get {
            request,
            queue,
            holder,
        };
        if std::mem::take(&mut leading.effects.is_unfinished) {
            return leading.defer(session, retry(), now_ms);
        }
        let is_unreadable = got.is_none() && leading.effects.failure.is_some();
        if is_unreadable && let Some(retry_ms) = store.read_failures().retry_get(now_ms) {
            leading.defer(session, retry(), now_ms);
            leading.until_ms = retry_ms;
            return;
        }
        let Some(got) = got else {
            return self.answer_read(leading, session, FromLeader::Empty { request });
        };
        let source = leading.machine.queue(queue);
        let is_known = source.is_none_or(|queue| queue.may_have_delivered(got.seq));
        let item = Item {
            number: got.number,
            seq: got.seq,
            redelivered: got.redelivered,
            delivery_count: got.delivery_count,
            message: got.message,
        };
        let reply = FromLeader::Got {
            request,
            item,
            remaining: got.remaining,
        };
        if is_known {
            self.send(leading, session, reply);
        } else {
            // Wait for the commit, or the next leader would not mark the message as redelivered.
            self.when_committed(leading, session, AfterCommit::Send(reply), now_ms);
        }
    }

    /// Runs deferred requests ([`LeaderState::defer`]) in order, until one is deferred again.
    pub(super) fn run_deferred(&self, leading: &mut LeaderState, now_ms: u64) {
        if leading.machine.is_armed() {
            return;
        }
        let mut deferred = std::mem::take(&mut leading.deferred).into_iter();
        while leading.deferred.is_empty()
            && let Some((session, msg)) = deferred.next()
        {
            self.run_request(leading, session, msg, now_ms);
        }
        leading.deferred.extend(deferred);
    }

    /// Queues a message to a session.
    pub(super) fn send(&self, leading: &LeaderState, session: SessionId, reply: FromLeader) {
        let action = Action::Send(leading.epoch, session, reply);
        self.actions.lock().push_back(action);
    }

    /// Runs `then` once everything that the queue machine has done so far is committed.
    pub(super) fn when_committed(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        step: AfterCommit,
        now_ms: u64,
    ) {
        leading.propose_now();
        self.collect_effects(leading, now_ms);
        let is_proposed = leading.batch.is_empty();
        if is_proposed && leading.proposals == 0 {
            return self.run_after_commit(leading, session, step, now_ms);
        }
        leading.after_batch.push((session, step));
        if is_proposed {
            leading.await_commit();
        }
    }

    /// Runs an action whose commit has happened.
    pub(super) fn run_after_commit(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        step: AfterCommit,
        now_ms: u64,
    ) {
        match step {
            AfterCommit::Send(reply) => self.send(leading, session, reply),
            AfterCommit::Answer(reply) => self.answer_read(leading, session, reply),
            AfterCommit::Delete(queue) => self.request_delete(leading, queue),
            AfterCommit::Release(barrier) => drop(barrier),
            AfterCommit::Run(msg) => self.run_request(leading, session, msg, now_ms),
        }
    }
}
