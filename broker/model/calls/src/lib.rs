//! The view of calls: reads RPC requests and replies, pairs them, and says what became of each call.
//!
//! The node that receives a request follows that call. Deliveries and replies may pass any node, so
//! each node lists them as *sightings* in a *feed*, which its peers poll. `docs/internals/calls.md`
//! has the design.
//!
//! The crate is pure. Times are arguments, in microseconds of the node's steady clock.
//!
//! A module `internal` and hidden methods added to a type after 0.5.0 are internal, and may change.
//!
//! # Invariants
//! - Of a body, only the method, the ids and the class of an error are kept.
//! - Every collection and every text has a bound.
//! - A call counts as unanswered only if no sighting of it can have been missed.

#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod call;
mod durations;
mod feed;
mod fuzzing;
mod gaps;
mod observation;
mod rates;
mod reader;
mod report;
mod table;
mod text;
mod troubles;
mod view;

/// One second, in microseconds.
const SECOND: u64 = 1_000_000;

/// Interfaces between Leveret's own crates. They are not offered to programs, and can change in any
/// release.
#[doc(hidden)]
pub mod internal {
    pub use crate::call::{CallReport, Outcome};
    pub use crate::durations::{Buckets, Quantiles};
    pub use crate::feed::{Cursor, Feed};
    pub use crate::fuzzing::fuzz_message;
    pub use crate::gaps::Gap;
    pub use crate::observation::{Client, Destination, Observation};
    pub use crate::reader::Message;
    pub use crate::report::{Metrics, NodeReport, Sample, Stall, Summary, SummaryRow};
    pub use crate::table::{Counts, Series};
    pub use crate::troubles::{NodeTroubles, ServiceTrouble, TroublesAnswer};
    pub use crate::view::View;
}
