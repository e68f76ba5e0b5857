//! Outgoing frames: two priority lanes with byte limits, and their writer task.
//!
//! A lane keeps the order of each group's frames.
//!
//! The urgent lane goes first. An urgent frame waits only for the current
//! batch (`BATCH_BYTES`, or one frame of at most a fragment's size), the socket's buffer, and one
//! yield to other tasks (`YieldBatcher`).

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::Notify;
use tokio::time;

use super::frame::{Integrity, OutFrame};
use super::hello::Purpose;
use super::lane::Queue;
use super::yielding::ByteSlice;

/// The size limit of one write batch.
pub(crate) const BATCH_BYTES: usize = 128 << 10;
/// A frame with this group follows all earlier frames of its lane. No Raft group has this id.
pub const BARRIER_GROUP: u16 = crate::GROUPS_END.0 as u16;
/// Slices of one vectored write (Linux takes 1024).
const SLICES_MAX: usize = 256;
/// How long a deferred frame waits for another frame to share its write.
const LATER: Duration = Duration::from_millis(1);

/// A frame's priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Votes, heartbeats, short answers.
    Urgent,
    /// Everything else.
    Bulk,
}

/// The byte limits of the lanes. A lane accepts frames while below its limit, so one may exceed it.
#[derive(Clone, Copy, Debug)]
pub struct LaneBounds {
    /// The limit of the urgent lane.
    pub urgent_bytes: usize,
    /// The limit of the bulk lane.
    pub bulk_bytes: usize,
}

impl LaneBounds {
    /// The limits for a connection of `purpose`. Sessions get a much larger bulk lane: their frames
    /// must not be dropped, and publisher backpressure and consumer credit already bound them.
    pub fn of(self, purpose: Purpose) -> LaneBounds {
        const SESSION_BYTES: usize = 4 << 30;
        match purpose {
            Purpose::Session => LaneBounds {
                bulk_bytes: self.bulk_bytes.max(SESSION_BYTES),
                ..self
            },
            _ => self,
        }
    }
}

impl Default for LaneBounds {
    fn default() -> Self {
        LaneBounds {
            urgent_bytes: 4 << 20,
            bulk_bytes: 64 << 20,
        }
    }
}

/// Why a frame was not queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The lane is full.
    #[error("the send queue to the peer is full")]
    Full,
    /// The connection has ended.
    #[error("the connection is closed")]
    Closed,
}

/// Batches frames by yielding before a write. Frames tend to come in bursts, because many groups'
/// timers fire together and one socket poll wakes many tasks. A woken writer runs next, so without
/// a yield it would write each frame separately. A slow yield would delay votes and heartbeats, so
/// it suspends yielding for a while.
///
/// With one request in flight no other frame comes, and a yield only adds latency. After a few such
/// yields most are skipped.
struct YieldBatcher {
    from: Instant,
    /// Wakeups since a yield last brought another frame.
    fruitless: u32,
}

impl YieldBatcher {
    /// A yield that takes longer than this is slow.
    const LONG: Duration = Duration::from_millis(5);
    /// How long yielding is suspended after a slow yield.
    const SUSPENSION: Duration = Duration::from_secs(1);
    /// After this many fruitless yields in a row, one wakeup in [`YieldBatcher::PROBE_INTERVAL`]
    /// yields.
    const FRUITLESS_MAX: u32 = 8;
    const PROBE_INTERVAL: u32 = 8;

    /// Makes the next wakeup yield, however many yields were fruitless.
    fn insist(&mut self) {
        self.fruitless = self.fruitless.min(YieldBatcher::FRUITLESS_MAX - 1);
    }

    /// Lets the other tasks run if that may pay. `waiting` counts the frames that wait.
    async fn maybe_yield(&mut self, waiting: impl Fn() -> usize) {
        self.fruitless = self.fruitless.wrapping_add(1);
        if self.fruitless > YieldBatcher::FRUITLESS_MAX
            && !self.fruitless.is_multiple_of(YieldBatcher::PROBE_INTERVAL)
        {
            return;
        }
        let (began, before) = (leveret_host::now(), waiting());
        if began < self.from {
            return;
        }
        tokio::task::yield_now().await;
        if waiting() > before {
            self.fruitless = 0;
        }
        let now = leveret_host::now();
        if now - began > YieldBatcher::LONG {
            self.from = now + YieldBatcher::SUSPENSION;
        }
    }
}

#[derive(Default)]
struct State {
    urgent: Queue,
    bulk: Queue,
    /// The writer waits for frames.
    idle: bool,
    /// More frames follow the next one, so the writer yields before it writes.
    expects_more: bool,
    /// The write deadline, while all queued frames are deferred.
    later: Option<time::Instant>,
    /// New frames are rejected, but queued ones are still written.
    closing: bool,
    closed: bool,
}

impl State {
    fn queue(&mut self, lane: Lane) -> &mut Queue {
        match lane {
            Lane::Urgent => &mut self.urgent,
            Lane::Bulk => &mut self.bulk,
        }
    }
}

struct Shared {
    state: Mutex<State>,
    bounds: LaneBounds,
    frames: Notify,
    room: Notify,
}

/// Queues frames for one connection. Clones share the lanes.
#[derive(Clone)]
pub struct FrameSender(Arc<Shared>);

impl FrameSender {
    /// Returns a sender and its writer task, which runs until `stream` fails or the sender is
    /// closed.
    pub fn new<W>(
        stream: W,
        bounds: LaneBounds,
        integrity: Integrity,
    ) -> (
        FrameSender,
        impl Future<Output = io::Result<()>> + Send + use<W>,
    )
    where
        W: AsyncWrite + Send + Unpin + 'static,
    {
        let sender = FrameSender(Arc::new(Shared {
            state: Mutex::default(),
            bounds,
            frames: Notify::new(),
            room: Notify::new(),
        }));
        (sender.clone(), sender.write(stream, integrity))
    }

    fn bound(&self, lane: Lane) -> usize {
        match lane {
            Lane::Urgent => self.0.bounds.urgent_bytes,
            Lane::Bulk => self.0.bounds.bulk_bytes,
        }
    }

    /// Queues a frame. A fragmented frame always uses the bulk lane.
    ///
    /// # Errors
    /// The lane is full, or the connection closed.
    pub fn try_send(&self, lane: Lane, frame: OutFrame) -> Result<(), SendError> {
        self.put(lane, frame, None)
    }

    /// Queues a deferred frame, which is written with the next regular frame or after a short
    /// delay. This saves a write here and a wakeup on the peer.
    ///
    /// # Errors
    /// As [`FrameSender::try_send`].
    pub(crate) fn try_send_later(&self, lane: Lane, frame: OutFrame) -> Result<(), SendError> {
        self.put(lane, frame, Some(time::Instant::now() + LATER))
    }

    /// Announces that other ready tasks will send too. Their frames then share one write.
    pub(crate) fn expect_more(&self) {
        self.0.state.lock().expects_more = true;
    }

    fn put(
        &self,
        lane: Lane,
        frame: OutFrame,
        later: Option<time::Instant>,
    ) -> Result<(), SendError> {
        let lane = if frame.is_cut() { Lane::Bulk } else { lane };
        let bound = self.bound(lane);
        let mut state = self.0.state.lock();
        if state.closing || state.closed {
            return Err(SendError::Closed);
        }
        let is_first = state.urgent.is_empty() && state.bulk.is_empty();
        let queue = state.queue(lane);
        if queue.bytes >= bound {
            return Err(SendError::Full);
        }
        queue.push(frame);
        // A deferred frame neither delays queued frames nor wakes the writer again.
        let decides = is_first || later.is_none();
        if decides {
            state.later = later;
        }
        let wake = decides && std::mem::take(&mut state.idle);
        drop(state);
        if wake {
            self.0.frames.notify_one();
        }
        Ok(())
    }

    /// Waits until the lane has capacity or is closed. Reserves nothing. Cancel safe.
    pub async fn room(&self, lane: Lane) {
        loop {
            let notified = self.0.room.notified();
            let bound = self.bound(lane);
            {
                let mut state = self.0.state.lock();
                if state.closed || state.closing || state.queue(lane).bytes < bound {
                    return;
                }
            }
            notified.await;
        }
    }

    /// The bytes queued in a lane, including those being written.
    pub(crate) fn waiting_bytes(&self, lane: Lane) -> usize {
        self.0.state.lock().queue(lane).bytes
    }

    /// Whether the queued frames need more than one write.
    pub fn has_backlog(&self) -> bool {
        self.waiting_bytes(Lane::Bulk) > BATCH_BYTES
    }

    /// Rejects new frames, writes the queued ones, and then shuts the stream down.
    pub fn close(&self) {
        self.0.state.lock().closing = true;
        self.0.frames.notify_one();
        self.0.room.notify_waiters();
    }

    /// Waits until the writer has finished or failed. Cancel safe.
    pub async fn ended(&self) {
        loop {
            let notified = self.0.room.notified();
            if self.0.state.lock().closed {
                return;
            }
            notified.await;
        }
    }

    /// Whether new frames are rejected.
    pub fn is_closed(&self) -> bool {
        let state = self.0.state.lock();
        state.closing || state.closed
    }

    /// Rejects new frames and drops the queued ones.
    pub fn abort(&self) {
        let mut state = self.0.state.lock();
        state.closed = true;
        for lane in [Lane::Urgent, Lane::Bulk] {
            *state.queue(lane) = Queue::default();
        }
        drop(state);
        self.0.frames.notify_one();
        self.0.room.notify_waiters();
    }

    /// Fills `batch` with the next frames to write. Returns false when the writer should stop.
    async fn gather(&self, batch: &mut Vec<(Lane, OutFrame)>, batcher: &mut YieldBatcher) -> bool {
        loop {
            let later = {
                let mut state = self.0.state.lock();
                if state.closed {
                    return false;
                }
                state.idle = false;
                let is_early = |until: &time::Instant| *until > time::Instant::now();
                let later = state.later.take().filter(is_early);
                if later.is_none() || state.closing {
                    let (mut bytes, mut slices) = (0, 0);
                    for lane in [Lane::Urgent, Lane::Bulk] {
                        let queue = state.queue(lane);
                        while let Some(frame) = queue.front() {
                            bytes += frame.len();
                            slices += 1 + frame.body.parts().len();
                            let full = bytes > BATCH_BYTES || slices > SLICES_MAX;
                            if full && !batch.is_empty() {
                                break;
                            }
                            batch.extend(queue.pop().map(|frame| (lane, frame)));
                        }
                    }
                    if !batch.is_empty() {
                        return true;
                    }
                    if state.closing {
                        return false;
                    }
                }
                state.idle = true;
                state.later = later;
                later
            };
            let called = self.0.frames.notified();
            match later {
                None => called.await,
                Some(until) => {
                    // Continue on either a new frame or the deadline.
                    let _ = time::timeout_at(until, called).await;
                }
            }
            let waiting = || {
                let state = self.0.state.lock();
                state.urgent.len() + state.bulk.len()
            };
            if std::mem::take(&mut self.0.state.lock().expects_more) {
                batcher.insist();
            }
            batcher.maybe_yield(waiting).await;
        }
    }

    async fn write<W: AsyncWrite + Send + Unpin>(
        self,
        mut stream: W,
        integrity: Integrity,
    ) -> io::Result<()> {
        let _end = AbortOnDrop(&self);
        let mut batch = Vec::new();
        let mut batcher = YieldBatcher {
            from: leveret_host::now(),
            fruitless: 0,
        };
        let (mut slice, mut written) = (ByteSlice::FIRST, 0);
        while self.gather(&mut batch, &mut batcher).await {
            if integrity == Integrity::Checksums {
                for (_, frame) in &mut batch {
                    frame.head = frame.checked_head();
                }
            }
            let mut slices = Vec::with_capacity(2 * batch.len());
            for (_, frame) in &batch {
                leveret_host::frame_sent(&frame.head, frame.body.parts());
                slices.push(IoSlice::new(&frame.head));
                let parts = frame.body.parts().iter();
                slices.extend(
                    parts
                        .filter(|part| !part.is_empty())
                        .map(|part| IoSlice::new(part)),
                );
            }
            write_all(&mut stream, &mut slices).await?;
            stream.flush().await?;
            written += batch
                .iter()
                .map(|(_, frame)| frame.len() as u64)
                .sum::<u64>();
            slice.yield_at(written).await;
            let mut state = self.0.state.lock();
            for (lane, frame) in batch.drain(..) {
                let queue = state.queue(lane);
                queue.bytes = queue.bytes.saturating_sub(frame.len());
            }
            drop(state);
            self.0.room.notify_waiters();
        }
        stream.shutdown().await
    }
}

/// Wakes blocked senders when the writer ends for any reason.
struct AbortOnDrop<'s>(&'s FrameSender);

impl Drop for AbortOnDrop<'_> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn write_all<W: AsyncWrite + Unpin>(
    stream: &mut W,
    mut slices: &mut [IoSlice<'_>],
) -> io::Result<()> {
    while !slices.is_empty() {
        let written = stream.write_vectored(slices).await?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        IoSlice::advance_slices(&mut slices, written);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::frame::{FrameReader, Header};
    use super::*;
    use bytes::Bytes;

    fn frame(id: u64, bytes: usize) -> OutFrame {
        let header = Header {
            id,
            ..Header::default()
        };
        OutFrame::new(header, Bytes::from(vec![0; bytes])).expect("a frame")
    }

    #[tokio::test]
    async fn urgent_lane_goes_first_and_lanes_are_fifo() {
        let (write, read) = tokio::io::duplex(1 << 20);
        let (sender, writer) = FrameSender::new(write, LaneBounds::default(), Integrity::Checksums);
        for id in 0..100 {
            sender
                .try_send(Lane::Bulk, frame(id, 10_000))
                .expect("room");
        }
        for id in 100..103 {
            sender.try_send(Lane::Urgent, frame(id, 0)).expect("room");
        }
        sender.close();
        assert_eq!(
            sender.try_send(Lane::Bulk, frame(0, 0)),
            Err(SendError::Closed)
        );
        let written = tokio::spawn(writer);
        let mut reader = FrameReader::new(read, Integrity::Checksums);
        let mut ids = Vec::new();
        while let Some(frame) = reader.next().await.expect("frames") {
            ids.push(frame.header.id);
        }
        written.await.expect("the writer").expect("no error");
        let expected: Vec<u64> = (100..103).chain(0..100).collect();
        assert_eq!(ids, expected);
    }

    #[tokio::test]
    async fn checksum_is_written_and_checked_only_where_the_connection_needs_it() {
        for integrity in [Integrity::Checksums, Integrity::Tls] {
            let (write, mut read) = tokio::io::duplex(1 << 16);
            let (sender, writer) = FrameSender::new(write, LaneBounds::default(), integrity);
            sender.try_send(Lane::Bulk, frame(1, 100)).expect("room");
            sender.close();
            writer.await.expect("no error");
            let mut bytes = Vec::new();
            let received = tokio::io::AsyncReadExt::read_to_end(&mut read, &mut bytes);
            received.await.expect("bytes");
            assert_eq!(bytes[16..20] == [0; 4], integrity == Integrity::Tls);
            let intact = FrameReader::new(&bytes[..], integrity).next().await;
            assert_eq!(intact.expect("no error").expect("a frame").body.len(), 100);
            bytes[50] ^= 1;
            let changed = FrameReader::new(&bytes[..], integrity).next().await;
            assert_eq!(changed.is_err(), integrity == Integrity::Checksums);
        }
    }

    /// A vote enters the urgent lane while a 60 MB frame is being written.
    #[tokio::test]
    async fn urgent_frame_overtakes_large_frame() {
        let (write, read) = tokio::io::duplex(1 << 16);
        let (sender, writer) = FrameSender::new(write, LaneBounds::default(), Integrity::Checksums);
        let large = frame(1, 60_000_000);
        assert_eq!(large.len(), large.to_vec().len());
        sender.try_send(Lane::Bulk, large).expect("room");
        sender.try_send(Lane::Bulk, frame(2, 5)).expect("room");
        let writer = tokio::spawn(writer);
        let mut reader = FrameReader::new(read, Integrity::Checksums);
        while reader.bytes() < 5_000_000 {
            assert!(reader.advance().await.expect("bytes"));
            assert_eq!(reader.buffered().expect("frames"), None);
        }
        sender.try_send(Lane::Urgent, frame(3, 0)).expect("room");
        sender.close();
        let mut came = Vec::new();
        while let Some(frame) = reader.next().await.expect("frames") {
            came.push((frame.header.id, frame.body.len(), reader.bytes()));
        }
        writer.await.expect("the task").expect("no error");
        let ids: Vec<_> = came.iter().map(|(id, len, _)| (*id, *len)).collect();
        assert_eq!(ids, [(3, 0), (1, 60_000_000), (2, 5)]);
        assert!(came[0].2 < 12_000_000, "{came:?}");
        assert_eq!(sender.waiting_bytes(Lane::Bulk), 0);
    }

    /// Models an acknowledgement followed by the next message.
    #[tokio::test(start_paused = true)]
    async fn deferred_frame_is_sent_with_next_frame_or_after_delay() {
        let (write, read) = tokio::io::duplex(1 << 16);
        let (sender, writer) = FrameSender::new(write, LaneBounds::default(), Integrity::Checksums);
        tokio::spawn(writer);
        let mut reader = FrameReader::new(read, Integrity::Checksums);
        let begun = time::Instant::now();
        for id in [1, 2] {
            let sent = sender.try_send_later(Lane::Bulk, frame(id, 10));
            sent.expect("room");
        }
        for id in [1, 2] {
            let came = reader.next().await.expect("frames").expect("a frame");
            assert_eq!(came.header.id, id);
        }
        assert!(begun.elapsed() >= LATER);
        let begun = time::Instant::now();
        let sent = sender.try_send_later(Lane::Bulk, frame(3, 10));
        sent.expect("room");
        // Let the writer see the deferred frame and start waiting.
        tokio::task::yield_now().await;
        sender.try_send(Lane::Bulk, frame(4, 10)).expect("room");
        for id in [3, 4] {
            let came = reader.next().await.expect("frames").expect("a frame");
            assert_eq!(came.header.id, id);
        }
        assert!(begun.elapsed() < LATER);
    }

    #[tokio::test]
    async fn lanes_are_bounded_in_bytes_and_senders_wait() {
        let (write, read) = tokio::io::duplex(1000);
        let bounds = LaneBounds {
            urgent_bytes: 100,
            bulk_bytes: 5000,
        };
        let (sender, writer) = FrameSender::new(write, bounds, Integrity::Checksums);
        for id in 0..3 {
            sender.try_send(Lane::Bulk, frame(id, 2000)).expect("room");
        }
        assert_eq!(
            sender.try_send(Lane::Bulk, frame(3, 0)),
            Err(SendError::Full)
        );
        sender
            .try_send(Lane::Urgent, frame(4, 200))
            .expect("its own bound");
        assert_eq!(
            sender.try_send(Lane::Urgent, frame(5, 0)),
            Err(SendError::Full)
        );
        let other = sender.clone();
        let waits = tokio::spawn(async move {
            other.room(Lane::Bulk).await;
            other.try_send(Lane::Bulk, frame(6, 2000))
        });
        tokio::spawn(writer);
        let mut reader = FrameReader::new(read, Integrity::Checksums);
        let mut ids = Vec::new();
        for _ in 0..5 {
            let frame = reader.next().await.expect("frames").expect("a frame");
            ids.push(frame.header.id);
        }
        assert_eq!(ids, [4, 0, 1, 2, 6]);
        assert_eq!(waits.await.expect("the task"), Ok(()));
    }

    #[tokio::test]
    async fn blocked_sender_fails_when_writer_ends() {
        let (write, read) = tokio::io::duplex(10);
        let bounds = LaneBounds {
            urgent_bytes: 1,
            bulk_bytes: 1,
        };
        let (sender, writer) = FrameSender::new(write, bounds, Integrity::Checksums);
        sender.try_send(Lane::Bulk, frame(1, 1000)).expect("room");
        let other = sender.clone();
        let waits = tokio::spawn(async move {
            other.room(Lane::Bulk).await;
            other.try_send(Lane::Bulk, frame(2, 0))
        });
        let writer = tokio::spawn(writer);
        drop(read);
        assert!(writer.await.expect("the task").is_err());
        assert_eq!(waits.await.expect("the task"), Err(SendError::Closed));
        assert_eq!(sender.waiting_bytes(Lane::Bulk), 0);
    }
}
