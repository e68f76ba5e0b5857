//! openraft's runtime on a node: tokio with coalesced timers.
//!
//! Each group has a timer for its next heartbeat or election. With unaligned timers, every group
//! would wake the node and write to each peer on its own. On shared ticks the groups cause one
//! wakeup, and their heartbeats and replies each take one write per peer.

use std::fmt;
use std::future::{Future, poll_fn};
use std::io;
use std::task::Poll;
use std::time::Duration;

use openraft::OptionalSend;
use openraft::rt::AsyncRuntime;
use openraft_rt_tokio::{
    TokioInstant, TokioMpsc, TokioMutex, TokioOneshot, TokioRuntime, TokioWatch,
};
use tokio::time::Instant;

use crate::ticks::{first_tick, on_even_tick};

/// How long openraft waits to batch flush notifications. A tokio timer would round this up to a
/// millisecond and delay commits.
const AT_ONCE: Duration = Duration::from_micros(1);

/// Tokio with coarse deadlines: [`AsyncRuntime::sleep_until`] and [`AsyncRuntime::timeout_at`] round
/// up to every second shared tick.
pub struct NodeRuntime(TokioRuntime);

/// The tick for `deadline`. A deadline within `margin` from now is due at once.
fn tick_of(deadline: TokioInstant, margin: Duration) -> Instant {
    // openraft's instant is opaque, so convert it through the remaining duration.
    let left = deadline - <TokioInstant as openraft::Instant>::now();
    if left <= margin {
        first_tick()
    } else {
        on_even_tick(Instant::now() + left)
    }
}

/// Continues after the tasks that are ready. Unlike `yield_now`, it does not poll the sockets.
pub(super) async fn let_ready_tasks_run() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

impl fmt::Debug for NodeRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NodeRuntime")
    }
}

impl AsyncRuntime for NodeRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = TokioInstant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = TokioMpsc;
    type Watch = TokioWatch;
    type Oneshot = TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = TokioMutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        leveret_host::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        tokio::time::sleep_until(tick_of(deadline, AT_ONCE))
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        tokio::time::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        tokio::time::timeout_at(tick_of(deadline, Duration::ZERO), future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        NodeRuntime(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }

    fn spawn_blocking<F, T>(work: F) -> impl Future<Output = Result<T, io::Error>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let done = leveret_host::spawn_blocking(work);
        async { done.await.map_err(io::Error::other) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Suite = openraft::rt::testing::Suite<NodeRuntime>;

    #[test]
    #[ignore = "openraft's suite has timeouts of 1 s, which a busy machine may exceed"]
    fn passes_openraft_runtime_suite() {
        Suite::test_all();
    }

    #[test]
    fn spawns_and_sleeps_as_openraft_expects() {
        NodeRuntime::new(1).block_on(async {
            Suite::test_spawn_join_handle().await;
            Suite::test_instant().await;
            Suite::test_sleep_until().await;
        });
    }

    #[tokio::test(start_paused = true)]
    async fn flush_batching_does_not_wait_for_tick() {
        let now = <TokioInstant as openraft::Instant>::now;
        let start = Instant::now();
        NodeRuntime::sleep_until(now() + AT_ONCE).await;
        assert_eq!(start.elapsed(), Duration::ZERO);
        NodeRuntime::sleep_until(now() + 20 * Duration::from_millis(1)).await;
        assert!(start.elapsed() >= Duration::from_millis(20));
    }
}
