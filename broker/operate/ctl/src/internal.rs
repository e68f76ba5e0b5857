//! Interfaces between Leveret's own crates. They are not offered to programs, and can change in any
//! release.

/// The protocol of the liveness socket.
pub mod liveness {
    pub use crate::liveness::{ALIVE, HUNG, SOCKET_NAME};
}
