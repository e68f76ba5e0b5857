//! Flow control.

pub(super) mod backpressure;
pub(super) mod bulk_window;
pub(super) mod fairness;
pub(super) mod hang_up;
pub(crate) mod in_flight;
pub(super) mod pacing;
pub(super) mod read_ahead;
pub(super) mod vhost_block;
