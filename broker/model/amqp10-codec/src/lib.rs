//! The type system, the frames and the messages of AMQP 1.0 (OASIS standard, parts 1, 2.3 and 3.2).
//!
//! A [`Value`] borrows from its input, and a list, map or array is decoded only when it is iterated.
//! Decoding therefore allocates nothing, and recurses only in [`Value::check`], to a bounded depth.
//!
//! The available libraries build owned trees, which costs several allocations for each message, and
//! have no nesting limit. `serde_amqp` 0.18 allocates the length that a string claims. A check
//! that made one safe would be most of this crate.

#![forbid(unsafe_code)]

pub mod descriptor;
pub mod encode;
mod frame;
pub mod message;
pub mod name;
mod value;

pub use frame::{AMQP_HEADER, Frame, HEARTBEAT, SASL_HEADER, begin_frame, end_frame, put_frame};
pub use message::foreign::{converted_headers, mark_converted, with_checked_original};
pub use message::hidden::{hidden_keys, with_hidden_keys, without_hidden_keys};
pub use message::verbatim::{
    StreamFilter, UNKNOWN_FILTER_VALUE, restore_verbatim, store_opaque, store_verbatim,
};
pub use value::{Items, Malformed, Value};

/// The header and annotation with the time of a delivery, in milliseconds since 1970.
pub const SENT_TIME: &str = "x-opt-rabbitmq-sent-time";
