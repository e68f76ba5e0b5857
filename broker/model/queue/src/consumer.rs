//! A queue's consumers and their unacked messages.

mod late;
mod room;
mod round_robin;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use smallvec::SmallVec;

use self::late::LateConsumers;
pub(crate) use self::room::STALL_MS;
use self::room::{Awaiting, Pace};
use self::round_robin::{Neighbours, RoundRobins};
use crate::account::Reason;
use crate::queue::Place;
use crate::ready::{Hot, push_with};
use crate::{Limiter, Link, PLACES_MAX, Seq, SettledRange, Turn};

/// Identifies a consumer in its queue. The generation keeps a stale slot from matching a new
/// consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ConsumerSlot {
    pub(crate) index: u32,
    pub(crate) generation: u32,
}

impl ConsumerSlot {
    /// A number that orders slots, for sorting.
    pub fn key(self) -> u64 {
        u64::from(self.index) << 32 | u64::from(self.generation)
    }

    /// The slot with this key.
    pub fn from_key(key: u64) -> ConsumerSlot {
        ConsumerSlot {
            index: (key >> 32) as u32,
            generation: key as u32,
        }
    }
}

/// A range of a consumer's delivery numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnackedRange {
    /// The consumer that received the deliveries.
    pub slot: ConsumerSlot,
    /// First number.
    pub first: u64,
    /// The number of deliveries.
    pub count: u32,
}

/// A stream consumer's start position. If that message does not exist, the next one is used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Start {
    /// The oldest retained message.
    First,
    /// The newest message.
    Last,
    /// The next message to be published.
    #[default]
    Next,
    /// This sequence number, capped at [`Start::Next`] because it may come from a deleted stream.
    From(Seq),
    /// The first message published at or after this time, in Unix milliseconds.
    Since(u64),
    /// The message after this sequence number, which the consumer has already received.
    After(Seq),
}

/// The options of a basic.consume, or of the passive consumer that holds basic.get messages.
#[derive(Clone)]
pub struct ConsumerSpec {
    /// Its connection.
    pub link: Arc<dyn Link>,
    /// The connection's own handle, returned with every delivery.
    pub handle: u64,
    /// Deliveries are settled as they leave.
    pub no_ack: bool,
    /// The consumer must be the queue's only one.
    pub exclusive: bool,
    /// `x-priority`.
    pub priority: i32,
    /// The limit on unacked messages; 0 means unlimited.
    pub prefetch: u32,
    /// The window shared by the channel's consumers.
    pub limiter: Option<Arc<Limiter>>,
    /// The consumer represents basic.get and receives no pushed deliveries.
    pub passive: bool,
    /// The start position in a stream; `None` for other queues.
    pub start: Option<Start>,
}

impl ConsumerSpec {
    /// A consumer with acknowledgements and no limits.
    pub fn new(link: Arc<dyn Link>, handle: u64) -> ConsumerSpec {
        ConsumerSpec {
            link,
            handle,
            no_ack: false,
            exclusive: false,
            priority: 0,
            prefetch: 0,
            limiter: None,
            passive: false,
            start: None,
        }
    }
}

impl std::fmt::Debug for ConsumerSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "ConsumerSpec({}, prefetch {}, no_ack {})",
            self.handle, self.prefetch, self.no_ack
        )
    }
}

/// A consumer's status under single active consumer. It survives a leader change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Standing {
    /// The position in arrival order, from 1.
    pub arrival: u64,
    /// It is the single active consumer.
    pub active: bool,
}

/// A snapshot of one consumer, for listings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConsumerView {
    /// The consumer's slot in the queue.
    pub slot: ConsumerSlot,
    /// `x-priority`.
    pub priority: i32,
    /// The limit on unacked messages; 0 means unlimited.
    pub prefetch: u32,
    /// Refuses any other consumer.
    pub exclusive: bool,
    /// False if another consumer is the single active one.
    pub active: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// In the round-robin of its priority.
    Active,
    /// Its own window is full.
    Prefetch,
    /// Its connection has no credit, or its channel's window is full. A `Waiter` resumes it.
    Waiting,
    /// As `Waiting`, but it has room and waits for the broker. It counts as ready until this time.
    Awaiting(u64),
    /// Another consumer is the single active one.
    Standby,
    /// It is late, and gets no messages until its client responds.
    Yielding,
    /// It has reached the end of a stream.
    AtEnd,
    /// Cancelled or passive: it only holds its unacked messages.
    Holding,
}

#[derive(Debug)]
pub(crate) struct Consumer {
    pub spec: ConsumerSpec,
    pub generation: u32,
    pub state: State,
    /// The reason under which its acks count.
    pub ack_reason: Reason,
    /// Unacknowledged messages with numbers from `base` on; `None`: settled.
    unacked: VecDeque<Option<Hot>>,
    /// Number of the front of `unacked`.
    base: u64,
    /// Unacked messages numbered below `base`, moved here when `unacked` became sparse.
    stragglers: BTreeMap<u64, Hot>,
    pub unacked_len: u32,
    /// Deliveries that the queue has taken back after a failure, and that the client has not
    /// settled. They keep their prefetch slots.
    pub lost: u32,
    /// Messages reserved until the consumer's session answers a request for prefetch slots.
    pub promised: u32,
    /// Where its deliveries are staged.
    pub stage: Place,
    /// The position in arrival order, kept across leader changes.
    pub arrival: u64,
    /// Deliveries from this number on never reached the client.
    pub unsent_from: u64,
    /// Its position among the consumers of its channel's window.
    pub turn: Turn,
    /// While it is being resumed: the slots of that window that it may still take.
    pub turn_left: Option<u32>,
    /// It leaves in order, so its unacked deliveries have not failed.
    pub is_detached: bool,
    /// Some of its messages have been requeued in slices.
    pub has_sliced_requeue: bool,
    /// While its queue logs the delivery counts again: the deliveries below this number are left.
    pub stale_counts_below: u64,
    /// It is late: it gets no messages, and is the last choice for the single active role.
    yields: bool,
    pace: Pace,
    neighbours: Neighbours,
}

/// Beyond this many unacked messages, a consumer drops further bodies from memory if they are on
/// disk.
const HELD_BODIES_MAX: u32 = 4096;

/// The minimum length at which a sparse `unacked` is moved to `stragglers`.
const PLACES_SPARSE_MIN: usize = 1024;

impl Consumer {
    /// Remembers a delivered message and numbers it.
    #[inline(always)]
    pub fn hold(&mut self, mut hot: Hot) -> u64 {
        if self.unacked_len >= HELD_BODIES_MAX && hot.location.is_some() {
            hot.message = None;
        }
        let here = self.unacked_len as usize - self.stragglers.len();
        if self.unacked.len() >= PLACES_SPARSE_MIN && here < self.unacked.len() / 8 {
            self.move_to_stragglers();
        }
        let number = self.base + self.unacked.len() as u64;
        self.unacked.push_back(Some(hot));
        self.unacked_len += 1;
        number
    }

    #[cold]
    fn move_to_stragglers(&mut self) {
        let first = self.base;
        self.base += self.unacked.len() as u64;
        let numbered = (first..).zip(self.unacked.drain(..));
        self.stragglers
            .extend(numbered.filter_map(|(number, hot)| Some((number, hot?))));
    }

    /// Numbers a delivery to a consumer that never holds any.
    pub fn skip_number(&mut self) -> u64 {
        self.base += 1;
        self.base - 1
    }

    /// Drops the body of the latest delivery, which still occupies its prefetch slot.
    pub fn forget_last_body(&mut self) {
        if let Some(Some(hot)) = self.unacked.back_mut() {
            hot.message = None;
        }
    }

    /// Takes held messages back, in the order of their numbers.
    pub fn take(&mut self, first: u64, count: u64, out: &mut Vec<Hot>) {
        let end = first.saturating_add(count);
        let before = out.len();
        if first < self.base && !self.stragglers.is_empty() {
            let range = self.stragglers.range(first..end.min(self.base));
            let numbers: Vec<u64> = range.map(|(number, _)| *number).collect();
            out.extend(
                numbers
                    .iter()
                    .filter_map(|number| self.stragglers.remove(number)),
            );
        }
        let here = |number: u64| {
            number
                .saturating_sub(self.base)
                .min(self.unacked.len() as u64)
        };
        let (from, to) = (here(first) as usize, here(end) as usize);
        out.reserve((to - from).min(self.unacked_len as usize));
        for place in self.unacked.range_mut(from..to) {
            if let Some(hot) = place {
                push_with(out, || Hot {
                    message: hot.message.take(),
                    ..*hot
                });
                *place = None;
            }
        }
        self.taken(out.len() - before);
    }

    /// The held messages with delivery numbers in `first..end`.
    pub fn held_in(&self, first: u64, end: u64) -> impl Iterator<Item = &Hot> {
        let stragglers = self.stragglers.range(first..end).map(|(_, hot)| hot);
        let len = self.unacked.len() as u64;
        let position = |number: u64| number.saturating_sub(self.base).min(len) as usize;
        stragglers.chain(self.unacked.range(position(first)..position(end)).flatten())
    }

    /// Whether all messages of a range are unacked here.
    pub fn has_all(&self, range: &SettledRange) -> bool {
        let count = range.count as usize;
        let seqs = range.first..range.first.saturating_add(range.count.into());
        let is_wanted = |hot: &&Hot| seqs.contains(&hot.seq);
        let hinted = self.held_in(
            range.number,
            range.number.saturating_add(range.count.into()),
        );
        hinted.filter(is_wanted).count() == count || self.held().filter(is_wanted).count() == count
    }

    /// The delivery number from which on `numbers` has at most `max` held messages. It is less than
    /// the end of a range that is not empty, and the start once no held message precedes it.
    pub fn start_of_last(&self, numbers: std::ops::Range<u64>, max: u32) -> u64 {
        let end = numbers.end.min(self.base + self.unacked.len() as u64);
        let from = if end > self.base {
            end.saturating_sub(u64::from(max)).max(self.base)
        } else {
            let stragglers = self.stragglers.range(..end).rev();
            let last = stragglers.take(max as usize).last();
            last.map_or(0, |(number, _)| *number)
        };
        let lowest = self.stragglers.keys().next().map_or(self.base, |n| *n);
        if from <= lowest {
            numbers.start
        } else {
            from.max(numbers.start)
        }
    }

    /// Removes unacked messages by sequence number. `hint` is the expected delivery number of the
    /// first, with the rest consecutive. Falls back to a search if the hint is wrong.
    pub fn take_seqs(&mut self, hint: u64, first: Seq, count: u32, out: &mut Vec<Hot>) {
        let (before, end) = (out.len(), first.saturating_add(u64::from(count)));
        let mut next = first;
        let mut number = Some(hint);
        while let Some(hot) = number
            .filter(|_| next < end)
            .and_then(|number| self.take_if(number, next))
        {
            out.push(hot);
            next += 1;
            number = number.and_then(|number| number.checked_add(1));
        }
        if next < end && self.unacked_len as usize > out.len() - before {
            let wanted = |hot: &Hot| (next..end).contains(&hot.seq);
            let numbers = self.stragglers.iter().filter(|(_, hot)| wanted(hot));
            let numbers: Vec<u64> = numbers.map(|(number, _)| *number).collect();
            out.extend(numbers.iter().filter_map(|n| self.stragglers.remove(n)));
            let places = self.unacked.iter_mut();
            out.extend(places.filter_map(|place| place.take_if(|hot| wanted(hot))));
        }
        self.taken(out.len() - before);
    }

    /// Removes delivery `number` if it is message `seq`.
    fn take_if(&mut self, number: u64, seq: Seq) -> Option<Hot> {
        match number.checked_sub(self.base) {
            Some(at) => {
                let place = self.unacked.get_mut(usize::try_from(at).ok()?)?;
                place.take_if(|hot| hot.seq == seq)
            }
            None => {
                self.stragglers.get(&number).filter(|h| h.seq == seq)?;
                self.stragglers.remove(&number)
            }
        }
    }

    /// Updates the bookkeeping after `count` messages were removed.
    fn taken(&mut self, count: usize) {
        self.unacked_len -= count as u32;
        while let Some(None) = self.unacked.front() {
            self.unacked.pop_front();
            self.base += 1;
        }
        if self.unacked.is_empty() && self.unacked.capacity() > 1024 {
            self.unacked = VecDeque::new();
        }
        debug_assert!(
            (self.unacked_len == 0) == (self.unacked.is_empty() && self.stragglers.is_empty()),
            "a consumer counts {} unacked messages, but has {} recent slots and {} stragglers",
            self.unacked_len,
            self.unacked.len(),
            self.stragglers.len()
        );
    }

    /// Frees the capacity that earlier deliveries left behind.
    pub fn shrink(&mut self) {
        crate::ready::shrink(&mut self.unacked);
    }

    /// The memory of the consumer and its unacknowledged messages, without bodies.
    pub fn memory_bytes(&self) -> usize {
        let slots = self.unacked.capacity() + self.stragglers.len();
        size_of::<Consumer>() + slots * size_of::<Hot>()
    }

    /// The unacked messages.
    pub fn held(&self) -> impl Iterator<Item = &Hot> {
        self.stragglers
            .values()
            .chain(self.unacked.iter().flatten())
    }

    /// The unacked messages, for updating their locations.
    pub fn held_mut(&mut self) -> impl Iterator<Item = &mut Hot> {
        self.stragglers
            .values_mut()
            .chain(self.unacked.iter_mut().flatten())
    }

    /// The free slots in the consumer's own prefetch window.
    pub fn window_left(&self) -> u32 {
        match self.spec.prefetch {
            0 => u32::MAX,
            max => max
                .saturating_sub(self.unacked_len)
                .saturating_sub(self.lost),
        }
    }

    /// A snapshot, if the consumer is attached.
    pub fn view(&self, index: u32) -> Option<ConsumerView> {
        (self.state != State::Holding).then_some(ConsumerView {
            slot: ConsumerSlot {
                index,
                generation: self.generation,
            },
            priority: self.spec.priority,
            prefetch: self.spec.prefetch,
            exclusive: self.spec.exclusive,
            active: self.state != State::Standby,
        })
    }

    fn rank(&self) -> Rank {
        (Reverse(self.spec.priority), self.arrival, self.generation)
    }

    pub fn window_full(&self) -> bool {
        let taken = self.lost.saturating_add(self.unacked_len + self.promised);
        !self.spec.no_ack && self.spec.prefetch > 0 && taken >= self.spec.prefetch
    }
}

/// A consumer's priority, arrival and generation. The lowest is the next single active consumer.
type Rank = (Reverse<i32>, u64, u32);

/// The consumers of one queue.
#[derive(Debug, Default)]
pub(crate) struct Consumers {
    slots: SmallVec<Option<Box<Consumer>>, 1>,
    generation: u32,
    /// The indexes of the empty `slots`.
    #[allow(clippy::box_collection, reason = "keeps an idle queue small")]
    free: Option<Box<BTreeSet<u32>>>,
    round_robins: RoundRobins,
    awaiting: Awaiting,
    /// The sum of all consumers' `promised`.
    pub promised: u64,
    /// The consumer that was just granted prefetch slots, and the number of messages for which it
    /// goes first.
    pub served: Option<(u32, u32)>,
    /// Attached consumers (passive and cancelled ones not counted).
    pub attached: u32,
    /// The single active consumer, if any.
    pub single: Option<u32>,
    pub exclusive: bool,
    /// A mover has consumed, so messages may be set aside.
    pub has_had_mover: bool,
    /// The indexes of the attached consumers, kept only with single active consumer.
    #[allow(clippy::box_collection, reason = "keeps an idle queue small")]
    succession: Option<Box<BTreeMap<Rank, u32>>>,
    /// The highest arrival number so far.
    pub arrivals: u64,
    /// The single active consumer was active under the previous leader too, or was chosen by this
    /// one. A reattaching consumer cannot displace it.
    pub kept: bool,
    /// A consumer has arrived whose priority may exceed that of the single active one.
    pub has_newcomer: bool,
    late: Option<Box<LateConsumers>>,
}

impl Consumers {
    pub fn add(&mut self, spec: ConsumerSpec) -> (u32, ConsumerSlot) {
        self.generation = self.generation.wrapping_add(1);
        let generation = self.generation;
        let state = if spec.passive {
            State::Holding
        } else {
            State::Standby
        };
        let consumer = Box::new(Consumer {
            ack_reason: if spec.link.is_mover() {
                Reason::Moved
            } else {
                Reason::Acknowledged
            },
            spec,
            generation,
            state,
            unacked: VecDeque::new(),
            base: 1,
            stragglers: BTreeMap::new(),
            unacked_len: 0,
            lost: 0,
            promised: 0,
            stage: Place::default(),
            arrival: 0,
            unsent_from: u64::MAX,
            turn: Turn::default(),
            turn_left: None,
            is_detached: false,
            has_sliced_requeue: false,
            stale_counts_below: u64::MAX,
            yields: false,
            pace: Pace::UNKNOWN,
            neighbours: Neighbours::default(),
        });
        self.has_had_mover |= consumer.spec.link.is_mover();
        let index = match self.free.as_mut().and_then(|free| free.pop_first()) {
            Some(free) => {
                self.slots[free as usize] = Some(consumer);
                free
            }
            None => {
                self.slots.push(Some(consumer));
                (self.slots.len() - 1) as u32
            }
        };
        (index, ConsumerSlot { index, generation })
    }

    pub fn peek(&self, slot: ConsumerSlot) -> Option<&Consumer> {
        let consumer = self.slots.get(slot.index as usize)?.as_deref();
        consumer.filter(|c| c.generation == slot.generation)
    }

    pub fn find(&mut self, slot: ConsumerSlot) -> Option<&mut Consumer> {
        self.get(slot.index)
            .filter(|c| c.generation == slot.generation)
    }

    #[inline]
    pub fn get(&mut self, index: u32) -> Option<&mut Consumer> {
        self.slots.get_mut(index as usize)?.as_deref_mut()
    }

    pub fn iter(&self) -> impl Iterator<Item = (u32, &Consumer)> {
        (0..)
            .zip(&self.slots)
            .filter_map(|(i, c)| Some((i, c.as_deref()?)))
    }

    /// Snapshots of the attached consumers.
    pub fn views(&self) -> impl Iterator<Item = ConsumerView> {
        self.iter().filter_map(|(index, it)| it.view(index))
    }

    /// Whether a consumer of priority 0 or higher could take a message now.
    pub fn is_any_ready(&self) -> bool {
        let mut active = self.active().take_while(|it| it.spec.priority >= 0);
        active.any(|consumer| !consumer.window_full())
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Consumer> {
        self.slots.iter_mut().filter_map(|c| c.as_deref_mut())
    }

    pub fn remove(&mut self, index: u32) -> Option<Box<Consumer>> {
        let consumer = self.slots.get_mut(index as usize)?.take()?;
        debug_assert!(
            consumer.state == State::Holding && consumer.unacked_len == 0,
            "a consumer is removed in state {:?} with {} unacked messages",
            consumer.state,
            consumer.unacked_len
        );
        self.promised -= u64::from(consumer.promised);
        let free = self.free.get_or_insert_default();
        free.insert(index);
        while let Some(None) = self.slots.last() {
            self.slots.pop();
            free.pop_last();
        }
        if self.slots.is_empty() {
            (self.slots, self.free, self.awaiting) = Default::default();
        }
        Some(consumer)
    }

    /// Puts a consumer at the end of its round, unless it is late.
    pub fn activate(&mut self, index: u32) {
        let Some(consumer) = self.get(index) else {
            return;
        };
        if consumer.state == State::Active {
            return;
        }
        if consumer.yields {
            return self.deactivate(index, State::Yielding);
        }
        let was = std::mem::replace(&mut consumer.state, State::Active);
        let priority = consumer.spec.priority;
        if let State::Awaiting(until_ms) = was {
            self.awaiting.remove(until_ms, index);
        }
        self.join_round(index, priority);
    }

    /// Reactivates the consumers at the end of a stream after it has grown.
    pub fn wake_read(&mut self) {
        for index in 0..self.slots.len() as u32 {
            if self.get(index).is_some_and(|c| c.state == State::AtEnd) {
                self.activate(index);
            }
        }
    }

    /// Takes a consumer out of its round.
    pub fn deactivate(&mut self, index: u32, state: State) {
        self.served = None;
        let Some(consumer) = self.get(index) else {
            return;
        };
        let was = std::mem::replace(&mut consumer.state, state);
        let priority = consumer.spec.priority;
        if let State::Awaiting(until_ms) = was {
            self.awaiting.remove(until_ms, index);
        }
        if let State::Awaiting(until_ms) = state {
            self.awaiting.insert(until_ms, index);
        }
        if was == State::Active {
            self.leave_round(index, priority);
        }
    }

    /// The next consumer to deliver to.
    #[inline]
    pub fn next(&self) -> Option<u32> {
        match self.served {
            Some((index, _)) => Some(index),
            None => self.round_robins.first(),
        }
    }

    /// The number of reserved messages that the next consumer may not take.
    #[inline]
    pub fn promised_elsewhere(&self) -> u64 {
        // A consumer with granted slots must get a message. Otherwise two that share the last slot
        // could decline alternately forever.
        match self.served {
            Some(_) => 0,
            None => self.promised,
        }
    }

    /// Reserves a message for a consumer that has requested prefetch slots, and moves on to the
    /// next consumer.
    pub fn promise(&mut self, index: u32) {
        let Some(consumer) = self.get(index) else {
            return;
        };
        consumer.promised += 1;
        let (is_enough, state) = (consumer.promised >= PLACES_MAX, consumer.awaiting_grant());
        self.promised += 1;
        if is_enough {
            self.deactivate(index, state)
        } else {
            self.rotate()
        }
    }

    /// Advances past the consumer that [`Consumers::next`] returned.
    #[inline]
    pub fn rotate(&mut self) {
        if let Some((_, left)) = &mut self.served {
            *left -= 1;
            if *left == 0 {
                self.served = None;
            }
        } else {
            self.rotate_round();
        }
    }

    /// Makes a consumer the single active one, or none.
    pub fn make_single(&mut self, next: Option<u32>) {
        let before = std::mem::replace(&mut self.single, next);
        if before == next {
            return;
        }
        if let Some(index) = before
            && self.get(index).is_some_and(|c| c.state != State::Holding)
        {
            self.report_standing(index);
            self.deactivate(index, State::Standby);
        }
        if let Some(index) = next {
            self.report_standing(index);
            self.activate(index);
        }
    }

    /// Notifies a consumer of its `Standing`.
    pub fn report_standing(&mut self, index: u32) {
        let active = self.single == Some(index);
        if let Some(consumer) = self.get(index) {
            let (spec, arrival) = (&consumer.spec, consumer.arrival);
            let standing = Standing { arrival, active };
            spec.link.stands(spec.handle, Some(standing));
        }
    }

    /// Inserts an attached consumer in arrival order. `arrival` is its position under an earlier
    /// leader.
    pub fn arrive(&mut self, index: u32, arrival: Option<u64>) {
        let arrival = arrival.unwrap_or(self.arrivals + 1);
        self.arrivals = self.arrivals.max(arrival);
        self.has_newcomer = true;
        if let Some(consumer) = self.get(index) {
            consumer.arrival = arrival;
            let rank = consumer.rank();
            self.succession.get_or_insert_default().insert(rank, index);
        }
    }

    /// Undoes [`Consumers::arrive`].
    pub fn depart(&mut self, index: u32) {
        if let Some(rank) = self.at(index).map(Consumer::rank)
            && let Some(succession) = &mut self.succession
        {
            succession.remove(&rank);
        }
    }

    /// The next single active consumer: the earliest with the highest priority, as in RabbitMQ's
    /// classic queues. Late consumers come last.
    pub fn next_single(&self) -> Option<u32> {
        let mut all = self.succession.as_ref()?.values().copied();
        let is_eligible = |index: &u32| self.at(*index).is_some_and(|consumer| !consumer.yields);
        all.clone().find(is_eligible).or_else(|| all.next())
    }

    /// Turns single active consumer on or off for the attached consumers.
    pub fn set_single(&mut self, single: bool) {
        let attached = self.iter().filter(|(_, c)| c.state != State::Holding);
        let mut attached: Vec<(u32, u32)> = attached.map(|(i, c)| (c.generation, i)).collect();
        attached.sort_unstable();
        self.succession = None;
        self.single = None;
        if single {
            for (_, index) in &attached {
                self.arrive(*index, None);
            }
            self.single = self.next_single();
        }
        for (_, index) in attached {
            if single {
                self.report_standing(index);
            } else if let Some(consumer) = self.get(index) {
                consumer.spec.link.stands(consumer.spec.handle, None);
            }
            let standby = self.get(index).is_some_and(|c| c.state == State::Standby);
            if single && self.single != Some(index) {
                self.deactivate(index, State::Standby);
            } else if standby {
                self.activate(index);
            }
        }
    }

    /// Whether an active consumer has a free slot in its own prefetch window.
    pub fn has_free_window(&self) -> bool {
        self.active()
            .any(|it| it.spec.no_ack || it.window_left() > 0)
    }
}

#[cfg(test)]
mod tests {
    use leveret_bytes::{GroupId, Location, QueueId};

    use super::*;
    use crate::queue::{Ctx, Queue, Staging};
    use crate::{Effects, NoStore, Settings};

    /// Regression: after four billion deliveries, closing the channel did not requeue unacked
    /// messages.
    #[test]
    fn unacked_messages_requeue_after_delivery_numbers_exceed_u32() {
        let mut queue = Queue::new(QueueId(1), Settings::default(), 0);
        let spec = ConsumerSpec::new(Arc::new(()), 1);
        let slot = queue.attach(spec, None, 0).expect("nothing in the way");
        let consumer = queue.consumers.find(slot).expect("just attached");
        consumer.base = 1 << 33;
        consumer.hold(Hot {
            seq: 1,
            message: None,
            location: Location::ZERO,
            size: 10,
            overhead: 0,
            returns: 0,
            redelivered: false,
            claimable: false,
            level: 0,
        });
        queue.unacked = 1;
        queue.unacked_bytes = 10;
        let ctx = &mut Ctx {
            group: GroupId(1),
            is_armed: false,
            is_mirrored: false,
            now_ms: 0,
            store: &NoStore,
            effects: &mut Effects::default(),
            staging: &mut Staging::default(),
            totals: &mut Default::default(),
        };
        queue.release(slot, false, ctx);
        let depth = queue.depth();
        assert_eq!((depth.ready, depth.unacked), (1, 0));
    }
}
