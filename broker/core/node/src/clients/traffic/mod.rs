//! Message counters of the node and of each channel, exchange and virtual host.

pub mod channel;
pub(crate) mod counters;
pub(crate) mod exchange;
