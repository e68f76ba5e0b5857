//! Schedules the retries of a queue's stuck dead letters.
//!
//! Letters with the same obstacles form a *line*, in the order in which they left the queue. A line
//! probes its obstacles with its first letter, with exponential backoff, and sends one more letter
//! at a time for each that gets through. So the cost of an obstacle does not depend on the number
//! of letters behind it, and letters for other targets pass.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::{QueueId, Seq};

/// The first and the longest backoff.
const RETRY_MS_MIN: u64 = 20;
const RETRY_MS_MAX: u64 = 3000;
/// The longest backoff for obstacles that the node checks without a write.
const POLL_MS_MAX: u64 = 250;
/// The lines of one queue. Letters with further obstacles join the unroutable ones.
const LINES_MAX: usize = 256;
/// Unroutable letters that are retried together. They take turns, because each has its own route.
const UNROUTABLE_WINDOW: usize = 1024;
/// Letters without a known obstacle that are retried together. As many hold back all others.
const UNEXPLAINED_MAX: usize = 32;

/// The reason why a dead letter or a due message cannot enter a target now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// Its route has no queue that could take it.
    Unroutable,
    /// This queue refuses it.
    Refused(QueueId),
    /// This group has no leader or commits nothing.
    Unavailable(u32),
    /// The node lacks disk space or a metadata lease.
    Node,
}

/// The sorted obstacles of a line.
pub(super) type LineKey = Arc<[Obstacle]>;

#[derive(Debug, Default)]
struct Line {
    /// The letters that wait, by place.
    waiting: BTreeMap<u64, Seq>,
    /// The attempt numbers of the letters in flight, by place.
    in_flight: BTreeMap<u64, u64>,
    /// The most letters in flight.
    window: usize,
    backoff_ms: u64,
    retry_at_ms: u64,
    /// The place at which the next retry starts. Only unroutable letters move it.
    cursor: u64,
}

impl Line {
    fn back_off(&mut self, key: &[Obstacle], now_ms: u64) {
        let (window, min_ms, max_ms) = match key.first() {
            None => (UNEXPLAINED_MAX, RETRY_MS_MAX, RETRY_MS_MAX),
            Some(Obstacle::Unroutable) => (UNROUTABLE_WINDOW, RETRY_MS_MAX, RETRY_MS_MAX),
            Some(Obstacle::Refused(_)) => (1, RETRY_MS_MIN, RETRY_MS_MAX),
            Some(Obstacle::Unavailable(_) | Obstacle::Node) => (1, RETRY_MS_MIN, POLL_MS_MAX),
        };
        self.window = window;
        if self.retry_at_ms <= now_ms {
            self.backoff_ms = (2 * self.backoff_ms).clamp(min_ms, max_ms);
            self.retry_at_ms = now_ms.saturating_add(self.backoff_ms);
        }
    }

    /// The place and number of the next letter to retry, if the window has room.
    fn next(&self) -> Option<(u64, Seq)> {
        let mut letters = self.waiting.range(self.cursor..).chain(&self.waiting);
        let (place, seq) = letters.next()?;
        (self.in_flight.len() < self.window).then_some((*place, *seq))
    }
}

/// A queue's lines. None is empty.
#[derive(Debug, Default)]
pub(super) struct Lines(BTreeMap<LineKey, Line>);

impl Lines {
    /// Puts a letter into the line of `obstacles`, and returns that line's key. `from` is the line
    /// that has retried the letter.
    pub fn join(
        &mut self,
        from: Option<&LineKey>,
        mut obstacles: &[Obstacle],
        (place, seq): (u64, Seq),
        now_ms: u64,
    ) -> LineKey {
        if self.0.len() >= LINES_MAX && !self.0.contains_key(obstacles) {
            obstacles = &[Obstacle::Unroutable];
        }
        let known = self.0.get_key_value(obstacles).map(|(key, _)| key.clone());
        let backs_off = known.is_none() || known.as_ref() == from;
        let key = known.unwrap_or_else(|| obstacles.into());
        if let Some(from) = from.filter(|from| **from != key) {
            self.leave(from, place, obstacles);
        }
        let line = self.0.entry(key.clone()).or_default();
        line.in_flight.remove(&place);
        line.waiting.insert(place, seq);
        if backs_off {
            line.back_off(&key, now_ms);
        }
        key
    }

    /// Removes a letter that has passed the obstacles of its line, except `remaining`. The lines
    /// with one of the passed obstacles retry at once.
    pub fn leave(&mut self, key: &LineKey, place: u64, remaining: &[Obstacle]) {
        let is_passed = |it| key.binary_search(it).is_ok() && remaining.binary_search(it).is_err();
        for (other, line) in &mut self.0 {
            if other == key || other.iter().any(is_passed) {
                line.window += 1;
                (line.backoff_ms, line.retry_at_ms) = (0, 0);
            }
        }
        if let Some(line) = self.0.get_mut(key) {
            line.in_flight.remove(&place);
            line.waiting.remove(&place);
            if line.waiting.is_empty() && line.in_flight.is_empty() {
                self.0.remove(key);
            }
        }
    }

    /// The oldest letter whose retry is due.
    pub fn due(&self, now_ms: u64) -> Option<Seq> {
        let due = self.0.values().filter(|line| line.retry_at_ms <= now_ms);
        due.filter_map(Line::next).min().map(|(_, seq)| seq)
    }

    /// Records that a letter is in flight.
    pub fn sent(&mut self, key: &LineKey, place: u64, attempt: u64) {
        if let Some(line) = self.0.get_mut(key) {
            line.waiting.remove(&place);
            line.in_flight.insert(place, attempt);
            if key.first() == Some(&Obstacle::Unroutable) {
                line.cursor = if line.waiting.is_empty() { 0 } else { place };
            }
        }
    }

    /// When the next retry is due, or `u64::MAX`.
    pub fn retry_at_ms(&self) -> u64 {
        let open = self.0.values().filter(|line| line.next().is_some());
        open.map(|line| line.retry_at_ms).min().unwrap_or(u64::MAX)
    }

    /// The sorted obstacles at which the letter at `place` would overtake an older one. The node
    /// routes letters in the order of their attempt numbers.
    pub fn ahead_of(&self, place: u64, attempt: u64) -> Vec<Obstacle> {
        let lines = self.0.iter().filter(|(_, line)| {
            let in_flight = line.in_flight.range(..place).next_back();
            line.waiting.range(..place).next().is_some()
                || in_flight.is_some_and(|(_, other)| *other > attempt)
        });
        let mut obstacles: Vec<_> = lines.flat_map(|(key, _)| key.iter().copied()).collect();
        obstacles.sort_unstable();
        obstacles
    }

    /// The letters that are not in flight.
    pub fn waiting(&self) -> impl Iterator<Item = Seq> {
        self.0
            .values()
            .flat_map(|line| line.waiting.values().copied())
    }

    /// Whether so many letters were refused without an obstacle that others would be too.
    pub fn has_many_unexplained(&self) -> bool {
        let line = self.0.get(&[][..]);
        line.is_some_and(|line| line.waiting.len() + line.in_flight.len() >= UNEXPLAINED_MAX)
    }
}
