//! Keeps a node's queue time: feeds the [`Timeline`], hands the result to the queue machines, and
//! saves it.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use leveret_body_store::BodyStore;
use leveret_config::Config;
use leveret_host::sync::WaitMutex;
use leveret_queue::{QueueClock, Store};
use leveret_storage::disk::Disk;
use parking_lot::Mutex;

use super::file::Saved;
use super::timeline::{Basis, PeerTime, Reading, Timeline, difference};
use super::{BOOT_ID_VARIABLE, Clock, STEP_MIN_MS, wall_ms};

/// The longest interval between two saves. After a power cut, the time since the last one is in
/// doubt like the downtime.
const SAVE_INTERVAL_MS: u64 = 600_000;
/// The interval between attempts to save while they fail.
const SAVE_RETRY_MS: u64 = 10_000;

/// The time by which messages age. It counts elapsed time, whatever the host's clock does.
pub struct QueueTime {
    clock: Clock,
    boot: u64,
    /// The start took the downtime from the host's clock.
    was_estimated: bool,
    timeline: Mutex<Timeline>,
    bodies: Arc<BodyStore>,
    /// The queues' timers were computed with an earlier [`QueueClock`].
    has_changed: AtomicBool,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    upkeep: WaitMutex<Upkeep>,
}

#[derive(Default)]
struct Upkeep {
    /// Wall time minus steady time, when it was last logged.
    stepped_ms: i64,
    /// The last state that was to be saved.
    saved: Option<Saved>,
    has_failed: bool,
}

fn read(clock: &Clock, boot: u64) -> Reading {
    let mut error_max_ms = 1;
    loop {
        let steady_ms = clock.now_ms();
        let reading = Reading {
            steady_ms,
            wall_ms: wall_ms(),
            monotonic_ms: leveret_host::machine::uptime().as_millis() as u64,
            boot,
        };
        // A thread that was preempted between the readings would see a step.
        if clock.now_ms() - steady_ms <= error_max_ms {
            return reading;
        }
        error_max_ms *= 2;
    }
}

impl QueueTime {
    /// Continues the time of the data directory. A saved time is ignored if the store `is_empty`.
    pub(crate) fn open(
        config: &Config,
        (clock, disk): (Clock, Arc<dyn Disk>),
        bodies: Arc<BodyStore>,
        is_empty: bool,
    ) -> QueueTime {
        let dir = config.node.data_dir.clone();
        let saved = Saved::read(&*disk, &dir).unwrap_or_else(|error| {
            tracing::warn!(
                %error,
                "cannot read the clock file; the age of stored messages is taken from the other \
                 nodes or from the host's clock. Check the disk"
            );
            None
        });
        // The variable can pretend a reboot, but not that two hosts share a monotonic clock.
        let pretended = std::env::var_os(BOOT_ID_VARIABLE).unwrap_or_default();
        let boot = match crc32c::crc32c(&leveret_host::machine::boot_id()) {
            0 => 0,
            id => u64::from(id) << 32 | u64::from(crc32c::crc32c(pretended.as_encoded_bytes())),
        };
        let saved = saved.filter(|_| !is_empty);
        let timeline = Timeline::start(saved, read(&clock, boot), config.node.clock_settle_ms);
        bodies.set_clock(timeline.clock);
        let steady = clock.clone();
        bodies.set_delivery_times(Box::new(move |added| steady.delivery_time_ms(added)));
        QueueTime {
            clock,
            boot,
            was_estimated: timeline.basis == Basis::Estimated,
            timeline: Mutex::new(timeline),
            bodies,
            has_changed: AtomicBool::new(false),
            disk,
            dir,
            upkeep: WaitMutex::default(),
        }
    }

    /// How queue time relates to [`Node::now_ms`](crate::Node::now_ms).
    pub fn clock(&self) -> QueueClock {
        self.bodies.clock()
    }

    /// The queue time now.
    pub fn now_ms(&self) -> u64 {
        self.clock().to_queue(self.clock.now_ms())
    }

    /// Wall time minus queue time.
    pub fn wall_offset_ms(&self) -> i64 {
        (self.clock.stepped_ms()).saturating_sub(self.clock().shift_ms)
    }

    /// Converts a queue time to wall time.
    pub fn to_wall(&self, queue_ms: u64) -> u64 {
        queue_ms.saturating_add_signed(self.wall_offset_ms())
    }

    /// Converts a result of [`Node::now_ms`](crate::Node::now_ms) to wall time.
    pub fn steady_to_wall(&self, steady_ms: u64) -> u64 {
        steady_ms.saturating_add_signed(self.clock.stepped_ms())
    }

    /// Converts a wall time to queue time.
    pub(crate) fn at_wall(&self, wall_ms: u64) -> u64 {
        wall_ms.saturating_add_signed(self.wall_offset_ms().saturating_neg())
    }

    /// The state that the node reports to its peers.
    pub(crate) fn report(&self) -> (QueueClock, Basis) {
        let timeline = self.timeline.lock();
        (timeline.clock, timeline.basis)
    }

    /// See [`Timeline::agree`]. A standalone node is its own majority.
    pub(crate) fn agree(&self, peers: &[PeerTime], is_voter: bool, voters: usize) {
        self.update(|timeline| timeline.agree(peers, is_voter, voters, self.clock.now_ms()));
    }

    /// Saves the time if it is agreed and the downtime was estimated. Blocks on the disk. Call this
    /// before the queues date a message: a later start could otherwise estimate a shorter downtime,
    /// and the message would lie in its future.
    pub(crate) fn save_estimate(&self) {
        if self.was_estimated {
            self.follow_host_and_save(true);
        }
    }

    fn update(&self, change: impl FnOnce(&mut Timeline)) {
        let mut timeline = self.timeline.lock();
        let before = timeline.clock;
        change(&mut timeline);
        if timeline.clock != before {
            self.bodies.set_clock(timeline.clock);
            self.has_changed.store(true, Ordering::Release);
        }
        let by_ms = timeline.clock.shift_ms.saturating_sub(before.shift_ms);
        if by_ms.unsigned_abs() >= STEP_MIN_MS {
            tracing::info!(by_ms, "corrected the time by which messages expire");
        }
    }

    /// Reads the host's clock, and saves the time if that is due or the node `is_stopping`. Blocks
    /// on the disk. Returns `true` if the queues have to compute their timers again.
    pub(crate) fn poll(&self, is_stopping: bool) -> bool {
        self.follow_host_and_save(is_stopping);
        self.has_changed.swap(false, Ordering::AcqRel)
    }

    fn follow_host_and_save(&self, must_save: bool) {
        let now = read(&self.clock, self.boot);
        self.update(|timeline| timeline.follow_host(now));
        let mut upkeep = self.upkeep.lock();
        let stepped_ms = difference(now.wall_ms, now.steady_ms);
        let by_ms = stepped_ms.saturating_sub(upkeep.stepped_ms);
        if by_ms.unsigned_abs() >= STEP_MIN_MS {
            upkeep.stepped_ms = stepped_ms;
            tracing::info!(by_ms, "the host's clock was set; messages keep their age");
        }
        let current = self.timeline.lock().saved(now);
        if let Some(current) = current.filter(|it| must_save || upkeep.is_due(it)) {
            let result = current.write(&*self.disk, &self.dir);
            if let Err(error) = &result
                && !upkeep.has_failed
            {
                tracing::warn!(
                    %error,
                    "cannot write the clock file; retrying. After a reboot, a recent step of \
                     the host's clock could change the age of messages. Check the disk"
                );
            }
            (upkeep.saved, upkeep.has_failed) = (Some(current), result.is_err());
        }
    }
}

impl Upkeep {
    fn is_due(&self, current: &Saved) -> bool {
        let interval_ms = if self.has_failed {
            SAVE_RETRY_MS
        } else {
            SAVE_INTERVAL_MS
        };
        self.saved.is_none_or(|saved| {
            let elapsed_ms = current.monotonic_ms.saturating_sub(saved.monotonic_ms);
            let expected_ms = saved.queue_ms.saturating_add(elapsed_ms);
            elapsed_ms >= interval_ms
                || current.doubt_ms != saved.doubt_ms
                || current.offset_ms.abs_diff(saved.offset_ms) >= STEP_MIN_MS
                || current.queue_ms.abs_diff(expected_ms) >= STEP_MIN_MS
        })
    }
}

impl std::fmt::Debug for QueueTime {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "QueueTime({:?})", self.clock())
    }
}
