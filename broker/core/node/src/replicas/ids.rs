//! Types for the two numbers that the released structs both call `incarnation`, so that a boot
//! number cannot be compared with a disk id.

use leveret_cluster::bootstrap::Member;
use leveret_cluster::bootstrap::message::Joiner;
use leveret_cluster::identity::Identity;
use leveret_queue::SessionId;
use leveret_topology::{ForgottenNode, NodeInfo};

/// The number of one run of a node's process. A later run has a higher one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Boot(pub u64);

/// The random id of a data directory; 0 in a record that does not know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskId(pub u64);

impl DiskId {
    /// The number, if the record knows it.
    pub(crate) fn known(self) -> Option<u64> {
        (self.0 != 0).then_some(self.0)
    }

    /// Whether this id is `other`, or is unknown.
    pub(crate) fn may_be(self, other: DiskId) -> bool {
        self.known().is_none() || self == other
    }
}

/// A record that has a node's boot number.
pub(crate) trait HasBoot {
    fn boot(&self) -> Boot;
}

/// A record that has a node's disk id.
pub(crate) trait HasDisk {
    fn disk_id(&self) -> DiskId;
}

macro_rules! read_field {
    ($has:ident::$method:ident -> $id:ident: $($record:ident.$field:ident),*) => {$(
        impl $has for $record {
            fn $method(&self) -> $id {
                $id(self.$field)
            }
        }
    )*};
}
read_field! { HasBoot::boot -> Boot: NodeInfo.incarnation, SessionId.incarnation }
read_field! { HasDisk::disk_id -> DiskId: NodeInfo.disk, ForgottenNode.disk }
read_field! { HasDisk::disk_id -> DiskId: Identity.incarnation, Joiner.incarnation, Member.incarnation }
