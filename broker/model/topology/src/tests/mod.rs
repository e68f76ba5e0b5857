//! Tests of the whole state machine.

mod budgets;
mod captured;
mod causes;
mod lifecycle;
mod policies;
mod policy_changes;
mod random;
mod sameness;
mod snapshots;
