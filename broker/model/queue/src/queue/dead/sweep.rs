//! Schedules the retries of a queue's unroutable letters.
//!
//! Each letter has its own route, so no single one can probe for the others. They have no timer
//! either. When the node reports a change of routes, one *sweep* retries each letter once, oldest
//! first. Sweeps that move nothing are spaced out, so frequent changes cost little.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::Seq;

/// The letters of a sweep that are in flight together.
const WINDOW: usize = 1024;
/// The shortest time between the starts of two sweeps.
const PAUSE_MS_MIN: u64 = 50;
/// That time is a millisecond for this many letters, if that is longer.
const LETTERS_PER_MS: u64 = 100;
/// Or a millisecond for this many bytes of their bodies.
const BYTES_PER_MS: u64 = 100_000;
/// It doubles with each sweep that moves nothing, up to this factor.
const BACKOFF_MAX: u64 = 16;

/// A queue's unroutable letters.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The letters that wait, by place.
    waiting: BTreeMap<u64, Seq>,
    in_flight: BTreeSet<u64>,
    /// The places that the current sweep has not reached.
    left: Range<u64>,
    /// Routes have changed since the last sweep began.
    is_requested: bool,
    /// The earliest start of the next sweep.
    start_ms: u64,
    backoff: u64,
    /// The bytes of the stuck bodies at the last request.
    bytes: u64,
}

impl Sweep {
    pub fn add(&mut self, place: u64, seq: Seq) {
        self.in_flight.remove(&place);
        self.waiting.insert(place, seq);
    }

    pub fn remove(&mut self, place: u64) {
        self.in_flight.remove(&place);
        self.waiting.remove(&place);
    }

    /// Records that a letter has found a route.
    pub fn pass(&mut self) {
        self.backoff = 0;
    }

    /// Asks for a sweep. The node asks again for a letter that returns after this call.
    pub fn request(&mut self, stuck_bytes: u64) {
        self.bytes = stuck_bytes;
        self.is_requested = !self.waiting.is_empty();
    }

    fn next(&self) -> Option<(u64, Seq)> {
        let (place, seq) = self.waiting.range(self.left.clone()).next()?;
        Some((*place, *seq))
    }

    pub fn is_under_way(&self) -> bool {
        self.next().is_some() || !self.in_flight.is_empty()
    }

    /// The place and number of the letter to retry now.
    pub fn due(&mut self, now_ms: u64) -> Option<(u64, Seq)> {
        if self.is_requested && self.start_ms <= now_ms && self.next().is_none() {
            self.start(now_ms);
        }
        self.next().filter(|_| self.in_flight.len() < WINDOW)
    }

    fn start(&mut self, now_ms: u64) {
        let work_ms = (self.waiting.len() as u64 / LETTERS_PER_MS).max(self.bytes / BYTES_PER_MS);
        let pause_ms = PAUSE_MS_MIN.max(work_ms);
        let was_quiet = now_ms - self.start_ms > pause_ms * BACKOFF_MAX;
        let backoff = if was_quiet { 0 } else { self.backoff };
        self.backoff = (2 * backoff).clamp(1, BACKOFF_MAX);
        self.start_ms = now_ms.saturating_add(pause_ms * self.backoff);
        self.is_requested = false;
        let last = self.waiting.last_key_value();
        self.left = 0..last.map_or(0, |(place, _)| place + 1);
    }

    /// Records that the letter of [`Sweep::due`] is in flight.
    pub fn sent(&mut self, place: u64) {
        self.waiting.remove(&place);
        self.in_flight.insert(place);
        self.left.start = (place + 1).min(self.left.end);
    }

    /// When the next retry is due, or `u64::MAX`.
    pub fn retry_at_ms(&self) -> u64 {
        match self.next() {
            Some(_) if self.in_flight.len() < WINDOW => 0,
            None if self.is_requested => self.start_ms,
            _ => u64::MAX,
        }
    }
}
