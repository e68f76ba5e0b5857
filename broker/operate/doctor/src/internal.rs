//! Interfaces between Leveret's own crates. They are not offered to programs, and can change in any
//! release.

use crate::facts::MoreFacts;
pub use crate::later::{Discards, LaterFacts, StartObstacle, Symptoms, TopPublisher};

/// The facts within `more` that programs cannot set.
pub fn later_facts(more: &mut MoreFacts) -> &mut LaterFacts {
    &mut more.later
}
