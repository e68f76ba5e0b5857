//! A scope for read-only work in which a panic is not fatal.
//!
//! Any other panic ends the process. Read-only work leaves no state half changed, so a panic in it
//! ends only that work.

use std::cell::Cell;

thread_local! {
    static LOOKS: Cell<bool> = const { Cell::new(false) };
}

/// Restores the previous value of the thread's flag on drop.
struct Before(bool);

impl Drop for Before {
    fn drop(&mut self) {
        LOOKS.set(self.0);
    }
}

/// Runs read-only work, typically the rendering of data that clients supplied.
pub fn only_look<R>(look: impl FnOnce() -> R) -> R {
    let _before = Before(LOOKS.replace(true));
    look()
}

/// Whether this thread is running read-only work. The panic hook checks it.
pub fn only_looks() -> bool {
    LOOKS.get()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_ends_the_scope() {
        assert!(only_look(only_looks));
        let look = || only_look(|| assert!(!only_looks(), "what a client has sent"));
        assert!(std::panic::catch_unwind(look).is_err());
        assert!(!only_looks());
    }
}
