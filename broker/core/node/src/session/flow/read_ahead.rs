//! Lets a blocked connection finish the jobs that it holds.
//!
//! A worker publishes a result and then acks its job. If an alarm blocks the publish, the ack waits
//! behind it, although acks are what ends most alarms. The driver therefore skims the input behind
//! a blocked publish. If it finds an ack, it *admits* all frames up to that ack.
//!
//! No frame overtakes another. An ack that was applied before its publish would let a crash or a
//! disconnect lose both the job and its result.
//!
//! A connection reserves the memory for the whole distance before it reads ahead. If all shared the
//! memory byte by byte, many could use it up together before any of them has reached its ack.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::vhost_block::BlockState;
use crate::session::channels::each;
use crate::session::driver::{ClientProtocol, Skimmed};
use crate::session::{ClientSession, Held, SessionChannel};

/// The farthest that an ack may be behind a blocked publish.
const DISTANCE_MAX: usize = 4 << 20;
/// The input that any waiting connection buffers, and that does not count as read ahead.
const USUAL_INPUT_BYTES: usize = 128 << 10;
/// The input that all connections of a node may have read ahead.
const BUFFERED_BYTES_MAX: u64 = 16 << 20;
/// A connection that has got no input for this long gives up the unused part of its reservation.
const RESERVATION_IDLE_MS: u64 = 1000;
/// The bytes that a node admits during one alarm.
const ALARM_BYTES_MAX: u64 = 16 << 20;
/// The bytes that a node admits during one block of a virtual host.
const VHOST_BYTES_MAX: u64 = 4 << 20;

/// The reason for admitting blocked input. Only first jobs may use the second half of a bound, so
/// that busy workers leave something for slow ones.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Claim {
    /// It ends with the ack of a job that the connection held when it was first blocked.
    FirstJob,
    /// It ends with the ack of another job.
    LaterJob,
    /// Its client has hung up.
    HangUp,
}

/// The totals of admitted bytes of the blocks that apply to a connection, each with its limit.
pub(super) struct Bounds<'a>([Option<(&'a AtomicU64, u64)>; 2]);

impl Bounds<'_> {
    /// Returns `None` if a block admits nothing for this claim.
    pub(super) fn of(client: &ClientSession, claim: Claim) -> Option<Bounds<'_>> {
        // Without a majority, nothing can be committed. A mover's source still has its messages, so
        // each of its reconnects would add copies.
        if client.alarms().minority() || claim == Claim::HangUp && client.principal.is_mover {
            return None;
        }
        let vhost = client.flow.vhost_block.as_deref();
        let vhost = vhost.and_then(BlockState::applying_block);
        // Later jobs have the allowance of a blocked virtual host.
        if vhost.is_some_and(|block| claim == Claim::LaterJob || block.is_overrun()) {
            return None;
        }
        let divisor = if claim == Claim::FirstJob { 1 } else { 2 };
        let of_alarm = &client.base.blocker.admitted_bytes;
        let has_alarm = client.flow.alarm.is_some();
        Some(Bounds([
            has_alarm.then_some((of_alarm, ALARM_BYTES_MAX / divisor)),
            vhost.map(|block| (&block.admitted_bytes, VHOST_BYTES_MAX / divisor)),
        ]))
    }

    /// The bytes that all blocks still admit.
    pub(super) fn left(&self) -> u64 {
        let all = self.0.into_iter().flatten();
        let left = all.map(|(total, max)| max.saturating_sub(total.load(Relaxed)));
        left.min().unwrap_or(u64::MAX)
    }

    /// Adds `bytes` to each total, if none then exceeds its limit and the journal has room. A full
    /// journal would refuse a publish, and store the ack behind it.
    pub(super) fn take(&self, client: &ClientSession, bytes: u64) -> bool {
        let mut all = self.0.into_iter().flatten();
        bytes <= self.left()
            && client.base.store.journal().has_room(bytes)
            && all.all(|(total, max)| {
                let added = |used: u64| Some(used + bytes).filter(|sum| *sum <= max);
                total.try_update(Relaxed, Relaxed, added).is_ok()
            })
    }
}

/// A connection's right to read beyond its usual input.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Reservation {
    /// It needs a reservation.
    #[default]
    Missing,
    /// It has one, which ends at this time unless input arrives.
    Until(u64),
    /// Its client has paused. It may read once, and then needs a new reservation.
    Idle,
}

/// A connection's state during one alarm, or one block of its virtual host.
#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    /// The length of the unparsed input that has been skimmed. It may end beyond the input.
    skimmed: usize,
    /// The skimmed input ends with an ack, and is not admitted yet.
    has_ack: bool,
    /// The length of the unparsed input that is admitted.
    admitted: usize,
    /// The deliveries that the connection held when it was first blocked, less the admitted acks.
    first_jobs: usize,
    /// The length of the unparsed input at the last search.
    seen: usize,
    reservation: Reservation,
    /// The reserved memory, or the input that was read with an earlier reservation.
    buffer: Held,
}

/// The result of a search for an ack.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::session) enum Search {
    /// The input may be parsed up to an ack.
    Admitted,
    /// Further input may have an ack.
    NeedsInput,
    /// The connection waits for the end of the block, or asks again at its next tick.
    Stopped,
}

impl ReadAhead {
    /// The state of a connection whose next `admitted` bytes of input pass every block.
    pub(super) fn admitting(admitted: usize) -> Box<ReadAhead> {
        Box::new(ReadAhead {
            admitted,
            ..ReadAhead::default()
        })
    }

    /// The length of the unparsed input that is admitted.
    pub(super) fn admitted(&self) -> usize {
        self.admitted
    }

    /// Whether the next frame is admitted.
    pub(super) fn admits(&self) -> bool {
        self.admitted > 0
    }

    /// Records that the protocol has parsed `bytes` of the input.
    pub(super) fn advance(&mut self, bytes: usize) {
        self.admitted = self.admitted.saturating_sub(bytes);
        self.skimmed = self.skimmed.saturating_sub(bytes);
        self.seen = self.seen.saturating_sub(bytes);
        if self.skimmed == 0 {
            self.has_ack = false;
            self.reservation = Reservation::Missing;
            self.buffer = Held::default();
        }
    }

    fn skim(&mut self, protocol: &mut impl ClientProtocol, input: &[u8]) {
        while !self.has_ack
            && let Some(rest @ [_, ..]) = input.get(self.skimmed..)
            && let Some((size @ 1.., kind)) = protocol.skim(rest, self.skimmed == 0)
        {
            self.skimmed = self.skimmed.saturating_add(size);
            self.has_ack = kind == Skimmed::Settlement;
        }
    }

    fn claim(&self) -> Claim {
        if self.first_jobs > 0 {
            Claim::FirstJob
        } else {
            Claim::LaterJob
        }
    }

    /// Admits the skimmed input, if it is within the bounds of all blocks that apply.
    fn admit(&mut self, client: &ClientSession) -> bool {
        let bounds = Bounds::of(client, self.claim());
        if !bounds.is_some_and(|bounds| bounds.take(client, self.skimmed as u64)) {
            return false;
        }
        self.admitted = self.skimmed;
        self.has_ack = false;
        self.first_jobs = self.first_jobs.saturating_sub(1);
        true
    }

    /// Whether an ack behind `input_bytes` of unparsed input could be admitted.
    fn is_worth_reading(&self, client: &ClientSession, input_bytes: usize) -> bool {
        let distance = self.skimmed.max(input_bytes);
        let bounds = Bounds::of(client, self.claim());
        distance < DISTANCE_MAX && bounds.is_some_and(|bounds| (distance as u64) < bounds.left())
    }

    /// Takes, extends or ends the reservation. Returns whether the connection may read on.
    fn may_read(&mut self, client: &ClientSession, input_bytes: usize) -> bool {
        let has_grown = input_bytes > std::mem::replace(&mut self.seen, input_bytes);
        let now_ms = client.base.now_ms();
        let renewed = Reservation::Until(now_ms + RESERVATION_IDLE_MS);
        match self.reservation {
            _ if input_bytes < USUAL_INPUT_BYTES => {}
            Reservation::Until(_) if has_grown => self.reservation = renewed,
            Reservation::Until(until_ms) if now_ms < until_ms => {}
            Reservation::Until(_) => {
                self.end_reservation(client, input_bytes);
                self.reservation = Reservation::Idle;
            }
            Reservation::Idle if !has_grown => {}
            Reservation::Idle | Reservation::Missing => {
                let total = &client.parts.read_ahead_bytes;
                if !(self.buffer).set_within(total, DISTANCE_MAX as u64, BUFFERED_BYTES_MAX) {
                    self.reservation = Reservation::Missing;
                    return false;
                }
                self.reservation = renewed;
            }
        }
        true
    }

    /// Keeps only the memory of the input that was read.
    fn end_reservation(&mut self, client: &ClientSession, input_bytes: usize) {
        if let Reservation::Until(_) = std::mem::take(&mut self.reservation) {
            let buffered = input_bytes.saturating_sub(USUAL_INPUT_BYTES) as u64;
            self.buffer.set(&client.parts.read_ahead_bytes, buffered);
        }
    }
}

/// Looks for an ack in `input`, which starts with a blocked frame. It skims each byte once.
#[cold]
pub(in crate::session) fn search(protocol: &mut impl ClientProtocol, input: &[u8]) -> Search {
    let channels = each(protocol.parts().1);
    let jobs: usize = channels.map(SessionChannel::held_deliveries).sum();
    if jobs == 0 || protocol.parts().0.flow.has_hung_up() {
        return Search::Stopped;
    }
    let mut state = protocol
        .split()
        .0
        .flow
        .read_ahead
        .take()
        .unwrap_or_else(|| {
            Box::new(ReadAhead {
                first_jobs: jobs,
                ..ReadAhead::default()
            })
        });
    state.skim(protocol, input);
    let client = protocol.split().0;
    let search = if state.has_ack || !state.is_worth_reading(client, input.len()) {
        state.end_reservation(client, input.len());
        if state.has_ack && state.admit(client) {
            Search::Admitted
        } else {
            Search::Stopped
        }
    } else if state.may_read(client, input.len()) {
        Search::NeedsInput
    } else {
        Search::Stopped
    };
    client.flow.read_ahead = Some(state);
    search
}
