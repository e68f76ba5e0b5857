//! Everything that a node takes from its machine.
//!
//! The functions of this crate use the operating system, unless the calling thread has
//! [entered](enter) a [`Host`]. The simulation enters a node's host whenever it runs that node's
//! code. The host is ambient, as tokio's runtime is, so no function needs an argument for it.
//!
//! Timers are those of `tokio::time`; the simulation pauses tokio's clock.
//!
//! A simulated node runs in one thread. Code must therefore hold no ordinary lock while it blocks:
//! see [`sync::WaitMutex`].

pub mod blocking;
pub mod disk;
mod invariant;
pub mod machine;
pub mod net;
mod os;
pub mod private;
pub mod random;
mod serial;
pub mod sync;
mod task;
pub mod thread;
mod time;
mod workers;

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

pub use invariant::broken_invariant;
pub use os::{
    Activity, ThreadSample, abstract_socket_address, acknowledge_now, become_user, control_groups,
    descriptor_limit, is_root, limit_unsent_bytes, login_uid, open_descriptors, process_exists,
    running_program, set_user_timeout, short_path_of, threads,
};
pub use serial::{SerialPart, SerialTimer, measure_serial_parts, serial_times};
pub use task::{block_on, set_blocking_hook, spawn, spawn_blocking, spawn_blocking_on, spawn_on};
pub use time::{Age, now, origin, wall_time};
pub use workers::{
    BusyTime, Pacing, StallMeter, Workers, active_workers, run_hook_on_suspended_workers,
};

/// A task, as a [`Host`] receives it.
pub type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A replacement for the operating system, for one run of one node.
pub trait Host: Send + Sync {
    /// A fixed instant that is not in the future, such as the start of the process.
    fn origin(&self) -> Instant;

    /// The wall clock. It can step.
    fn wall_time(&self) -> SystemTime;

    /// 64 random bits.
    fn random(&self) -> u64;

    /// The network.
    fn network(&self) -> &dyn net::Network;

    /// The disk.
    fn disk(&self) -> Arc<dyn disk::Disk>;

    /// The machine's current properties.
    fn machine(&self) -> machine::HostProperties;

    /// Starts a task.
    fn spawn(&self, task: Task);

    /// Starts `work` as `thread`. The work may call [`Host::block_on`].
    fn spawn_thread(&self, thread: thread::Thread, work: Box<dyn FnOnce() + Send>);

    /// The thread that is running, or `None` in a task.
    fn current_thread(&self) -> Option<thread::Thread>;

    /// Suspends the running thread or task until `future` completes. All blocking waits use this.
    /// It may return early in the destructors of a killed process.
    fn block_on(&self, future: Pin<&mut dyn Future<Output = ()>>);

    /// Counts that the code reached `branch`.
    fn reached(&self, branch: &'static str);

    /// See [`frame_sent`].
    fn frame_sent(&self, header: &[u8], body: &[bytes::Bytes]);
}

thread_local! {
    static CURRENT: RefCell<Option<Arc<dyn Host>>> = const { RefCell::new(None) };
    /// Whether `CURRENT` is set. It has no destructor, so reading it is one load.
    static ENTERED: Cell<bool> = const { Cell::new(false) };
}

/// Makes `host` this thread's host, and returns the previous one. `None` is the operating system.
pub fn enter(host: Option<Arc<dyn Host>>) -> Option<Arc<dyn Host>> {
    ENTERED.set(host.is_some());
    CURRENT.replace(host)
}

/// Whether this thread has entered a [`Host`].
#[inline]
pub fn is_simulated() -> bool {
    // `get` would add two calls in a crate with several units of code.
    ENTERED.try_with(Cell::get).unwrap_or(false)
}

/// The host that this thread has entered.
#[inline]
pub(crate) fn current() -> Option<Arc<dyn Host>> {
    #[cold]
    fn entered() -> Option<Arc<dyn Host>> {
        CURRENT.with_borrow(Clone::clone)
    }
    if is_simulated() { entered() } else { None }
}

/// Marks a recovery branch for the simulation's coverage report. It does nothing in production.
#[inline]
pub fn reached(branch: &'static str) {
    if let Some(host) = current() {
        host.reached(branch);
    }
}

/// Shows a simulated host a frame for another node, which its network sees only encrypted.
#[inline]
pub fn frame_sent(header: &[u8], body: &[bytes::Bytes]) {
    if let Some(host) = current() {
        host.frame_sent(header, body);
    }
}
