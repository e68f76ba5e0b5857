//! The ids that only the node uses. [`leveret_cluster::ids`] says which ids have a type.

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
