//! The subcommands.

mod backlog;
mod churn;
mod idle;
mod progress;
mod rpc;
mod run;
mod transactions;

pub use backlog::backlog;
pub use churn::churn;
pub use idle::{idle, raise_descriptor_limit};
pub use rpc::rpc;
pub use run::{Common, run};
pub use transactions::transactions;
