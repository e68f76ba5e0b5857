//! The client side of a queue group: one *session* per node and group.
//!
//! All connections of a node use a group's queues through its [`GroupSession`], whether the leader is
//! local or remote. A session is identified by its node id and boot number, so it lasts as long as
//! the process. It knows nothing of Raft. Connections call `submit`, `attach`, `purge` and the
//! like; the node passes on the leader's messages, and calls [`GroupSession::set_leader`].
//!
//! Publishes and settles travel in numbered *batches*, which the session keeps until the leader
//! reports them committed. Several connections can share one. When the leader changes, the session *reattaches*: it reports its
//! consumers and their unacked messages, and resends its uncommitted batches and pending requests.
//!
//! # Invariants
//! - Batches go to a leader in the order of their numbers, without gaps.
//! - A connection knows a consumer's unacked messages by ascending numbers that never change. The
//!   leader's delivery numbers restart with every reattach.
//! - The session itself acks a no-ack delivery when it arrives, so a failover neither loses it in
//!   transit nor delivers it again. Without a valid delivery lease, the delivery gets a number as
//!   if it were unacked, and the connection acks it once it may be sent.

mod amend;
mod consumer;
mod credit;
mod early_acks;
mod flow;
pub(crate) mod forwarding;
pub(crate) mod lease;
mod open_batch;
mod reattach;
mod receive;
mod refusal_cells;
mod requests;
mod state;
mod streams;
#[cfg(test)]
mod tests;
mod transactions;
pub(crate) mod transport;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use crate::{QueueReply, Reply};
use leveret_bytes::{GroupId, NodeId, QueueId};
use leveret_cluster::Notify;
use leveret_cluster::raft::types::LastingTerm;
use leveret_queue::{
    ConsumerSlot, ConsumerSpec, ConsumerView, DeadReason, EntryBuilder, Limiter, MemberLink, Seq,
    SettleRange, Tags,
};
use parking_lot::{Mutex, MutexGuard};

use self::consumer::{Consumer, State};
pub use self::flow::BULK_BYTES;
pub(crate) use self::flow::PAUSED_QUEUES_MAX;
use self::forwarding::{Forwarding, Split, queues_of};
use self::refusal_cells::RefusalCells;
use self::state::SessionState;
use self::transport::Transport;
use super::protocol::{BatchContent, ConsumerEvent, SessionId, SettleMode, ToLeader};
pub use crate::protocol::OUTCOME_UNKNOWN;
use crate::protocol::version_10::key_generation;

/// Limit on the bytes of deliveries in flight from the leader to one consumer.
pub(crate) const CONSUMER_CREDIT_BYTES: u32 = 256 << 10;
/// Messages that one thread sends before it hands over to another task. In a busy session the send
/// queue never runs empty.
const SENDS_MAX: u32 = 64;

/// Receives the indexes of a batch's refused publishes when the batch is committed.
pub type Refused = Arc<Mutex<Vec<u32>>>;

/// The submitter of a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Node,
    /// See [`GroupSession::submit_for_client`].
    Client {
        is_awaited: bool,
    },
}

/// Identifies one period of a group's leadership. Sessions ignore messages from any other term or
/// era.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leader {
    /// The leader's node id.
    pub node: NodeId,
    /// The Raft term.
    pub term: LastingTerm,
    /// The era, which rises whenever the node resets its leader state, even within a term.
    pub era: u64,
}

/// A node's session with the leader of one queue group, shared by all of the node's connections.
pub struct GroupSession {
    id: SessionId,
    group: GroupId,
    inner: Mutex<SessionState>,
    committed: AtomicU64,
    window: AtomicUsize,
    validity: lease::Validity,
    /// The queues whose bulk publishers the leader has paused, each with the end of its pause.
    paused: Mutex<Vec<(QueueId, Instant)>>,
    forwarding: Arc<Forwarding>,
    transport: Arc<dyn Transport>,
}

impl std::fmt::Debug for GroupSession {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "GroupSession(group {})", self.group)
    }
}

/// Encodes the publishes of a batch, if there are any.
fn encode(entry: Option<EntryBuilder>) -> Option<bytes::Bytes> {
    let entry = entry.filter(|entry| !entry.is_empty())?;
    Some(entry.finish(None).to_bytes())
}

impl GroupSession {
    /// Creates a session that has no leader yet.
    pub fn new(id: SessionId, group: GroupId, transport: Arc<dyn Transport>) -> Self {
        GroupSession {
            id,
            group,
            inner: Mutex::default(),
            committed: AtomicU64::new(0),
            window: AtomicUsize::new(flow::WINDOW_INITIAL),
            validity: lease::Validity::default(),
            paused: Mutex::default(),
            forwarding: transport.forwarding(),
            transport,
        }
    }

    /// The number up to which all batches are committed.
    #[inline]
    pub fn committed(&self) -> u64 {
        self.committed.load(Ordering::Acquire)
    }

    /// The number of the latest batch.
    pub fn submitted(&self) -> u64 {
        self.inner.lock().last_submitted()
    }

    /// The current leader, if one is known.
    pub fn leader(&self) -> Option<Leader> {
        self.inner.lock().leader
    }

    /// The most recent leader, even if none is known now.
    pub fn last_leader(&self) -> Option<Leader> {
        self.inner.lock().last_leader
    }

    /// Unlocks and sends the queued messages in order. Only one thread sends at a time.
    fn pump<'a>(&'a self, mut inner: MutexGuard<'a, SessionState>) {
        debug_assert!(
            inner.leader.is_some() || !self.validity.is_verified(),
            "the session of group {} has a delivery lease without a leader",
            self.group
        );
        let to_wake = std::mem::take(&mut inner.to_wake);
        let is_pumping = std::mem::replace(&mut inner.pumping, true);
        // Waiting consumers get freed slots before the settle can make its own queue ask for them.
        if !to_wake.is_empty() {
            MutexGuard::unlocked(&mut inner, || self.transport.wake(to_wake));
        }
        if is_pumping {
            return;
        }
        let mut sent = 0_u32;
        while let Some((leader, msg, may_delay)) = inner.send_queue.pop_front() {
            drop(inner);
            if may_delay {
                self.transport.send_later(leader, self.group, self.id, msg)
            } else {
                self.transport.send(leader, self.group, self.id, msg)
            }
            sent += 1;
            inner = self.inner.lock();
            // Hand over: this thread serves a client, a peer or the group's log, which would starve
            // while other threads keep submitting.
            if sent.is_multiple_of(SENDS_MAX)
                && !inner.send_queue.is_empty()
                && self.transport.relieve(self.group)
            {
                break;
            }
        }
        inner.pumping = false;
    }

    /// Sends the messages that another thread left after [`Transport::relieve`].
    pub fn resume_sending(&self) {
        self.pump(self.inner.lock());
    }

    /// Submits publishes and settles as one batch. Returns its number, or 0 if it is empty.
    ///
    /// The batch is committed once [`GroupSession::committed`] reaches that number. `refused` then holds
    /// the publishes that a queue refused, and `notify` is notified.
    pub fn submit(
        &self,
        entry: Option<EntryBuilder>,
        settles: &[SettleRange],
        notify: Option<Arc<dyn Notify>>,
        refused: Option<&Refused>,
    ) -> u64 {
        self.submit_batch(encode(entry), settles, notify, refused, Origin::Node, None)
    }

    /// The sequence number of a consumer's unacked delivery, unless the consumer has lost it.
    pub fn unacked_seq(&self, slot: ConsumerSlot, number: u64) -> Option<leveret_queue::Seq> {
        self.with_holder(slot.key(), |_, mut inner| {
            let held = inner.consumer(slot.key())?.held.get(number)?;
            held.number.map(|_| held.seq)
        })
    }

    /// Like [`GroupSession::submit`], on behalf of a client.
    ///
    /// `is_awaited` means that the client waits for confirms: of all messages in `entry`, or of
    /// messages that it sent together with these settles. Otherwise a batch of only acks may be
    /// sent with a short delay, and its commit notifies nobody. Other submissions may get the same
    /// number.
    pub fn submit_for_client(
        &self,
        entry: Option<EntryBuilder>,
        settles: &[SettleRange],
        notify: Option<Arc<dyn Notify>>,
        refused: Option<&Refused>,
        is_awaited: bool,
    ) -> u64 {
        let origin = Origin::Client { is_awaited };
        let entry = entry.filter(|entry| !entry.is_empty());
        let mut inner = self.inner.lock();
        let targets = || entry.iter().flat_map(EntryBuilder::queues);
        if inner.has_departures && self.names_departed(targets(), settles) {
            let submission = (encode(entry), settles);
            return self.forward(inner, submission, (notify, refused), origin, None);
        }
        let mut emptied = Vec::new();
        let settles = inner.resolve(settles, &mut emptied);
        let mut number = 0;
        if entry.is_some() || !settles.is_empty() {
            let (mut batch, may_delay) = inner.prepare(settles, entry.is_some(), origin);
            if batch.mode != SettleMode::Unawaited {
                batch.notify.extend(notify);
            } else if let Some(connection) = &notify
                && inner.has_large_batch()
                && (inner.leader).is_some_and(|leader| leader.node != self.id.node)
            {
                inner.send_early(&batch.settles, connection);
            }
            batch.refused = RefusalCells::of(refused.filter(|_| entry.is_some()));
            number = self.join_or_push(&mut inner, batch, entry, may_delay);
        }
        for key in emptied {
            inner.release_if_empty(key);
        }
        self.pump(inner);
        number
    }

    /// `split` is set if the submission is a part of a forwarded one.
    fn submit_batch(
        &self,
        entry: Option<bytes::Bytes>,
        settles: &[SettleRange],
        notify: Option<Arc<dyn Notify>>,
        refused: Option<&Refused>,
        origin: Origin,
        split: Option<&Arc<Split>>,
    ) -> u64 {
        let mut inner = self.inner.lock();
        if inner.has_departures && self.names_departed(entry.iter().flat_map(queues_of), settles) {
            return self.forward(inner, (entry, settles), (notify, refused), origin, split);
        }
        let mut emptied = Vec::new();
        let settles = inner.resolve(settles, &mut emptied);
        let mut number = 0;
        if entry.is_some() || !settles.is_empty() {
            let (mut batch, may_delay) = inner.prepare(settles, entry.is_some(), origin);
            batch.content = entry.map_or(BatchContent::Empty, BatchContent::Publishes);
            batch.notify.extend(notify);
            batch.refused = RefusalCells::of(refused);
            batch.split = split.map(Split::add_part);
            number = inner.push_batch(batch, may_delay);
        }
        for key in emptied {
            inner.release_if_empty(key);
        }
        self.pump(inner);
        number
    }

    /// Adjusts the uncommitted batches after this node has disconnected its clients.
    ///
    /// Those clients republish unconfirmed messages on another node, while the batches here commit
    /// when a leader is back, possibly hours later. Publishes whose confirms a closed connection
    /// waited for are dropped. All others are marked as possible duplicates.
    pub fn clients_disconnected(&self) {
        let mut inner = self.inner.lock();
        inner.close_batch();
        for batch in &mut inner.uncommitted {
            if batch.is_awaited && batch.is_abandoned() {
                // Keep the empty batch, since numbers must have no gaps. If a previous leader
                // committed the original, the original counts.
                batch.content = BatchContent::Empty;
            } else {
                batch.mark_possible_duplicates();
            }
        }
        self.pump(inner);
    }

    /// Attaches a consumer. The reply carries its slot.
    pub fn attach(
        &self,
        queue: QueueId,
        spec: ConsumerSpec,
        cancel_on_failover: bool,
        reply: &Arc<impl Reply>,
    ) {
        self.attach_as(queue, spec, None, cancel_on_failover, reply);
    }

    fn attach_as(
        &self,
        queue: QueueId,
        spec: ConsumerSpec,
        member: Option<Arc<dyn MemberLink>>,
        cancel_on_failover: bool,
        reply: &Arc<impl Reply>,
    ) {
        let mut inner = self.inner.lock();
        if let Some(next) = self.successor(&inner, queue) {
            drop(inner);
            return next.attach_as(queue, spec, member, cancel_on_failover, reply);
        }
        self.advance_lease(&mut inner);
        let is_mover = spec.link.is_mover();
        let generation = key_generation(self.forwarding.next_serial(), is_mover);
        let index = inner.free_cell();
        let key = (index as u64) << 32 | u64::from(generation);
        let consumer = Consumer {
            pool: (!spec.passive).then(|| inner.pools.join(&spec.link)),
            is_stalled: false,
            is_mover,
            key,
            registration: self.forwarding.register(key, queue),
            queue,
            spec,
            member,
            cancel_on_failover,
            state: State::Attaching,
            held: Tags::default(),
            owed: 0,
            delayed: 0,
            delayed_in: 0,
            granted: 0,
            wanted: false,
            is_declined: false,
            is_rationed: false,
            turn: Default::default(),
            standing: None,
            exceeded_ms: None,
            next: 1,
            next_before_reconnect: None,
            last_written: 0,
            written_claims: 0,
        };
        let attach = consumer.attach(key);
        if let Some(cell) = inner.consumers.get_mut(index) {
            *cell = Some(consumer);
        }
        inner.request(reply.clone(), |request| ToLeader::Attach {
            request,
            attach: Box::new(attach),
        });
        self.pump(inner);
    }

    /// Tells the leader, and each later one, that a consumer has exceeded `timeout_ms`, or with
    /// `None` that its client has responded.
    pub fn set_late(&self, slot: ConsumerSlot, timeout_ms: Option<u64>) {
        self.with_holder(slot.key(), |session, mut inner| {
            let key = slot.key();
            if let Some(consumer) = inner.consumer(key) {
                consumer.exceeded_ms = timeout_ms.map(|ms| ms.max(1));
                let event = match consumer.exceeded_ms {
                    Some(timeout_ms) => ConsumerEvent::Late { timeout_ms },
                    None => ConsumerEvent::Responded,
                };
                let queue = consumer.queue;
                inner.send(ToLeader::Report { queue, key, event });
            }
            session.pump(inner);
        });
    }

    /// `basic.cancel`. The reply comes after all deliveries to the consumer have arrived.
    pub fn cancel(&self, slot: ConsumerSlot, reply: &Arc<impl Reply>) {
        self.with_holder(slot.key(), |session, mut inner| {
            let key = slot.key();
            let Some(consumer) = inner.consumer(key) else {
                drop(inner);
                return reply.complete(QueueReply::Ended);
            };
            consumer.state = State::Cancelled;
            inner.request(reply.clone(), |request| ToLeader::Cancel { request, key });
            session.pump(inner);
        });
    }

    /// Stops deliveries to a consumer whose channel is closing. [`GroupSession::release`] follows.
    pub fn stop_deliveries(&self, slot: ConsumerSlot) {
        self.with_holder(slot.key(), |session, mut inner| {
            let key = slot.key();
            if let Some(consumer) = inner.consumer(key)
                && consumer.state == State::Attached
            {
                consumer.state = State::Cancelled;
                inner.send(ToLeader::StopDeliveries { key });
            }
            session.pump(inner);
        });
    }

    /// Says that a consumer's deliveries from number `first` on never reached its client.
    /// [`GroupSession::release`] must follow, and sends this to the leader.
    pub fn mark_unsent(&self, slot: ConsumerSlot, first: u64) {
        self.with_holder(slot.key(), |_, mut inner| {
            let key = slot.key();
            if let Some(consumer) = inner.consumer(key) {
                let found = (consumer.held.iter())
                    .find_map(|(number, held)| held.number.filter(|_| number >= first));
                let first = found.map_or(consumer.next, u64::from);
                let (queue, event) = (consumer.queue, ConsumerEvent::Unsent { first });
                inner.send(ToLeader::Report { queue, key, event });
            }
        });
    }

    /// Removes a consumer whose channel has closed, and requeues its unacked messages.
    pub fn release(&self, slot: ConsumerSlot) {
        self.with_holder(slot.key(), |session, mut inner| {
            let key = slot.key();
            if inner.remove(key).is_some() {
                inner.send(ToLeader::Release { key });
            }
            session.pump(inner);
        });
    }

    /// Reports that a dead letter from one of the group's queues is committed in its targets.
    pub fn dead_lettered(&self, queue: QueueId, seq: Seq, reason: DeadReason) {
        let mut inner = self.inner.lock();
        if let Some(next) = self.successor(&inner, queue) {
            drop(inner);
            return next.dead_lettered(queue, seq, reason);
        }
        inner.send(ToLeader::DeadLettered { queue, seq, reason });
        self.pump(inner);
    }

    /// Returns credit and grants prefetch slots for a consumer that can take deliveries again.
    pub fn resume(&self, slot: ConsumerSlot) {
        self.with_holder(slot.key(), |session, mut inner| {
            let key = slot.key();
            if let Some(consumer) = inner.consumer(key)
                && consumer.owed > 0
            {
                consumer.is_stalled = false;
                let bytes = std::mem::take(&mut consumer.owed);
                inner.send(ToLeader::Credit { key, bytes });
            }
            inner.grant(session.group, key);
            session.pump(inner);
        });
    }

    /// Puts a consumer under its channel's shared prefetch window.
    pub fn share_window(&self, slot: ConsumerSlot, limiter: &Arc<Limiter>) {
        self.with_holder(slot.key(), |session, mut inner| {
            let key = slot.key();
            if let Some(consumer) = inner.consumer(key) {
                limiter.occupy(consumer.prefetch_slots());
                consumer.spec.limiter = Some(Arc::clone(limiter));
                if !consumer.spec.no_ack {
                    inner.send(ToLeader::ShareWindow { key });
                }
            }
            session.pump(inner);
        });
    }

    /// Describes a consumer for listings. Returns `None` unless it is attached and receives
    /// deliveries.
    pub fn consumer_view(&self, slot: ConsumerSlot) -> Option<ConsumerView> {
        self.with_holder(slot.key(), |_, mut inner| {
            let consumer = inner.consumer(slot.key())?;
            let there = consumer.state == State::Attached && !consumer.spec.passive;
            there.then(|| ConsumerView {
                slot,
                priority: consumer.spec.priority,
                prefetch: consumer.spec.prefetch,
                exclusive: consumer.spec.exclusive,
                active: consumer.standing.is_none_or(|s| s.active),
            })
        })
    }
}
