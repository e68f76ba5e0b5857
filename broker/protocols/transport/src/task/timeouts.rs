//! The timer of a connection's task: heartbeats, timeouts and the end of the socket.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use leveret_node::session::{Lifecycle, ProtocolConnection, Reading};
use leveret_stats::Flow;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use super::{HANDSHAKE_TIMEOUT, Stage, Task};

/// Timeout for the peer to answer connection.close, to read more of the output before close-ok, and
/// to disconnect afterwards.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between timeout checks of a connection without heartbeats.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The shortest such interval, whatever heartbeats a client asks for.
const CHECK_INTERVAL_MIN_MS: u64 = 50;
/// The interval between writes to a client from which the broker has stopped reading. Its FIN
/// waits behind unread data, but its system answers a write to a closed socket with a reset.
const PROBE_INTERVAL_MS: u64 = 5000;
/// The interval between the checks of a connection that is blocked, or whose client has closed.
const BLOCKED_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a commit may wait for its queues if its client has closed the socket. That outlasts a
/// failover. The end of the connection then frees the transaction's memory.
const ABANDONED_COMMIT_MS: u64 = 5000;
/// How long a connection may work on after its client is gone.
const DETACHED_TIMEOUT_MS: u64 = 30_000;

impl<S: AsyncRead + AsyncWrite + Unpin, C: ProtocolConnection + ?Sized> Task<S, C> {
    /// Handles heartbeats and timeouts. Returns whether there was progress. The timer needs only
    /// one poll for each poll of the task, which `is_first` marks.
    pub(super) fn tick(&mut self, cx: &mut Context<'_>, is_first: bool) -> bool {
        let mut progress = false;
        let lifecycle = self.connection.lifecycle();
        let ends = !matches!(lifecycle, Lifecycle::Handshake | Lifecycle::Open);
        if ends && self.closing_since_ms.is_none() {
            // The close timeout starts now.
            self.closing_since_ms = Some(self.node.now_ms());
            self.timer.as_mut().reset(Instant::now() + CLOSE_TIMEOUT);
        } else if lifecycle == Lifecycle::Open && self.login_by_ms > 0 {
            // The handshake has just ended, and the first heartbeat may be due within a second.
            self.login_by_ms = 0;
            let next = self
                .timer
                .deadline()
                .min(Instant::now() + self.tick_interval());
            self.timer.as_mut().reset(next);
        } else if (self.is_blocked() || self.peer_closed)
            && self.timer.deadline() > Instant::now() + BLOCKED_CHECK_INTERVAL
        {
            self.timer
                .as_mut()
                .reset(Instant::now() + BLOCKED_CHECK_INTERVAL);
        } else if !is_first {
            return false;
        }
        while self.timer.as_mut().poll(cx).is_ready() {
            progress |= self.check_timeouts();
            let next = self.tick_interval();
            self.timer.as_mut().reset(Instant::now() + next);
        }
        progress
    }

    /// Whether an alarm or `max-bytes` holds the input back.
    fn is_blocked(&self) -> bool {
        !self.partial.is_empty()
            && self.stage == Stage::Open
            && self.connection.flow() == Flow::Blocked
    }

    fn tick_interval(&self) -> Duration {
        if self.connection.lifecycle() != Lifecycle::Open || self.closing_since_ms.is_some() {
            return Duration::from_secs(1);
        }
        let heartbeats = self.connection.heartbeats();
        let mut interval = if self.is_blocked() || self.peer_closed {
            BLOCKED_CHECK_INTERVAL
        } else {
            TIMEOUT_CHECK_INTERVAL
        };
        for ms in [
            heartbeats.send_ms.div_ceil(2),
            heartbeats.timeout_ms.div_ceil(4),
        ] {
            if ms > 0 {
                interval = interval.min(Duration::from_millis(ms.max(CHECK_INTERVAL_MIN_MS)));
            }
        }
        interval
    }

    fn check_timeouts(&mut self) -> bool {
        let now_ms = self.node.now_ms();
        let idle_ms = now_ms.saturating_sub(self.last_read_ms);
        let lifecycle = self.connection.lifecycle();
        if lifecycle == Lifecycle::Handshake {
            if now_ms >= self.login_by_ms {
                self.connection
                    .client_mut()
                    .log_close(HANDSHAKE_TIMEOUT, None);
                self.hung_up(HANDSHAKE_TIMEOUT);
                return true;
            }
            return false;
        }
        if lifecycle == Lifecycle::Closing {
            let since = *self.closing_since_ms.get_or_insert(now_ms);
            if now_ms.saturating_sub(since) >= CLOSE_TIMEOUT.as_millis() as u64 {
                self.hung_up("no close-ok");
                return true;
            }
            return false;
        }
        if lifecycle == Lifecycle::Closed && self.stage == Stage::Open {
            // A client that has closed may send no heartbeats, so time out on write progress
            // instead.
            let is_stuck =
                now_ms.saturating_sub(self.last_write_ms) >= CLOSE_TIMEOUT.as_millis() as u64;
            if is_stuck {
                self.hung_up("the client does not take what was sent");
            }
            return is_stuck;
        }
        let progress = self.connection.tick();
        if self.stage != Stage::Open || self.connection.lifecycle() == Lifecycle::Closed {
            return progress;
        }
        let is_blocked = self.is_blocked();
        let commit_ms = self.connection.client().commit_wait_ms().unwrap_or(0);
        if self.peer_closed && (is_blocked || commit_ms >= ABANDONED_COMMIT_MS) {
            self.hung_up("client unexpectedly closed TCP connection");
            return true;
        }
        let is_idle = self.connection.is_blocked_and_idle();
        if let Some(probe) = &mut self.probe
            && let Err(error) = probe.check(&self.stream, is_blocked, is_idle)
        {
            self.hung_up(&format!("socket: {error}"));
            return true;
        }
        let heartbeats = self.connection.heartbeats();
        // Under backpressure the client's heartbeats cannot be read. RabbitMQ also expects none
        // from a publisher blocked by an alarm, and some clients send none while blocked. Closing
        // the connection would lose their unconfirmed publishes.
        if (is_blocked || self.connection.reading() != Reading::Yes) && self.backlog_is_full()
            || is_idle
        {
            self.last_read_ms = now_ms;
        } else if (1..=idle_ms).contains(&heartbeats.timeout_ms) {
            let why = format!(
                "missed heartbeats from client, timeout: {}s",
                self.connection
                    .client()
                    .info()
                    .map_or(0, |it| it.heartbeat_s)
            );
            self.connection.client_mut().log_close(&why, None);
            if !self.connection.close_for_timeout(&why) {
                self.hung_up(&why);
            }
            return true;
        }
        let silent_ms = now_ms.saturating_sub(self.last_write_ms);
        let is_due = heartbeats.send_ms > 0 && silent_ms >= heartbeats.send_ms / 2;
        let probes = is_blocked && self.backlog_is_full() && silent_ms >= PROBE_INTERVAL_MS;
        if (is_due || probes) && !self.connection.has_output() {
            self.connection.send_heartbeat();
            return true;
        }
        progress
    }

    /// Once all output is written, shuts down the write side and waits for the peer to close.
    /// Returns whether the task is finished.
    pub(super) fn poll_finished(&mut self, cx: &mut Context<'_>) -> bool {
        if self.stage == Stage::Detached {
            let until_ms = self.closing_since_ms.unwrap_or(0) + DETACHED_TIMEOUT_MS;
            return self.connection.reading() == Reading::Over || self.node.now_ms() >= until_ms;
        }
        if self.connection.reading() != Reading::Over || self.connection.has_output() {
            return false;
        }
        if self.closing_since_ms == Some(0) {
            return true;
        }
        let now_ms = self.node.now_ms();
        if self.stage == Stage::Open {
            self.stage = Stage::Draining;
            self.closing_since_ms = Some(now_ms);
            let _ = Pin::new(&mut self.stream).poll_shutdown(cx);
            self.timer.as_mut().reset(Instant::now() + CLOSE_TIMEOUT);
            // Read once more to register the waker for remaining input.
            self.drain(cx);
            return self.closing_since_ms == Some(0) || {
                let _ = self.timer.as_mut().poll(cx);
                false
            };
        }
        let since = self.closing_since_ms.unwrap_or(now_ms);
        now_ms.saturating_sub(since) >= CLOSE_TIMEOUT.as_millis() as u64
    }
}
