//! Keeps large copies from stalling the async runtime.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Size from which a copy counts as blocking. It takes about 1 ms, and several on a busy machine.
pub const LONG_BYTES: usize = 4 << 20;

/// Runs `work`, which processes about `bytes` bytes.
///
/// From [`LONG_BYTES`] on it uses `block_in_place`, so that another thread takes over this worker's
/// sockets and timers, including the heartbeats to other nodes.
#[inline]
pub fn run_blocking<R>(bytes: usize, work: impl FnOnce() -> R) -> R {
    if bytes >= LONG_BYTES && is_multi_threaded() {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

/// Whether this is a multi-threaded runtime. Simulations and some tests have none.
#[cold]
fn is_multi_threaded() -> bool {
    Handle::try_current().is_ok_and(|h| h.runtime_flavor() == RuntimeFlavor::MultiThread)
}
