//! The state behind a session's lock: uncommitted batches, pending requests, consumers and the send
//! queue.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::reply::Reply;
use bytes::Bytes;
use leveret_bytes::{GroupId, QueueId};
use leveret_cluster::Notify;
use leveret_queue::entry::EntryReader;
use leveret_queue::{
    ConsumerSlot, Delivery, EntryBuf, EntryBuilder, Limiter, PLACES_MAX, Seq, Settle, SettleCause,
    SettleRange, SettledRange, UnackedRange, Waiter,
};
use rustc_hash::{FxHashMap, FxHashSet};
use smallvec::SmallVec;

use super::consumer::{Consumer, State};
use super::early_acks::LARGE_BYTES;
use super::flow::{BULK_BATCHES, BULK_BYTES, CommitTimer};
use super::forwarding::{Split, Watermark};
use super::open_batch::{Concurrency, OpenBatch};
use super::refusal_cells::RefusalCells;
use super::{Leader, Origin};
use crate::leader::moves::switches_of;
use crate::protocol::{
    BatchContent, ConsumerKey, Item, SettleMode, Settlement, StepAction, ToLeader,
};

/// The settles of a batch. A client's read usually has one.
pub(super) type Settles = SmallVec<Settlement, 1>;

/// A batch that is not known to be committed.
pub(super) struct UncommittedBatch {
    pub(super) number: u64,
    pub(super) settles: Settles,
    pub(super) mode: SettleMode,
    pub(super) content: BatchContent,
    /// The batch's messages are marked as possible duplicates.
    pub(super) is_marked: bool,
    /// The client waits for the confirms of all messages in the batch.
    pub(super) is_awaited: bool,
    /// The submitters that wait for the commit.
    pub(super) notify: SmallVec<Arc<dyn Notify>, 1>,
    pub(super) refused: RefusalCells,
    /// The batch is a part of this one, which gets its refusals.
    pub(super) split: Option<Arc<Split>>,
}

impl UncommittedBatch {
    /// A batch whose outcome is reported to nobody. [`SessionState::push_batch`] numbers it.
    pub(super) fn unobserved(
        settles: impl Into<Settles>,
        content: BatchContent,
    ) -> UncommittedBatch {
        UncommittedBatch {
            number: 0,
            settles: settles.into(),
            mode: SettleMode::Prompt,
            content,
            is_marked: false,
            is_awaited: false,
            notify: SmallVec::new(),
            refused: RefusalCells::default(),
            split: None,
        }
    }

    /// Whether each of the batch's publishers has closed its connection, or rejected its publishes.
    pub(super) fn is_abandoned(&self) -> bool {
        let of_split = self.split.as_ref().map(|split| split.refused());
        of_split.unwrap_or(&self.refused).are_abandoned()
    }

    /// Drops the publishes of an abandoned batch if a named publisher has sent any of them.
    ///
    /// That publisher may have queried its sequence on another node, and may give the same ids to
    /// new messages. The stream would confirm those as duplicates, without storing them.
    pub(super) fn drop_abandoned_named_publishes(&mut self) {
        if self.is_abandoned()
            && let BatchContent::Publishes(entry) = &self.content
            && EntryReader::new(&EntryBuf::shared(entry.clone()))
                .is_ok_and(|reader| reader.has_named_publishes())
        {
            leveret_host::reached("an ended publisher's batch is not resent");
            self.content = BatchContent::Empty;
        }
    }

    /// Marks the batch's messages as possible duplicates, because their publisher may republish
    /// them on another node.
    pub(super) fn mark_possible_duplicates(&mut self) {
        leveret_host::reached("unwritten deliveries are marked as redelivered");
        if std::mem::replace(&mut self.is_marked, true) {
            return;
        }
        let mark = |entry: &mut Bytes| {
            if let Ok(mut builder) = EntryBuilder::reopen(entry.to_vec()) {
                builder.may_be_again();
                // They would replace the offsets that the clients store on other nodes meanwhile.
                builder.drop_stored_offsets();
                *entry = builder.finish(None).to_bytes();
            }
        };
        match &mut self.content {
            BatchContent::Publishes(entry) => mark(entry),
            BatchContent::Step(step) => {
                if let StepAction::Commit {
                    entry, outgoing, ..
                } = &mut step.action
                {
                    mark(entry);
                    outgoing.iter_mut().for_each(|item| mark(&mut item.entry));
                }
            }
            BatchContent::Empty | BatchContent::Annotations(_) => {}
        }
    }

    /// Removes from the batch's requeues the messages that the same consumer has since received
    /// again. The next leader would otherwise take them from the consumer.
    pub(super) fn drop_requeues_of_held(&mut self, held: &FxHashSet<(ConsumerKey, Seq)>) {
        // The consumer of a transaction keeps its deliveries until the commit.
        if matches!(self.content, BatchContent::Step(_)) {
            return;
        }
        for settle in &mut self.settles {
            let Some(key) = settle.consumer.filter(|_| settle.how == Settle::Requeue) else {
                continue;
            };
            let is_held = |seq: Seq| held.contains(&(key, seq));
            let any = |&SettledRange { first, count, .. }: &SettledRange| {
                (first..first.saturating_add(u64::from(count))).any(is_held)
            };
            if !settle.ranges.iter().any(any) {
                continue;
            }
            settle.ranges = settle
                .ranges
                .iter()
                .flat_map(|range| {
                    (0..u64::from(range.count)).map(move |at| SettledRange {
                        number: range.number + at,
                        first: range.first + at,
                        count: 1,
                        cause: range.cause,
                    })
                })
                .filter(|range| !is_held(range.first))
                .collect();
        }
    }

    pub(super) fn to_message(&self) -> ToLeader {
        ToLeader::Batch {
            number: self.number,
            settles: self.settles.to_vec(),
            mode: self.mode,
            content: self.content.clone(),
        }
    }
}

/// A request that awaits its reply.
#[derive(Debug)]
pub(super) struct PendingRequest {
    pub(super) msg: ToLeader,
    pub(super) reply: Arc<dyn Reply>,
}

impl PendingRequest {
    /// Whether the caller has dropped its reference to the receiver.
    pub(super) fn is_abandoned(&self) -> bool {
        Arc::strong_count(&self.reply) == 1
    }
}

#[derive(Default)]
pub(super) struct SessionState {
    pub(super) leader: Option<Leader>,
    /// The most recent leader, kept while `leader` is `None`.
    pub(super) last_leader: Option<Leader>,
    /// Number of the last batch submitted.
    pub(super) last: u64,
    /// Number of the last batch with a large message.
    pub(super) last_large: u64,
    pub(super) uncommitted: VecDeque<UncommittedBatch>,
    /// The batch after `last`, while further submissions can join it.
    pub(super) open: Option<OpenBatch>,
    pub(super) concurrency: Concurrency,
    pub(super) timer: CommitTimer,
    pub(super) verification: super::lease::Verification,
    pub(super) consumers: Vec<Option<Consumer>>,
    /// The indexes of the empty cells in `consumers`.
    pub(super) free_cells: Vec<usize>,
    pub(super) pools: super::credit::Pools,
    /// The cells of the consumers that came with a moved queue. Their keys name other cells.
    pub(super) adopted: FxHashMap<ConsumerKey, usize>,
    pub(super) had_consumer: bool,
    /// The group's switches that this node has applied. The session follows only a leader with as many.
    pub(super) switches: u32,
    /// A leader that has applied a switch before this node.
    pub(super) announced: Option<Leader>,
    /// A queue has moved out of the group.
    pub(super) has_departures: bool,
    pub(super) watermark: Watermark,
    pub(super) requests: BTreeMap<u64, PendingRequest>,
    /// The number of pending requests that triggers the next sweep for abandoned ones.
    pub(super) requests_max: usize,
    pub(super) last_request: u64,
    /// The send queue. The flag allows a message to be delayed.
    pub(super) send_queue: VecDeque<(Leader, ToLeader, bool)>,
    pub(super) pumping: bool,
    /// Consumers to wake, outside the lock, because prefetch slots were freed.
    pub(super) to_wake: Vec<Waiter>,
    /// Short, empty lists for the deliveries to one connection.
    pub(super) spare_lists: Vec<Vec<Delivery>>,
}

/// The lowest number of pending requests that triggers a sweep for abandoned ones. They pile up
/// while there is no leader.
const REQUESTS_SWEEP_MIN: usize = 1024;
/// The most cells that a session without consumers keeps.
const CELLS_KEPT: usize = 32;

/// The range of one message.
pub(super) fn single(number: u64, first: Seq, cause: SettleCause) -> SettledRange {
    SettledRange {
        number,
        first,
        count: 1,
        cause,
    }
}

/// Appends a range to others with the same cause, and merges it with an adjacent last one.
pub(super) fn add(ranges: &mut SmallVec<SettledRange, 1>, next: SettledRange) {
    match ranges.last_mut() {
        Some(last)
            if last.number + u64::from(last.count) == next.number
                && last.first + u64::from(last.count) == next.first =>
        {
            last.count += next.count;
        }
        _ => ranges.push(next),
    }
}

/// Adds an ack for a message that has arrived at a no-ack consumer.
pub(super) fn add_auto_ack(
    settles: &mut Vec<Settlement>,
    queue: QueueId,
    key: ConsumerKey,
    item: &Item,
    cause: SettleCause,
) {
    /// With more consumers than this, a further settle costs less than the search.
    const SEARCH_MAX: usize = 256;
    let range = single(item.number, item.seq, cause);
    let mut latest = settles.iter_mut().rev().take(SEARCH_MAX);
    match latest.find(|s| s.consumer == Some(key)) {
        Some(settle) => add(&mut settle.ranges, range),
        None => settles.push(Settlement {
            queue,
            consumer: Some(key),
            how: Settle::Ack,
            ranges: [range].into(),
        }),
    }
}

pub(super) fn same_target(a: &Arc<dyn Notify>, b: &Arc<dyn Notify>) -> bool {
    std::ptr::addr_eq(Arc::as_ptr(a), Arc::as_ptr(b))
}

impl SessionState {
    #[inline]
    pub(super) fn cell_of(&self, key: ConsumerKey) -> Option<usize> {
        let index = (key >> 32) as usize;
        match self.consumers.get(index) {
            Some(Some(consumer)) if consumer.key == key => Some(index),
            _ => self.adopted.get(&key).copied(),
        }
    }

    pub(super) fn consumer(&mut self, key: ConsumerKey) -> Option<&mut Consumer> {
        let index = self.cell_of(key)?;
        self.consumers.get_mut(index)?.as_mut()
    }

    /// Reserves an empty cell in `consumers`.
    pub(super) fn free_cell(&mut self) -> usize {
        self.had_consumer = true;
        let index = self.free_cells.pop().unwrap_or_else(|| {
            self.consumers.push(None);
            self.consumers.len() - 1
        });
        debug_assert!(
            self.consumers[index].is_none(),
            "the free cell {index} has a consumer: {:?}",
            self.consumers[index]
        );
        index
    }

    /// Takes a consumer out of the session. It keeps its slots in a shared prefetch window.
    pub(super) fn take_consumer(&mut self, key: ConsumerKey) -> Option<Consumer> {
        let index = self.cell_of(key)?;
        let gone = self.consumers.get_mut(index)?.take()?;
        self.adopted.remove(&key);
        self.free_cells.push(index);
        if self.free_cells.len() == self.consumers.len() && self.consumers.len() > CELLS_KEPT {
            (self.consumers, self.free_cells) = Default::default();
        }
        self.pools.leave(key, &gone);
        Some(gone)
    }

    pub(super) fn remove(&mut self, key: ConsumerKey) -> Option<Consumer> {
        let gone = self.take_consumer(key)?;
        self.free_slots(&gone.spec.limiter.clone(), gone.prefetch_slots());
        if let Some(limiter) = gone.spec.limiter.as_ref().filter(|_| gone.granted > 0) {
            self.to_wake.extend(limiter.end_loan());
        }
        Some(gone)
    }

    /// Frees slots of a channel's shared prefetch window.
    pub(super) fn free_slots(&mut self, limiter: &Option<Arc<Limiter>>, slots: u32) {
        if let Some(limiter) = limiter.as_ref().filter(|_| slots > 0) {
            limiter.release(slots);
            self.to_wake.extend(limiter.take_waiters());
        }
    }

    /// Frees the prefetch slots that were granted to the previous leader.
    pub(super) fn revoke_grants(&mut self) {
        for consumer in self.consumers.iter_mut().flatten() {
            consumer.wanted = false;
            let unused = std::mem::take(&mut consumer.granted);
            if let Some(limiter) = consumer.spec.limiter.as_ref().filter(|_| unused > 0) {
                limiter.release(unused);
                self.to_wake.extend(limiter.end_loan());
                self.to_wake.extend(limiter.take_waiters());
            }
        }
    }

    /// Grants the leader free prefetch slots for a consumer, if the leader has asked for some. If
    /// the window is full, says so once, and the leader stops keeping messages for the consumer.
    pub(super) fn grant(&mut self, group: GroupId, key: ConsumerKey) {
        let Some(consumer) = self.consumer(key).filter(|c| c.wanted) else {
            return;
        };
        let waiter = Waiter {
            group,
            queue: consumer.queue,
            consumer: ConsumerSlot::from_key(key),
        };
        let Some(limiter) = &consumer.spec.limiter else {
            return;
        };
        // Link credit belongs to one consumer, so a grant need not leave any for others.
        let max = match limiter.turn_length() {
            _ if limiter.is_credit() => u32::from(u16::MAX),
            Some(length) if consumer.is_rationed => length,
            _ => PLACES_MAX,
        };
        let is_new = consumer.granted == 0;
        let Some(slots) = limiter.lend(max, is_new, waiter, &mut consumer.turn) else {
            return;
        };
        if slots > 0 || !std::mem::replace(&mut consumer.is_declined, true) {
            consumer.wanted = slots == 0;
            consumer.is_rationed |= slots == 0;
            consumer.granted += slots;
            self.send(match slots {
                0 => ToLeader::WindowFull { key },
                _ => ToLeader::Grant { key, slots },
            });
        }
    }

    /// Releases a cancelled consumer once it has no unacked messages.
    pub(super) fn release_if_empty(&mut self, key: ConsumerKey) {
        let empty = self
            .consumer(key)
            .is_some_and(|c| c.state == State::Cancelled && c.held.is_empty());
        if empty {
            self.remove(key);
            self.send(ToLeader::Release { key });
        }
    }

    /// Queues a message behind all earlier submissions. Only credit may pass the open batch.
    pub(super) fn send(&mut self, msg: ToLeader) {
        if !matches!(msg, ToLeader::Credit { .. }) {
            self.close_batch();
        }
        self.enqueue(msg, false);
    }

    fn enqueue(&mut self, msg: ToLeader, may_delay: bool) {
        if let Some(leader) = self.leader {
            debug_assert_eq!(
                switches_of(leader.era),
                self.switches,
                "a session sends to {leader:?}, which has applied another number of switches"
            );
            self.send_queue.push_back((leader, msg, may_delay));
        }
    }

    /// Whether these settles can be delayed: they are all acks, and their consumers' prefetch
    /// windows are far from full.
    fn may_delay(&mut self, settles: &[Settlement]) -> bool {
        /// Unacked messages and delayed acks may fill at most 1/8 of a consumer's window.
        const WINDOW_DIVISOR: usize = 8;
        let next = self.last + 1;
        let first_uncommitted = self.uncommitted.front().map_or(next, |batch| batch.number);
        settles.iter().all(|settle| {
            let consumer = settle.consumer.and_then(|key| self.consumer(key));
            consumer.is_some_and(|consumer| {
                if consumer.delayed_in < first_uncommitted {
                    consumer.delayed = 0;
                }
                let settled = settle.ranges.iter().map(|range| range.count as usize);
                let delayed = consumer.delayed + settled.sum::<usize>();
                let taken = consumer.held.len() + delayed;
                let spec = &consumer.spec;
                let is_wide =
                    spec.prefetch == 0 || taken * WINDOW_DIVISOR <= spec.prefetch as usize;
                let has_window = spec
                    .limiter
                    .as_ref()
                    .is_some_and(|limiter| !limiter.is_credit());
                let may_delay = settle.how == Settle::Ack && !has_window && is_wide;
                if may_delay {
                    (consumer.delayed, consumer.delayed_in) = (delayed, next);
                }
                may_delay
            })
        })
    }

    /// Whether these settles are all acks of clients. The lost ack of a shovel or link would put a
    /// second copy of its message into the target.
    fn are_client_acks(&mut self, settles: &[Settlement]) -> bool {
        settles.iter().all(|settle| {
            let consumer = settle.consumer.and_then(|key| self.consumer(key));
            settle.how == Settle::Ack
                && consumer.is_some_and(|consumer| !consumer.spec.link.is_mover())
        })
    }

    /// Starts the batch of a submission, and returns whether its frame may be delayed.
    pub(super) fn prepare(
        &mut self,
        settles: Settles,
        has_publishes: bool,
        origin: Origin,
    ) -> (UncommittedBatch, bool) {
        let is_unawaited = origin == Origin::Client { is_awaited: false } && !has_publishes;
        let mode = if is_unawaited && self.are_client_acks(&settles) {
            SettleMode::Unawaited
        } else {
            SettleMode::Prompt
        };
        let may_delay = is_unawaited && self.may_delay(&settles);
        let batch = UncommittedBatch {
            mode,
            is_awaited: origin == Origin::Client { is_awaited: true },
            ..UncommittedBatch::unobserved(settles, BatchContent::Empty)
        };
        (batch, may_delay)
    }

    /// Numbers a batch, queues it for sending and keeps it until it is committed. Returns its
    /// number.
    pub(super) fn push_batch(&mut self, mut batch: UncommittedBatch, may_delay: bool) -> u64 {
        self.close_batch();
        self.last += 1;
        batch.number = self.last;
        self.enqueue(batch.to_message(), may_delay);
        // A leader does not postpone the acks that a reattach resends.
        if batch.mode == SettleMode::Unawaited {
            batch.mode = SettleMode::Prompt;
        }
        let bytes = batch.content.encoded_len();
        if bytes >= LARGE_BYTES {
            self.last_large = self.last;
        }
        self.uncommitted.push_back(batch);
        let is_bulk = bytes >= BULK_BYTES || bytes > 0 && self.uncommitted.len() >= BULK_BATCHES;
        if is_bulk && self.timer.is_idle() {
            let in_flight = self
                .uncommitted
                .iter()
                .map(|batch| batch.content.encoded_len())
                .sum();
            self.timer.start(self.last, in_flight);
        }
        self.last
    }

    /// Submits the acks for deliveries that have arrived at no-ack consumers.
    pub(super) fn submit_auto_acks(&mut self, settles: Vec<Settlement>) {
        if settles.is_empty() {
            return;
        }
        // No-ack consumers have no prefetch window, so the acks can be delayed.
        let batch = UncommittedBatch::unobserved(settles, BatchContent::Empty);
        match self.open.as_mut().filter(|open| open.has_room()) {
            Some(open) => open.join(batch, None, true),
            None => _ = self.push_batch(batch, true),
        }
    }

    /// Drops the pending requests of closed connections.
    ///
    /// Must not run while a leader is working on them: a consumer that it has yet to attach could
    /// not be released, and would hold messages forever. In that case the reply cleans up.
    pub(super) fn drop_abandoned_requests(&mut self) {
        let mut abandoned = Vec::new();
        self.requests.retain(|_, pending| {
            let is_wanted = !pending.is_abandoned();
            if !is_wanted && let ToLeader::Attach { attach, .. } = &pending.msg {
                abandoned.push(attach.key);
            }
            is_wanted
        });
        for key in abandoned {
            self.remove(key);
        }
    }

    pub(super) fn request(&mut self, reply: Arc<dyn Reply>, msg: impl FnOnce(u64) -> ToLeader) {
        if self.leader.is_none() && self.requests.len() >= self.requests_max {
            self.drop_abandoned_requests();
            self.requests_max = REQUESTS_SWEEP_MIN.max(2 * self.requests.len());
        }
        self.last_request += 1;
        let msg = msg(self.last_request);
        self.send(msg.clone());
        self.requests
            .insert(self.last_request, PendingRequest { msg, reply });
    }

    /// Translates a connection's settles into the leader's delivery and sequence numbers. Adds
    /// cancelled consumers that now hold nothing to `emptied`.
    pub(super) fn resolve(
        &mut self,
        settled: &[SettleRange],
        emptied: &mut Vec<ConsumerKey>,
    ) -> Settles {
        let mut settles = Settles::new();
        for SettleRange { queue, how, range } in settled {
            let UnackedRange { slot, first, count } = *range;
            let (first, cause) = SettleCause::split(first, *how);
            let key = slot.key();
            let Some(consumer) = self.consumer(key) else {
                continue;
            };
            let cause = match how {
                Settle::Ack => consumer.ack_cause(),
                Settle::Drop | Settle::Requeue => cause,
            };
            let mut ranges = SmallVec::new();
            let mut taken = 0;
            let mut lost = 0;
            for number in first..first.saturating_add(u64::from(count)) {
                let Some(held) = consumer.held.take(number) else {
                    continue;
                };
                taken += 1;
                match held.number {
                    Some(number) => add(&mut ranges, single(number.get(), held.seq, cause)),
                    None => lost += 1,
                }
            }
            let report = consumer.lost_settled(lost);
            let over = consumer.state == State::Cancelled && consumer.held.is_empty();
            let is_stream = consumer.spec.start.is_some();
            let limiter = (consumer.spec.limiter.clone())
                .filter(|limiter| !limiter.is_credit() && !consumer.spec.no_ack);
            if over {
                emptied.push(key);
            }
            self.free_slots(&limiter, taken);
            if let Some(report) = report {
                self.send(report);
            }
            if ranges.is_empty() {
                continue;
            }
            // The leader delivers after each settle, so a consumer's requeues go in one.
            if let Some(last) = settles.last_mut().filter(|_| *how == Settle::Requeue)
                && (last.consumer, last.how) == (Some(key), *how)
            {
                last.ranges.extend(ranges);
                continue;
            }
            let settle = Settlement {
                queue: *queue,
                consumer: Some(key),
                how: *how,
                ranges,
            };
            if is_stream {
                self.send(ToLeader::SettleStream { settle })
            } else {
                settles.push(settle)
            }
        }
        settles
    }
}
