//! Message counters of the node and of each channel, exchange and virtual host.

mod by_type;
pub mod channel;
pub(crate) mod counters;
pub(crate) mod exchange;
mod routed;
