//! Decides whether the workers hang: they do not complete a small task, and neither load nor the
//! disk explains that. The state of the cluster plays no part.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;

use super::activity::{Activity, sample_activity};

/// The number of activity samples in a check of workers that are late.
const SAMPLES: usize = 5;
/// The wait for the task before each sample. It is no divisor of the periods of the node's timers.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(43);
/// The delay of the task from which a running process is in an endless loop, and a sleeping process
/// hangs even during its start or shutdown.
const STALL_MAX: Duration = Duration::from_secs(300);
/// The delay of the task from which a hang is logged.
const LOG_AFTER: Duration = Duration::from_secs(2);

/// Checks the workers' progress, with at most one task in flight.
pub(super) struct WorkerProbe {
    workers: Handle,
    is_started: Arc<AtomicBool>,
    pending: Option<Task>,
}

struct Task {
    /// Disconnects when the task ends.
    done: Receiver<()>,
    /// When the task was spawned, or the process last waited for its disk.
    since: Instant,
    is_logged: bool,
}

impl Task {
    fn spawn(workers: &Handle) -> Task {
        let (running, done) = mpsc::channel();
        workers.spawn(async move {
            // A timer fires only if the workers also poll their sockets.
            tokio::time::sleep(Duration::from_millis(1)).await;
            drop(running);
        });
        Task {
            done,
            since: Instant::now(),
            is_logged: false,
        }
    }

    /// Waits briefly for the task. Returns `None` if it ends, and else the median activity of the
    /// process meanwhile. The median ignores the short wakeups of periodic threads.
    fn activity_while_late(&self) -> Option<Activity> {
        let mut samples = [Activity::Sleeping; SAMPLES];
        for sample in &mut samples {
            if self.done.recv_timeout(SAMPLE_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                return None;
            }
            *sample = sample_activity();
        }
        samples.sort_unstable();
        Some(samples[SAMPLES / 2])
    }
}

impl WorkerProbe {
    pub(super) fn new(workers: Handle, is_started: Arc<AtomicBool>) -> WorkerProbe {
        WorkerProbe {
            workers,
            is_started,
            pending: None,
        }
    }

    /// Whether the workers hang at present. Blocks for up to a quarter of a second. A supervisor
    /// acts only on a series of such results.
    pub(super) fn is_hung(&mut self) -> bool {
        // A task that has ended since the previous check says nothing about the present.
        let is_running = |task: &Task| task.done.try_recv() == Err(mpsc::TryRecvError::Empty);
        let pending = self.pending.take().filter(is_running);
        let mut task = pending.unwrap_or_else(|| Task::spawn(&self.workers));
        let Some(activity) = task.activity_while_late() else {
            return false;
        };
        if activity == Activity::WaitingForDisk {
            task.since = Instant::now();
        }
        let delay = task.since.elapsed();
        let is_hung = is_hang(activity, delay, self.is_started.load(Relaxed));
        if is_hung && delay >= LOG_AFTER && !std::mem::replace(&mut task.is_logged, true) {
            tracing::error!(
                ?activity,
                delay_ms = delay.as_millis() as u64,
                "worker threads hang; the supervisor will kill this process unless they recover. \
                 Report a bug with this log"
            );
        }
        self.pending = Some(task);
        is_hung
    }
}

/// Whether workers hang that have not completed a task for `delay`.
fn is_hang(activity: Activity, delay: Duration, is_started: bool) -> bool {
    match activity {
        Activity::WaitingForDisk => false,
        Activity::Running => is_started && delay >= STALL_MAX,
        Activity::Sleeping => is_started || delay >= STALL_MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_stall_is_a_hang_unless_the_node_recovers_or_waits_for_its_disk() {
        assert!(!is_hang(Activity::Running, STALL_MAX / 2, true));
        assert!(is_hang(Activity::Running, STALL_MAX, true));
        assert!(!is_hang(Activity::Sleeping, STALL_MAX / 2, false));
        assert!(is_hang(Activity::Sleeping, STALL_MAX, false));
        assert!(!is_hang(Activity::Running, Duration::MAX, false));
        assert!(!is_hang(Activity::WaitingForDisk, Duration::MAX, true));
    }
}
