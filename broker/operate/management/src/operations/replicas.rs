//! The arguments of replica moves. The HTTP API runs the moves as CLI commands.

use super::{OperationError, Result};

/// Checks the membership of a new replica, which catches up without a vote and then gets one.
pub fn check_membership(membership: Option<&str>) -> Result {
    match membership {
        None | Some("promotable" | "voter") => Ok(()),
        Some(other) => Err(OperationError::UnsupportedMembership(other.to_owned())),
    }
}

/// Whether a strategy of `grow` selects only the queues with an even number of replicas.
pub fn grows_only_even(strategy: &str) -> Result<bool> {
    match strategy {
        "all" => Ok(false),
        "even" => Ok(true),
        other => Err(OperationError::UnknownStrategy(other.to_owned())),
    }
}
