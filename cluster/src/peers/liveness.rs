//! Sends heartbeats, receives those of the peers, and marks a peer unreachable after a timeout.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use leveret_bytes::NodeId;
use tokio::time::{Instant, MissedTickBehavior};

use super::pulse::KEEPALIVE_BEATS;
use super::{Entry, Inner, PeerId, PeerState, STATUS_BYTES_MAX, Status, kind};
use crate::pace::ROUND_TRIP_MAX;
use crate::ticks::{BEAT, next_beat, next_tick};
use crate::wire::frame::{Frame, Header, OutFrame};
use crate::wire::hello::Purpose;
use crate::wire::sender::Lane;

/// The poll interval of the failure detector while a peer is late. Otherwise it polls on each beat.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);
/// A longer gap between polls means that this process was paused, which must not make peers
/// unreachable.
const STALL: Duration = Duration::from_millis(500);
/// The keepalive interval of connections other than `raft`, in heartbeats.
const KEEPALIVE_HEARTBEATS: u32 = 5;

/// Records a peer's liveness and control frames for one connection.
pub(super) struct ContactRecorder {
    pub(super) inner: Arc<Inner>,
    pub(super) entry: Option<Arc<Entry>>,
    pub(super) peer: PeerId,
    pub(super) purpose: Purpose,
}

impl ContactRecorder {
    pub(super) fn record(&self) {
        let Some(entry) = &self.entry else { return };
        let now_ms = self.inner.clock();
        let gap_ms = now_ms.saturating_sub(entry.last_contact_ms.swap(now_ms, Ordering::Relaxed));
        let silent_ms = self.inner.timing.silent.as_millis() as u64;
        if gap_ms > silent_ms / 2 && self.inner.board.state(self.peer.node).0 == PeerState::Up {
            tracing::info!(
                peer = %self.peer.name,
                gap_ms,
                silent_ms,
                "node was heard late; if this repeats, raise cluster.silence_ms to avoid \
                 needless failovers"
            );
        }
    }

    /// Handles a control frame.
    pub(super) fn frame(&self, frame: Frame) {
        if let (Purpose::Stream, Some(entry)) = (self.purpose, &self.entry) {
            let mut measured = entry.measured.lock();
            match frame.header.kind {
                kind::PULSE => measured.record_pulse(&frame.body),
                kind::ECHO => measured.record_echo(&frame.body, self.inner.start.elapsed()),
                _ => {}
            }
        }
        if self.purpose != Purpose::Raft {
            return;
        }
        match frame.header.kind {
            kind::HEARTBEAT if frame.body.len() <= STATUS_BYTES_MAX => {
                let status = Status {
                    boot: self.peer.boot,
                    blob: frame.body,
                };
                (self.inner.handlers.on_status)(self.peer.node, &status);
                self.inner.board.set_status(self.peer.node, status);
            }
            kind::GOODBYE => self
                .inner
                .board
                .set_exited(&self.peer, frame.body.is_empty()),
            kind::REVERSE => {
                if let Some(entry) = &self.entry {
                    super::reverse::answer(&self.inner, entry);
                }
            }
            kind::RELEASE => {
                if let Some(entry) = &self.entry {
                    entry.record_release(self.peer.boot, &frame.body);
                }
            }
            kind::LISTENS => {
                if let (Some(entry), Ok(port)) = (&self.entry, frame.body[..].try_into()) {
                    entry.places.said(u16::from_le_bytes(port));
                    entry.wake.notify_waiters();
                }
            }
            _ => {}
        }
    }
}

pub(super) fn heartbeat(status: Bytes) -> Option<OutFrame> {
    let header = Header {
        kind: kind::HEARTBEAT,
        ..Header::default()
    };
    OutFrame::new(header, status).ok()
}

/// Sends heartbeats on `raft` connections and keepalives on the others. A peer that answers the
/// node's beats gets only keepalives and changes of the status.
pub(super) async fn heartbeats(inner: Arc<Inner>) {
    let first = next_beat();
    let mut ticks = tokio::time::interval_at(first, inner.timing.heartbeat);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let (mut count, mut changed_at) = (0u32, 0);
    loop {
        tokio::select! {
            _ = ticks.tick() => count = count.wrapping_add(1),
            () = inner.status_changed.notified() => changed_at = count,
        }
        let status = inner.status.read().clone();
        let Some(full) = heartbeat(status) else {
            continue;
        };
        let entries: Vec<_> = inner.entries.read().values().cloned().collect();
        // A new status is repeated, because a connection may have been opening.
        let is_status_due = count.wrapping_sub(changed_at) < KEEPALIVE_HEARTBEATS
            || count.is_multiple_of(KEEPALIVE_BEATS);
        for entry in entries {
            let answers = entry.measured.lock().answers_beats(inner.clock());
            for link in entry.links() {
                let frame = match link.purpose() {
                    Purpose::Raft => (is_status_due || !answers).then(|| full.clone()),
                    Purpose::Session if answers => None,
                    // Pulses keep this connection alive.
                    Purpose::Stream if inner.own.runtime.get().is_some() => None,
                    _ if count.is_multiple_of(KEEPALIVE_HEARTBEATS) => heartbeat(Bytes::new()),
                    _ => None,
                };
                if let Some(frame) = frame {
                    // A full lane already has traffic that shows liveness.
                    let _ = link.sender().try_send(Lane::Urgent, frame);
                }
            }
        }
    }
}

/// Directly redials the peers behind an unreachable relay. Their connections would take seconds to
/// time out, and the direct links may have recovered.
pub(super) fn dial_around(inner: &Arc<Inner>, third: NodeId) {
    for entry in inner.entries.read().values() {
        if entry.through.load(Ordering::Relaxed) == third.0 {
            entry.dial(inner, None);
        }
    }
}

/// The failure detector: marks peers unreachable, and reachable again.
pub(super) async fn watch(inner: Arc<Inner>) {
    let mut due = next_tick();
    let silent = inner.timing.silent.as_millis() as u64;
    let mut last = inner.clock();
    loop {
        tokio::time::sleep_until(due).await;
        due = next_beat();
        let now = inner.clock();
        let gap = now.saturating_sub(last);
        last = now;
        inner.own.workers_ran(now);
        let entries: Vec<_> = inner.entries.read().values().cloned().collect();
        for entry in entries {
            if entry.is_outdated(&inner) {
                entry.links().iter().for_each(|link| link.sender().abort());
            }
            let (state, peer) = inner.board.state(entry.peer.node);
            if gap > STALL.as_millis() as u64 && state == PeerState::Up {
                entry
                    .last_contact_ms
                    .fetch_max(now.saturating_sub(silent / 2), Ordering::Relaxed);
            }
            // A lost packet holds up a connection for about two round trips.
            let round_trip = entry.measured.lock().round_trip().min(ROUND_TRIP_MAX);
            let timeout = silent + 2 * round_trip.as_millis() as u64;
            let since_contact_ms =
                now.saturating_sub(entry.last_contact_ms.load(Ordering::Relaxed));
            let quiet = since_contact_ms > timeout;
            let is_late =
                state == PeerState::Up && since_contact_ms + BEAT.as_millis() as u64 > timeout;
            if is_late || state == PeerState::Silent {
                due = next_tick();
            }
            match (state, peer) {
                (PeerState::Up, Some(peer)) if quiet => {
                    inner.board.set(PeerState::Silent, &peer);
                    dial_around(&inner, peer.node);
                }
                (PeerState::Silent, Some(peer)) if !quiet => inner.board.set(PeerState::Up, &peer),
                _ => {}
            }
        }
        let rest = due.saturating_duration_since(Instant::now() + WATCH_INTERVAL);
        inner.own.workers_rest(now + rest.as_millis() as u64);
    }
}
