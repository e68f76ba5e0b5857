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
//! Several messages share a kind byte or a field on the wire. Only [`wire`] and [`overloads`] know
//! how.

mod codec;
mod from_leader;
pub(crate) mod overloads;
pub mod packed;
mod sharing;
mod streams;
#[cfg(test)]
pub(crate) mod tests;
mod to_leader;
mod transactions;
mod wire;

pub use leveret_queue::SessionId;

pub use self::from_leader::{FromLeader, Item, RefusedPublishes};
pub use self::to_leader::{
    Annotations, Attach, BatchContent, Claim, ConsumerEvent, InitialCredit, SettleMode, Settlement,
    ToLeader,
};
pub use self::transactions::{StepAction, TransactionStep};

/// Identifies a consumer within its session.
pub type ConsumerKey = u64;

/// A decoding error, with the byte offset at which it occurred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed session message at byte {0}")]
pub struct Malformed(pub usize);
