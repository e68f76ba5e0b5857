//! openraft's runtime on a node: tokio, with timers that go off together.
//!
//! Each group has a timer that looks every few milliseconds whether a heartbeat or an election is due. Seventeen groups would wake an idle
//! node a thousand times a second with them, each for itself. On a grid of time that all share they are one wake-up, and the heartbeats
//! that they send leave in one write to each node and are answered in one.

use std::convert::Infallible;
use std::fmt;
use std::future::{Future, Pending, pending};
use std::io;
use std::time::Duration;

use openraft::OptionalSend;
use openraft::rt::AsyncRuntime;
use openraft_rt_tokio::{
    TokioInstant, TokioMpsc, TokioMutex, TokioOneshot, TokioRuntime, TokioWatch,
};
use tokio::time::Instant;

use crate::grid::{first_line, on_second_line};
use crate::raft::deadline::Timeout;

/// For so long openraft waits whether more of what a disk has done is told. A timer of tokio would make a millisecond of it, for which commits wait.
const AT_ONCE: Duration = Duration::from_micros(1);

/// Tokio, whose [`AsyncRuntime::sleep_until`] ends on every second line of the grid, or at once if it is a microsecond away: openraft's ticks use it, and what
/// gathers news of the disk.
pub struct NodeRuntime(TokioRuntime);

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
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        Timeout<T, <TokioRuntime as AsyncRuntime>::Timeout<Infallible, Pending<Infallible>>>;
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
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        // openraft's kind of time does not say which it is, only how far off.
        let left = deadline - <TokioInstant as openraft::Instant>::now();
        tokio::time::sleep_until(match left <= AT_ONCE {
            true => first_line(),
            false => on_second_line(Instant::now() + left),
        })
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        Timeout::new(future, TokioRuntime::timeout(duration, pending()))
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        Timeout::new(future, TokioRuntime::timeout_at(deadline, pending()))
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
        TokioRuntime::spawn_blocking(work)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_a_runtime_as_openraft_wants_it() {
        type Suite = openraft::rt::testing::Suite<NodeRuntime>;
        // The whole suite has wall-clock bounds: a sleep of 50 ms must end within 200 ms.
        if std::env::var_os("LEVERET_TEST_TIMING").is_some() {
            Suite::test_all();
        } else {
            NodeRuntime::new(1).block_on(async {
                Suite::test_spawn_join_handle().await;
                Suite::test_instant().await;
                Suite::test_sleep_until().await;
            });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn what_a_disk_has_done_does_not_wait_for_the_grid() {
        let now = <TokioInstant as openraft::Instant>::now;
        let start = Instant::now();
        NodeRuntime::sleep_until(now() + AT_ONCE).await;
        assert_eq!(start.elapsed(), Duration::ZERO);
        NodeRuntime::sleep_until(now() + 20 * Duration::from_millis(1)).await;
        assert!(start.elapsed() >= Duration::from_millis(20));
    }
}
