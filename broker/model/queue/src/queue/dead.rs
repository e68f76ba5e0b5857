//! A queue's dead letters, from their discard until their targets have them.
//!
//! A dead letter stays live in its source queue until then. It is either on its first attempt, or
//! in a [line](mod@line) on disk, with its state in the log. Its body is in memory only while it is
//! in flight. At the in-flight limit, expired and overflowing messages stay in the ready list
//! ([`Queue::holds_back`]). Messages that must leave anyway, because they were rejected or have
//! expired and block a delivery, wait in a line without an obstacle.

mod backlog;
mod delete;
mod end;
mod horizon;
mod limits;
mod line;
mod mark;
mod passed_on;
mod restored;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use self::backlog::StuckLetters;
use self::end::End;
pub use self::limits::{Share, UnderWay};
use self::limits::{is_paused, queue_max, weight};
use self::line::{Line, Place, Reader};
pub use self::mark::TargetFilter;
use self::mark::mark;
pub(crate) use self::mark::marked;
use leveret_bytes::QueueId;

use super::{Ctx, Queue};
use crate::account::Reason;
use crate::handover::letters::{LetterState, Size};
use crate::handover::records;
use crate::history::{Event, report};
use crate::machine::DeadLetter;
use crate::ready::Hot;
use crate::seq_map::SeqMap;
use crate::{DeadReason, HandOn, Obstacle, Progress, Run, Seq, Settings, StoreError};

/// From this number of lines on, a queue records neither the obstacles of a new line nor the ids
/// of the targets that have its letters.
const LINES_MAX: usize = 256;
/// The poll interval of a queue that hit the node-wide limit and has no letters in flight itself.
const NODE_WAIT_MS: u64 = 20;
/// The poll interval of a queue that is held back and has letters in flight. Their arrival wakes it
/// sooner, but their target may have stalled.
const IN_FLIGHT_WAIT_MS: u64 = 1000;

/// A letter in flight.
#[derive(Debug)]
struct Attempt {
    hot: Hot,
    reason: DeadReason,
    place: Place,
    /// The node routes a queue's letters in the order of these numbers.
    number: u64,
    is_taken_over: bool,
    /// The line that has the letter, unless it has never waited.
    line: Option<Arc<LetterState>>,
}

/// A queue's dead letters.
#[derive(Debug, Default)]
pub(crate) struct Dead {
    in_flight: SeqMap<Attempt>,
    /// Their total `weight`.
    weight: u64,
    /// The number and the body bytes of those that are in no line.
    unfiled: (u64, u64),
    /// The number of the last attempt.
    last: u64,
    /// The place of the letter that has left last, while there are any.
    last_place: Option<Place>,
    /// No line is empty.
    lines: BTreeMap<Arc<LetterState>, Line>,
    /// The job that is copying stuck letters, and until when. None is retried or dropped meanwhile.
    reservation: Option<(u64, u64)>,
    /// The finalize has come since the last run, and the log does not have the lines yet.
    has_unlogged_lines: bool,
    /// The stuck letters that the length limit has dropped since the node last asked.
    dropped: u64,
    horizon: horizon::Horizon,
    /// See [`Queue::admitted_letters`].
    admitted: u64,
    end: End,
    /// When `end` last left [`End::Open`].
    ending_since_ms: u64,
    /// Work was held back, and resumes when fewer letters are in flight.
    holds: bool,
    /// The restored messages in the ready list that have a [mark](mod@mark), in descending order.
    marked: Vec<(Seq, u32)>,
    /// An upper bound on their bodies, whose sizes are unknown until they are read.
    marked_bytes_max: u64,
}

impl Dead {
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// See [`crate::Machine::obstacles_ahead`].
    pub fn obstacles_ahead(&self, seq: Seq) -> Vec<Obstacle> {
        let Some(attempt) = self.in_flight.get(seq) else {
            return Vec::new();
        };
        let lines = self.lines.iter();
        let ahead = lines.filter(|(_, line)| line.is_ahead_of(attempt.place, attempt.number));
        let mut obstacles = Vec::from_iter(ahead.flat_map(|(state, _)| &state.obstacles).copied());
        obstacles.retain(|obstacle| *obstacle != Obstacle::Unroutable);
        obstacles.sort_unstable();
        obstacles
    }

    /// Retries the unroutable letters that the `new` settings do not keep.
    pub(super) fn settings_changed(&mut self, old: &Settings, new: &Settings) {
        self.has_unlogged_lines |= old.logs_only_marks && !new.logs_only_marks;
        for (state, line) in &mut self.lines {
            if old.keeps(state.reason) && !new.keeps(state.reason) {
                line.request_sweep();
            }
        }
    }

    /// Whether no further letter may be sent now.
    fn is_full(&self, queue: QueueId, ctx: &Ctx<'_>) -> bool {
        let (messages_max, bytes_max) = queue_max(ctx.store);
        self.in_flight.len() >= messages_max || self.weight >= bytes_max || is_paused(queue, ctx)
    }

    /// Whether a new letter has to wait for its first attempt.
    fn holds_back(&mut self, queue: QueueId, ctx: &Ctx<'_>) -> bool {
        let lines = self.lines.iter();
        let mut untried = lines.take_while(|(state, _)| state.obstacles.is_empty());
        let has_older =
            untried.any(|(_, line)| line.first_unsent().is_some()) || !self.marked.is_empty();
        let holds = has_older || self.is_full(queue, ctx);
        self.holds |= holds;
        holds
    }

    /// When to send again after a letter has come back, or `u64::MAX`.
    fn resume_at_ms(&self, ctx: &Ctx<'_>) -> u64 {
        let (messages_max, bytes_max) = queue_max(ctx.store);
        let has_room = self.in_flight.len() <= messages_max / 2 && self.weight <= bytes_max / 2;
        match (self.holds, has_room) {
            (true, true) => ctx.now_ms,
            // Another round is not worthwhile yet.
            (true, false) => ctx.now_ms.saturating_add(IN_FLIGHT_WAIT_MS),
            (false, _) => self.due_at_ms().max(ctx.now_ms),
        }
    }

    /// The lines that may send. Of those with the same obstacles, that is the one with the first letter.
    fn senders(&self) -> impl Iterator<Item = (&Arc<LetterState>, &Line)> {
        let mut lines = self.lines.iter().peekable();
        std::iter::from_fn(move || {
            let mut first = lines.next()?;
            while let Some(other) = lines
                .next_if(|(state, line)| line.keeps_order() && state.obstacles == first.0.obstacles)
            {
                let is_before = |place| first.1.first_unsent().is_none_or(|first| place < first);
                if other.1.first_unsent().is_some_and(is_before) {
                    first = other;
                }
            }
            Some(first)
        })
    }

    fn due_at_ms(&self) -> u64 {
        let times = self.senders().map(|(_, line)| line.due_at_ms());
        times.min().unwrap_or(u64::MAX)
    }

    /// The place of a letter that leaves the queue now.
    fn next_place(&mut self, seq: Seq) -> Place {
        let has_letters = !self.lines.is_empty() || !self.in_flight.is_empty();
        let last = self.last_place.filter(|_| has_letters);
        *self
            .last_place
            .insert(last.map_or(Place::of(seq), |last| last.followed_by(seq)))
    }

    fn end_attempt(&mut self, seq: Seq) -> Option<Attempt> {
        let attempt = self.in_flight.remove(seq)?;
        self.weight -= weight(&attempt.hot);
        match &attempt.line {
            Some(state) => self.lines.get_mut(state)?.returned(seq),
            None => {
                self.unfiled.0 -= 1;
                self.unfiled.1 -= u64::from(attempt.hot.size);
            }
        }
        Some(attempt)
    }

    /// Records that a letter has passed the obstacles of its line, except `remaining`. The lines
    /// with one of the passed obstacles retry at once.
    fn pass(&mut self, from: &LetterState, remaining: &[Obstacle]) {
        let is_passed =
            |obstacle| from.obstacles.contains(obstacle) && !remaining.contains(obstacle);
        for (state, line) in &mut self.lines {
            if **state == *from || state.obstacles.iter().any(is_passed) {
                line.pass();
                if line.is_unswept {
                    line.request_sweep();
                }
            }
        }
    }

    /// Takes letters of this size out of their line.
    fn unfile(&mut self, state: &LetterState, run: Run, size: Size) {
        if let Some(line) = self.lines.get_mut(state) {
            line.remove(run, size);
            if line.len() == 0 {
                self.lines.remove(state);
            }
        }
    }
}

impl LetterState {
    /// The state of a letter that waits for its first attempt. A mark may name its `lacking` targets.
    fn untried(reason: DeadReason, lacking: TargetFilter) -> Arc<LetterState> {
        Arc::new(LetterState {
            obstacles: Vec::new(),
            reason,
            is_taken_over: false,
            progress: Progress {
                lacking,
                has_unnamed: lacking.is_set(),
                ..Progress::default()
            },
        })
    }

    /// Forgets the details, so that many letters share the state.
    fn generalize(&mut self) {
        let progress = &mut self.progress;
        self.obstacles = vec![Obstacle::Various];
        if progress.lacking.is_set() {
            progress.done = Vec::new();
            progress.has_unnamed = true;
            progress.may_repeat = true;
        }
    }

    /// Whether a letter with this state keeps it after an attempt with the result `new`. A wait for
    /// the broker hides the letter's own obstacle, and must not move a whole line in the log.
    fn outlasts(&self, new: &LetterState) -> bool {
        let hides_obstacle = match self.obstacles.first() {
            None => false,
            Some(Obstacle::Refused(_)) => new.obstacles.iter().all(|each| each.is_own_delay()),
            Some(_) => new.obstacles == [Obstacle::Node],
        };
        self == new || hides_obstacle && self.progress == new.progress
    }
}

impl Queue {
    /// Removes a message without an ack, dead-lettering it if the queue has a dead-letter exchange.
    pub fn discard(&mut self, mut hot: Hot, reason: DeadReason, ctx: &mut Ctx<'_>) {
        self.count_discard(Some(reason), ctx);
        report(self.id, || Event::Discarded(hot.seq, reason.into()));
        let is_marked = marked(hot.returns).is_some();
        let is_settled = matches!(reason, DeadReason::Rejected | DeadReason::DeliveryLimit);
        let holds_key = self.release_key(hot.seq, is_settled && !is_marked, ctx);
        let was_kept = is_marked && self.settings.keeps(reason);
        if !self.settings.discards_to_letter(reason) && !was_kept {
            return self.leave(&hot, reason.into(), ctx);
        }
        if let Some(keys) = &mut self.keys {
            // The dead letter may come back to this queue before it is settled here.
            keys.release_one(hot.seq);
        }
        // The mark frees the key, even if the letter's target is unavailable. Without it, the next
        // leader would also take the letter for a ready message, and delete it with the queue.
        if holds_key || ctx.effects.marks_letters || self.may_end_after_failover(ctx) {
            mark::log(self.id, &mut hot, reason, ctx);
        }
        let dead = self.dead.get_or_insert_default();
        let place = dead.next_place(hot.seq);
        let waits = dead.holds_back(self.id, ctx);
        if !waits && hot.message.is_none() {
            hot.message = self.load(&hot, ctx);
        }
        if waits || hot.message.is_none() || self.awaits_horizon(&hot, reason, ctx) {
            let state = LetterState::untried(reason, TargetFilter::default());
            self.file(hot, place, &state, ctx);
        } else {
            self.send(hot, place, reason, None, ctx);
        }
    }

    /// The delivery count that marks a rejected message in the log.
    pub fn rejected_mark() -> u32 {
        mark(DeadReason::Rejected, TargetFilter::default())
    }

    /// A delay queue passes its messages on, and a stream only forgets them.
    fn count_discard(&self, reason: Option<DeadReason>, ctx: &mut Ctx<'_>) {
        if self.stream.is_none() && !self.settings.is_delay_queue() {
            let discards = ctx.effects.discards.get_or_insert_default();
            discards.count(&self.settings, reason);
        }
    }

    /// Whether expired and overflowing messages must stay in the ready list for now.
    pub(super) fn holds_back(&mut self, ctx: &Ctx<'_>) -> bool {
        if self.dead.is_none() && !is_paused(self.id, ctx) {
            return false;
        }
        let is_closed = self.is_closed();
        let dead = self.dead.get_or_insert_default();
        dead.holds |= is_closed;
        is_closed || dead.holds_back(self.id, ctx)
    }

    /// Whether a later leader may delete the queue as unused, together with its ready messages.
    fn may_end_after_failover(&self, ctx: &Ctx<'_>) -> bool {
        let may_end = self.settings.auto_delete || self.settings.expires_ms.is_some();
        ctx.is_mirrored && may_end && !self.settings.is_delay_queue()
    }

    fn size_of(&self, hot: &Hot) -> Size {
        Size {
            bodies: hot.size.into(),
            overhead: self.overhead.of(hot),
        }
    }

    /// Puts a letter into the line of `state`, and logs that. Returns the line.
    fn file(
        &mut self,
        mut hot: Hot,
        place: Place,
        state: &Arc<LetterState>,
        ctx: &mut Ctx<'_>,
    ) -> &mut Line {
        if !hot.location.is_some()
            && let Some(message) = &hot.message
            && let Ok(location) = ctx.store.page_out(self.id, hot.seq, message)
        {
            hot.location = location;
        }
        let size = self.size_of(&hot);
        self.returns.remove(&hot.seq);
        if hot.location.is_journaled() {
            let mut count = state.mark();
            if !self.settings.logs_only_marks {
                let record = records::letter(hot.seq, size, state);
                ctx.effects.log_notes(self.id, &record);
                count = 0;
            }
            if hot.returns != count {
                ctx.effects.journal.returned(self.id, &[(hot.seq, count)]);
            }
        }
        let lines = &mut self.dead.get_or_insert_default().lines;
        let line = lines.entry(Arc::clone(state));
        let line = line.or_insert_with(|| Line::new(state));
        line.insert(hot, place, size, self.ready.barrier());
        line
    }

    /// Starts an attempt for a letter that has its body.
    fn send(
        &mut self,
        mut hot: Hot,
        place: Place,
        reason: DeadReason,
        state: Option<Arc<LetterState>>,
        ctx: &mut Ctx<'_>,
    ) {
        let Some(message) = hot.message.clone() else {
            return;
        };
        let dead = self.dead.get_or_insert_default();
        dead.last += 1;
        dead.weight += weight(&hot);
        let mut is_inherited = false;
        match state.as_ref().and_then(|state| dead.lines.get_mut(state)) {
            Some(line) => {
                line.sent(place, dead.last);
                is_inherited = line.is_inherited;
            }
            None => {
                dead.unfiled.0 += 1;
                dead.unfiled.1 += u64::from(hot.size);
            }
        }
        let number = dead.last;
        let is_promised = matches!(
            message.hand_on(),
            Some(HandOn::WhenRoom | HandOn::AtLeastOnce)
        );
        let was_tried =
            |state: &LetterState| !state.obstacles.is_empty() || state.progress.has_unnamed;
        let again = message.may_be_again() || self.may_be_sent(&hot, reason, is_inherited, ctx);
        ctx.effects.dead.push(DeadLetter {
            again,
            share: Share::of(self.id, &message, ctx.store),
            queue: self.id,
            seq: hot.seq,
            message: self.amended(hot.seq, message),
            reason,
            sure: self.settings.keeps(reason),
            refused: state.as_deref().is_some_and(was_tried),
            progress: state
                .as_ref()
                .map(|state| state.progress.clone())
                .unwrap_or_default(),
        });
        hot.message.take_if(|_| hot.location.is_some());
        let seq = hot.seq;
        let attempt = Attempt {
            hot,
            reason,
            place,
            number,
            is_taken_over: reason == DeadReason::MaxLen && is_promised,
            line: state,
        };
        self.dead
            .get_or_insert_default()
            .in_flight
            .insert(seq, attempt);
    }

    /// Sends the letters that are due, oldest first. A letter that cannot be read now holds back
    /// only other letters.
    pub(super) fn send_waiting(&mut self, ctx: &mut Ctx<'_>) {
        let Some(dead) = &mut self.dead else { return };
        dead.holds = false;
        dead.reservation
            .take_if(|(_, until_ms)| *until_ms <= ctx.now_ms);
        for line in dead.lines.values_mut() {
            line.start_sweep(ctx.now_ms);
        }
        if std::mem::take(&mut dead.has_unlogged_lines) {
            self.log_lines(ctx);
        }
        let result = self.drop_overflowed(ctx).and_then(|()| self.send_due(ctx));
        if let Err(error) = result
            && !error.is_deferred()
        {
            ctx.effects.failure.get_or_insert(error);
        }
    }

    fn send_due(&mut self, ctx: &mut Ctx<'_>) -> Result<(), StoreError> {
        let mut reader = Reader::default();
        while let Some(dead) = &mut self.dead {
            let due = dead
                .senders()
                .filter(|(_, line)| line.due_at_ms() <= ctx.now_ms);
            let due =
                due.filter(|(state, _)| dead.reservation.is_none() || state.obstacles.is_empty());
            let due = due.filter_map(|(state, line)| Some((line.first_unsent()?, state, line)));
            let Some((place, state, line)) = due.min_by_key(|(place, ..)| *place) else {
                break;
            };
            if dead.is_full(self.id, ctx) {
                dead.holds = true;
                break;
            }
            let mut hot = line.read(place.seq, &mut reader, self.id, ctx.store)?;
            let state = Arc::clone(state);
            if self.settings.logs_only_marks {
                hot.returns = state.mark();
            }
            if self.awaits_horizon(&hot, state.reason, ctx) {
                break;
            }
            self.send(hot, place, state.reason, Some(state), ctx);
        }
        Ok(())
    }

    /// Whether something waits for dead letters to arrive.
    pub(super) fn is_held_back(&self) -> bool {
        self.dead.as_ref().is_some_and(|dead| dead.holds)
    }

    /// The time to recheck held-back work, unless an arriving letter resumes it earlier.
    pub(super) fn held_until_ms(&self, now_ms: u64) -> u64 {
        let Some(dead) = &self.dead else {
            return u64::MAX;
        };
        let retry_at = match dead.due_at_ms() {
            // The retry is held back.
            at_ms if at_ms <= now_ms => now_ms + NODE_WAIT_MS,
            at_ms => at_ms,
        };
        if !dead.holds {
            retry_at
        } else if dead.in_flight.is_empty() {
            retry_at.min(now_ms + NODE_WAIT_MS)
        } else {
            retry_at.min(now_ms + IN_FLIGHT_WAIT_MS)
        }
    }

    /// Removes a letter for good. `line` is its line, if it has one.
    fn settle_letter(
        &mut self,
        hot: &Hot,
        line: Option<&LetterState>,
        reason: Reason,
        ctx: &mut Ctx<'_>,
    ) {
        let size = self.size_of(hot);
        let Some((dead, state)) = self.dead.as_mut().zip(line) else {
            return self.leave(hot, reason, ctx);
        };
        dead.unfile(state, Run::single(hot.seq, hot.location), size);
        // Replicas take the letter's size from its range.
        ctx.effects.journal.end_range();
        self.leave(hot, reason, ctx);
        ctx.effects.journal.end_range();
    }

    /// Settles a dead letter that reached all its targets or has none.
    pub fn dead_lettered(&mut self, seq: Seq, reason: DeadReason, ctx: &mut Ctx<'_>) {
        let Some(attempt) = self.dead.as_mut().and_then(|dead| dead.end_attempt(seq)) else {
            return self.arrived_before(seq, reason, ctx);
        };
        let dead = self.dead.get_or_insert_default();
        if let Some(state) = &attempt.line {
            dead.pass(state, &[]);
        }
        if self.settings.sure_dead_letters {
            self.count_discard(None, ctx);
        }
        self.settle_letter(&attempt.hot, attempt.line.as_deref(), reason.into(), ctx);
        self.follow_letter(ctx);
    }

    /// Continues after a letter has left or come back.
    fn follow_letter(&mut self, ctx: &mut Ctx<'_>) {
        let Some(dead) = &self.dead else { return };
        // The timer sends further letters, so that the group's lock is released first.
        let at_ms = dead.resume_at_ms(ctx);
        if dead.lines.is_empty() && dead.in_flight.is_empty() && self.is_ending() {
            self.try_end(ctx);
        }
        self.ring(at_ms, ctx);
    }

    /// Settles a letter that an earlier leader sent and this one has not.
    fn arrived_before(&mut self, seq: Seq, reason: DeadReason, ctx: &mut Ctx<'_>) {
        if seq >= self.restored_below {
            return;
        }
        let mut taken = Vec::new();
        let (ready, refill, _) = self.refill(ctx.store);
        let result = ready
            .take(&refill, seq, seq + 1, &|_| true, &mut taken)
            .and_then(|()| self.remove_letter(seq, reason.into(), &mut Reader::default(), ctx));
        if let Err(error) = result {
            ctx.effects.failure.get_or_insert(error);
        }
        for hot in taken {
            self.leave(&hot, reason.into(), ctx);
        }
    }

    /// See [`crate::Machine::dead_stuck`]. `obstacles` are sorted.
    pub fn dead_stuck(
        &mut self,
        seq: Seq,
        progress: Progress,
        obstacles: Vec<Obstacle>,
        ctx: &mut Ctx<'_>,
    ) -> bool {
        let Some(attempt) = self.dead.as_mut().and_then(|dead| dead.end_attempt(seq)) else {
            return false;
        };
        let Attempt {
            hot,
            reason,
            place,
            line: from,
            ..
        } = attempt;
        if !self.settings.dead_letter && !self.settings.keeps(reason) {
            self.settle_letter(&hot, from.as_deref(), reason.into(), ctx);
            self.follow_letter(ctx);
            return false;
        }
        let size = self.size_of(&hot);
        let dead = self.dead.get_or_insert_default();
        let mut state = LetterState {
            obstacles: obstacles.clone(),
            reason,
            is_taken_over: attempt.is_taken_over,
            progress,
        };
        if dead.lines.len() >= LINES_MAX && !dead.lines.contains_key(&state) {
            state.generalize();
        }
        let line = match from {
            Some(from) if from.outlasts(&state) => dead.lines.get_mut(&from),
            from => {
                let mut is_inherited = false;
                if let Some(from) = from {
                    is_inherited = dead.lines.get(&from).is_some_and(|line| line.is_inherited);
                    dead.pass(&from, &obstacles);
                    dead.unfile(&from, Run::single(seq, hot.location), size);
                }
                let is_new = !dead.lines.contains_key(&state);
                let line = self.file(hot, place, &Arc::new(state.clone()), ctx);
                line.is_inherited |= is_inherited;
                is_new.then_some(line)
            }
        };
        let mut is_unswept = false;
        if let Some(line) = line {
            line.fail(seq, &obstacles, ctx.now_ms);
            is_unswept =
                obstacles == [Obstacle::Unroutable] && std::mem::take(&mut line.is_unswept);
        }
        let is_kept = self.settings.keeps(reason);
        let dead = self.dead.get_or_insert_default();
        if let Some(line) = dead.lines.get_mut(&state)
            && (state.obstacles == [Obstacle::Various] || is_unswept && !is_kept)
        {
            line.request_sweep();
        }
        if self.excess_overflowed().is_some() {
            self.ring(ctx.now_ms, ctx);
        }
        self.follow_letter(ctx);
        is_unswept
    }

    /// See [`crate::Machine::routes_changed`].
    pub fn routes_changed(&mut self, ctx: &mut Ctx<'_>) {
        if let Some(dead) = &mut self.dead {
            dead.lines.values_mut().for_each(Line::request_sweep);
            let at_ms = dead.due_at_ms().max(ctx.now_ms);
            self.ring(at_ms, ctx);
        }
    }

    /// Sets the timer to `at_ms`, unless it is set to an earlier time.
    pub(super) fn ring(&mut self, at_ms: u64, ctx: &mut Ctx<'_>) {
        if at_ms < self.timer_ms {
            self.timer_ms = at_ms;
            ctx.effects.timers.push((at_ms, self.id));
        }
    }
}
