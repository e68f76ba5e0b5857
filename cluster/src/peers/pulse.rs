//! The `heartbeat` thread: shows the peers that this node lives while its workers are busy, and
//! measures round trips and sync times.
//!
//! The thread owns the `stream` connections that this node dials, and sends a *pulse* on each:
//!
//! ```text
//! sent_us u64 | sync_us u32 | majority_round_trip_us u32 | is_busy u8        little-endian
//! ```
//!
//! The receiver echoes `sent_us`. The thread sends nothing once the workers have been stuck for
//! [`STUCK_TIMEOUT`].

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use leveret_bytes::NodeId;
use leveret_host::{StallMeter, Workers};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::MissedTickBehavior;

use super::{Inner, PeerState, Peers, kind};
use crate::LogStore;
use crate::pace::{NodeTiming, STUCK_TIMEOUT, Timings};
use crate::ticks::{BEAT, next_beat};
use crate::wire::frame::{Header, OutFrame};
use crate::wire::hello::Purpose;
use crate::wire::sender::Lane;

/// Interval between two pulses.
pub(super) const INTERVAL: Duration = BEAT;
/// A round trip or sync below this time changes no timeout and makes no node slow.
const PROMPT: Duration = Duration::from_millis(10);
/// The pulses that are skipped after a prompt echo, while this node has nothing to report.
const SKIPPED_PULSES: u8 = 3;
/// The beats after which a connection gets a frame although the peer answers every beat.
pub(super) const KEEPALIVE_BEATS: u32 = 15;
/// The workers are busy if the watch over the peers, counted from 50 ms before it is due, pauses
/// for longer.
const BUSY_GAP_MS: u64 = 150;
/// How long a node counts as busy after that. Its groups need this time to renew their leases.
const BUSY_FOR_MS: u64 = 2000;
/// The round trip is the minimum of this many samples, which filters out queueing.
const SAMPLES: usize = 8;
/// How long the duration of the last sync counts on an idle disk.
const SYNC_EXPIRY_MS: u64 = 30_000;
/// The disk counts as idle this long after a pulse last found it syncing.
const SYNC_IDLE_MS: u64 = 250;
/// Sync time and round trip from which the log reports them. It reports again only after they have
/// fallen below half of this.
const NOTABLE_SYNC: Duration = Duration::from_secs(1);
const NOTABLE_ROUND_TRIP: Duration = Duration::from_millis(100);

/// This node's own measurements. Times are those of [`Inner::clock`].
#[derive(Default)]
pub(super) struct Own {
    /// The runtime of the `heartbeat` thread.
    pub(super) runtime: OnceLock<Handle>,
    /// Set by the watch. It is `None` on a runtime without a pacer.
    workers: OnceLock<Option<Arc<Workers>>>,
    workers_ran_ms: AtomicU64,
    busy_until_ms: AtomicU64,
    is_loaded: AtomicBool,
    sync_us: AtomicU64,
    syncing_until_ms: AtomicU64,
}

impl Own {
    /// Records that a worker has run the watch over the peers.
    pub(super) fn workers_ran(&self, now_ms: u64) {
        self.workers.get_or_init(Workers::current);
        if self.lag_ms(now_ms) > BUSY_GAP_MS {
            self.mark_busy(now_ms);
        }
        self.workers_ran_ms.store(now_ms, Relaxed);
    }

    /// Records that the watch pauses on purpose until `until_ms`.
    pub(super) fn workers_rest(&self, until_ms: u64) {
        self.workers_ran_ms.store(until_ms, Relaxed);
    }

    /// Whether the workers have made no progress for so long that the peers should give up.
    pub(super) fn is_stuck(&self, now_ms: u64) -> bool {
        Duration::from_millis(self.lag_ms(now_ms)) >= STUCK_TIMEOUT
    }

    fn lag_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.workers_ran_ms.load(Relaxed))
    }

    fn mark_busy(&self, now_ms: u64) {
        self.busy_until_ms.fetch_max(now_ms + BUSY_FOR_MS, Relaxed);
    }

    fn is_busy(&self, now_ms: u64) -> bool {
        self.lag_ms(now_ms) > BUSY_GAP_MS || now_ms < self.busy_until_ms.load(Relaxed)
    }
}

/// A peer's last pulse, and its last echoes.
#[derive(Default)]
pub(super) struct Measured {
    reported: NodeTiming,
    is_loaded: bool,
    round_trips: VecDeque<Duration>,
    /// The pulses that may still be skipped.
    skips: u8,
    /// The pulses that were skipped in a row.
    skipped: u32,
    /// When this node sent the last beat that the peer answered, by [`Inner::clock`].
    beat_ms: Option<u64>,
}

impl Measured {
    /// Whether the peer gets this pulse. Heartbeats from the workers replace most routine ones.
    fn takes_pulse(&mut self, is_routine: bool) -> bool {
        let may_skip = is_routine && self.skipped < KEEPALIVE_BEATS;
        let left = self.skips.checked_sub(1).filter(|_| may_skip);
        self.skipped = left.map_or(0, |_| self.skipped + 1);
        self.skips = left.unwrap_or(0);
        left.is_none()
    }

    /// A prompt reply to a beat stands for the echo of a routine pulse.
    fn record_beat(&mut self, round_trip: Duration, now_ms: u64) {
        self.beat_ms = Some(now_ms.saturating_sub(round_trip.as_millis() as u64));
        if round_trip < PROMPT && self.skips > 0 {
            self.skips = SKIPPED_PULSES;
        }
    }

    /// Whether the peer has answered the previous beat.
    pub(super) fn answers_beats(&self, now_ms: u64) -> bool {
        self.beat_ms
            .is_some_and(|at| now_ms < at + BEAT.as_millis() as u64 * 3 / 2)
    }

    pub(super) fn round_trip(&self) -> Duration {
        self.round_trips.iter().min().copied().unwrap_or_default()
    }

    pub(super) fn record_pulse(&mut self, body: &[u8]) {
        let micros = |at: usize| {
            let bytes = body.get(at..)?.first_chunk()?;
            Some(Duration::from_micros(u32::from_le_bytes(*bytes).into()))
        };
        if let (Some(sync), Some(round_trip), Some(busy)) = (micros(8), micros(12), body.get(16)) {
            self.reported.sync = sync;
            self.reported.majority_round_trip = round_trip;
            self.reported.is_busy = *busy == 1;
            self.is_loaded = body.get(17) == Some(&1);
        }
    }

    /// `now` is the time since [`Inner::start`].
    pub(super) fn record_echo(&mut self, body: &[u8], now: Duration) {
        let Some(sent) = body.first_chunk() else {
            return;
        };
        let sample = now.saturating_sub(Duration::from_micros(u64::from_le_bytes(*sent)));
        self.skips = if sample < PROMPT { SKIPPED_PULSES } else { 0 };
        // A busy peer echoes late, which says nothing about the link.
        if self.reported.is_busy && !self.round_trips.is_empty() && sample > self.round_trip() {
            return;
        }
        if self.round_trips.len() >= SAMPLES {
            self.round_trips.pop_front();
        }
        self.round_trips.push_back(sample);
    }
}

/// The echo of a pulse.
pub(super) fn echo(pulse: &Bytes) -> Option<OutFrame> {
    let header = Header {
        kind: kind::ECHO,
        ..Header::default()
    };
    OutFrame::new(header, pulse.get(..8)?.to_vec()).ok()
}

fn encode_pulse(now: Duration, own: &NodeTiming, is_loaded: bool) -> Vec<u8> {
    let mut body = (now.as_micros() as u64).to_le_bytes().to_vec();
    for time in [own.sync, own.majority_round_trip] {
        let micros = u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        body.extend(micros.to_le_bytes());
    }
    body.push(u8::from(own.is_busy));
    body.extend(is_loaded.then_some(1));
    body
}

/// Derives the current sync time from the journal's counters.
#[derive(Default)]
struct SyncMeter {
    /// The number of syncs and their total microseconds at the last sample.
    counted: (u64, u64),
    /// When syncs last completed, and their mean microseconds.
    latest: (u64, u64),
    /// Since when a Raft group has waited without any sync completing.
    waiting_ms: Option<u64>,
}

impl SyncMeter {
    /// Takes a sample, and returns the sync time in microseconds.
    fn sample(&mut self, counted: (u64, u64), is_awaited: bool, now_ms: u64) -> u64 {
        let (syncs, total_us) = std::mem::replace(&mut self.counted, counted);
        let added_us = counted.1.saturating_sub(total_us);
        if let Some(mean_us) = added_us.checked_div(counted.0.saturating_sub(syncs)) {
            self.latest = (now_ms, mean_us);
            self.waiting_ms = None;
        }
        self.waiting_ms = is_awaited.then(|| self.waiting_ms.unwrap_or(now_ms));
        let in_progress_ms = now_ms.saturating_sub(self.waiting_ms.unwrap_or(now_ms));
        let is_recent = now_ms < self.latest.0 + SYNC_EXPIRY_MS;
        (in_progress_ms * 1000).max(if is_recent { self.latest.1 } else { 0 })
    }

    /// Whether the sample at `now_ms` found a sync that had just completed or was awaited.
    fn is_syncing(&self, now_ms: u64) -> bool {
        self.latest.0 == now_ms || self.waiting_ms.is_some()
    }
}

/// Whether one worker has been inside the same task since the last call. The other workers may run
/// the watch meanwhile, but not the tasks that this one has woken.
fn has_blocked_worker(inner: &Inner, stalls: &mut StallMeter) -> bool {
    // The watch finds the workers when it first runs. Simulated tasks do not run on workers.
    let workers = inner.own.workers.get();
    let workers = workers.filter(|_| !leveret_host::is_simulated());
    workers.is_some_and(|workers| stalls.count(&inner.runtime, workers.as_deref()) > 0)
}

/// Returns whether `value` has just risen to `limit`.
fn has_risen(is_high: &mut bool, value: Duration, limit: Duration) -> bool {
    let was_high = *is_high;
    *is_high = value >= if was_high { limit / 2 } else { limit };
    *is_high && !was_high
}

async fn send_pulses(peers: Peers, store: Weak<LogStore>) {
    let inner = &*peers.0;
    let mut ticks = tokio::time::interval_at(next_beat(), INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut meter = SyncMeter::default();
    let mut stalls = StallMeter::default();
    let (mut slow_disk, mut slow_link, mut stuck_ticks) = (false, false, 0u32);
    let mut was_prompt = false;
    loop {
        ticks.tick().await;
        let now_ms = inner.clock();
        if inner.own.is_stuck(now_ms) {
            // A process that was paused looks stuck for one tick.
            stuck_ticks = stuck_ticks.saturating_add(1);
            if stuck_ticks == 2 {
                tracing::warn!(
                    "worker threads have made no progress for 10 s; this node stops its \
                     heartbeats, and the other nodes take over its queues. Restart it if it does \
                     not recover"
                );
            }
            continue;
        }
        stuck_ticks = 0;
        if has_blocked_worker(inner, &mut stalls) {
            inner.own.mark_busy(now_ms);
        }
        if let Some(store) = store.upgrade() {
            let stats = store.journal().stats();
            let counted = (stats.syncs, stats.sync_us.sum);
            let sync_us = meter.sample(counted, store.flushes().awaits_sync(), now_ms);
            inner.own.sync_us.store(sync_us, Relaxed);
            if meter.is_syncing(now_ms) {
                let until_ms = now_ms + SYNC_IDLE_MS;
                inner.own.syncing_until_ms.store(until_ms, Relaxed);
            }
        }
        let own = inner.timings().1;
        let is_prompt = !own.is_busy && own.sync.max(own.majority_round_trip) < PROMPT;
        let is_loaded = inner.own.is_loaded.load(Relaxed);
        let pulse = encode_pulse(inner.start.elapsed(), &own, is_loaded);
        let is_routine = std::mem::replace(&mut was_prompt, is_prompt) && is_prompt;
        let nodes = peers.nodes().into_iter().filter(|node| {
            let entries = inner.entries.read();
            entries
                .get(node)
                .is_some_and(|it| it.measured.lock().takes_pulse(is_routine))
        });
        for link in nodes.filter_map(|node| peers.link(node, Purpose::Stream)) {
            // A full lane carries other data, which counts as a sign of life too.
            let _ = link.push(Lane::Urgent, kind::PULSE, 0, pulse.clone());
        }
        if has_risen(&mut slow_disk, own.sync, NOTABLE_SYNC) {
            let sync_ms = own.sync.as_millis() as u64;
            tracing::info!(sync_ms, "journal syncs are slow; timeouts follow them");
        }
        if has_risen(&mut slow_link, own.majority_round_trip, NOTABLE_ROUND_TRIP) {
            tracing::info!(
                round_trip_ms = own.majority_round_trip.as_millis() as u64,
                "round trips to the other nodes are long; timeouts follow them"
            );
        }
    }
}

impl Inner {
    /// The measurements of all reachable nodes, and this node's own.
    fn timings(&self) -> (Timings, NodeTiming) {
        let id = self.me.read().node;
        let mut own = NodeTiming {
            sync: Duration::from_micros(self.own.sync_us.load(Relaxed)),
            is_busy: self.own.is_busy(self.clock()),
            ..NodeTiming::default()
        };
        let mut timings = Timings::default();
        let entries = self.entries.read();
        timings.members = entries.len() + 1;
        for (node, entry) in entries.iter() {
            if self.board.state(*node).0 == PeerState::Up {
                let measured = entry.measured.lock();
                let timing = NodeTiming {
                    round_trip: measured.round_trip(),
                    ..measured.reported
                };
                timings.nodes.insert(*node, timing);
            }
        }
        timings.nodes.insert(id, own);
        own.majority_round_trip = timings.of_majority(|node| node.round_trip);
        timings.nodes.insert(id, own);
        (timings, own)
    }
}

impl Peers {
    /// Starts the `heartbeat` thread, which runs until [`Peers::stop`] and reports the sync time of
    /// `store`. Call once, before [`Peers::set_peers`].
    ///
    /// # Errors
    /// The system refuses a thread.
    pub fn start_heartbeat_thread(&self, store: Weak<LogStore>) -> io::Result<()> {
        let (running, stopped) = oneshot::channel::<()>();
        let pulses = send_pulses(self.clone(), store);
        let handle = leveret_host::thread::spawn_runtime("heartbeat", async move {
            let pulses = leveret_host::spawn(pulses);
            let _ = stopped.await;
            pulses.abort();
        })?;
        let _ = self.0.own.runtime.set(handle);
        // The thread ends when this task is aborted or its runtime is dropped.
        self.spawn(async move {
            let _running = running;
            std::future::pending::<()>().await;
        });
        Ok(())
    }

    /// Records that `node` has answered this node's beat. While it answers each one, the beat
    /// replaces the heartbeats and the routine pulses.
    pub fn beat_answered(&self, node: NodeId, round_trip: Duration) {
        if let Some(entry) = self.0.entry(node) {
            entry
                .measured
                .lock()
                .record_beat(round_trip, self.0.clock());
        }
    }

    /// The measurements of this node and of its reachable peers.
    pub fn timings(&self) -> Timings {
        self.0.timings().0
    }

    /// Tells the peers whether this node has enough work to fill one worker.
    pub fn set_loaded(&self, is_loaded: bool) {
        self.0.own.is_loaded.store(is_loaded, Relaxed);
    }

    /// Whether this node or a reachable peer has called [`Peers::set_loaded`] with `true`.
    pub fn has_loaded_node(&self) -> bool {
        let is_up = |node| self.0.board.state(node).0 == PeerState::Up;
        let entries = self.0.entries.read();
        let mut peers = entries.iter().filter(|(node, _)| is_up(**node));
        self.0.own.is_loaded.load(Relaxed) || peers.any(|(_, peer)| peer.measured.lock().is_loaded)
    }

    /// This node's sync time, unless its disk is idle.
    pub fn current_sync(&self) -> Option<Duration> {
        let own = &self.0.own;
        let is_syncing = self.0.clock() < own.syncing_until_ms.load(Relaxed);
        is_syncing.then(|| Duration::from_micros(own.sync_us.load(Relaxed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_time_is_the_latest_sync_or_the_one_in_progress() {
        let mut meter = SyncMeter::default();
        assert_eq!(meter.sample((10, 5000), true, 200), 500);
        assert_eq!(meter.sample((10, 5000), true, 3200), 3_000_000);
        assert!(meter.is_syncing(3200));
        assert_eq!(meter.sample((11, 4_005_000), true, 4200), 4_000_000);
        assert_eq!(meter.sample((11, 4_005_000), false, 9000), 4_000_000);
        assert!(!meter.is_syncing(9000));
        assert_eq!(meter.sample((11, 4_005_000), false, 34_200), 0);
        assert_eq!(meter.sample((13, 4_006_000), false, 34_400), 500);
    }

    #[test]
    fn round_trip_ignores_queueing_and_busy_peers() {
        let mut measured = Measured::default();
        let echo = |measured: &mut Measured, ms| {
            measured.record_echo(&[0; 8], Duration::from_millis(ms));
            measured.round_trip().as_millis()
        };
        assert_eq!(echo(&mut measured, 2), 2);
        assert!((1..SAMPLES).all(|_| echo(&mut measured, 200) == 2));
        assert_eq!(echo(&mut measured, 210), 200);
        let busy = NodeTiming {
            sync: Duration::from_secs(5),
            majority_round_trip: Duration::from_millis(200),
            is_busy: true,
            ..NodeTiming::default()
        };
        measured.record_pulse(&encode_pulse(Duration::ZERO, &NodeTiming::default(), true));
        assert!(measured.is_loaded);
        let pulse = encode_pulse(Duration::ZERO, &busy, false);
        measured.record_pulse(&pulse[..16]);
        assert_eq!(measured.reported, NodeTiming::default());
        measured.record_pulse(&pulse);
        assert_eq!((measured.reported, measured.is_loaded), (busy, false));
        assert!((0..2 * SAMPLES).all(|_| echo(&mut measured, 3000) == 200));
    }

    #[test]
    fn prompt_beats_replace_routine_pulses_and_heartbeats() {
        let pulses = |is_routine, round_trip| {
            let mut measured = Measured::default();
            let takes = |_: &u32| {
                let takes = measured.takes_pulse(is_routine);
                if takes {
                    measured.record_echo(&[0; 8], round_trip);
                }
                measured.record_beat(round_trip, 1000);
                assert!(measured.answers_beats(1200) && !measured.answers_beats(1400));
                takes
            };
            (0..32).filter(takes).count()
        };
        assert_eq!(pulses(true, PROMPT / 2), 2);
        assert_eq!((pulses(false, PROMPT / 2), pulses(true, PROMPT)), (32, 32));
    }

    #[test]
    fn late_workers_are_busy_and_then_stuck() {
        let own = Own::default();
        own.workers_ran(100);
        assert!(!own.is_busy(250) && own.is_busy(251));
        assert!(!own.is_stuck(10_099) && own.is_stuck(10_100));
        (5000..7000).step_by(50).for_each(|ms| own.workers_ran(ms));
        assert!(own.is_busy(6999) && !own.is_busy(7000));
    }
}
