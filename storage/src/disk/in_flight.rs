//! Counts the file operations in flight, so that a wait for the disk is not taken for a hang.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

static CALLS: AtomicUsize = AtomicUsize::new(0);

/// A guard that counts one operation until it is dropped.
pub(super) struct Call(());

impl Call {
    pub(super) fn begin() -> Call {
        CALLS.fetch_add(1, Relaxed);
        Call(())
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        CALLS.fetch_sub(1, Relaxed);
    }
}

/// Whether a thread of this process is inside an operation on the host's disk.
pub fn has_calls_in_flight() -> bool {
    CALLS.load(Relaxed) > 0
}
