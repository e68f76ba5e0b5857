//! Interfaces between Leveret's own crates. They are not offered to programs, and can change in any
//! release.

pub use crate::message::foreign::{converted_headers, mark_converted, with_checked_original};
pub use crate::message::hidden::{hidden_keys, with_hidden_keys, without_hidden_keys};
pub use crate::message::verbatim::{
    StreamFilter, UNKNOWN_FILTER_VALUE, restore_verbatim, store_opaque, store_verbatim,
};

/// The header and annotation with the time of a delivery, in milliseconds since 1970.
pub const SENT_TIME: &str = "x-opt-rabbitmq-sent-time";
