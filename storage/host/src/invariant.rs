//! Assertions about state that all groups of a node share.

use std::fmt;

/// Ends the process unless the condition holds. It runs in release builds too.
///
/// Use it only where no smaller part can be stopped, and only for what neither a client nor a
/// damaged file can cause. The process writes no checkpoint, so its next start replays the journal.
#[macro_export]
macro_rules! invariant {
    ($condition:expr, $($what:tt)+) => {
        if !$condition {
            $crate::broken_invariant(format_args!($($what)+))
        }
    };
}

/// The failure of [`invariant!`].
#[cold]
#[track_caller]
pub fn broken_invariant(what: fmt::Arguments<'_>) -> ! {
    panic!(
        "broken invariant: {what}. This is a bug in Leveret; the node stops, and its next start \
         recovers from the journal. Please report it"
    )
}
