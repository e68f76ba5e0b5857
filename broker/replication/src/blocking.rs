//! Long work on a thread that serves connections.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Bytes that take long to copy: about a millisecond, and several on a busy machine.
pub const LONG_BYTES: usize = 4 << 20;

/// Does work about so many bytes. If that is long, another thread takes over what this one serves besides: sockets and timers, and so the
/// heartbeats by which nodes know that this one is there.
#[inline]
pub fn aside<R>(bytes: usize, work: impl FnOnce() -> R) -> R {
    match bytes >= LONG_BYTES && has_others() {
        true => tokio::task::block_in_place(work),
        false => work(),
    }
}

/// Whether there can be another thread. Not so in simulations and some tests.
#[cold]
fn has_others() -> bool {
    Handle::try_current().is_ok_and(|h| h.runtime_flavor() == RuntimeFlavor::MultiThread)
}
