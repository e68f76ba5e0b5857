//! A queue's ready messages: a head in memory, a tail of runs on disk, and messages that arrived
//! after a failed page-out.
//!
//! Invariant per level: sequence numbers ascend within each part, and from `head` to `tail` and
//! `beside` to `late`. Deliveries come only from the head, so they precede the tail. The exception
//! is a message that a reattaching consumer reclaims from the tail; if requeued, it goes to
//! `beside`.
//! In a queue with message keys, any message can be delivered next; see `keyed`.
//!
//! A stream is entirely in the tail, except for the oldest messages, which are loaded for retention
//! checks.

mod forecast;
mod hot;
mod keyed;
mod level;
mod lost;
mod order;
mod pack;
mod peek;
mod pick;
mod refill;
mod relocate;
mod seek;
mod shed;
mod slice;
mod take;
mod upcoming;

use leveret_bytes::{Location, QueueId};
use smallvec::SmallVec;

pub(crate) use self::hot::{Hot, Refill, push_with};
use self::level::Level;
use self::refill::{REFILL_GROWTH, REFILL_MESSAGES};
pub(crate) use self::seek::Seek;
pub(crate) use self::shed::shrink;
pub(crate) use self::slice::{ByTime, read_run};
use crate::dispatch::Dispatch;
use crate::handover::Delivered;
use crate::{RunSet, Seq, Store, StoreError};

/// All ready messages of a queue, by priority level.
#[derive(Debug)]
pub(crate) struct Ready {
    /// The levels up to the highest ever used.
    levels: SmallVec<Level, 1>,
    max_level: u8,
    messages: u64,
    bytes: u64,
    /// No run that begins before it is extended.
    barrier: Location,
    /// Set in a queue that behaves as in RabbitMQ 4.
    order: Option<Box<order::Order>>,
    /// Set in a queue with [rules](crate::dispatch::Rules). Its key index overrides `order`.
    pub dispatch: Option<Box<Dispatch>>,
}

impl Ready {
    pub fn new(max_priority: u8) -> Self {
        Ready {
            levels: SmallVec::new(),
            max_level: max_priority,
            messages: 0,
            bytes: 0,
            barrier: Location::ZERO,
            order: None,
            dispatch: None,
        }
    }

    /// Stops extending runs that begin before `barrier`, because records that a scan must not read
    /// may precede it.
    pub fn set_barrier(&mut self, barrier: Location) {
        self.barrier = barrier;
    }

    pub fn barrier(&self) -> Location {
        self.barrier
    }

    pub fn messages(&self) -> u64 {
        self.messages
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.messages == 0
    }

    pub fn level_of(&self, message: &crate::Message) -> u8 {
        message
            .priority_in(self.has_default_priority())
            .min(self.max_level)
    }

    #[inline(always)]
    fn level_mut(&mut self, level: u8) -> &mut Level {
        let at = usize::from(level.min(self.max_level));
        if at >= self.levels.len() {
            self.add_levels(at + 1);
        }
        &mut self.levels[at]
    }

    #[cold]
    fn add_levels(&mut self, count: usize) {
        self.levels.resize_with(count, Level::default);
    }

    /// Adds a message, and returns the number of messages that this paged out.
    #[inline(always)]
    pub fn push(&mut self, queue: QueueId, hot: Hot, store: &dyn Store) -> u64 {
        self.messages += 1;
        self.bytes += u64::from(hot.size);
        let barrier = self.barrier;
        let level = self.level_mut(hot.level);
        if level.takes(hot.location.is_some(), store) {
            level.head_bytes += u64::from(hot.size);
            level.head.push_back(hot);
            return 0;
        }
        // Copy the fields so that the value's address is never taken, and the fast path can build
        // it in place.
        let Hot {
            seq,
            message,
            location,
            size,
            overhead,
            returns,
            redelivered,
            claimable,
            level: priority,
        } = hot;
        let hot = Hot {
            seq,
            message,
            location,
            size,
            overhead,
            returns,
            redelivered,
            claimable,
            level: priority,
        };
        level.push_behind(queue, hot, store, |_| barrier)
    }

    /// Whether the next transient message of this level goes straight to the pager.
    #[inline]
    pub fn pages_next(&self, level: u8, store: &dyn Store) -> bool {
        let level = self.levels.get(usize::from(level));
        level.is_some_and(|level| !level.takes(false, store) && level.late.is_empty())
            && self.key_index().is_none()
    }

    pub fn put_back(&mut self, hot: Hot) {
        if let Some(index) = self.key_index_mut() {
            index.put_back(&hot);
        }
        self.messages += 1;
        self.bytes += u64::from(hot.size);
        self.level_mut(hot.level).put_back(hot);
    }

    /// Requeues messages, which must be sorted by sequence number.
    pub fn put_all_back(&mut self, mut back: Vec<Hot>) {
        debug_assert!(
            back.is_sorted_by(|a, b| a.seq < b.seq),
            "requeued messages repeat or are out of order: {:?}",
            Vec::from_iter(back.iter().map(|hot| hot.seq))
        );
        for (at, level) in self.levels.iter_mut().enumerate() {
            let is_here = |hot: &Hot| usize::from(hot.level) == at;
            let here: Vec<Hot> = if back.iter().all(is_here) {
                std::mem::take(&mut back)
            } else {
                back.extract_if(.., |hot| is_here(hot)).collect()
            };
            self.messages += here.len() as u64;
            if let Some(index) = self.dispatch.as_mut().and_then(|it| it.index.as_mut()) {
                here.iter().rev().for_each(|hot| index.put_back(hot));
            }
            self.bytes += here.iter().map(|hot| u64::from(hot.size)).sum::<u64>();
            level.put_all_back(here);
        }
        // Levels beyond those in use.
        back.into_iter().for_each(|hot| self.put_back(hot));
    }

    /// The sequence number of [`Ready::front`], without a disk read.
    #[inline(always)]
    pub fn next_seq(&self) -> Option<Seq> {
        if let Some(index) = self.key_index() {
            return index.next();
        }
        if self.is_rabbitmq_4() {
            return self.choose().map(|(seq, _)| seq);
        }
        self.levels
            .iter()
            .rev()
            .find(|level| level.has_messages())?
            .next_seq()
    }

    /// The next message, with its body.
    #[inline(always)]
    pub fn front(&mut self, ctx: &Refill<'_>) -> Result<Option<&Hot>, StoreError> {
        match self.key_index() {
            Some(_) => self.front_keyed(ctx),
            None => self.first(ctx),
        }
    }

    /// The message that would be next without keys, with its body.
    #[inline(always)]
    pub fn first(&mut self, ctx: &Refill<'_>) -> Result<Option<&Hot>, StoreError> {
        if self.is_rabbitmq_4() {
            return self.front_chosen(ctx);
        }
        for (i, level) in self.levels.iter_mut().enumerate().rev() {
            if level.has_messages() {
                level.fill(ctx, i as u8)?;
                return Ok(level.head.front());
            }
        }
        Ok(None)
    }

    /// Removes the message that [`Ready::front`] returned. Always inlined: returning through the
    /// stack costs a stall per message.
    #[inline(always)]
    pub fn pop(&mut self) -> Option<Hot> {
        match self.dispatch {
            Some(_) => self.pop_by_rules(),
            None => self.pop_first(),
        }
    }

    /// Removes the message that [`Ready::first`] returned. It does not count towards a rate.
    #[inline(always)]
    pub fn pop_first(&mut self) -> Option<Hot> {
        if self.is_rabbitmq_4() {
            return self.pop_chosen();
        }
        let level = self
            .levels
            .iter_mut()
            .rev()
            .find(|level| level.has_messages())?;
        let hot = level.pop()?;
        self.messages -= 1;
        self.bytes = self.bytes.saturating_sub(u64::from(hot.size));
        Some(hot)
    }

    /// The number of the first message of `level`. It reads nothing.
    #[inline]
    pub fn next_seq_of(&self, level: u8) -> Option<Seq> {
        let level = self.levels.get(usize::from(level));
        level.filter(|level| level.len() > 0)?.next_seq()
    }

    /// The first message of `level`, with its body.
    pub fn front_of(&mut self, level: u8, ctx: &Refill<'_>) -> Result<Option<&Hot>, StoreError> {
        let Some(found) = self.levels.get_mut(usize::from(level)) else {
            return Ok(None);
        };
        found.fill(ctx, level)?;
        Ok(found.head.front())
    }

    /// Takes the message that [`Ready::front_of`] showed.
    pub fn pop_level(&mut self, level: u8) -> Option<Hot> {
        let hot = self.levels.get_mut(usize::from(level))?.pop()?;
        self.messages -= 1;
        self.bytes = self.bytes.saturating_sub(u64::from(hot.size));
        Some(hot)
    }

    /// Takes the first message of any level for which `expired` holds.
    pub fn pop_expired(
        &mut self,
        ctx: &Refill<'_>,
        mut expired: impl FnMut(&Hot) -> bool,
    ) -> Result<Option<Hot>, StoreError> {
        // A requeued message can be the next one without being the first of its level.
        if self.is_rabbitmq_4() && self.front_chosen(ctx)?.is_some_and(&mut expired) {
            return Ok(self.pop_chosen());
        }
        for (i, level) in self.levels.iter_mut().enumerate().rev() {
            if level.len() == 0 {
                continue;
            }
            level.fill(ctx, i as u8)?;
            if level.head.front().is_some_and(&mut expired) {
                let Some(hot) = level.pop() else {
                    continue;
                };
                self.messages -= 1;
                self.bytes = self.bytes.saturating_sub(u64::from(hot.size));
                return Ok(Some(hot));
            }
        }
        if self.key_index().is_some() && self.front_keyed(ctx)?.is_some_and(&mut expired) {
            return Ok(self.pop_keyed());
        }
        Ok(None)
    }

    /// The first message of each level.
    pub fn fronts(&mut self, ctx: &Refill<'_>) -> Result<impl Iterator<Item = &Hot>, StoreError> {
        for (i, level) in self.levels.iter_mut().enumerate() {
            if level.len() > 0 {
                level.fill(ctx, i as u8)?;
            }
        }
        Ok(self.levels.iter().filter_map(|l| l.head.front()))
    }

    /// Removes and returns all messages, level by level.
    pub fn drain(&mut self) -> (Vec<Hot>, Vec<RunSet>) {
        let mut hot = Vec::new();
        let mut tails = Vec::new();
        for level in &mut self.levels {
            hot.extend(level.head.drain(..));
            hot.extend(std::mem::take(&mut level.beside).into_values());
            hot.extend(level.late.drain(..));
            tails.push(std::mem::take(&mut level.tail));
            *level = Level::default();
        }
        if let Some(order) = &mut self.order {
            order.clear();
        }
        self.messages = 0;
        self.bytes = 0;
        (hot, tails)
    }

    /// Takes over restored messages of a level, whose bodies are on disk.
    pub fn restore(&mut self, level: usize, runs: RunSet) {
        if runs.is_empty() {
            return;
        }
        let level = self.level_mut(u8::try_from(level).unwrap_or(u8::MAX));
        let before = level.tail.len();
        level.tail.merge(runs);
        let added = level.tail.len() - before;
        self.messages += added;
    }

    pub fn set_bytes(&mut self, bytes: u64) {
        self.bytes = bytes;
    }

    /// Messages in memory and runs on disk, for a checkpoint: (level, hot messages, runs).
    pub fn parts(&self) -> impl Iterator<Item = (usize, impl Iterator<Item = &Hot>, &RunSet)> {
        self.levels.iter().enumerate().map(|(i, l)| {
            (
                i,
                l.head.iter().chain(l.beside.values()).chain(&l.late),
                &l.tail,
            )
        })
    }

    /// The number of messages that consumers may reclaim. On disk, these are the `inherited` ones.
    pub fn claimable(&self, inherited: &Delivered) -> u64 {
        let parts = self.parts().map(|(_, hot, tail)| {
            let marked = inherited.marks.iter().take_while(|_| !tail.is_empty());
            let marked = marked.filter(|seq| tail.contains(*seq)).count();
            (hot.filter(|hot| hot.claimable).count() + marked) as u64
                + tail.count_below(inherited.below)
        });
        parts.sum()
    }

    /// The messages in memory.
    pub fn hot_mut(&mut self) -> impl Iterator<Item = &mut Hot> {
        self.levels.iter_mut().flat_map(|level| {
            let head = level.head.iter_mut();
            head.chain(level.beside.values_mut()).chain(&mut level.late)
        })
    }
}
