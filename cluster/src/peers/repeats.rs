//! Decides which frames of a dialled connection leave out their [repeats](crate::wire::repeats), and
//! frees both dictionaries when they are no longer used.

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use leveret_bytes::internal::DataFeature;
use parking_lot::Mutex;

use super::{Inner, Peers, RequestError};
use crate::blocking::run_blocking;
use crate::wire::frame::{Body, Header, OutFrame, flags};
use crate::wire::lane::BACKLOG_BYTES;
use crate::wire::repeats::{CLEAR, Encoder, RANGE_BYTES_MIN};
use crate::wire::sender::{BARRIER_GROUP, FrameSender, Lane, SendError};

/// The dictionaries are cleared after one to two of these periods without use.
const IDLE_PERIOD: Duration = Duration::from_secs(2);
/// An encoded frame cannot overtake a backlog, so a smaller one is then sent as it is.
const WAITING_BYTES_MIN: usize = 16 << 10;

/// Reports the ranges of a part of a body that other frames may have too. They must ascend and not
/// overlap. A range that is not repeated costs time, and never changes what the peer gets.
pub type RepeatFinder = fn(&[u8], &mut dyn FnMut(Range<usize>));

/// Makes all connections leave out the repeats that `finder` reports, once the data version allows it.
pub fn find_repeats_with(peers: &Peers, finder: RepeatFinder) {
    peers.0.repeat_finder.get_or_init(|| finder);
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
        let mut state = self.state.lock();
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

fn ranges_of(peers: &Inner, body: &Body) -> Vec<(usize, Range<usize>)> {
    let mut ranges = Vec::new();
    if let Some(find) = peers.repeat_finder.get()
        && DataFeature::DistantLinks.is_in(peers.versions.own().min)
    {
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
        let mut state = state.lock();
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
