//! What a group has only while it leads.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;

use bytes::Bytes;
use leveret_queue::entry::{BatchBuilder, EntryReader, MemoryGauge};
use leveret_queue::{
    ConsumerSlot, ConsumerSpec, Effects, EntryBuf, Link, Machine, Overflow, QueueId, Replica,
    SeqRange,
};
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};

use super::leaving::Leaving;
use super::link::{Attached, Outgoing, PeerLink, granted};
use super::{Done, Reign, SETTLES_HELD_BYTES, SETTLES_HELD_MS};
use crate::BodyStore;
use crate::message::{Attach, Claim, ConsumerKey, Down, SessionId, SettleSeqs, Up};

/// A session, as the leader knows it.
#[derive(Default)]
pub(super) struct Peer {
    /// Number of the last batch that was taken.
    pub(super) received: u64,
    /// Number of the last batch that belongs to its claim.
    pub(super) last: u64,
    /// Its claim, until that batch has come: what it has settled or given back is not its consumers' to get before.
    pub(super) claims: Option<Vec<Claim>>,
    /// Requests that belong to its claim and have not come.
    pub(super) asked: u32,
    /// What it claims is its own again: all its consumers are known here, and those that it is about to have.
    pub(super) has_claimed: bool,
    pub(super) consumers: FxHashMap<ConsumerKey, Attached>,
    /// What waits until the metadata here has a queue that the first of it names, or until one is gone that it would fill.
    pub(super) held_back: VecDeque<Up>,
    /// Number of the last batch with messages in it.
    pub(super) published: u64,
    /// What is to see the messages that came before it: done when the batch of that number is applied.
    pub(super) late: VecDeque<(u64, Up)>,
}

/// A batch of a session.
pub(super) struct Batch {
    pub(super) number: u64,
    /// It was applied before.
    pub(super) repeated: bool,
    pub(super) settles: Vec<SettleSeqs>,
    pub(super) entry: Bytes,
}

/// What waits until something is committed.
pub(super) enum Then {
    Tell(Down),
    /// A request, which is done then.
    Do(Up),
}

/// What only the leader has.
pub(super) struct Leading {
    pub(super) reign: Reign,
    pub(super) machine: Machine,
    pub(super) effects: Effects,
    pub(super) peers: FxHashMap<SessionId, Peer>,
    /// What is to be proposed next.
    pub(super) batch: BatchBuilder,
    /// When the batch is to be proposed: at once (0) if somebody waits for what is in it. `u64::MAX`: there is none.
    pub(super) due_ms: u64,
    pub(super) proposals: usize,
    /// What is told or done when what is in the batch is committed.
    pub(super) thens: Vec<(SessionId, Then)>,
    /// That of batches that were proposed, each with how many entries are applied before.
    pub(super) committing: Vec<(usize, SessionId, Then)>,
    /// An entry of this era was applied: nobody else leads, or has led since the era began.
    pub(super) proven: bool,
    /// Nodes whose claims are awaited.
    pub(super) awaited: FxHashSet<u64>,
    /// Until when they are; later, when it goes on with what is deferred.
    pub(super) until_ms: u64,
    /// The present life of each node, as far as it is known here.
    pub(super) lives: FxHashMap<u64, u64>,
    /// Those of them that do not count as down.
    pub(super) up: FxHashSet<SessionId>,
    /// Queues of which sessions had consumers when they could not be heard any more, until they claim again.
    pub(super) away: FxHashMap<SessionId, FxHashSet<QueueId>>,
    /// What came before the machine was allowed to deliver, and what would take too long in one go.
    pub(super) deferred: Vec<(SessionId, Up)>,
    /// Queues whose delete is proposed: what would use them waits until that is answered, or a declare would be answered for a queue that
    /// is about to go.
    pub(super) leaving: FxHashMap<QueueId, Leaving>,
}
/// The queue whose waiting messages a request is about.
pub(super) fn looks_at(up: &Up) -> Option<QueueId> {
    match up {
        Up::Get { queue, .. }
        | Up::Purge { queue, .. }
        | Up::Counts { queue, .. }
        | Up::Delete { queue, .. } => Some(*queue),
        _ => None,
    }
}

/// The queue that a request uses, so that it is not unused any more.
fn uses(up: &Up) -> Option<QueueId> {
    match up {
        Up::Attach { attach, .. } => Some(attach.queue),
        up => looks_at(up),
    }
}

impl Leading {
    /// What waits because its queue is about to go; `None`: it does.
    pub(super) fn unless_leaving(&mut self, session: SessionId, up: Up) -> Option<Up> {
        let queue = uses(&up).filter(|_| !self.leaving.is_empty());
        match queue.and_then(|queue| self.leaving.get_mut(&queue)) {
            Some(leaving) => {
                leaving.waiting.push((session, up));
                None
            }
            None => Some(up),
        }
    }

    /// Goes on with a request in a moment: others get the group first.
    pub(super) fn defer(&mut self, session: SessionId, up: Up, now_ms: u64) {
        self.deferred.push((session, up));
        self.until_ms = now_ms + 1;
    }

    /// Whether there is a batch that should wait no longer for more to come.
    pub(super) fn is_due(&self, now_ms: u64) -> bool {
        let full = self.batch.len() >= SETTLES_HELD_BYTES;
        !self.batch.is_empty() && (full || self.due_ms <= now_ms)
    }

    /// Somebody waits for what is in the batch.
    pub(super) fn hurry(&mut self) {
        self.due_ms = 0;
    }

    /// Nobody waits for what was put into the batch, but it is not to be late.
    pub(super) fn hold(&mut self, now_ms: u64) {
        self.due_ms = self.due_ms.min(now_ms + SETTLES_HELD_MS);
    }

    /// The batch, as it is to be proposed.
    pub(super) fn take_batch(&mut self, gauge: &Arc<MemoryGauge>) -> Done {
        self.proposals += 1;
        self.due_ms = u64::MAX;
        self.await_commit();
        let batch = std::mem::take(&mut self.batch);
        Done::Propose(self.reign.term, batch.finish(Some(Arc::clone(gauge))))
    }

    /// What is to follow waits for all that is proposed by now.
    pub(super) fn await_commit(&mut self) {
        let entries = self.proposals;
        let thens = self.thens.drain(..);
        self.committing
            .extend(thens.map(|(session, then)| (entries, session, then)));
    }

    /// An entry that was proposed here is applied: what follows now.
    pub(super) fn committed(&mut self) -> Vec<(SessionId, Then)> {
        self.proposals = self.proposals.saturating_sub(1);
        for (entries, ..) in &mut self.committing {
            *entries = entries.saturating_sub(1);
        }
        let due = self
            .committing
            .extract_if(.., |(entries, ..)| *entries == 0);
        due.map(|(_, session, then)| (session, then)).collect()
    }

    /// A life of a node has begun.
    pub(super) fn begins(&mut self, life: SessionId) {
        let known = self.lives.entry(life.node).or_default();
        *known = life.incarnation.max(*known);
    }

    /// Whether another life of its node has begun since.
    pub(super) fn is_over(&self, session: SessionId) -> bool {
        let known = self.lives.get(&session.node);
        known.is_some_and(|known| session.incarnation < *known)
    }

    /// Whether a request of a session has to wait for what the session has published before: until the number that is answered is applied.
    pub(super) fn is_early(&self, replica: &Replica, session: SessionId, up: &Up) -> Option<u64> {
        let queue = looks_at(up)?;
        let peer = self.peers.get(&session)?;
        if peer.published <= replica.last_number(session) {
            return None;
        }
        let admitted = self.machine.queue(queue)?.admitted();
        (admitted > 0 || !peer.late.is_empty()).then_some(peer.published)
    }

    /// Requests whose messages are applied now.
    pub(super) fn take_late(&mut self, replica: &Replica) -> Vec<(SessionId, Up)> {
        let mut ready = Vec::new();
        for (session, peer) in &mut self.peers {
            let applied = replica.last_number(*session);
            while peer.late.front().is_some_and(|(n, _)| *n <= applied) {
                ready.extend(peer.late.pop_front().map(|(_, up)| (*session, up)));
            }
        }
        ready
    }

    pub(super) fn settle(
        &mut self,
        session: SessionId,
        settle: &SettleSeqs,
        now_ms: u64,
        store: &BodyStore,
    ) {
        let held = settle.consumer.and_then(|key| {
            let peer = self.peers.get(&session)?;
            peer.consumers.get(&key).map(|c| c.slot)
        });
        let ranges: Vec<SeqRange> = settle
            .items
            .iter()
            .map(|&(number, first, count)| SeqRange {
                number,
                first,
                count,
            })
            .collect();
        self.machine.settle_seqs(
            settle.queue,
            held,
            &ranges,
            settle.how,
            now_ms,
            store,
            &mut self.effects,
        );
    }

    /// Whether a consumer is the first of a queue that goes with its last one, and the next leader would not know yet that there was one.
    pub(super) fn is_first_use(&mut self, attach: &Attach) -> bool {
        let queue = self.machine.queue(attach.queue);
        let is_single = queue.is_some_and(|q| q.settings().single_active_consumer);
        // A queue with a single active consumer refuses exclusive ones.
        let consumes = !(attach.passive || attach.exclusive && is_single);
        consumes && self.machine.note_use(attach.queue, &mut self.effects)
    }

    /// Attaches a consumer; `None`: an exclusive one is in the way, or the queue is gone.
    pub(super) fn attach(
        &mut self,
        session: SessionId,
        attach: &Attach,
        out: &Outgoing,
        now_ms: u64,
    ) -> Option<ConsumerSlot> {
        let link = Arc::new(PeerLink {
            reign: self.reign,
            session,
            queue: attach.queue,
            key: attach.key,
            credit: AtomicI64::new(i64::from(attach.credit)),
            waiter: Mutex::new(None),
            out: Arc::clone(out),
        });
        let spec = ConsumerSpec {
            link: Arc::clone(&link) as Arc<dyn Link>,
            handle: attach.key,
            no_ack: attach.no_ack,
            exclusive: attach.exclusive,
            priority: attach.priority,
            prefetch: attach.prefetch,
            limiter: attach.shared.then(|| granted(&link)),
            // One that was cancelled holds what it has, as one for basic.get does.
            passive: attach.passive || attach.cancelled,
            start: attach.start,
        };
        let slot = match attach.before {
            Some(before) => self
                .machine
                .consume_again(attach.queue, spec, before, now_ms)?,
            None => self.machine.consume(attach.queue, spec, now_ms)?,
        };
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

    /// Whether a queue may have consumers that are not known here: of a node that has not claimed (again), and does not count as down.
    pub(super) fn may_be_consumed(&self, queue: QueueId) -> bool {
        let is_unknown = |life: &SessionId| {
            let has_claimed = self.peers.get(life).is_some_and(|peer| peer.has_claimed);
            let consumed = self.away.get(life);
            !has_claimed && consumed.is_none_or(|queues| queues.contains(&queue))
        };
        !self.awaited.is_empty() || self.up.iter().any(is_unknown)
    }

    /// More is known of who consumes: queues that go with their last consumer may have lost it.
    pub(super) fn look_for_left(&mut self) {
        if !self.machine.is_armed() {
            self.machine.left(&mut self.effects);
        }
    }

    /// The ops of an entry, all of them, if one of its queues may refuse something.
    pub(super) fn may_refuse(&self, entry: &Bytes) -> Vec<u32> {
        let refuses = |queue| {
            let queue = self.machine.queue(queue);
            queue.is_some_and(|q| q.settings().overflow != Overflow::DropHead)
        };
        let entry = EntryBuf::shared(entry.clone());
        match EntryReader::new(&entry) {
            Ok(reader) if reader.queues().any(|(queue, _)| refuses(queue)) => {
                (0..reader.ops_len()).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// Sessions of lives of a node before this one say nothing any more.
pub(super) fn forget_before(replica: &Replica, batch: &mut BatchBuilder, life: SessionId) {
    for (session, _) in replica.sessions() {
        if session.node == life.node && session.incarnation < life.incarnation {
            batch.forget(session);
        }
    }
}
