//! A line: the waiting dead letters of a queue that have the same state, and their retries.
//!
//! The letters are runs on disk, as the tail of a backlog is, and are sent in the order of their
//! [`Place`]s. A letter stays in its line during a retry, so one that fails again changes nothing.
//!
//! A line probes its obstacles with its first letter, with exponential backoff, and sends one more
//! letter at a time for each that gets through. So the cost of an obstacle does not depend on the
//! number of letters behind it. Unroutable letters each have their own route, so none can probe for
//! the others. When the node reports a change of routes, one *sweep* retries each of them once.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use leveret_bytes::{Location, QueueId};

use crate::handover::letters::{LetterState, Size};
use crate::ready::{Hot, read_run};
use crate::seq_map::SeqMap;
use crate::{Obstacle, Run, RunSet, Seq, Store, StoreError, Stored};

/// The first and the longest backoff.
const RETRY_MS_MIN: u64 = 20;
const RETRY_MS_MAX: u64 = 3000;
/// The longest backoff for obstacles that the node checks without a write.
const POLL_MS_MAX: u64 = 250;
/// The letters of a sweep that are in flight together.
const SWEEP_WINDOW: usize = 1024;
/// The shortest time between the starts of two sweeps.
const SWEEP_MS_MIN: u64 = 50;
/// That time is a millisecond for this many letters or for this many bytes, if that is longer.
const LETTERS_PER_MS: u64 = 100;
const BYTES_PER_MS: u64 = 100_000;
/// It doubles with each sweep that moves nothing, up to this factor.
const SWEEP_FACTOR_MAX: u64 = 16;
/// The most letters that one read serves.
const READ_MAX: u32 = 512;
/// A run ends after this many bytes of the journal, which bounds the walk to a letter.
const RUN_BYTES_MAX: u64 = 1 << 20;

/// The most late letters whose places a line keeps. Each takes about 70 bytes.
const LATE_MAX: usize = 32 * 1024;

/// A letter's position in the order in which the letters have left their queue.
///
/// Most leave in the order of their numbers, and then their place needs no memory. A *late* one
/// leaves after a letter with a higher number. The log does not have its place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    /// The highest number among the letter and those before it.
    pub highest: Seq,
    /// The number of late letters since that one has left.
    pub late: u64,
    pub seq: Seq,
}

impl Place {
    /// The place of a letter that is not late.
    pub fn of(seq: Seq) -> Place {
        Place {
            highest: seq,
            late: 0,
            seq,
        }
    }

    /// The place of the letter that leaves after this one.
    pub fn followed_by(self, seq: Seq) -> Place {
        if seq > self.highest {
            return Place::of(seq);
        }
        let late = self.late + 1;
        Place { late, seq, ..self }
    }
}

/// When the next sweep of a line starts.
#[derive(Debug, Default)]
struct Sweeps {
    is_requested: bool,
    earliest_ms: u64,
    factor: u64,
}

#[derive(Debug)]
pub(super) struct Line {
    pub runs: RunSet,
    /// The transient letters that the pager has refused.
    pub unstored: SeqMap<Hot>,
    pub journaled: Size,
    pub transient: Size,
    /// An earlier leader or process had some of the letters.
    pub is_inherited: bool,
    /// No sweep has run since then, and routes may have changed just before.
    pub is_unswept: bool,
    /// The attempt numbers of the letters in flight.
    in_flight: BTreeMap<Place, u64>,
    /// The places of the late letters, and those of them that are not in flight.
    late: SeqMap<Place>,
    late_unsent: BTreeSet<Place>,
    /// The next of the other letters to send. It is below `end`, and not in flight.
    next: Option<Seq>,
    end: Seq,
    /// The most letters in flight.
    window: usize,
    backoff_ms: u64,
    retry_at_ms: u64,
    /// Set in a line whose letters cannot probe for each other.
    sweeps: Option<Sweeps>,
}

/// The letters that were read together with an earlier one.
#[derive(Default)]
pub(super) struct Reader {
    ahead: VecDeque<Stored>,
    /// The last letter that was read, and its record.
    last: Option<(Seq, Location)>,
    count: u32,
}

impl Line {
    pub fn new(state: &LetterState) -> Line {
        let is_swept = matches!(
            state.obstacles[..],
            [Obstacle::Unroutable | Obstacle::Various]
        );
        Line {
            runs: RunSet::default(),
            unstored: SeqMap::default(),
            journaled: Size::default(),
            transient: Size::default(),
            is_inherited: false,
            is_unswept: false,
            in_flight: BTreeMap::new(),
            late: SeqMap::default(),
            late_unsent: BTreeSet::new(),
            next: None,
            end: Seq::MAX,
            window: if state.obstacles.is_empty() {
                usize::MAX
            } else {
                1
            },
            backoff_ms: 0,
            retry_at_ms: 0,
            sweeps: is_swept.then(Sweeps::default),
        }
    }

    /// A line of an earlier leader or process. It probes with its first letter.
    pub fn inherited(state: &LetterState, runs: RunSet, size: Size) -> Line {
        let line = Line::new(state);
        Line {
            next: runs.first_seq(),
            runs,
            journaled: size,
            is_inherited: true,
            is_unswept: line.sweeps.is_some(),
            ..line
        }
    }

    pub fn len(&self) -> u64 {
        self.runs.len() + self.unstored.len() as u64
    }

    pub fn size(&self) -> Size {
        self.journaled.plus(self.transient)
    }

    pub fn contains(&self, seq: Seq) -> bool {
        self.unstored.contains(seq) || self.runs.contains(seq)
    }

    pub fn first_seq(&self) -> Option<Seq> {
        let firsts = [self.runs.first_seq(), self.unstored.first_seq()];
        firsts.into_iter().flatten().min()
    }

    /// The numbers of all letters, with those on disk first.
    pub fn seqs(&self) -> impl Iterator<Item = Seq> {
        let unstored = self.unstored.values().map(|hot| hot.seq);
        self.runs.ranges().flatten().chain(unstored)
    }

    fn size_mut(&mut self, location: Location) -> &mut Size {
        if location.is_journaled() {
            &mut self.journaled
        } else {
            &mut self.transient
        }
    }

    /// Adds a letter. No run that begins before `barrier` is extended into another record.
    pub fn insert(&mut self, hot: Hot, place: Place, size: Size, barrier: Location) {
        let total = self.size_mut(hot.location);
        *total = total.plus(size);
        if self.sweeps.is_none() {
            if place.late > 0 && self.late.len() < LATE_MAX {
                self.late.insert(hot.seq, place);
            }
            self.rewind(hot.seq);
        }
        if hot.location.is_some() {
            let barrier = run_barrier(barrier, hot.location);
            self.runs.insert_behind(hot.seq, hot.location, barrier);
        } else {
            self.unstored.insert(hot.seq, hot);
        }
    }

    /// Removes the letters of `run`, which have this size.
    pub fn remove(&mut self, run: Run, size: Size) {
        let total = self.size_mut(run.location);
        *total = total.minus(size);
        if self.runs.first_seq() == Some(run.first) {
            self.runs.advance_front(run.location);
        }
        self.runs.remove(run.first, run.count);
        self.unstored.remove(run.first);
        let late = self.late.values_from(run.first);
        for place in Vec::from_iter(late.take_while(|place| place.seq < run.end()).copied()) {
            self.late.remove(place.seq);
            self.late_unsent.remove(&place);
        }
        if self
            .next
            .is_some_and(|next| (run.first..run.end()).contains(&next))
        {
            self.seek(run.end());
        }
    }

    /// Points a letter to its new record. Returns whether the line has it.
    pub fn relocate(&mut self, seq: Seq, to: Location, barrier: Location) -> bool {
        let barrier = run_barrier(barrier, to);
        if self.unstored.remove(seq).is_some() {
            self.runs.insert_behind(seq, to, barrier);
            return true;
        }
        self.runs.relocate(seq, to, barrier)
    }

    /// Reads a letter. One on disk has no delivery count and no flags.
    pub fn read(
        &self,
        seq: Seq,
        reader: &mut Reader,
        queue: QueueId,
        store: &dyn Store,
    ) -> Result<Hot, StoreError> {
        if let Some(hot) = self.unstored.get(seq) {
            return Ok(hot.clone());
        }
        while reader.ahead.pop_front_if(|next| next.seq < seq).is_some() {}
        if reader.ahead.front().is_none_or(|next| next.seq != seq)
            && let Some(run) = self.runs.first_in(seq, Seq::MAX)
        {
            // A read examines the whole record, so one read serves the following letters too.
            let near = reader.last.filter(|(last, _)| *last <= seq);
            let is_near = near.is_some_and(|(last, _)| seq - last <= READ_MAX.into());
            reader.count = if is_near {
                READ_MAX.min(8 * reader.count)
            } else {
                1
            };
            let near = near.map_or(Location::NONE, |(_, location)| location);
            // A relocated record may lack the messages between the letters.
            let scattered = self.stretch_in_record(run, reader.count);
            let read = |run: Run| read_run(store, queue, &run, near, reader.count);
            let stored = scattered.and_then(|stretch| read(stretch).ok());
            reader.ahead = stored.map_or_else(|| read(run), Ok)?.into();
        }
        let missing = || StoreError(format!("dead letter {seq} of queue {queue} has no record"));
        let stored = reader.ahead.pop_front_if(|next| next.seq == seq);
        let stored = stored.ok_or_else(missing)?;
        reader.last = Some((seq, stored.location));
        Ok(Hot {
            seq,
            location: stored.location,
            size: stored.message.body_len(),
            overhead: stored.message.overhead(),
            message: Some(stored.message),
            returns: 0,
            redelivered: false,
            claimable: false,
            level: 0,
        })
    }

    /// The messages from `run` to the last later run of the same record, at most `max` of them. This
    /// includes those between the runs, which are no letters. Returns `None` if no such run follows.
    fn stretch_in_record(&self, run: Run, max: u32) -> Option<Run> {
        let limit = run.first.saturating_add(max.into());
        let is_near =
            |later: &Run| (later.location, later.span) == (run.location, 0) && later.end() <= limit;
        let last = self.runs.iter_from(run.end()).take_while(is_near).last()?;
        let count = (last.end() - run.first) as u32;
        Some(Run { count, ..run })
    }

    fn place_of(&self, seq: Seq) -> Place {
        self.late.get(seq).copied().unwrap_or(Place::of(seq))
    }

    /// Finds the next letter that is not late, from number `first` on.
    fn seek(&mut self, first: Seq) {
        let is_free =
            |seq: &Seq| !self.late.contains(*seq) && !self.in_flight.contains_key(&Place::of(*seq));
        let runs = self.runs.iter_from(first);
        let stored = runs
            .flat_map(|run| run.first.max(first)..run.end())
            .find(is_free);
        let unstored = self
            .unstored
            .values_from(first)
            .map(|hot| hot.seq)
            .find(is_free);
        let next = stored.into_iter().chain(unstored).min();
        self.next = next.filter(|seq| *seq < self.end);
    }

    /// Has a letter sent again in its turn.
    fn rewind(&mut self, seq: Seq) {
        match self.late.get(seq) {
            Some(place) => _ = self.late_unsent.insert(*place),
            None => self.next = Some(self.next.map_or(seq, |next| next.min(seq))),
        }
    }

    /// The letter that is to be sent next, now or after a backoff.
    pub fn first_unsent(&self) -> Option<Place> {
        let late = self.late_unsent.first().copied();
        late.into_iter().chain(self.next.map(Place::of)).min()
    }

    /// Whether the line has a letter before `place` that the node routes after attempt `attempt`.
    pub fn is_ahead_of(&self, place: Place, attempt: u64) -> bool {
        let in_flight = self.in_flight.range(..place).next_back();
        self.keeps_order()
            && (self.first_unsent().is_some_and(|first| first < place)
                || in_flight.is_some_and(|(_, other)| *other > attempt))
    }

    /// When the next letter is due, or `u64::MAX`.
    pub fn due_at_ms(&self) -> u64 {
        match (self.first_unsent(), &self.sweeps) {
            (Some(_), _) if self.in_flight.len() < self.window => self.retry_at_ms,
            (None, Some(sweeps)) if sweeps.is_requested => sweeps.earliest_ms,
            _ => u64::MAX,
        }
    }

    /// Asks for a sweep. The node asks again for a letter that returns after this call.
    pub fn request_sweep(&mut self) {
        if let Some(sweeps) = &mut self.sweeps {
            sweeps.is_requested = true;
        }
    }

    /// Starts a sweep if one is due.
    pub fn start_sweep(&mut self, now_ms: u64) {
        if self.first_unsent().is_some() || self.due_at_ms() > now_ms {
            return;
        }
        let work_ms = (self.len() / LETTERS_PER_MS).max(self.size().bodies / BYTES_PER_MS);
        let pause_ms = SWEEP_MS_MIN.max(work_ms);
        let Some(sweeps) = &mut self.sweeps else {
            return;
        };
        if now_ms - sweeps.earliest_ms > pause_ms * SWEEP_FACTOR_MAX {
            sweeps.factor = 0;
        }
        sweeps.factor = (2 * sweeps.factor).clamp(1, SWEEP_FACTOR_MAX);
        sweeps.earliest_ms = now_ms.saturating_add(pause_ms * sweeps.factor);
        sweeps.is_requested = false;
        self.is_unswept = false;
        self.window = SWEEP_WINDOW;
        let unstored = self.unstored.values().map(|hot| hot.seq + 1);
        let ends = unstored.chain(self.runs.last().map(|run| run.end()));
        self.end = ends.max().unwrap_or(0);
        self.seek(0);
    }

    /// Whether its letters wait behind the older ones of other lines with the same obstacles.
    pub fn keeps_order(&self) -> bool {
        self.sweeps.is_none()
    }

    /// Records that the letter of [`Line::first_unsent`] is in flight.
    pub fn sent(&mut self, place: Place, attempt: u64) {
        self.in_flight.insert(place, attempt);
        if !self.late_unsent.remove(&place) {
            self.seek(place.seq);
        }
    }

    /// Records that a letter is not in flight any more.
    pub fn returned(&mut self, seq: Seq) {
        self.in_flight.remove(&self.place_of(seq));
    }

    /// The numbers of the letters in flight.
    pub fn in_flight(&self) -> Vec<Seq> {
        self.in_flight.keys().map(|place| place.seq).collect()
    }

    /// Records that a letter has passed an obstacle of this line, so that the others follow.
    pub fn pass(&mut self) {
        self.window = self.window.saturating_add(1);
        self.backoff_ms = 0;
        self.retry_at_ms = 0;
        if let Some(sweeps) = &mut self.sweeps {
            sweeps.factor = 0;
        }
    }

    /// Records that the letter `seq` of this line has met `obstacles`, and stays.
    pub fn fail(&mut self, seq: Seq, obstacles: &[Obstacle], now_ms: u64) {
        if self.sweeps.is_some() && obstacles != [Obstacle::Node] {
            self.window = SWEEP_WINDOW;
            if self.is_unswept {
                self.next = None;
            }
            return;
        }
        self.rewind(seq);
        self.window = 1;
        let is_polled = obstacles.iter().all(|obstacle| obstacle.is_own_delay());
        let max_ms = if is_polled { POLL_MS_MAX } else { RETRY_MS_MAX };
        if self.retry_at_ms <= now_ms {
            self.backoff_ms = (2 * self.backoff_ms).clamp(RETRY_MS_MIN, max_ms);
            self.retry_at_ms = now_ms.saturating_add(self.backoff_ms);
        }
    }
}

fn run_barrier(barrier: Location, location: Location) -> Location {
    let bounded = Location(location.0.saturating_sub(RUN_BYTES_MAX));
    barrier.min(location).max(bounded)
}
