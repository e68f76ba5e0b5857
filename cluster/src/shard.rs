//! PROTOTYPE: one event loop for each shard of groups.
#![allow(missing_docs, clippy::all)]
#![allow(clippy::disallowed_methods)]
use parking_lot::Mutex;
use std::cell::Cell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering::*};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Wake, Waker};
use tokio::task::JoinHandle;

#[macro_export]
macro_rules! exp {
    ($name:literal, $default:expr) => {{
        static V: std::sync::LazyLock<usize> = std::sync::LazyLock::new(|| {
            std::env::var(concat!("X_", $name))
                .ok()
                .and_then(|v| v.parse().ok())
                .unwrap_or($default)
        });
        *V
    }};
}
pub const RUN: usize = 0;
pub const PROPOSE: usize = 1;
pub const JOURNAL: usize = 2;
pub const WRITE: usize = 3;
#[derive(Default)]
struct State {
    ready: [VecDeque<Arc<Job>>; 4],
    waker: Option<Waker>,
}
struct Job {
    future: Mutex<Option<Pin<Box<dyn Future<Output = ()> + Send>>>>,
    queued: AtomicBool,
    aborted: AtomicBool,
    shard: usize,
    phase: usize,
}
static SHARDS: LazyLock<Vec<Mutex<State>>> = LazyLock::new(|| {
    (0..count())
        .map(|n| {
            tokio::spawn(tokio::task::coop::unconstrained(run(n)));
            Mutex::default()
        })
        .collect()
});
thread_local! { static CURRENT: Cell<Option<usize>> = const { Cell::new(None) }; }
pub fn count() -> usize {
    exp!("LOOP", 0)
}
pub fn current() -> Option<usize> {
    CURRENT.get()
}
pub fn of(group: u32) -> Option<usize> {
    (group as usize).checked_rem(count())
}
pub fn of_purpose(purpose: crate::wire::hello::Purpose) -> Option<usize> {
    use crate::wire::hello::Purpose::*;
    match purpose {
        Raft => of(0),
        Session if exp!("SESS", 1) == 1 => of(0),
        Stream if count() == 2 => Some(1),
        _ => None,
    }
}
impl Wake for Job {
    fn wake(self: Arc<Self>) {
        if self.queued.swap(true, AcqRel) {
            return;
        }
        let mut state = SHARDS[self.shard].lock();
        state.ready[self.phase].push_back(self);
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}
/// Goes to the back of the worker's queue, without a poll of the sockets.
pub async fn requeue() {
    let mut done = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut done, true) {
            Poll::Ready(())
        } else {
            cx.waker().wake_by_ref();
            Poll::Pending
        }
    })
    .await
}
async fn run(shard: usize) {
    let mut gathered = false;
    poll_fn(|cx| {
        for _ in 0..256 {
            let mut state = SHARDS[shard].lock();
            let Some(phase) = state.ready.iter().position(|q| !q.is_empty()) else {
                state.waker = Some(cx.waker().clone());
                gathered = false;
                return Poll::Pending;
            };
            if phase > RUN && exp!("GATHER", 1) > 0 && !std::mem::replace(&mut gathered, true) {
                drop(state);
                if exp!("GATHER", 1) == 1 {
                    cx.waker().wake_by_ref();
                } else {
                    let _ = pin!(tokio::task::yield_now()).poll(cx);
                }
                return Poll::Pending;
            }
            let job = state.ready[phase].pop_front().unwrap();
            drop(state);
            job.queued.swap(false, AcqRel);
            let waker = Waker::from(job.clone());
            let mut future = job.future.lock();
            CURRENT.set(Some(shard));
            if job.aborted.load(Acquire)
                || future
                    .as_mut()
                    .is_some_and(|f| f.as_mut().poll(&mut Context::from_waker(&waker)).is_ready())
            {
                *future = None;
            }
            CURRENT.set(None);
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}
struct Abort(Arc<Job>);
impl Drop for Abort {
    fn drop(&mut self) {
        self.0.aborted.store(true, Release);
        self.0.clone().wake();
    }
}
fn start(shard: usize, phase: usize, future: Pin<Box<dyn Future<Output = ()> + Send>>) -> Arc<Job> {
    let job = Arc::new(Job {
        future: Mutex::new(Some(future)),
        queued: false.into(),
        aborted: false.into(),
        shard,
        phase,
    });
    job.clone().wake();
    job
}
pub fn detach(shard: usize, phase: usize, future: impl Future<Output = ()> + Send + 'static) {
    start(shard, phase, Box::pin(future));
}
pub fn spawn<T: Send + 'static>(
    shard: Option<usize>,
    phase: usize,
    future: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let Some(shard) = shard else {
        return leveret_host::spawn(future);
    };
    let future: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(future);
    let (tx, rx) = tokio::sync::oneshot::channel();
    let abort = Abort(start(
        shard,
        phase,
        Box::pin(async move {
            let _ = tx.send(future.await);
        }),
    ));
    leveret_host::spawn(async move {
        let _abort = abort;
        match rx.await {
            Ok(v) => v,
            Err(_) => std::future::pending().await,
        }
    })
}
pub async fn within<F: Future>(shard: Option<usize>, future: F) -> F::Output {
    let mut future = Box::pin(future);
    poll_fn(|cx| {
        let before = CURRENT.replace(shard);
        let r = future.as_mut().poll(cx);
        CURRENT.set(before);
        r
    })
    .await
}
