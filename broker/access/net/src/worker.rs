//! The load of the current worker thread, as its connections report it.
//!
//! A worker is *busy* while several connections had input since it last ran out of tasks. Their
//! deliveries then share writes. A worker whose small inputs keep arriving soon after
//! it ran out of tasks, *busy-polls* instead of sleeping: waking it would take longer than the wait.

use std::cell::Cell;
use std::future::Future;
use std::pin::pin;
use std::task::Context;
use std::time::{Duration, Instant};

use tokio::sync::Notify;

/// Inputs since a worker last ran out of tasks at which it is busy. One call has up to three.
const BUSY_INPUTS: u32 = 4;
/// The longest busy poll. While a worker polls, a longer wait is a miss.
const POLL_MAX: Duration = Duration::from_micros(100);
/// While a worker sleeps, a longer wait is a miss. Such a wait includes the wakeups of the worker
/// and of its client, which polling shortens.
const SLEEP_MAX: Duration = Duration::from_micros(300);
/// A miss or a large input subtracts this from the score, and any other wait adds 1. The score
/// therefore rises only while fewer than one of five waits is a miss.
const PENALTY: u16 = 4;
/// The score at which a worker starts to poll. It stops at 0.
const START_SCORE: u16 = 256;
/// The score with which polling starts. A futile attempt costs four polls.
const TRIAL_SCORE: u16 = 4 * PENALTY;
/// The highest score while polling.
const POLLING_SCORE_MAX: u16 = 16 * PENALTY;

/// Asks [`busy_poll`] for one poll of the sockets.
static POLL_REQUEST: Notify = Notify::const_new();

thread_local! {
    static LOAD: Cell<Load> = const { Cell::new(Load::IDLE) };
}

#[derive(Clone, Copy, Debug)]
struct Load {
    /// Inputs since the worker last ran out of tasks.
    inputs: u32,
    /// When the worker first ran out of tasks after its last input.
    idle_since: Option<Instant>,
    score: u16,
    is_polling: bool,
    /// The time in polls that ended with an input, since [`take_polled`].
    polled_ns: u32,
}

impl Load {
    const IDLE: Load = Load {
        inputs: 0,
        idle_since: None,
        score: 0,
        is_polling: false,
        polled_ns: 0,
    };

    fn is_busy(self) -> bool {
        self.inputs >= BUSY_INPUTS
    }

    fn note_input(&mut self, at: Instant, is_small: bool) {
        self.inputs = self.inputs.saturating_add(1);
        let waited = self.idle_since.take().map(|since| at - since);
        let wait_max = if self.is_polling { POLL_MAX } else { SLEEP_MAX };
        if !is_small || waited.is_some_and(|waited| waited > wait_max) {
            self.score = self.score.saturating_sub(PENALTY);
            self.is_polling &= self.score > 0;
        } else if let Some(waited) = waited {
            self.score += 1;
            if self.is_polling {
                self.polled_ns = self.polled_ns.saturating_add(waited.subsec_nanos());
                self.score = self.score.min(POLLING_SCORE_MAX);
            } else if self.score == START_SCORE {
                (self.is_polling, self.score) = (true, TRIAL_SCORE);
            }
        }
    }

    /// Notes that the worker has run out of tasks. Returns whether it should busy-poll.
    fn note_idle(&mut self, now: impl Fn() -> Instant) -> bool {
        if std::mem::take(&mut self.inputs) > 0 {
            self.idle_since = Some(now());
            return self.is_polling;
        }
        self.is_polling && self.idle_since.is_some_and(|at| now() - at < POLL_MAX)
    }
}

fn update<R>(change: impl FnOnce(&mut Load) -> R) -> R {
    let mut load = LOAD.get();
    let result = change(&mut load);
    LOAD.set(load);
    result
}

/// Notes that a connection, polled since `at`, had input. `is_small` means about one message.
#[inline]
pub fn note_input(at: Instant, is_small: bool) {
    update(|load| load.note_input(at, is_small));
}

/// Whether several connections had input since this worker last ran out of tasks.
#[inline]
pub fn is_busy() -> bool {
    LOAD.get().is_busy()
}

/// Wakes the task of `cx` once the tasks that are ready have run. Unlike a task's own wakeup, this
/// does not wake another worker.
pub fn wake_later(cx: &mut Context<'_>) {
    if pin!(tokio::task::yield_now()).poll(cx).is_ready() {
        cx.waker().wake_by_ref();
    }
}

/// The runtime calls this before a worker sleeps. With `busy_polls`, it keeps the worker awake if
/// input is imminent.
pub fn on_park(busy_polls: bool) {
    if update(|load| load.note_idle(leveret_host::now)) && busy_polls {
        // The client that is to send the input may need this processor.
        leveret_host::thread::yield_now();
        POLL_REQUEST.notify_one();
    }
}

/// Returns the time in polls that ended with an input, since the last call on this thread.
#[inline]
pub fn take_polled() -> Duration {
    Duration::from_nanos(update(|load| std::mem::take(&mut load.polled_ns)).into())
}

/// The task through which a worker busy-polls: a yield makes the runtime check the sockets without
/// blocking. Never returns.
pub async fn busy_poll() {
    loop {
        POLL_REQUEST.notified().await;
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUNDS: usize = 10_000;

    /// Plays [`ROUNDS`] waits from `waits_us`, each ended by one input. Returns the load, the time,
    /// and the number of waits in which the worker polled.
    fn play(waits_us: &[u64], is_small: bool) -> (Load, Instant, usize) {
        let (mut load, mut now, mut polls) = (Load::IDLE, Instant::now(), 0);
        for wait_us in waits_us.iter().cycle().take(ROUNDS) {
            polls += usize::from(load.note_idle(|| now));
            now += Duration::from_micros(*wait_us);
            load.note_input(now, is_small);
        }
        (load, now, polls)
    }

    #[test]
    fn worker_polls_only_for_small_inputs_after_short_waits() {
        assert_eq!(play(&[30], true).2, ROUNDS - usize::from(START_SCORE) - 1);
        assert_eq!(play(&[30], false).2, 0);
        // Calls at a fixed rate.
        assert_eq!(play(&[900, 30, 30, 30], true).2, 0);
    }

    #[test]
    fn time_in_polls_is_counted() {
        let (load, _, polls) = play(&[30], true);
        assert!(load.polled_ns.abs_diff(polls as u32 * 30_000) <= 30_000);
        assert_eq!(play(&[900], true).0.polled_ns, 0);
    }

    #[test]
    fn futile_polling_is_rare() {
        // Evenly spaced inputs, and a publisher that waits for a fast disk.
        for waits_us in [&[200][..], &[200, 30]] {
            let polls = play(waits_us, true).2;
            assert!((1..ROUNDS / 20).contains(&polls), "{waits_us:?}: {polls}");
        }
    }

    #[test]
    fn polling_ends_without_input() {
        let (mut load, now, _) = play(&[30], true);
        assert!(load.note_idle(|| now));
        assert!(load.note_idle(|| now + POLL_MAX / 2));
        assert!(!load.note_idle(|| now + POLL_MAX));
        assert!(!load.note_idle(|| now + 1000 * POLL_MAX));
    }

    #[test]
    fn worker_is_busy_until_it_runs_out_of_tasks() {
        let (mut load, now) = (Load::IDLE, Instant::now());
        for _ in 0..BUSY_INPUTS {
            assert!(!load.is_busy());
            load.note_input(now, true);
        }
        assert!(load.is_busy());
        load.note_idle(|| now);
        assert!(!load.is_busy());
    }
}
