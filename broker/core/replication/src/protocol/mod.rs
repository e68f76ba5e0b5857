//! The protocol between a session and the leader of its queue group.
//!
//! A session sends [`ToLeader`] messages to one leader at a time, and the leader sends
//! [`FromLeader`] messages back. Both directions preserve order. Within one node the values are
//! passed as they are. Between nodes they are encoded little-endian, and the decoder checks every
//! count against the remaining input.
//!
//! A message in a queue has a *sequence number*, which is the same on all replicas. A delivery has
//! a *delivery number*, which the leader counts per consumer and which restarts at 1 on every
//! reattach.
//!
//! In version 10, several messages share a kind byte or a field. Only [`version_10`] knows how.

mod codec;
mod from_leader;
pub mod packed;
mod sharing;
mod streams;
#[cfg(test)]
pub(crate) mod tests;
mod to_leader;
mod transactions;
pub(crate) mod version_10;
mod wire;

pub use leveret_queue::SessionId;

pub use self::from_leader::{FromLeader, Item, RefusedPublishes};
pub use self::to_leader::{
    Annotations, Attach, BatchContent, Claim, ConsumerEvent, InitialCredit, SettleMode, Settlement,
    ToLeader,
};
pub use self::transactions::{StepAction, TransactionStep};

/// Follows the indexes in [`Refused`](crate::session::Refused) if the leader does not know the
/// batch's outcome, so the queues may have its messages. No publish has this index.
pub const OUTCOME_UNKNOWN: u32 = u32::MAX;

/// Identifies a consumer within its session.
pub type ConsumerKey = u64;

/// A decoding error, with the byte offset at which it occurred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed session message at byte {0}")]
pub struct Malformed(pub usize);
