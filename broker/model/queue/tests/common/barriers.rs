//! The truncation points of a replica's log, as a group's log storage tracks them.

use leveret_bytes::Location;

#[derive(Default)]
pub struct Barriers(Vec<Location>);

impl Barriers {
    /// The log was truncated when the journal ended at `end`.
    pub fn set(&mut self, end: Location) {
        if self.0.last().is_none_or(|last| *last < end) {
            self.0.push(end);
        }
    }

    /// The last barrier at or before `location`.
    pub fn before(&self, location: Location) -> Location {
        let behind = self.0.iter().rev().find(|barrier| **barrier <= location);
        behind.copied().unwrap_or(Location::ZERO)
    }
}
