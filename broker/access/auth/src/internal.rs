//! Interfaces between Leveret's own crates. They are not offered to programs, and may change in any
//! release.

pub use crate::identity::request_key;
pub use crate::web::{encode, load_tls};
