//! Interfaces between Leveret's own crates. They are not offered to programs, and can change in any
//! release.

pub use leveret_bytes::internal::{ClusterFeature, DataFeature};

pub use crate::peers::exits::{is_presumed_exited, proven_state};
pub use crate::peers::repeats::{RepeatFinder, find_repeats_with};
pub use crate::peers::reverse::needs_reverse_connection;
pub use crate::raft::group::reads::confirm_leadership;
pub use crate::raft::network::window::limit_windows_by;
