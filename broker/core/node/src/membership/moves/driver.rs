//! Runs one move on the source's leader: start, copy, fence, switch. All of it blocks.
//!
//! The driver stores nothing. If it fails at any point, a leader of either group aborts the move.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use leveret_bytes::NodeId;
use leveret_host::Age;
use leveret_replication::{Bundle, Outgoing, Step};
use leveret_topology::{Command, MoveChange, MoveObstacle, OpenMove};

use super::attempt::Ending;
use super::pace::DutyCycle;
use super::requests::{AppliedStep, CommitStep, FreeSpace, POLL_INTERVAL, PauseDeadLetters, Stay};
use super::space::SPACE_TIMEOUT;
use super::{COMMAND_TIMEOUT, QueueMover};

/// The size at which a step is sent.
const STEP_BYTES: usize = 1 << 20;
/// The most queues that a step creates beside messages.
const CREATED_BESIDE_MAX: usize = 32;
/// A round of at most this size is short enough to be repeated behind the fence.
const LAST_ROUND_BYTES: usize = 256 << 10;
/// After this many rounds that reached the queues' ends, the next one will be no shorter.
const CHASES_MAX: u32 = 8;
/// How long a step may take while the queues serve. A new target must elect its leader first.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a step may take while they are fenced, and how long dead letters may take to arrive.
const FENCED_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the target's nodes may take to learn of the move, and to say that they keep running.
const STAY_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval of progress reports and of checks of the target's free space.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The free space is also checked after each such share of a segment.
const CHECK_SHARE: u64 = 16;
/// How long a node of the target may seem full. It does while it prepares a segment.
const FULL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a move waits for a slow node of the target, and for the switches of other moves.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

type Moved<T = ()> = Result<T, MoveObstacle>;

impl QueueMover {
    /// Returns whether the change was accepted in time.
    pub(super) fn commit(&self, change: MoveChange) -> bool {
        let (sender, outcome) = crossbeam_channel::bounded(1);
        let on_done = move |result: Result<_, _>| _ = sender.send(result.is_ok());
        self.groups
            .proposals()
            .propose(&Command::ChangeMoves(change), Box::new(on_done));
        let begun = leveret_host::now();
        while begun.age() < COMMAND_TIMEOUT && !self.groups.is_stopping() {
            if let Some(is_accepted) = leveret_host::sync::receive(&outcome, super::POLL_INTERVAL) {
                return is_accepted;
            }
            leveret_host::thread::sleep(POLL_INTERVAL);
        }
        false
    }

    /// Proposes `start`, and runs its move to the end. `measured` has the queues that share messages,
    /// and `planned` the bytes of the plan. Returns `None` if the start was refused.
    pub(super) fn drive(
        &self,
        start: MoveChange,
        token: u64,
        measured: &[Bundle],
        planned: Option<u64>,
    ) -> Option<Ending> {
        let is_accepted = self.commit(start);
        let own = self
            .base
            .topology()
            .moves()
            .open
            .iter()
            .find(|open| open.token == token)
            .cloned();
        let Some(open) = own else {
            return is_accepted.then_some(Ending::Moved);
        };
        let (source, target, queues) = (open.source, open.target, open.queues.len());
        let bundles = bundles_of(&open, measured);
        let bytes = planned.unwrap_or_else(|| bundles.iter().map(|bundle| bundle.bytes).sum());
        match Driver::begin(self, &open, &bundles, bytes).and_then(Driver::run) {
            Ok(fenced) => {
                let fenced_ms = fenced.as_millis() as u64;
                tracing::info!(
                    source = source.0,
                    target = target.0,
                    queues,
                    bytes,
                    fenced_ms,
                    "moved queues to another group"
                );
                Some(Ending::Moved)
            }
            Err(obstacle) => {
                tracing::info!(source = source.0, target = target.0, queues, reason = %obstacle, "a move of queues did not finish; it is retried while they need it");
                self.commit(MoveChange::Abort(open.id, obstacle));
                Some(Ending::Failed)
            }
        }
    }

    /// Repeats `attempt` until it has a result, while the move is open and this node leads its source.
    fn poll<T>(
        &self,
        open: &OpenMove,
        timeout: Duration,
        mut attempt: impl FnMut() -> Option<T>,
    ) -> Moved<T> {
        let begun = leveret_host::now();
        loop {
            let is_open = self
                .base
                .topology()
                .moves()
                .open
                .iter()
                .any(|other| other.id == open.id);
            if !is_open || !self.leads(open.source) || self.groups.is_shutting_down() {
                return Err(MoveObstacle::Interrupted);
            }
            match attempt() {
                Some(result) => return Ok(result),
                None if begun.age() >= timeout => return Err(MoveObstacle::Unavailable),
                None => leveret_host::thread::sleep(
                    (begun.age() / 8).clamp(POLL_INTERVAL, super::POLL_INTERVAL),
                ),
            }
        }
    }
}

/// The bundles of `measured` with only the queues of a move, and one for each further queue.
fn bundles_of(open: &OpenMove, measured: &[Bundle]) -> Vec<Bundle> {
    let mut left = BTreeSet::from_iter(open.queues.iter().copied());
    let mut bundles = measured.to_vec();
    for bundle in &mut bundles {
        bundle.queues.retain(|(id, _)| left.remove(id));
        let apart = bundle.queues.iter().map(|(_, bytes)| bytes).sum();
        bundle.bytes = bundle.bytes.min(apart);
    }
    bundles.retain(|bundle| !bundle.queues.is_empty());
    bundles.extend(left.into_iter().map(|id| Bundle::unread(id, 0, 0)));
    bundles
}

/// The size of the round after one that took `taken` messages in `bytes`, and left `remaining`.
fn next_round_bytes(bytes: u64, taken: u64, remaining: u64) -> u64 {
    let average = bytes.div_ceil(taken.max(1));
    average.saturating_mul(remaining).min(bytes)
}

struct Driver<'a> {
    mover: &'a QueueMover,
    open: &'a OpenMove,
    source: Outgoing,
    /// The step that is being filled.
    step: Step,
    is_fenced: bool,
    /// The queues' messages at the last round, and how many of them that round took and left.
    messages: u64,
    taken: u64,
    remaining: u64,
    /// The expected size of the copy, the bytes sent so far, and those at the last check of space.
    expected_bytes: u64,
    sent_bytes: u64,
    checked_bytes: u64,
    reported_at: Instant,
    duty_cycle: DutyCycle,
    /// When the last wait before a step ended.
    resumed_at: Instant,
}

impl<'a> Driver<'a> {
    fn begin(
        mover: &'a QueueMover,
        open: &'a OpenMove,
        bundles: &[Bundle],
        expected_bytes: u64,
    ) -> Moved<Driver<'a>> {
        let group = &mover
            .groups
            .hosted(open.source)
            .ok_or(MoveObstacle::Interrupted)?
            .group;
        let queues = Vec::from_iter(open.queues.iter().copied());
        // The log does not name a queue before its first use.
        let announced = group.change(mover.base.now_ms(), |machine, effects| {
            queues.iter().for_each(|id| machine.announce(*id, effects));
        });
        let ((), announced) = announced.ok_or(MoveObstacle::Interrupted)?;
        let outcome =
            || Some(group.has_committed(&announced)).filter(|outcome| *outcome != Some(false));
        mover
            .poll(open, STEP_TIMEOUT, outcome)?
            .ok_or(MoveObstacle::Interrupted)?;
        let (source, step) = Outgoing::begin(group, open.id, &queues, bundles);
        Ok(Driver {
            mover,
            open,
            source,
            step,
            is_fenced: false,
            messages: 0,
            taken: 0,
            remaining: 0,
            expected_bytes,
            sent_bytes: 0,
            checked_bytes: 0,
            reported_at: leveret_host::now(),
            duty_cycle: DutyCycle::default(),
            resumed_at: leveret_host::now(),
        })
    }

    /// Returns the time from the fence to the switch.
    fn run(mut self) -> Moved<Duration> {
        let mover = self.mover;
        let open = self.open;
        self.check_room(self.expected_bytes)?;
        self.await_staying_majority()?;
        self.catch_up()?;
        self.await_followers();
        let _permit = mover.poll(open, WAIT_TIMEOUT, || {
            mover.fences.try_take(open.queues.len())
        });
        self.await_staying_majority()?;
        // The next eras would send the dead letters in flight again. They do so if this times out.
        let drain =
            |group| mover.ask_leader(group, &PauseDeadLetters(group, open.id), FENCED_TIMEOUT);
        let _ = mover.poll(open, FENCED_TIMEOUT, || {
            ([open.source, open.target].map(drain) == [Some(0); 2]).then_some(())
        });
        self.catch_up()?;

        self.is_fenced = true;
        let fenced_at = leveret_host::now();
        let fence = || {
            Some(self.source.fence(mover.base.now_ms())).filter(|outcome| *outcome != Some(false))
        };
        mover
            .poll(open, FENCED_TIMEOUT, fence)?
            .ok_or(MoveObstacle::Interrupted)?;
        leveret_host::reached("a move fences its source");
        self.copy_round()?;
        while self.remaining > 0 {
            self.copy_round()?;
        }
        for entry in self
            .source
            .state_entries(&mut self.step)
            .ok_or(MoveObstacle::Interrupted)?
        {
            self.add(entry)?;
        }
        self.step.is_last = true;
        if self.send()? != self.messages {
            return Err(MoveObstacle::Incomplete);
        }
        let cut = self.source.cut().ok_or(MoveObstacle::Interrupted)?;
        let cut = cut
            .iter()
            .map(|(session, batch)| (session.node, session.boot, *batch))
            .collect();
        let is_switched = mover.commit(MoveChange::Switch { id: open.id, cut });
        is_switched
            .then(|| fenced_at.age())
            .ok_or(MoveObstacle::Interrupted)
    }

    /// Fails if the target's majority needs a node that an operator may be about to stop.
    fn await_staying_majority(&self) -> Moved {
        let mover = self.mover;
        let open = self.open;
        mover.poll(open, STAY_TIMEOUT, || {
            let holders = mover.base.topology().holders_of(open.target);
            let stays = |node: &&NodeId| mover.ask(**node, &Stay(open.id), STAY_TIMEOUT).is_some();
            holders
                .iter()
                .filter(stays)
                .nth(holders.len() / 2)
                .map(drop)
        })
    }

    /// Fails if a reachable node of the target cannot store `bytes`.
    fn check_room(&self, bytes: u64) -> Moved {
        let mover = self.mover;
        let open = self.open;
        let mut full = None;
        let checked = mover.poll(open, FULL_TIMEOUT, || {
            let holders = mover.base.topology().holders_of(open.target);
            let free = |node| Some((node, mover.ask(node, &FreeSpace, SPACE_TIMEOUT)?));
            full = holders
                .into_iter()
                .filter_map(free)
                .find(|(_, free)| *free <= bytes);
            // An alarm is no passing state.
            full.is_none_or(|(_, free)| free == 0).then_some(())
        });
        full.map_or(checked, |(node, _)| {
            Err(MoveObstacle::NoRoom(mover.rpc.name_of(node)))
        })
    }

    fn check_interval_bytes(&self) -> u64 {
        self.mover.base.config.journal.segment_size_bytes / CHECK_SHARE
    }

    /// Waits until the target's reachable nodes have stored a large copy. The reservation ends with
    /// the move, and the next planner would take their space for free.
    fn await_followers(&self) {
        if self.sent_bytes < self.check_interval_bytes() {
            return;
        }
        let mover = self.mover;
        let open = self.open;
        let request = AppliedStep(open.target, open.id);
        let mut behind = mover.base.topology().holders_of(open.target);
        // A majority is enough for the move, so a node that stays behind does not fail it.
        let _ = mover.poll(open, WAIT_TIMEOUT, || {
            let applied = |node| mover.ask(node, &request, SPACE_TIMEOUT);
            behind.retain(|node| applied(*node).is_some_and(|step| step + 1 < self.step.number));
            behind.is_empty().then_some(())
        });
    }

    /// Copies until the target lacks little. Its last commit shows that the target is available.
    fn catch_up(&mut self) -> Moved {
        let mut chases = 0;
        while chases < CHASES_MAX {
            let bytes = self.copy_round()?;
            self.send()?;
            if self.remaining == 0 && bytes <= LAST_ROUND_BYTES {
                break;
            }
            chases += u32::from(self.remaining == 0);
            if self.reported_at.age() >= REPORT_INTERVAL {
                let percent = 100 * (self.messages - self.remaining) / self.messages.max(1);
                let progress =
                    Command::ChangeMoves(MoveChange::Progress(self.open.id, percent as u8));
                self.mover
                    .groups
                    .proposals()
                    .propose_once(&progress, Box::new(drop));
                self.reported_at = leveret_host::now();
            } else if self.sent_bytes - self.checked_bytes < self.check_interval_bytes() {
                continue;
            }
            // The estimate may be too low, and publishers add messages, so a further round must fit.
            let next_round = next_round_bytes(bytes as u64, self.taken, self.remaining);
            self.check_room(
                self.expected_bytes
                    .saturating_sub(self.sent_bytes)
                    .max(next_round),
            )?;
            self.checked_bytes = self.sent_bytes;
        }
        Ok(())
    }

    /// Returns the round's size.
    fn copy_round(&mut self) -> Moved<usize> {
        let mut round = self.source.round().ok_or(MoveObstacle::Interrupted)?;
        let (store, group, mut bytes) = (self.mover.base.bodies(), self.open.source, 0);
        let unreadable = |error| {
            store.read_failures().report(group, error);
            MoveObstacle::Unreadable
        };
        while let Some(entry) = round
            .next_entry(store, self.round_trip())
            .map_err(unreadable)?
        {
            bytes += entry.len();
            // Each read of a message would also parse the parts that create many queues.
            if !self.step.entries.is_empty() || self.step.created.len() > CREATED_BESIDE_MAX {
                self.send()?;
            }
            self.step.entries.push(entry);
        }
        (self.messages, self.remaining) = (round.messages, round.remaining);
        self.taken = round.taken;
        self.duty_cycle.end_round(round.taken, round.remaining);
        self.source.finish(round).ok_or(MoveObstacle::Interrupted)?;
        Ok(bytes)
    }

    fn round_trip(&self) -> Duration {
        self.mover.rpc.peers().timings().majority_round_trip()
    }

    fn add(&mut self, entry: Bytes) -> Moved {
        if !self.step.entries.is_empty() && self.step.bytes() + entry.len() > STEP_BYTES {
            self.send()?;
        }
        self.step.entries.push(entry);
        Ok(())
    }

    /// Waits until the duty cycle and `cluster.catch_up_bytes_per_second` allow `bytes`. The node's
    /// moves share that rate.
    fn pace(&mut self, bytes: usize) -> Moved {
        let rate = self.mover.base.config.cluster.catch_up_bytes_per_second;
        if bytes == 0 || self.is_fenced {
            return Ok(());
        }
        // A step travels to the target's leader and to its followers, which costs clients nothing.
        let worked = self.resumed_at.age().saturating_sub(2 * self.round_trip());
        let open_moves = self.mover.base.topology().moves().open.len();
        let rest = self.duty_cycle.rest(bytes, worked, open_moves);
        if !rest.is_zero() {
            leveret_host::thread::sleep(rest);
        }
        let mut next_step = self.mover.next_step.lock();
        let due = leveret_host::now().max(*next_step);
        if rate > 0 {
            *next_step = due + Duration::from_secs_f64(bytes as f64 / rate as f64);
        }
        drop(next_step);
        self.resumed_at = due;
        self.mover.poll(self.open, Duration::MAX, || {
            (leveret_host::now() >= due).then_some(())
        })
    }

    /// Commits the step in the target. Returns the number of messages in the copy.
    fn send(&mut self) -> Moved<u64> {
        self.pace(self.step.bytes())?;
        self.sent_bytes += self.step.bytes() as u64;
        let (mover, target) = (self.mover, self.open.target);
        let next = Step {
            id: self.open.id,
            number: self.step.number + 1,
            ..Step::default()
        };
        let request = CommitStep(target, std::mem::replace(&mut self.step, next));
        if self.is_fenced {
            // Clients wait now, so the driver does not wait for another leader.
            mover
                .ask_leader(target, &request, FENCED_TIMEOUT)
                .ok_or(MoveObstacle::Unavailable)
        } else {
            mover.poll(self.open, STEP_TIMEOUT, || {
                mover.ask_leader(target, &request, STEP_TIMEOUT)
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::next_round_bytes;

    #[test]
    fn last_round_needs_room_only_for_the_remaining_messages() {
        assert_eq!(next_round_bytes(16 << 20, 16, 1), 1 << 20);
        assert_eq!(next_round_bytes(16 << 20, 16, 100), 16 << 20);
        assert_eq!(next_round_bytes(16 << 20, 16, 0), 0);
    }
}
