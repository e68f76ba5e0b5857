//! Decides which panics abort the process.

use leveret_management::TRACE_THREADS;
use leveret_node::panic_scope::is_read_only;

use crate::logging;
use crate::management;

/// A guard that makes a panic abort the process.
///
/// A panic is a bug that leaves work half done and kills its task. If that task keeps the node in
/// its cluster, the peers would wait for the node indefinitely. So the process aborts as if killed,
/// and recovers at the next start.
///
/// A panic is not fatal in these cases:
/// - During a graceful shutdown, so that the node still closes its store.
/// - In an HTTP request. Most are read-only, and the client gets a 500.
/// - In a read-only query from a peer or operator, because one HTTP request queries all nodes.
/// - In a message trace.
pub(super) struct AbortOnPanic;

/// Whether a panic on this thread fails only the current work, not the process.
fn panic_is_recoverable() -> bool {
    let thread = std::thread::current();
    is_read_only() || matches!(thread.name(), Some(management::THREADS | TRACE_THREADS))
}

impl AbortOnPanic {
    pub(super) fn install() -> AbortOnPanic {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            previous_hook(panic);
            tracing::error!("{panic}");
            if !panic_is_recoverable() {
                logging::thread::finish();
                std::process::abort();
            }
        }));
        AbortOnPanic
    }
}

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        drop(std::panic::take_hook());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_on_http_or_trace_thread_is_not_fatal() {
        let may = |name: &str| {
            let thread = std::thread::Builder::new().name(name.to_owned());
            thread.spawn(panic_is_recoverable).unwrap().join().unwrap()
        };
        assert!(may(management::THREADS) && may(TRACE_THREADS));
        assert!(!may("maintenance"));
    }
}
