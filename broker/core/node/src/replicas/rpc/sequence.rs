//! The sequences of frames within a group. A small frame passes a large one of another sequence.
//!
//! A queue's deliveries are the sequence of its id. A frame without a sequence keeps its order with
//! all others.

pub(crate) const BATCHES: u64 = u64::MAX;
pub(crate) const FLOW_CONTROL: u64 = u64::MAX - 1;
pub(crate) const COMMITS: u64 = u64::MAX - 2;
