//! The view of calls: reads RPC requests and replies, pairs them, and says what became of each call.
//!
//! The node that receives a request follows that call. Deliveries and replies may pass any node, so
//! each node lists them as *sightings* in a *feed*, which its peers poll. `docs/internals/calls.md`
//! has the design.
//!
//! The crate is pure. Times are arguments, in microseconds of the node's steady clock.
//!
//! # Invariants
//! - Of a body, only the method, the ids and the class of an error are kept.
//! - Every collection and every text has a bound.
//! - A call counts as unanswered only if no sighting of it can have been missed.

#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod call;
mod conventions;
mod durations;
mod feed;
mod fuzzing;
mod gaps;
mod observation;
mod problems;
mod rates;
mod reader;
mod report;
mod table;
mod text;
mod view;

pub use call::{CallReport, Outcome};
pub use conventions::{
    celery_eta_s, is_celery_control, is_for_notifications, is_oslo_connection, is_oslo_fanout,
    is_routine_missing_exchange,
};
pub use durations::{Buckets, Quantiles};
pub use feed::{Cursor, Feed};
pub use fuzzing::fuzz_message;
pub use gaps::Gap;
pub use observation::{Client, Destination, Observation};
pub use problems::{NodeProblems, ServiceProblem};
pub use reader::Message;
pub use report::{Metrics, NodeReport, Sample, Summary, SummaryRow};
pub use table::{Counts, Series};
pub use view::View;

/// One second, in microseconds.
const SECOND: u64 = 1_000_000;
