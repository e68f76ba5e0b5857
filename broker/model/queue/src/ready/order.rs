//! The delivery order of RabbitMQ 4.2's quorum queues.
//!
//! Requeued messages go first, in the order of their requeues. Then two messages of high priority
//! go for each normal one. The levels store messages as in any priority queue, and this module only
//! chooses among them. Only a planned handover keeps its state: after a failure, requeued messages
//! are at their original positions.

use std::collections::VecDeque;

use leveret_bytes::Location;

use super::level::SHIFT_MAX;
use super::{Hot, Level, Ready, Refill, read_run};
use crate::settings::{HIGH_PRIORITY, Priorities};
use crate::{Run, Seq, StoreError};

/// Messages of high priority for each normal one.
const HIGH_SHARE: u8 = 2;

#[derive(Debug)]
pub(super) struct Order {
    priorities: Priorities,
    /// Counts first deliveries, from 0 to [`HIGH_SHARE`].
    turn: u8,
    /// The number and level of each requeued message. Some may have left the queue since.
    requeued: VecDeque<(Seq, u8)>,
}

impl Order {
    pub(super) fn clear(&mut self) {
        (self.turn, self.requeued) = (0, VecDeque::new());
    }
}

impl Level {
    #[inline(always)]
    fn position(&self, seq: Seq) -> Option<usize> {
        // The numbers behind a message usually have no gaps.
        let behind = self.head.back()?.seq.checked_sub(seq)?;
        let at = (self.head.len() as u64 - 1).saturating_sub(behind) as usize;
        if self.head[at].seq == seq {
            return Some(at);
        }
        self.head.binary_search_by_key(&seq, |hot| hot.seq).ok()
    }

    /// Whether the message is where [`Level::put_back`] puts one.
    pub(super) fn has_requeued(&self, seq: Seq) -> bool {
        self.position(seq).is_some() || self.beside.contains(seq)
    }

    /// The first message or a requeued one, with its body.
    pub(super) fn load_one(
        &mut self,
        seq: Seq,
        level: u8,
        ctx: &Refill<'_>,
    ) -> Result<Option<&Hot>, StoreError> {
        if self.next_seq() == Some(seq) {
            self.fill(ctx, level)?;
            return Ok(self.head.front());
        }
        let found = match self.position(seq) {
            Some(at) => self.head.get_mut(at),
            None => self.beside.get_mut(seq),
        };
        let Some(hot) = found else { return Ok(None) };
        if hot.message.is_none() {
            let run = Run {
                first: seq,
                location: hot.location,
                count: 1,
                span: 0,
            };
            let mut stored = read_run(ctx.store, ctx.queue, &run, Location::NONE, 1)?;
            hot.message = stored.pop().map(|stored| stored.message);
        }
        Ok(Some(hot))
    }

    /// Removes the message that [`Level::load_one`] returned.
    pub(super) fn remove_one(&mut self, seq: Seq) -> Option<Hot> {
        match self.position(seq) {
            Some(0) => return self.pop(),
            Some(at) if at.min(self.head.len() - at) <= SHIFT_MAX => {
                let hot = self.head.remove(at)?;
                self.head_bytes -= u64::from(hot.size);
                return Some(hot);
            }
            Some(at) => self.cut_head(at),
            None => {}
        }
        self.beside.remove(seq)
    }
}

fn is_ready(levels: &[Level], (seq, level): (Seq, u8)) -> bool {
    levels
        .get(usize::from(level))
        .is_some_and(|level| level.has_requeued(seq))
}

impl Ready {
    /// Selects RabbitMQ 4's order, unless `priorities` is `None`.
    pub fn with_order(mut self, priorities: Option<Priorities>) -> Ready {
        self.order = priorities.map(|priorities| {
            Box::new(Order {
                priorities,
                turn: 0,
                requeued: VecDeque::new(),
            })
        });
        self
    }

    #[inline]
    pub fn is_rabbitmq_4(&self) -> bool {
        self.order.is_some()
    }

    /// Whether a message without a priority ranks above one with priority 0.
    #[inline]
    pub fn has_default_priority(&self) -> bool {
        let order = self.order.as_ref();
        order.is_some_and(|order| order.priorities == Priorities::Strict)
    }

    /// The number of levels, from the lowest, whose messages all have the same priority.
    pub fn normal_levels(&self) -> u8 {
        match self.order.as_ref().map(|it| it.priorities) {
            Some(Priorities::Two) => HIGH_PRIORITY,
            _ => 1,
        }
    }

    /// Records the order of messages that are about to be put back.
    pub fn note_requeued(&mut self, back: &[Hot]) {
        if self.key_index().is_none()
            && let Some(order) = &mut self.order
        {
            order
                .requeued
                .extend(back.iter().map(|hot| (hot.seq, hot.level)));
        }
    }

    /// The number of recorded requeues.
    pub fn requeues(&self) -> usize {
        self.order.as_ref().map_or(0, |order| order.requeued.len())
    }

    /// Moves the requeues from position `from` on ahead of the earlier ones.
    pub fn prefer_requeues(&mut self, from: usize) {
        if let Some(order) = &mut self.order {
            order.requeued.rotate_left(from.min(order.requeued.len()));
        }
    }

    /// The position in the cycle of priorities, and the first `max` requeued messages.
    pub fn turns(&self, max: usize) -> (u8, Vec<Seq>) {
        let Some(order) = &self.order else {
            return Default::default();
        };
        let requeued = order.requeued.iter().take(max);
        let ready = requeued.filter(|requeued| is_ready(&self.levels, **requeued));
        (order.turn, ready.map(|(seq, _)| *seq).collect())
    }

    /// Continues from [`Ready::turns`]. The requeued messages must be [loaded](Ready::load).
    pub fn resume_turns(&mut self, turn: u8, requeued: &[Seq]) {
        let Some(order) = &mut self.order else { return };
        order.turn = turn.min(HIGH_SHARE);
        for &seq in requeued.iter().rev() {
            if let Some(level) = self.levels.iter().position(|level| level.has_requeued(seq)) {
                order.requeued.push_front((seq, level as u8));
            }
        }
    }

    /// The number and level of the next message.
    pub(super) fn choose(&self) -> Option<(Seq, u8)> {
        let order = self.order.as_ref()?;
        if let Some(requeued) = order
            .requeued
            .iter()
            .find(|it| is_ready(&self.levels, **it))
        {
            return Some(*requeued);
        }
        let first = |level| Some((self.next_seq_of(level)?, level));
        if order.priorities != Priorities::Two {
            let highest = self.levels.len().checked_sub(1)? as u8;
            return (0..=highest).rev().find_map(first);
        }
        match (
            first(HIGH_PRIORITY),
            (0..HIGH_PRIORITY).filter_map(first).min(),
        ) {
            // Even in its turn, a normal message overtakes no older one of high priority.
            (Some(high), Some(normal)) if order.turn == HIGH_SHARE => Some(high.min(normal)),
            (high, normal) => high.or(normal),
        }
    }

    /// Forgets the leading requeues whose messages have left.
    fn trim_requeues(&mut self) {
        let Some(order) = &mut self.order else { return };
        while order
            .requeued
            .front()
            .is_some_and(|it| !is_ready(&self.levels, *it))
        {
            order.requeued.pop_front();
        }
        if order.requeued.is_empty() {
            order.requeued.shrink_to(SHIFT_MAX);
        }
    }

    /// [`Ready::front`] in this order.
    pub(super) fn front_chosen(&mut self, ctx: &Refill<'_>) -> Result<Option<&Hot>, StoreError> {
        self.trim_requeues();
        match self.choose() {
            Some((seq, level)) => self.level_mut(level).load_one(seq, level, ctx),
            None => Ok(None),
        }
    }

    /// [`Ready::pop`] in this order.
    pub(super) fn pop_chosen(&mut self) -> Option<Hot> {
        let (seq, level) = self.choose()?;
        let hot = self.level_mut(level).remove_one(seq)?;
        self.messages -= 1;
        self.bytes = self.bytes.saturating_sub(u64::from(hot.size));
        if let Some(order) = self.order.as_mut().filter(|it| it.requeued.is_empty()) {
            order.turn = (order.turn + 1) % (HIGH_SHARE + 1);
        }
        self.trim_requeues();
        Some(hot)
    }
}
