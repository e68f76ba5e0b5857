//! Work that only looks. A panic in it leaves nothing half done: it ends that work, and not the process as any other one does.

use std::cell::Cell;

thread_local! {
    static LOOKS: Cell<bool> = const { Cell::new(false) };
}

/// Holds what was so before.
struct Before(bool);

impl Drop for Before {
    fn drop(&mut self) {
        LOOKS.set(self.0);
    }
}

/// Does such work. What it shows comes from clients.
pub fn only_look<R>(look: impl FnOnce() -> R) -> R {
    let _before = Before(LOOKS.replace(true));
    look()
}

/// Whether this thread does such work.
pub fn only_looks() -> bool {
    LOOKS.get()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_look_is_over_when_it_panics() {
        assert!(only_look(only_looks));
        let look = || only_look(|| assert!(!only_looks(), "what a client has sent"));
        assert!(std::panic::catch_unwind(look).is_err());
        assert!(!only_looks());
    }
}
