//! Tests of the machine as a whole.

mod captured;
mod lifecycle;
mod policies;
mod policy_changes;
mod random;
mod sameness;
mod snapshots;
