//! Ids that have types of their own, so that one cannot be passed for another.
//!
//! Give an id a type if private code carries it beside another number. Wrap it where it is created,
//! decoded or read from a stored or sent record, and unwrap it only at the same kinds of places.
//! The ids that several crates share, such as [`leveret_bytes::NodeId`], are in `leveret-bytes`.

/// The [number](crate::boot) of one run of a node's process. A later run has a higher one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(transparent)]
pub struct Boot(pub u64);

/// The random id of a data directory; 0 in a record that does not know it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(transparent)]
pub struct DiskId(pub u64);

impl DiskId {
    /// The number, if the record knows it.
    pub fn known(self) -> Option<u64> {
        (self.0 != 0).then_some(self.0)
    }

    /// Whether this id is `other`, or is unknown.
    pub fn may_be(self, other: DiskId) -> bool {
        self.known().is_none() || self == other
    }
}

/// The number of one stream of appends from a leader to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(transparent)]
pub(crate) struct StreamId(pub u64);
