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
            && self.firsts().any(|(first, _)| first < seq)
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
            level.beside.keys().take(behind).for_each(|seq| visit(*seq));
            if !levels_alternate {
                left = left.saturating_sub(level.len() as usize);
            }
        }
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
