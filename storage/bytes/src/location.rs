//! The address of a record on disk.

use std::fmt;

/// A position in the journal or the pager: `segment << 32 | offset`, with a byte offset into the
/// segment file. A message's location has [`Location::PAGED`] set if its record is in the pager.
///
/// Locations sort a node's records in append order. Segments are numbered from 1, so
/// [`Location::ZERO`] precedes every record. A location that is used as a watermark is an exclusive
/// end.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Location(pub u64);

impl Location {
    /// Before every record.
    pub const ZERO: Location = Location(0);
    /// No location, as for a message that is only in memory. It sorts after every record, so that a
    /// minimum over locations ignores it.
    pub const NONE: Location = Location(u64::MAX);
    /// Set in the locations of the pager.
    pub const PAGED: u64 = 1 << 63;

    /// The location `offset` bytes into `segment`.
    #[inline]
    pub const fn new(segment: u32, offset: u32) -> Location {
        Location(((segment as u64) << 32) | offset as u64)
    }

    /// The smallest location after this one.
    #[inline]
    pub const fn next(self) -> Location {
        Location(self.0.saturating_add(1))
    }

    /// Whether there is a copy on disk.
    #[inline]
    pub const fn is_some(self) -> bool {
        self.0 != u64::MAX
    }

    /// Whether the record is in the journal, and so survives a restart.
    #[inline]
    pub const fn is_journaled(self) -> bool {
        self.0 & Self::PAGED == 0
    }

    /// The segment's number, with its highest bit set in the pager.
    #[inline]
    pub const fn segment(self) -> u32 {
        (self.0 >> 32) as u32
    }

    /// The byte offset in the segment's file.
    #[inline]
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
