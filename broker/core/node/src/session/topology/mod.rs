//! A client's requests on exchanges, queues and bindings.

mod audit;
pub(super) mod declare;
mod durability;
pub(super) mod history;
mod lookup;
mod relaxed_redeclare;
