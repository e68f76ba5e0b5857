//! The ids that only the node uses, and accessors for the two that the released structs both call
//! `incarnation`. [`leveret_cluster::ids`] says which ids have a type.

use leveret_cluster::bootstrap::Member;
use leveret_cluster::bootstrap::message::Joiner;
use leveret_cluster::identity::Identity;
use leveret_cluster::ids::{Boot, DiskId};
use leveret_cluster::peers::PeerId;
use leveret_queue::SessionId;
use leveret_topology::{ForgottenNode, NodeInfo};

/// The number of a request to a peer, which the response repeats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(transparent)]
pub(crate) struct RequestId(pub u64);

/// The number of a `session` connection to or from a peer, counted from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(transparent)]
pub(crate) struct LinkId(pub u64);

impl LinkId {
    /// No connection: the other end is this node, or has never been connected.
    pub(crate) const NONE: LinkId = LinkId(0);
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
read_field! { HasBoot::boot -> Boot: NodeInfo.incarnation, SessionId.incarnation, PeerId.boot }
read_field! { HasDisk::disk_id -> DiskId: NodeInfo.disk, ForgottenNode.disk }
read_field! { HasDisk::disk_id -> DiskId: Identity.incarnation, Joiner.incarnation, Member.incarnation }
