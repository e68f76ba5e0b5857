//! A scope for read-only work in which a panic is not fatal.
//!
//! Any other panic ends the process. Read-only work leaves no state half changed, so a panic in it
//! ends only that work.

use std::cell::Cell;

thread_local! {
    static READ_ONLY: Cell<bool> = const { Cell::new(false) };
}

/// Restores the previous value of the thread's flag on drop.
struct Restore(bool);

impl Drop for Restore {
    fn drop(&mut self) {
        READ_ONLY.set(self.0);
    }
}

/// Runs read-only work, typically the rendering of data that clients supplied.
pub fn read_only<R>(work: impl FnOnce() -> R) -> R {
    let _restore = Restore(READ_ONLY.replace(true));
    work()
}

/// Whether this thread is running read-only work. The panic hook checks it.
pub fn is_read_only() -> bool {
    READ_ONLY.get()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_ends_the_scope() {
        assert!(read_only(is_read_only));
        let work = || read_only(|| assert!(!is_read_only(), "what a client has sent"));
        assert!(std::panic::catch_unwind(work).is_err());
        assert!(!is_read_only());
    }
}
