//! The address of a record in the journal.

use std::fmt;

/// A position in the journal: `segment << 32 | offset`, with a byte offset into the segment file.
///
/// Locations sort a node's records in append order. Segments are numbered from 1, so
/// [`Location::ZERO`] precedes every record. A location that is used as a watermark is an exclusive
/// end.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Location(u64);

impl Location {
    /// Before every record.
    pub const ZERO: Location = Location(0);
    /// No location; sorts after every record, so that a minimum over locations ignores it.
    pub const NONE: Location = Location(u64::MAX);

    /// The location `offset` bytes into `segment`.
    pub const fn new(segment: u32, offset: u32) -> Location {
        Location(((segment as u64) << 32) | offset as u64)
    }

    /// The inverse of [`Location::to_u64`].
    pub const fn from_u64(value: u64) -> Location {
        Location(value)
    }

    /// Converts to an integer with the same ordering.
    pub const fn to_u64(self) -> u64 {
        self.0
    }

    /// The segment's number.
    pub const fn segment(self) -> u32 {
        (self.0 >> 32) as u32
    }

    /// The byte offset in the segment's file.
    pub const fn offset(self) -> u32 {
        self.0 as u32
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Location::NONE {
            return f.write_str("none");
        }
        write!(f, "{}:{}", self.segment(), self.offset())
    }
}

impl fmt::Debug for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
