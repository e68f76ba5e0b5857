//! The task of one client connection, and the only code that touches its socket.
//!
//! One task both reads and writes. Each iteration reads from the socket, feeds the connection,
//! processes its outbox and writes the output. The task sleeps when the socket is not readable, no
//! output can be written and the outbox is empty.

mod hang_up;
mod prompt_acks;
mod timeouts;

use std::cell::Cell;
use std::future::poll_fn;
use std::io::IoSlice;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use leveret_config::Protocol;
use leveret_net::worker;
use leveret_node::Node;
use leveret_node::scheduler::TrafficMeter;
use leveret_node::session::{Lifecycle, ProtocolConnection, Reading};
use leveret_stats::Flow;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use crate::probe::Probe;
use prompt_acks::PromptAcks;

/// The reason for closing a socket whose client has not logged in in time.
pub(super) const HANDSHAKE_TIMEOUT: &str = "the client has not logged in within handshake_timeout";
/// Bytes read from a socket at a time.
const READ_BYTES: usize = 128 << 10;
/// A larger frame is assembled in place. Only clients that negotiated a larger `frame_max` send
/// one.
const LARGE_FRAME_BYTES: usize = 2 * READ_BYTES;
/// The most bytes that a protocol needs to know the size of a frame.
const FRAME_HEADER_BYTES_MAX: usize = 8;
/// Maximum slices in one vectored write. A large body takes two for each frame.
const SLICES_MAX: usize = 32;
/// Maximum iterations in one poll before the task yields.
const ITERATIONS_MAX: usize = 16;
/// A connection that has run for this long yields after its current iteration.
const TIME_SLICE: Duration = Duration::from_micros(250);
/// Traffic below this size costs more in system calls and wakeups than in bytes.
const SMALL_BYTES: u64 = 8 << 10;
/// How long a publisher is throttled when its queue's consumers lag behind.
///
/// Without this the backlog grows until bodies must be evicted from memory, which costs more than
/// all other work together. The publisher wins easily when clients and broker share processors,
/// because it has the lighter work.
const THROTTLE: Duration = Duration::from_millis(1);

thread_local! {
    /// The read buffer shared by the connections of a thread. It holds nothing between polls.
    static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Lends the read buffer. It is moved out, because the simulation can suspend or kill `read`.
fn with_scratch(read: impl FnOnce(&mut Vec<u8>) -> bool) -> bool {
    let mut scratch = SCRATCH.take();
    let progress = read(&mut scratch);
    SCRATCH.set(scratch);
    progress
}

/// The state of the socket.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The socket is read and written.
    Open,
    /// All output is sent, and further input is discarded.
    Draining,
    /// The peer is gone, and the connection finishes its work without the socket.
    Detached,
}

struct Task<S, C: ProtocolConnection + ?Sized> {
    node: Arc<Node>,
    stream: S,
    probe: Option<Probe<S>>,
    prompt_acks: PromptAcks,
    connection: Box<C>,
    /// An incomplete frame, or input that was read while the connection was waiting.
    partial: Vec<u8>,
    /// Part of `partial` has not been passed to the connection yet.
    has_unprocessed: bool,
    /// The peer has closed its side. Its earlier input is still processed.
    peer_closed: bool,
    /// An alarm has held the input back, and the connection has not caught up since.
    was_blocked: bool,
    /// The stream may still buffer written bytes.
    unflushed: bool,
    /// A standalone node delivers in the publisher's poll, so the order of polls matters there.
    is_standalone: bool,
    /// The last poll let other connections go first.
    has_yielded: bool,
    /// The wait of a connection that has used up its time slice.
    next_slice: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    meter: TrafficMeter,
    stage: Stage,
    timer: Pin<Box<Sleep>>,
    /// While this timer runs, the publisher is throttled and the socket is not read.
    throttle: Option<Pin<Box<Sleep>>>,
    /// The time of the last input, in milliseconds on the node's clock.
    last_read_ms: u64,
    last_write_ms: u64,
    login_by_ms: u64,
    closing_since_ms: Option<u64>,
    /// Bytes received and number of reads.
    received: (u64, u64),
    /// Bytes sent and number of writes.
    sent: (u64, u64),
}

/// What a connection has before its task starts.
pub(super) struct Start {
    /// The deadline of the handshake, on the node's clock.
    pub login_by_ms: u64,
    /// The bytes that were already read.
    pub input: Vec<u8>,
}

impl Start {
    pub fn now(node: &Node, protocol: Protocol) -> Start {
        let config = node.config();
        let settings = config.protocols.of(protocol.carried());
        let timeout = settings
            .login_timeout_ms
            .or(config.net.handshake_timeout_ms);
        Start {
            login_by_ms: timeout.map_or(u64::MAX, |ms| node.now_ms() + ms),
            input: Vec::new(),
        }
    }
}

/// Serves a connection on any byte stream until it closes.
pub(super) fn drive<S, C>(
    node: Arc<Node>,
    stream: S,
    probe: Option<Probe<S>>,
    connection: Box<C>,
    start: Start,
) -> impl Future<Output = ()>
where
    S: AsyncRead + AsyncWrite + Unpin,
    C: ProtocolConnection + ?Sized,
{
    let now_ms = node.now_ms();
    let mut task = Task {
        connection,
        stream,
        probe,
        prompt_acks: PromptAcks::default(),
        has_unprocessed: !start.input.is_empty(),
        received: (start.input.len() as u64, u64::from(!start.input.is_empty())),
        partial: start.input,
        peer_closed: false,
        was_blocked: false,
        unflushed: false,
        is_standalone: node.cluster().is_none(),
        has_yielded: false,
        next_slice: None,
        meter: TrafficMeter::default(),
        stage: Stage::Open,
        timer: Box::pin(sleep(Duration::from_millis(
            start.login_by_ms.saturating_sub(now_ms).clamp(1, 1000),
        ))),
        throttle: None,
        last_read_ms: now_ms,
        last_write_ms: now_ms,
        login_by_ms: start.login_by_ms,
        closing_since_ms: None,
        sent: (0, 0),
        node,
    };
    poll_fn(move |cx| task.poll(cx))
}

impl<S, C: ProtocolConnection + ?Sized> Drop for Task<S, C> {
    fn drop(&mut self) {
        self.drop_rest();
        // Release consumers and exclusive queues even if the task is cancelled.
        self.connection.release();
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin, C: ProtocolConnection + ?Sized> Task<S, C> {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let scheduler = self.node.base().scheduler();
        let polled_ms = self.connection.client().polled_ms();
        if self.next_slice.is_none() && self.meter.must_queue(scheduler, polled_ms) {
            self.next_slice = Some(Box::pin(Arc::clone(scheduler).next_slice()));
        }
        if self.awaits_slice(cx) {
            return Poll::Pending;
        }
        self.node.base().scheduler().note_activity();
        let may_yield = self.is_standalone && !std::mem::take(&mut self.has_yielded);
        let queued = self.connection.client().outbox().queued_bytes() as u64;
        if may_yield && worker::is_busy() && (1..SMALL_BYTES).contains(&queued) {
            // The publishers that are ready go first, so that their deliveries share one write.
            self.has_yielded = true;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let started = Instant::now();
        let (received, sent) = (self.received.0, self.sent.0);
        let mut ticked = false;
        for iteration in 0..ITERATIONS_MAX {
            let is_first = iteration == 0;
            let outbox = self.connection.client().outbox();
            let was_woken = outbox.is_pending() && outbox.take_pending();
            let before = self.connection.reading();
            let mut progress = !self.is_throttled(cx) && self.read(cx);
            if is_first && self.is_standalone && self.received.0 > received {
                let is_small = self.received.0 - received < SMALL_BYTES;
                worker::note_input(started.into_std(), is_small);
                let is_lone = may_yield && is_small && !was_woken && !worker::is_busy();
                if is_lone && self.connection.has_confirmed_rpc() {
                    // A call waits for the delivery, so its consumer writes before the confirm.
                    self.has_yielded = true;
                    worker::wake_later(cx);
                    return Poll::Pending;
                }
            }
            if self.stage != Stage::Draining {
                let has_news =
                    was_woken || ticked || self.connection.client().outbox().is_pending();
                if has_news || is_first && !progress {
                    self.connection.poll();
                } else {
                    self.connection.poll_unwoken();
                }
            }
            self.note_close();
            progress |= self.write(cx);
            ticked = self.tick(cx, is_first);
            progress |= ticked;
            // Backpressure has just ended: poll the socket again before sleeping.
            progress |= before != Reading::Yes && self.connection.reading() == Reading::Yes;
            if self.poll_finished(cx) {
                return Poll::Ready(());
            }
            if !progress {
                self.connection.client().outbox().register(cx.waker());
                if !self.connection.client().outbox().is_pending() {
                    if self.prompt_acks.take_due()
                        && let Some(probe) = &self.probe
                    {
                        probe.acknowledge(&self.stream);
                    }
                    self.set_traffic();
                    self.connection.account(self.partial.capacity());
                    return Poll::Pending;
                }
            }
            if is_first && (self.received.0 - received) + (self.sent.0 - sent) < SMALL_BYTES {
                continue;
            }
            if started.elapsed() >= TIME_SLICE {
                break;
            }
        }
        self.set_traffic();
        // A connection with little traffic and no input left was only preempted.
        let traffic = (self.received.0 - received) + (self.sent.0 - sent);
        if traffic >= SMALL_BYTES || !self.partial.is_empty() {
            let scheduler = Arc::clone(self.node.base().scheduler());
            self.next_slice = Some(Box::pin(scheduler.next_slice()));
        }
        if !self.awaits_slice(cx) {
            worker::wake_later(cx);
        }
        Poll::Pending
    }

    /// Publishes the socket's totals for the scheduler and the listings.
    fn set_traffic(&mut self) {
        let (client, scheduler) = (self.connection.client(), self.node.base().scheduler());
        self.meter
            .update(scheduler, self.received.0, self.sent.0, client.polled_ms());
        if let Some(info) = client.info() {
            let flow = match self.connection.flow() {
                Flow::Running if !client.flow.congestion_pause().is_zero() => Flow::Flow,
                flow => flow,
            };
            info.traffic
                .set(self.received, self.sent, flow, client.polled_ms());
        }
    }

    /// Whether the connection is busy, and other connections go first.
    fn awaits_slice(&mut self, cx: &mut Context<'_>) -> bool {
        self.next_slice
            .take_if(|wait| wait.as_mut().poll(cx).is_ready());
        self.next_slice.is_some()
    }

    /// Whether the publisher is throttled. Starts the throttle if a queue reported congestion.
    fn is_throttled(&mut self, cx: &mut Context<'_>) -> bool {
        if !self.connection.client().flow.congestion_pause().is_zero() {
            // The wait for a turn usually ends before its timer.
            self.throttle = None;
        }
        if self.connection.client_mut().flow.take_congested() {
            let pause = THROTTLE.max(self.connection.client().flow.congestion_pause());
            self.throttle = Some(Box::pin(sleep(pause)));
        }
        let is_throttled = self
            .throttle
            .as_mut()
            .is_some_and(|r| r.as_mut().poll(cx).is_pending());
        if !is_throttled {
            self.throttle = None;
        }
        is_throttled
    }

    fn count_read(&mut self, read: usize) {
        if read > 0 {
            self.received = (self.received.0 + read as u64, self.received.1 + 1);
        }
    }

    /// Reads once and feeds the connection. Returns whether there was progress.
    ///
    /// A waiting connection is still read, up to a limit, so that heartbeats and a disconnect are
    /// noticed. A blocked one may ask for more, to find the acks behind its publish.
    fn read(&mut self, cx: &mut Context<'_>) -> bool {
        match self.stage {
            Stage::Open => {}
            Stage::Draining => return self.drain(cx),
            Stage::Detached => return false,
        }
        let mut reading = self.connection.reading();
        let mut reads_ahead = false;
        if reading == Reading::No {
            self.was_blocked |= self.connection.flow() == Flow::Blocked;
            reads_ahead = self.connection.read_ahead(&self.partial);
            reading = self.connection.reading();
        }
        let accepts_input = match reading {
            Reading::Yes => true,
            Reading::No => false,
            Reading::Over => return false,
        };
        if !accepts_input && (self.peer_closed || self.backlog_is_full() && !reads_ahead) {
            return false;
        }
        // Input buffered while the connection waited may contain a complete frame.
        let has_backlog = accepts_input
            && (std::mem::take(&mut self.has_unprocessed) | self.connection.take_input_deferred());
        if has_backlog && self.backlog_is_full() {
            // Process the backlog before reading more. With methods that each wait, the buffer
            // would otherwise grow without bound. Heartbeats cannot be read meanwhile, so the
            // client counts as alive.
            self.last_read_ms = self.node.now_ms();
            self.process_partial();
            return true;
        }
        if accepts_input
            && !has_backlog
            && !self.peer_closed
            // Before the connection is open, input is the protocol header or a small frame.
            && self.connection.lifecycle() != Lifecycle::Handshake
            && let Some(size) = self.connection.frame_size(&self.partial)
            && size > LARGE_FRAME_BYTES.max(self.partial.len())
        {
            return self.read_large(cx, size);
        }
        with_scratch(|scratch| {
            // Input that is only buffered needs no room for `partial` before it.
            let start = if accepts_input { self.partial.len() } else { 0 };
            if scratch.len() < start + READ_BYTES {
                scratch.resize(start + READ_BYTES, 0);
            }
            let Some((kept, free)) = scratch.split_at_mut_checked(start) else {
                return false;
            };
            // The deadline of the handshake is cleared once the connection is open.
            let is_watching = self.login_by_ms > 0 && self.connection.watches_for_hang_up();
            let wanted = if is_watching && accepts_input {
                self.missing_bytes()
            } else {
                self.aligned_bytes()
            };
            let mut buf = ReadBuf::new(free.get_mut(..wanted).unwrap_or_default());
            let ready = if self.peer_closed {
                Poll::Ready(Ok(()))
            } else {
                Pin::new(&mut self.stream).poll_read(cx, &mut buf)
            };
            let read = buf.filled().len();
            self.count_read(read);
            match ready {
                Poll::Ready(Err(_)) if is_watching && has_backlog => self.peer_closed = true,
                Poll::Pending if start == 0 || !has_backlog => {
                    self.was_blocked &= !accepts_input;
                    return false;
                }
                Poll::Pending => {}
                Poll::Ready(Ok(()))
                    if read == 0 && (accepts_input || self.connection.flow() == Flow::Blocked) =>
                {
                    if !has_backlog {
                        self.hung_up("client unexpectedly closed TCP connection");
                        return true;
                    }
                    self.peer_closed = true;
                }
                Poll::Ready(Ok(())) if read == 0 => self.peer_closed = true,
                Poll::Ready(Ok(())) if !accepts_input || is_watching => {
                    self.last_read_ms = self.node.now_ms();
                }
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(error)) => {
                    self.read_failed(&error);
                    return true;
                }
            }
            if self.peer_closed
                && let Some(info) = self.connection.client().info()
            {
                // A client that wants one of its exclusive queues now waits for their deletion.
                info.hung_up.store(true, Ordering::Relaxed);
            }
            if is_watching && self.peer_closed {
                self.connection.note_hang_up(self.partial.len());
            }
            if !accepts_input || is_watching && read > 0 {
                self.partial.extend_from_slice(buf.filled());
                self.has_unprocessed = true;
                return true;
            }
            kept.copy_from_slice(&self.partial);
            self.partial.clear();
            let bytes = scratch.get(..start + read).unwrap_or_default();
            let used = self.connection.input(bytes);
            if read > 0 {
                self.last_read_ms = self.connection.client().polled_ms();
                self.prompt_acks.note_input(self.last_read_ms);
            }
            let rest = bytes.get(used..).unwrap_or_default();
            self.partial.extend_from_slice(rest);
            if self.partial.is_empty() && self.partial.capacity() > 4096 {
                self.partial = Vec::new();
            }
            // Report no progress if nothing was read or consumed, or the task would spin.
            read > 0 || used > 0 || self.peer_closed
        })
    }

    /// The size of a read that does not go beyond the first frame, until that frame is complete.
    ///
    /// After a read that does not fill its buffer, tokio reports a new socket as empty until its
    /// next poll of all sockets. That would hide an end of the input behind the frame.
    fn missing_bytes(&self) -> usize {
        let read = self.partial.len();
        match self.connection.frame_size(&self.partial) {
            Some(size) if size > read => READ_BYTES.min(size - read),
            None if read < FRAME_HEADER_BYTES_MAX => 1,
            _ => READ_BYTES,
        }
    }

    /// The size of the next read. Within a frame that nearly fills a read, it ends after the next
    /// header. Otherwise each frame of a large body would be copied into `partial` and back.
    fn aligned_bytes(&self) -> usize {
        let read = self.partial.len();
        match (read > 0).then(|| self.connection.frame_size(&self.partial)) {
            Some(Some(size)) if size > read.max(READ_BYTES / 4 * 3) => {
                READ_BYTES.min(size - read + FRAME_HEADER_BYTES_MAX)
            }
            _ => READ_BYTES,
        }
    }

    /// Reads more of a large frame of `size` bytes directly into `partial`, which avoids copying
    /// the frame on every read. A frame above the negotiated size was already rejected by its
    /// header.
    fn read_large(&mut self, cx: &mut Context<'_>, size: usize) -> bool {
        let start = self.partial.len();
        // Grow with the data received, so that a header alone cannot reserve the size that it
        // claims.
        self.partial.resize(size.min(start + READ_BYTES), 0);
        let mut buf = ReadBuf::new(self.partial.get_mut(start..).unwrap_or_default());
        let ready = Pin::new(&mut self.stream).poll_read(cx, &mut buf);
        let read = buf.filled().len();
        self.partial.truncate(start + read);
        self.count_read(read);
        match ready {
            Poll::Pending => return false,
            Poll::Ready(Ok(())) if read == 0 => {
                self.hung_up("client unexpectedly closed TCP connection");
            }
            Poll::Ready(Ok(())) => {
                self.last_read_ms = self.node.now_ms();
                if self.partial.len() == size {
                    self.process_partial();
                }
            }
            Poll::Ready(Err(error)) => self.read_failed(&error),
        }
        true
    }

    /// Feeds `partial` to the connection without copying it.
    fn process_partial(&mut self) {
        let used = self.connection.input(&self.partial);
        self.partial.drain(..used);
        if self.partial.capacity() > LARGE_FRAME_BYTES.max(4 * self.partial.len())
            || self.partial.is_empty()
        {
            self.partial.shrink_to_fit();
        }
    }

    /// Whether the input backlog is at its limit. The socket is not read until the backlog shrinks.
    fn backlog_is_full(&self) -> bool {
        self.partial.len() >= READ_BYTES
    }

    /// Discards further input, so that closing the socket does not send a TCP reset.
    fn drain(&mut self, cx: &mut Context<'_>) -> bool {
        with_scratch(|scratch| {
            if scratch.len() < READ_BYTES {
                scratch.resize(READ_BYTES, 0);
            }
            let mut buf = ReadBuf::new(scratch);
            match Pin::new(&mut self.stream).poll_read(cx, &mut buf) {
                Poll::Pending => false,
                Poll::Ready(Ok(())) if !buf.filled().is_empty() => true,
                Poll::Ready(_) => {
                    self.closing_since_ms = Some(0);
                    true
                }
            }
        })
    }

    /// Writes pending output. Returns whether there was progress.
    fn write(&mut self, cx: &mut Context<'_>) -> bool {
        if self.stage == Stage::Detached || self.connection.client().flow.has_hung_up() {
            self.connection.discard_output();
            return false;
        }
        let mut progress = false;
        loop {
            self.connection.mark_lost_deliveries();
            if !self.connection.has_output() {
                break;
            }
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            let filled = self.connection.output_slices(&mut slices);
            let stream = Pin::new(&mut self.stream);
            let written = match slices.get(..filled).unwrap_or_default() {
                [only] => stream.poll_write(cx, only),
                several => stream.poll_write_vectored(cx, several),
            };
            match written {
                Poll::Pending => break,
                Poll::Ready(Ok(n)) if n > 0 => {
                    self.connection.advance_output(n);
                    self.sent = (self.sent.0 + n as u64, self.sent.1 + 1);
                    self.last_write_ms = self.connection.client().polled_ms();
                    self.prompt_acks.note_output();
                    progress = true;
                }
                Poll::Ready(_) => {
                    self.hung_up("client closed the connection while it was written to");
                    return true;
                }
            }
        }
        // TLS buffers bytes until a flush, which may have to wait for the socket. On plain TCP a
        // flush does nothing.
        self.unflushed |= progress;
        if self.unflushed
            && let Poll::Ready(flushed) = Pin::new(&mut self.stream).poll_flush(cx)
        {
            self.unflushed = false;
            if flushed.is_err() {
                self.hung_up("client closed the connection while it was written to");
            }
        }
        progress
    }
}
