//! Interfaces between Leveret's own crates. They are not offered to programs, and can change in any
//! release.

pub use crate::later::{
    Discards, LaterFacts, StartObstacle, Symptoms, TighteningLimit, TopPublisher, UnknownArgument,
};
