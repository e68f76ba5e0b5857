//! Measures the processor time of *serial parts*: locks and tasks that use one core at a time, and
//! so limit the rate of a host with many cores.
//!
//! A measurement takes two system calls, so nothing is measured before [`measure_serial_parts`].

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

/// The most parts that are told apart.
const PARTS_MAX: usize = 1024;

static IS_ON: AtomicBool = AtomicBool::new(false);
static TOTALS: Mutex<Vec<(SerialPart, Duration)>> = Mutex::new(Vec::new());

/// Starts to measure, in the whole process.
pub fn measure_serial_parts() {
    IS_ON.store(true, Relaxed);
}

/// The processor time of each part that has run.
pub fn serial_times() -> Vec<(SerialPart, Duration)> {
    TOTALS.lock().clone()
}

pub(crate) fn read_clock(clock: ClockId) -> Duration {
    Duration::try_from(clock_gettime(clock)).unwrap_or_default()
}

/// A lock or a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SerialPart {
    /// What it is, such as `group_lock`.
    pub kind: &'static str,
    /// The id of its group or peer.
    pub id: u64,
}

impl SerialPart {
    /// Counts the calling thread's processor time until the result is dropped.
    #[inline]
    pub fn enter(self) -> Option<SerialTimer> {
        IS_ON.load(Relaxed).then(|| SerialTimer {
            part: self,
            started: read_clock(ClockId::ThreadCPUTime),
        })
    }

    /// Runs `future`, and counts the processor time of its polls.
    pub async fn run<T>(self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        poll_fn(|cx| {
            let _timer = self.enter();
            future.as_mut().poll(cx)
        })
        .await
    }
}

/// A measurement in progress.
#[derive(Debug)]
pub struct SerialTimer {
    part: SerialPart,
    started: Duration,
}

impl Drop for SerialTimer {
    fn drop(&mut self) {
        let took = read_clock(ClockId::ThreadCPUTime).saturating_sub(self.started);
        let mut totals = TOTALS.lock();
        if let Some((_, total)) = totals.iter_mut().find(|(part, _)| *part == self.part) {
            *total += took;
        } else if totals.len() < PARTS_MAX {
            totals.push((self.part, took));
        }
    }
}
