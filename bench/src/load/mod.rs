//! The measured loop: producers and consumers on non-blocking sockets, a few threads for all.

mod busy;
mod consumer;
mod counters;
mod driver;
mod pace;
mod plan;
mod producer;
mod quiet_client;
mod session;
#[cfg(test)]
mod session_tests;
mod topology;
mod watch;

pub use busy::Busy;
pub use counters::{Counts, Shared};
pub use driver::Schedule;
pub use pace::Pace;
pub use plan::{Exchange, Plan, bounded, take_arguments, take_uris};
pub(crate) use quiet_client::QuietClient;
pub use session::{Ledger, run};
pub use topology::Topology;
pub use watch::{Goal, Outcome, Watch};
