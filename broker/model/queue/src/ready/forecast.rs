//! Predicts the next deliveries of a queue whose messages overtake each other. It reads nothing.

use super::Ready;
use crate::Seq;

impl Ready {
    /// Whether the messages go out in the order of their numbers.
    #[inline]
    pub fn is_in_order(&self) -> bool {
        let mut used = self.levels.iter().filter(|level| level.len() > 0);
        self.key_index().is_none() && used.nth(1).is_none()
    }

    /// Whether a message that has just been popped has overtaken another.
    #[inline]
    pub fn has_older(&self, seq: Seq) -> bool {
        (self.levels.len() > 1 || self.dispatch.is_some() || self.order.is_some())
            && self
                .levels
                .iter()
                .any(|level| level.next_seq().is_some_and(|first| first < seq))
    }

    /// Visits about `count` messages that will probably be delivered next.
    pub fn forecast(&self, count: usize, visit: &mut dyn FnMut(Seq)) {
        if let Some(index) = self.key_index() {
            return index.forecast(count, visit);
        }
        let (levels_alternate, mut left) = (self.normal_levels() > 1, count);
        for level in self.levels.iter().rev() {
            level.head.iter().take(left).for_each(|hot| visit(hot.seq));
            let behind = left.saturating_sub(level.head.len());
            let stored = level
                .tail
                .iter_cached()
                .flat_map(|run| run.first..run.end());
            let late = level.late.iter().map(|hot| hot.seq);
            stored.chain(late).take(behind).for_each(&mut *visit);
            level
                .beside
                .values()
                .take(behind)
                .for_each(|hot| visit(hot.seq));
            if !levels_alternate {
                left = left.saturating_sub(level.len() as usize);
            }
        }
    }

    /// The level of the message that [`Ready::next_seq`] names.
    #[inline]
    pub fn next_level(&self) -> usize {
        let chosen = match self.key_index() {
            _ if self.levels.len() == 1 => return 0,
            Some(index) => index.next_with_level(),
            None if self.is_rabbitmq_4() => self.choose(),
            None => {
                return self
                    .levels
                    .iter()
                    .rposition(|level| level.len() > 0)
                    .unwrap_or(0);
            }
        };
        chosen.map_or(0, |(_, level)| level.into())
    }

    /// The number of messages in a level.
    pub fn len_of(&self, level: usize) -> u64 {
        self.levels.get(level).map_or(0, |level| level.len())
    }

    /// About the number of the message that has `count` others of its level before it.
    pub fn seq_behind(&self, level: usize, count: u64) -> Seq {
        /// Bounds the work. The messages beyond these runs are taken to be as dense.
        const RUNS_MAX: usize = 256;
        let Some((level, first)) = self
            .levels
            .get(level)
            .and_then(|level| Some((level, level.next_seq()?)))
        else {
            return Seq::MAX;
        };
        if let Some(hot) = level.head.get(count as usize) {
            return hot.seq;
        }
        let mut passed = level.head.len() as u64;
        let mut end = level.head.back().map_or(first, |hot| hot.seq);
        for run in level.tail.iter_cached().take(RUNS_MAX) {
            if count - passed < run.end() - run.first {
                return run.first + (count - passed);
            }
            (passed, end) = (passed + (run.end() - run.first), run.end());
        }
        let spacing = (end.saturating_sub(first) / passed.max(1)).max(1);
        end.saturating_add((count - passed).saturating_mul(spacing))
    }

    /// The lowest level whose new messages would be behind fewer than `count` others.
    pub fn first_short_level(&self, count: u64) -> usize {
        let mut ahead = 0;
        let long = self.levels.iter().rposition(|level| {
            ahead += level.len();
            ahead >= count
        });
        long.map_or(0, |level| level + 1)
    }

    /// Whether a level below this one has messages.
    pub fn has_lower(&self, level: u8) -> bool {
        self.levels
            .iter()
            .take(level.into())
            .any(|level| level.len() > 0)
    }
}
