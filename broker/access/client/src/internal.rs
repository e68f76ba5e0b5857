//! Interfaces between Leveret's own crates. They are not offered to programs, and may change in any
//! release.

pub use crate::amqp::amqp10::name_shovel;
pub use crate::stream::StreamClient;
