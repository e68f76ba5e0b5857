//! The end of a connection whose client is gone, and the input that a blocked one leaves behind.

use std::io;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};

use leveret_node::session::{Lifecycle, ProtocolConnection};
use leveret_stats::Flow;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::{READ_BYTES, Stage, Task};

/// The most input that is collected at the end of a blocked connection. Linux buffers up to 6 MiB
/// by default.
const REST_BYTES_MAX: usize = 12 << 20;

impl<S: AsyncRead + AsyncWrite + Unpin, C: ProtocolConnection + ?Sized> Task<S, C> {
    /// Ends the connection because its client is gone. If an alarm has held its input back, the
    /// connection handles that input first, and the end of the input leads here again.
    pub(super) fn hung_up(&mut self, why: &str) {
        self.connection.discard_output();
        self.unflushed = false;
        self.was_blocked |= self.connection.flow() == Flow::Blocked;
        if self.was_blocked && self.admit_rest() {
            return;
        }
        self.connection.abort(why);
        self.connection.discard_output();
        if self.connection.lifecycle() == Lifecycle::Finishing {
            self.stage = Stage::Detached;
            self.closing_since_ms = Some(self.node.now_ms());
            self.timer.as_mut().reset(Instant::now());
            self.connection.client().outbox().wake();
        } else {
            self.stage = Stage::Draining;
            self.closing_since_ms = Some(0);
        }
    }

    /// Ends the connection after an error of its socket, or of its TLS records or WebSocket frames.
    pub(super) fn read_failed(&mut self, error: &io::Error) {
        let why = format!("socket: {error}");
        if error.kind() == io::ErrorKind::InvalidData {
            self.connection.client_mut().log_close(&why, None);
        }
        self.hung_up(&why);
    }

    /// Returns whether the connection has input left to handle.
    #[cold]
    fn admit_rest(&mut self) -> bool {
        let is_open = self.connection.lifecycle() == Lifecycle::Open;
        if !is_open || self.connection.client().flow.has_hung_up() {
            self.drop_rest();
            return false;
        }
        self.read_rest();
        let admitted = self.connection.admit_rest(&self.partial);
        self.partial.truncate(admitted);
        self.partial.shrink_to_fit();
        self.peer_closed = true;
        self.has_unprocessed = true;
        self.last_read_ms = self.node.now_ms();
        if let Some(info) = self.connection.client().info() {
            info.hung_up.store(true, Ordering::Relaxed);
        }
        admitted > 0
    }

    /// Logs the blocked publishes of a connection that the broker has closed.
    #[inline]
    pub(super) fn note_close(&mut self) {
        if self.was_blocked && self.connection.lifecycle() != Lifecycle::Open {
            self.read_rest();
            self.drop_rest();
        }
    }

    /// Appends what the socket still has to `partial`, without waiting.
    #[cold]
    fn read_rest(&mut self) {
        let mut cx = Context::from_waker(Waker::noop());
        while !self.peer_closed && self.partial.len() < REST_BYTES_MAX {
            let start = self.partial.len();
            self.partial.resize(start + READ_BYTES, 0);
            let mut buf = ReadBuf::new(self.partial.get_mut(start..).unwrap_or_default());
            let ready = Pin::new(&mut self.stream).poll_read(&mut cx, &mut buf);
            let read = buf.filled().len();
            self.partial.truncate(start + read);
            self.count_read(read);
            if read == 0 || !matches!(ready, Poll::Ready(Ok(()))) {
                break;
            }
        }
        self.has_unprocessed = true;
        // The next read registers the task's own waker again.
        self.connection.client().outbox().wake();
    }
}

impl<S, C: ProtocolConnection + ?Sized> Task<S, C> {
    /// Logs the publishes in the input, if an alarm has held them back.
    pub(super) fn drop_rest(&mut self) {
        if std::mem::take(&mut self.was_blocked) {
            self.connection.drop_rest(&self.partial);
        }
    }
}
