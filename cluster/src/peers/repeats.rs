//! Decides which frames of a dialled connection leave out their [repeats](crate::wire::repeats), and
//! frees both dictionaries when they are no longer used.

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use leveret_host::blocking::{LONG_BYTES, run_blocking};
use parking_lot::{Mutex, MutexGuard};

use super::{Inner, Peers, RequestError};
use crate::wire::frame::{Body, Header, OutFrame, flags};
use crate::wire::lane::BACKLOG_BYTES;
use crate::wire::repeats::{CLEAR, Encoder, RANGE_BYTES_MIN};
use crate::wire::sender::{BARRIER_GROUP, FrameSender, Lane, SendError};

/// The dictionaries are cleared after one to two of these periods without use.
const IDLE_PERIOD: Duration = Duration::from_secs(2);
/// An encoded frame cannot overtake a backlog, so a smaller one is then sent as it is.
const WAITING_BYTES_MIN: usize = 16 << 10;
/// The longest time for which a worker waits for the dictionary with its tasks.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(1);

/// Reports the ranges of a part of a body that other frames may have too. They must ascend and not
/// overlap. A range that is not repeated costs time, and never changes what the peer gets.
pub type RepeatFinder = fn(&[u8], &mut dyn FnMut(Range<usize>));

impl Peers {
    /// Makes all connections leave out the repeats that `finder` reports.
    pub fn find_repeats_with(&self, finder: RepeatFinder) {
        self.0.repeat_finder.get_or_init(|| finder);
    }
}

/// The sending end of one connection. The default leaves nothing out.
#[derive(Default)]
pub(super) struct Repeats {
    peers: Weak<Inner>,
    /// Held while a frame is queued, so that frames arrive in the order of their encoding.
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    encoder: Encoder,
    /// A frame was encoded in the current period.
    is_used: bool,
    has_timer: bool,
}

impl Repeats {
    pub(super) fn new(peers: &Arc<Inner>) -> Repeats {
        Repeats {
            peers: Arc::downgrade(peers),
            state: Arc::default(),
        }
    }

    /// Builds a frame, which `queue` must put into the bulk lane of `sender`.
    pub(super) fn send(
        &self,
        sender: &FrameSender,
        mut header: Header,
        body: Body,
        queue: &dyn Fn(OutFrame) -> Result<(), SendError>,
    ) -> Result<(), RequestError> {
        let bytes = body.len();
        let peers = (bytes >= RANGE_BYTES_MIN)
            .then(|| self.peers.upgrade())
            .flatten();
        let ranges = peers
            .as_ref()
            .map_or_else(Vec::new, |peers| ranges_of(peers, &body));
        let is_encoded = !ranges.is_empty()
            && Encoder::fits(bytes, ranges.len())
            && (bytes >= WAITING_BYTES_MIN || sender.waiting_bytes(Lane::Bulk) < BACKLOG_BYTES);
        let Some(peers) = peers.filter(|_| is_encoded) else {
            return Ok(queue(OutFrame::new(header, body)?)?);
        };
        header.flags |= flags::REPEATS;
        let mut state = lock(&self.state);
        state.is_used = true;
        if !std::mem::replace(&mut state.has_timer, true) {
            leveret_host::spawn_on(
                &peers.runtime,
                clear_when_idle(Arc::clone(&self.state), sender.clone()),
            );
        }
        let parts = run_blocking(bytes, || state.encoder.encode(body.parts(), &ranges));
        let frame = OutFrame::new(header, parts).map_err(RequestError::from);
        frame
            .and_then(|frame| Ok(queue(frame)?))
            .inspect_err(|_| state.encoder.clear())
    }
}

/// The holder may be encoding a large body, so a worker that has to wait hands over its other tasks.
fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    let wait = || run_blocking(LONG_BYTES, || state.lock());
    state.try_lock_for(LOCK_WAIT_MAX).unwrap_or_else(wait)
}

fn ranges_of(peers: &Inner, body: &Body) -> Vec<(usize, Range<usize>)> {
    let mut ranges = Vec::new();
    if let Some(find) = peers.repeat_finder.get() {
        let parts = body.parts().iter().enumerate();
        for (index, part) in parts.filter(|(_, part)| part.len() >= RANGE_BYTES_MIN) {
            find(part, &mut |range| {
                ranges.extend((range.len() >= RANGE_BYTES_MIN).then_some((index, range)))
            });
        }
    }
    ranges
}

/// Runs only while the dictionaries are in use, so an idle node has no timer.
async fn clear_when_idle(state: Arc<Mutex<State>>, sender: FrameSender) {
    let header = Header {
        flags: flags::REPEATS,
        group: BARRIER_GROUP,
        ..Header::default()
    };
    loop {
        tokio::time::sleep(IDLE_PERIOD).await;
        let mut state = lock(&state);
        if std::mem::take(&mut state.is_used) {
            continue;
        }
        state.encoder.clear();
        let sent = OutFrame::new(header, CLEAR).map(|frame| sender.try_send(Lane::Bulk, frame));
        if sent != Ok(Err(SendError::Full)) {
            state.has_timer = false;
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_worker_runs_other_tasks_while_one_waits_for_the_dictionary() {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).build().unwrap();
        let state = Arc::new(Mutex::new(State::default()));
        let (held, shared) = (state.lock(), Arc::clone(&state));
        let (sender, has_run) = std::sync::mpsc::channel();
        leveret_host::spawn_on(runtime.handle(), async move {
            leveret_host::spawn(async move { sender.send(()) });
            drop(lock(&shared));
        });
        let result = has_run.recv_timeout(Duration::from_secs(60));
        drop(held);
        assert_eq!(result, Ok(()));
    }
}
