//! Lets a blocked connection finish the jobs that it holds.
//!
//! A worker publishes a result and then acks its job. If an alarm blocks the publish, the ack waits
//! behind it, although acks are what ends most alarms. The driver therefore skims the input behind
//! a blocked publish. If it finds an ack, it *admits* all frames up to that ack.
//!
//! No frame overtakes another. An ack that was applied before its publish would let a crash or a
//! disconnect lose both the job and its result.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::ClientProtocol;
use super::vhost_block::BlockState;
use crate::session::channels::each;
use crate::session::{ClientSession, Held, SessionChannel};

/// The farthest that an ack may be behind a blocked publish.
const DISTANCE_MAX: usize = 4 << 20;
/// The input that any waiting connection buffers, and that does not count as read ahead.
const USUAL_INPUT_BYTES: usize = 128 << 10;
/// The input that all connections of a node may have read ahead.
const BUFFERED_BYTES_MAX: u64 = 16 << 20;
/// The bytes that a node admits during one alarm. Jobs that a connection gets after it was first
/// blocked may use only the first half, so that busy workers leave something for slow ones.
const ALARM_BYTES_MAX: u64 = 16 << 20;
/// The bytes that a node admits during one block of a virtual host.
const VHOST_BYTES_MAX: u64 = 4 << 20;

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
    buffer: Held,
}

/// The result of a search for an ack.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Search {
    /// The input may be parsed up to an ack.
    Admitted,
    /// Further input may have an ack.
    NeedsInput,
    /// The connection waits for the end of the block.
    Stopped,
}

impl ReadAhead {
    /// Whether the next frame is admitted.
    pub(super) fn admits(&self) -> bool {
        self.admitted > 0
    }

    /// Records that the protocol has parsed `bytes` of the input.
    pub(super) fn advance(&mut self, bytes: usize) {
        self.admitted = self.admitted.saturating_sub(bytes);
        self.skimmed = self.skimmed.saturating_sub(bytes);
        if self.skimmed == 0 {
            self.has_ack = false;
            self.buffer = Held::default();
        }
    }

    fn skim(&mut self, protocol: &mut impl ClientProtocol, input: &[u8]) {
        while !self.has_ack
            && let Some(rest @ [_, ..]) = input.get(self.skimmed..)
            && let Some((size @ 1.., is_ack)) = protocol.skim(rest, self.skimmed == 0)
        {
            self.skimmed = self.skimmed.saturating_add(size);
            self.has_ack = is_ack;
        }
    }

    /// Admits the skimmed input, if it is within the bounds of all blocks that apply.
    fn admit(&mut self, client: &ClientSession) -> bool {
        let bytes = self.skimmed as u64;
        let is_first_job = self.first_jobs > 0;
        // A full journal would refuse the publish and store the ack. Without a majority, neither
        // can be committed.
        if !client.base.store.journal().has_room(bytes) || client.alarms().minority() {
            return false;
        }
        let vhost = client.driver.vhost_block.as_deref();
        let vhost = vhost.and_then(BlockState::applying_block);
        // Later jobs have the allowance of a blocked virtual host.
        if vhost.is_some_and(|block| !is_first_job || block.is_overrun()) {
            return false;
        }
        let alarm_bytes_max = ALARM_BYTES_MAX / if is_first_job { 1 } else { 2 };
        let of_alarm = (&client.base.blocker.admitted_bytes, alarm_bytes_max);
        let of_alarm = client.driver.alarm.is_some().then_some(of_alarm);
        let of_vhost = vhost.map(|block| (&block.admitted_bytes, VHOST_BYTES_MAX));
        if !take_from_all([of_alarm, of_vhost], bytes) {
            return false;
        }
        self.admitted = self.skimmed;
        self.has_ack = false;
        self.first_jobs = self.first_jobs.saturating_sub(1);
        true
    }
}

/// Adds `bytes` to each total, if none then exceeds its limit.
fn take_from_all(totals: [Option<(&AtomicU64, u64)>; 2], bytes: u64) -> bool {
    let mut all = totals.into_iter().flatten();
    let fits = |used: u64, max: u64| Some(used + bytes).filter(|sum| *sum <= max);
    let has_room = |(total, max): (&AtomicU64, u64)| fits(total.load(Relaxed), max).is_some();
    all.clone().all(has_room)
        && all.all(|(total, max)| {
            let taken = total.fetch_update(Relaxed, Relaxed, |used| fits(used, max));
            taken.is_ok()
        })
}

/// Looks for an ack in `input`, which starts with a blocked frame. It skims each byte once.
#[cold]
pub(super) fn search(protocol: &mut impl ClientProtocol, input: &[u8]) -> Search {
    let channels = each(protocol.parts().1);
    let jobs: usize = channels.map(SessionChannel::held_deliveries).sum();
    if jobs == 0 {
        return Search::Stopped;
    }
    let mut state = protocol
        .split()
        .0
        .driver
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
    let buffered = input.len().saturating_sub(USUAL_INPUT_BYTES) as u64;
    let total = state.buffer.set(&client.parts.read_ahead_bytes, buffered);
    let is_near = state.skimmed.max(input.len()) < DISTANCE_MAX;
    let search = if state.has_ack && state.admit(client) {
        Search::Admitted
    } else if !state.has_ack && is_near && total < BUFFERED_BYTES_MAX {
        Search::NeedsInput
    } else {
        Search::Stopped
    };
    client.driver.read_ahead = Some(state);
    search
}
