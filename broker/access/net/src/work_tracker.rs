//! Ends the work that uses a runtime before that runtime shuts down.
//!
//! A runtime drops its own tasks, but not the future of a thread that blocks on it. That thread
//! panics at its next timer. So every thread that can outlive its runtime blocks through a
//! [`WorkTracker`], and the runtime's owner calls [`WorkTracker::cancel`] before the shutdown.

use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::watch;

/// Counts work in flight, and asks it to end. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct WorkTracker(watch::Sender<bool>);

/// A piece of work. It is in flight until it is dropped.
#[derive(Debug)]
pub struct Work(watch::Receiver<bool>);

impl Work {
    /// Waits until the work must end.
    pub async fn cancelled(&mut self) {
        // A dropped tracker cancels too.
        let _ = self.0.wait_for(|is_cancelled| *is_cancelled).await;
    }
}

impl WorkTracker {
    /// Registers a piece of work. After [`Self::cancel`], it is cancelled from the start.
    pub fn begin(&self) -> Work {
        Work(self.0.subscribe())
    }

    /// Blocks until `future` completes, with the timers and sockets of `runtime`. After
    /// [`Self::cancel`], it returns `None` and does not poll the future again.
    pub fn block_on<T>(&self, runtime: &Handle, future: impl Future<Output = T>) -> Option<T> {
        let mut work = self.begin();
        leveret_host::block_on(runtime, async {
            tokio::select! {
                biased;
                () = work.cancelled() => None,
                output = future => Some(output),
            }
        })
    }

    /// Cancels all present and later work, and waits up to `timeout` until none is in flight.
    pub async fn cancel(&self, timeout: Duration) {
        self.0.send_replace(true);
        let _ = tokio::time::timeout(timeout, self.0.closed()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_thread_uses_no_timer_after_the_cancel() {
        const HOUR: Duration = Duration::from_secs(3600);
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let (tracker, handle) = (WorkTracker::default(), runtime.handle().clone());
        let (on_blocked, blocked) = std::sync::mpsc::channel();
        let sleep = || async {
            on_blocked.send(()).unwrap();
            tokio::time::sleep(HOUR).await;
        };
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| tracker.block_on(&handle, sleep()));
            blocked.recv().unwrap();
            runtime.block_on(tracker.cancel(HOUR));
            runtime.shutdown_timeout(HOUR);
            assert_eq!(thread.join().unwrap(), None);
        });
        assert_eq!(tracker.block_on(&handle, sleep()), None);
    }
}
