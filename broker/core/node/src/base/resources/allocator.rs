//! Returns freed memory to the system.
//!
//! mimalloc returns memory only from within its own calls, so an idle process would keep it. The
//! memory thread makes these calls. Partly used pages belong to the thread that allocated them, and
//! each long-lived thread returns its own before it next sleeps. `leveret-allocator` sets the size
//! of the pages.

use std::cell::Cell;
use std::sync::atomic::{AtomicU32, Ordering};

/// The allocator of the `leveret` binary.
pub use mimalloc::MiMalloc as Allocator;

/// The number of calls of [`release_all`].
static RELEASES: AtomicU32 = AtomicU32::new(0);

thread_local! {
    /// The value of [`RELEASES`] when this thread last returned its pages.
    static SEEN: Cell<u32> = const { Cell::new(0) };
}

/// Returns the memory that has been free for longer than the allocator's delay.
pub(crate) fn release_expired() {
    mimalloc::collect(false);
}

/// Returns all free memory now, and asks the other threads to return their pages.
pub(crate) fn release_all() {
    leveret_storage::release_read_buffers();
    RELEASES.fetch_add(1, Ordering::Relaxed);
    leveret_host::run_hook_on_suspended_workers();
    mimalloc::collect(true);
}

/// Returns the calling thread's free pages if the node has asked for that since the last call. A
/// thread calls this before it sleeps.
pub fn release_thread_pages() {
    let releases = RELEASES.load(Ordering::Relaxed);
    if SEEN.replace(releases) != releases {
        // An unforced collection skips the pages that were full when other threads emptied them.
        mimalloc::collect(true);
    }
}
