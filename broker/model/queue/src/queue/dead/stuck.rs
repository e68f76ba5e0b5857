//! Schedules the retries of a queue's stuck dead letters.
//!
//! Letters with the same obstacles form a *line*, in the order in which they left the queue. A line
//! probes its obstacles with its first letter, with exponential backoff, and sends one more letter
//! at a time for each that gets through. So the cost of an obstacle does not depend on the number
//! of letters behind it, and letters for other targets pass. Letters that only lack a route are in
//! no line, and wait for a [sweep](super::sweep).

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use super::sweep::Sweep;
use crate::{QueueId, Seq};

/// The first and the longest backoff.
const RETRY_MS_MIN: u64 = 20;
const RETRY_MS_MAX: u64 = 3000;
/// The longest backoff for obstacles that the node checks without a write.
const POLL_MS_MAX: u64 = 250;
/// The lines of one queue. Letters with further obstacles share the line with the empty key.
const LINES_MAX: usize = 256;
/// The letters that are retried together in a line where they take turns.
const TURNS_WINDOW: usize = 256;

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

fn is_unroutable(obstacles: &[Obstacle]) -> bool {
    obstacles == [Obstacle::Unroutable]
}

/// Whether the letters of a line may differ in their obstacles, so that none can probe for all.
fn takes_turns(key: &[Obstacle]) -> bool {
    matches!(key.first(), None | Some(Obstacle::Unroutable))
}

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
    /// The place at which the next retry starts. Only letters that take turns move it.
    cursor: u64,
}

impl Line {
    fn back_off(&mut self, key: &[Obstacle], now_ms: u64) {
        let (window, min_ms, max_ms) = match key.first() {
            None | Some(Obstacle::Unroutable) => (TURNS_WINDOW, RETRY_MS_MAX, RETRY_MS_MAX),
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

/// The retries of a queue's stuck letters.
#[derive(Debug, Default)]
pub(super) struct Lines {
    /// No line is empty.
    lines: BTreeMap<LineKey, Line>,
    pub unroutable: Sweep,
}

impl Lines {
    /// Puts a letter into the line of `obstacles`, and returns that line's key. `from` is the line
    /// that has retried the letter.
    pub fn join(
        &mut self,
        from: Option<&LineKey>,
        obstacles: &[Obstacle],
        (place, seq): (u64, Seq),
        now_ms: u64,
    ) -> LineKey {
        static UNROUTABLE: LazyLock<LineKey> = LazyLock::new(|| Arc::new([Obstacle::Unroutable]));
        let has_room = self.lines.len() < LINES_MAX || self.lines.contains_key(obstacles);
        let wanted = if has_room { obstacles } else { &[] };
        let known = self.lines.get_key_value(wanted).map(|(key, _)| key.clone());
        let backs_off = known.is_none() || known.as_ref() == from;
        let key = if is_unroutable(obstacles) {
            UNROUTABLE.clone()
        } else {
            known.unwrap_or_else(|| wanted.into())
        };
        if let Some(from) = from.filter(|from| **from != key) {
            self.pass(from, obstacles);
            self.remove(from, place);
        }
        if is_unroutable(&key) {
            self.unroutable.add(place, seq);
            return key;
        }
        let line = self.lines.entry(key.clone()).or_default();
        line.in_flight.remove(&place);
        line.waiting.insert(place, seq);
        if backs_off {
            line.back_off(&key, now_ms);
        }
        key
    }

    /// Records that a letter has passed the obstacles of its line, except `remaining`. The lines
    /// with one of the passed obstacles retry at once.
    pub fn pass(&mut self, key: &LineKey, remaining: &[Obstacle]) {
        if is_unroutable(key) {
            self.unroutable.pass();
        }
        let is_passed = |obstacle| {
            key.binary_search(obstacle).is_ok() && remaining.binary_search(obstacle).is_err()
        };
        for (other, line) in &mut self.lines {
            if other == key || other.iter().any(is_passed) {
                line.window += 1;
                (line.backoff_ms, line.retry_at_ms) = (0, 0);
            }
        }
    }

    /// Takes a letter out of its line.
    pub fn remove(&mut self, key: &LineKey, place: u64) {
        if is_unroutable(key) {
            self.unroutable.remove(place);
        } else if let Some(line) = self.lines.get_mut(key) {
            line.in_flight.remove(&place);
            line.waiting.remove(&place);
            if line.waiting.is_empty() && line.in_flight.is_empty() {
                self.lines.remove(key);
            }
        }
    }

    /// Whether an obstacle may have gone: a sweep is under way, or a line's last letter got through.
    pub fn may_be_moving(&self) -> bool {
        self.unroutable.is_under_way() || self.lines.values().any(|line| line.backoff_ms == 0)
    }

    /// The oldest letter whose retry is due.
    pub fn due(&mut self, now_ms: u64) -> Option<Seq> {
        let lines = self.lines.values();
        let due = lines.filter(|line| line.retry_at_ms <= now_ms);
        let due = due.filter_map(Line::next);
        let (_, seq) = due.chain(self.unroutable.due(now_ms)).min()?;
        Some(seq)
    }

    /// Records that a letter is in flight.
    pub fn sent(&mut self, key: &LineKey, place: u64, attempt: u64) {
        if is_unroutable(key) {
            self.unroutable.sent(place);
        } else if let Some(line) = self.lines.get_mut(key) {
            line.waiting.remove(&place);
            line.in_flight.insert(place, attempt);
            if takes_turns(key) {
                line.cursor = if line.waiting.is_empty() { 0 } else { place };
            }
        }
    }

    /// When the next retry is due, or `u64::MAX`.
    pub fn retry_at_ms(&self) -> u64 {
        let open = self.lines.values().filter(|line| line.next().is_some());
        let times = open.map(|line| line.retry_at_ms);
        times.fold(self.unroutable.retry_at_ms(), u64::min)
    }

    /// The sorted obstacles at which the letter at `place` would overtake an older one. The node
    /// routes letters in the order of their attempt numbers.
    pub fn ahead_of(&self, place: u64, attempt: u64) -> Vec<Obstacle> {
        let lines = self.lines.iter().filter(|(_, line)| {
            let in_flight = line.in_flight.range(..place).next_back();
            line.waiting.range(..place).next().is_some()
                || in_flight.is_some_and(|(_, other)| *other > attempt)
        });
        let mut obstacles: Vec<_> = lines.flat_map(|(key, _)| key.iter().copied()).collect();
        obstacles.sort_unstable();
        obstacles
    }
}
