//! Tasks, and blocking work that a task awaits.
//!
//! Futures and closures are boxed, so tokio's task code is compiled once for each result type. In
//! the simulation the host runs the work, and a tokio task only passes its result on.

use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::sync::OnceLock;
use std::task::Poll;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::Host;
use crate::thread::Thread;

type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Starts a task on the current runtime.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    spawn_boxed(&Handle::current(), Box::pin(future))
}

/// Starts a task on `runtime`.
pub fn spawn_on<T: Send + 'static>(
    runtime: &Handle,
    future: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    spawn_boxed(runtime, Box::pin(future))
}

fn spawn_boxed<T: Send + 'static>(runtime: &Handle, mut future: Boxed<T>) -> JoinHandle<T> {
    let Some(host) = crate::current() else {
        return runtime.spawn(future);
    };
    let (mut sender, result) = oneshot::channel();
    host.spawn(Box::pin(async move {
        // An abort drops the receiver.
        let output = poll_fn(|cx| match sender.poll_closed(cx) {
            Poll::Ready(()) => Poll::Ready(None),
            Poll::Pending => future.as_mut().poll(cx).map(Some),
        });
        if let Some(output) = output.await {
            let _ = sender.send(output);
        }
    }));
    pass_on(runtime, result)
}

fn pass_on<T: Send + 'static>(runtime: &Handle, result: oneshot::Receiver<T>) -> JoinHandle<T> {
    runtime.spawn::<Boxed<T>>(Box::pin(async move {
        match result.await {
            Ok(output) => output,
            // The process was killed, together with the task that awaits this one.
            Err(_) => pending().await,
        }
    }))
}

static AFTER_BLOCKING: OnceLock<fn()> = OnceLock::new();

/// Makes the threads of [`spawn_blocking`] call `hook` after each piece of work. Only the first
/// call has an effect.
pub fn set_blocking_hook(hook: fn()) {
    AFTER_BLOCKING.get_or_init(|| hook);
}

/// Runs `work` on a thread of the current runtime that may block.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    spawn_boxed_work(&Handle::current(), Box::new(work))
}

/// Runs `work` on a thread of `runtime` that may block.
pub fn spawn_blocking_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    spawn_boxed_work(runtime, Box::new(work))
}

fn spawn_boxed_work<T: Send + 'static>(
    runtime: &Handle,
    work: Box<dyn FnOnce() -> T + Send>,
) -> JoinHandle<T> {
    let Some(host) = crate::current() else {
        return runtime.spawn_blocking(move || {
            let output = work();
            if let Some(hook) = AFTER_BLOCKING.get() {
                hook();
            }
            output
        });
    };
    let (sender, result) = oneshot::channel();
    let work = Box::new(move || drop(sender.send(work())));
    host.spawn_thread(Thread::simulated("blocking"), work);
    pass_on(runtime, result)
}

/// Blocks until `future` completes, with the timers and sockets of `runtime`.
///
/// # Panics
/// Panics if a task or a destructor calls it.
pub fn block_on<T>(runtime: &Handle, future: impl Future<Output = T>) -> T {
    let mut output = None;
    block_on_erased(runtime, pin!(async { output = Some(future.await) }));
    output.expect("only a destructor's wait ends early")
}

fn block_on_erased(runtime: &Handle, future: Pin<&mut dyn Future<Output = ()>>) {
    match crate::current() {
        Some(host) => host.block_on(future),
        None => runtime.block_on(future),
    }
}

/// Blocks a simulated thread for at most `limit`. Returns whether `future` completed.
pub(crate) fn block_at_most(
    host: &dyn Host,
    limit: std::time::Duration,
    future: impl Future<Output = ()>,
) -> bool {
    let mut completed = false;
    host.block_on(pin!(async {
        completed = tokio::time::timeout(limit, future).await.is_ok();
    }));
    completed
}
