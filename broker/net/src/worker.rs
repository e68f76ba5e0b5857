//! The load of the current worker thread, as its connections report it.
//!
//! A worker is *busy* while several connections had input since it last ran out of tasks. Their
//! deliveries then share writes. A worker whose small inputs arrive one at a time, each soon after
//! it ran out of tasks, *busy-polls* instead of sleeping: waking it would take longer than the wait.

use std::cell::Cell;
use std::future::Future;
use std::pin::pin;
use std::task::Context;
use std::time::{Duration, Instant};

use tokio::sync::Notify;

/// Inputs since a worker last ran out of tasks at which it is busy. One call has up to three.
const BUSY_INPUTS: u32 = 4;
/// The longest wait that counts as short, and so the longest busy poll.
const SHORT_WAIT: Duration = Duration::from_micros(100);
/// A short wait adds 1 to the score and any other input subtracts this. The score therefore rises
/// only while more than four of five waits are short.
const PENALTY: u8 = 4;
/// The score from which a worker busy-polls.
const POLLING_SCORE: u8 = 16;
const SCORE_MAX: u8 = 64;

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
    score: u8,
}

impl Load {
    const IDLE: Load = Load {
        inputs: 0,
        idle_since: None,
        score: 0,
    };

    fn is_busy(self) -> bool {
        self.inputs >= BUSY_INPUTS
    }

    fn note_input(&mut self, at: Instant, is_small: bool) {
        self.inputs = self.inputs.saturating_add(1);
        let waited = self.idle_since.take().map(|since| at - since);
        if !is_small || self.is_busy() || waited.is_some_and(|waited| waited > SHORT_WAIT) {
            self.score = self.score.saturating_sub(PENALTY);
        } else if waited.is_some() {
            self.score = SCORE_MAX.min(self.score + 1);
        }
    }

    /// Notes that the worker has run out of tasks. Returns whether it should busy-poll.
    fn note_idle(&mut self, now: impl Fn() -> Instant) -> bool {
        if std::mem::take(&mut self.inputs) > 0 {
            self.idle_since = Some(now());
            return self.score >= POLLING_SCORE;
        }
        self.score >= POLLING_SCORE && self.idle_since.is_some_and(|at| now() - at < SHORT_WAIT)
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
    if update(|load| load.note_idle(Instant::now)) && busy_polls {
        // The client that is to send the input may need this processor.
        std::thread::yield_now();
        POLL_REQUEST.notify_one();
    }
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

    /// Plays 100 rounds of `waits_us`, with `inputs` after each wait. Returns the load and the time.
    fn play(waits_us: &[u64], inputs: u32, is_small: bool) -> (Load, Instant) {
        let (mut load, mut now) = (Load::IDLE, Instant::now());
        for wait_us in waits_us.repeat(100) {
            load.note_idle(|| now);
            now += Duration::from_micros(wait_us);
            (0..inputs).for_each(|_| load.note_input(now, is_small));
        }
        (load, now)
    }

    #[test]
    fn only_small_inputs_after_short_waits_start_busy_polling() {
        let polls = |waits_us, inputs, is_small| {
            let (mut load, now) = play(waits_us, inputs, is_small);
            load.note_idle(|| now)
        };
        assert!(polls(&[30], 1, true));
        assert!(polls(&[30], BUSY_INPUTS - 1, true));
        assert!(!polls(&[30], BUSY_INPUTS, true));
        assert!(!polls(&[30], 1, false));
        // Calls at a fixed rate, and a publisher that waits for each fsync.
        assert!(!polls(&[900, 30, 30, 30], 1, true));
        assert!(!polls(&[200, 30], 1, true));
    }

    #[test]
    fn busy_polling_ends_after_the_short_wait() {
        let (mut load, now) = play(&[30], 1, true);
        assert!(load.note_idle(|| now));
        assert!(load.note_idle(|| now + SHORT_WAIT / 2));
        assert!(!load.note_idle(|| now + SHORT_WAIT));
        assert!(!load.note_idle(|| now + 1000 * SHORT_WAIT));
    }

    #[test]
    fn worker_is_busy_until_it_runs_out_of_tasks() {
        let (mut load, now) = play(&[30], BUSY_INPUTS, true);
        assert!(load.is_busy());
        load.note_idle(|| now);
        assert!(!load.is_busy());
    }
}
