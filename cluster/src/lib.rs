//! Groups: logs in the node's journal that drive state machines, standalone or replicated by Raft.
//!
//! A group is a log of entries and a state machine that applies them in order. All groups of a node
//! share one journal, and so one fsync. This crate knows no AMQP: the state machine defines what an
//! entry means.
//!
//! - [`log`] opens the journal and the checkpoints, appends for standalone groups, and reclaims
//!   disk space.
//! - [`raft`] replicates a group with openraft, using the journal as the Raft log.
//! - [`wire`] and [`peers`] connect the nodes of a cluster; [`timeouts`] derives the timeouts of
//!   failure detection, and [`pace`] lengthens them for slow disks, slow links and busy nodes.
//! - [`identity`], [`boot`] and [`address_book`] persist a node's identity, its boot number and its
//!   peers' addresses; [`bootstrap`] bootstraps a cluster. [`ids`] says which ids have a type.
//! - [`repair`] restores damaged logs from peers, and keeps a node that lost data from voting.
//! - [`version`] decides which builds can work together, and which can open a data directory.
//!
//! On a standalone node a group has no Raft: an entry is committed once the journal has it
//! (durably, if a caller waits for that). In a cluster, the groups named by `is_raft` have a
//! replica on every member unless they are [placed](is_placed), and an entry is committed once a
//! majority of the group has it.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

use leveret_bytes::GroupId;

pub mod address_book;
pub mod boot;
pub mod bootstrap;
pub mod fuzzing;
pub mod identity;
pub mod ids;
pub mod log;
pub mod name;
pub mod pace;
pub mod peers;
pub mod power;
pub mod raft;
pub mod repair;
pub mod ticks;
pub mod timeouts;
pub mod version;
pub mod wire;

pub use log::{
    DurableWatch, GroupLog, LogStore, LogStoreConfig, Mode, Notify, OpenError, Recovered,
    RecoveredGroup, Replica, STAGED,
};
pub use peers::repeats::RepeatFinder;

/// The metadata group.
pub const METADATA_GROUP: GroupId = GroupId(0);

/// The first group of replicated durable queues.
pub const MIRRORED_DURABLE: GroupId = GroupId(256);
/// The first group of replicated non-durable queues.
pub const MIRRORED_TRANSIENT: GroupId = GroupId(512);
/// The exclusive upper bound of group ids.
pub const GROUPS_END: GroupId = GroupId(768);
/// The default number of queue groups per durability class, applied at bootstrap.
pub(crate) const QUEUE_GROUPS_DEFAULT: u8 = 8;

/// Whether a group uses Raft in a cluster, as the metadata and replicated queue groups do.
pub(crate) const fn is_raft(group: GroupId) -> bool {
    group.0 == METADATA_GROUP.0 || (group.0 >= MIRRORED_DURABLE.0 && group.0 < GROUPS_END.0)
}

/// The most base groups, which are on every node, of each durability. Placed groups follow them.
pub const BASE_GROUPS_MAX: u32 = 32;

/// Whether a Raft group has its own members. A node has a replica of such a group exactly if it has
/// the group's checkpoint, and ignores the group's records otherwise.
pub const fn is_placed(group: GroupId) -> bool {
    is_raft(group) && group.0 % MIRRORED_DURABLE.0 >= BASE_GROUPS_MAX
}

/// Whether a Raft group acknowledges entries after the fsync, rather than after the write.
pub const fn is_durable(group: GroupId) -> bool {
    group.0 < MIRRORED_TRANSIENT.0
}
