//! The queue machine: commands in, effects out.
//!
//! A [`Machine`] holds the queues of one group. It is driven by entries (batches of commands, see [`entry`]) in the
//! order of the group's log, and by the leader's own calls (consume, cancel, settle, timers). It does no I/O and reads
//! no clock: the time is a parameter, bodies that left memory come through the [`Store`] trait, and deliveries leave
//! through the [`Link`] trait.
//!
//! What is replicated (equal on every mirror at equal index) is a queue's `next_seq`, its live messages, their delivery counts and TTLs.
//! What is the leader's own: the order of waiting, consumers, prefetch, what is unacknowledged, timers.
//! Deliberately absent: routing, names, permissions (topology), frames and channels (broker), disk (storage).

#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod account;
pub mod capture;
pub mod checkpoint;
mod clock;
mod consumer;
pub mod dedup;
mod delay;
pub mod entry;
#[doc(hidden)]
pub mod fuzzing;
mod link;
mod machine;
pub mod memory;
mod queue;
mod ready;
mod replica;
mod runs;
mod settings;
mod state;
mod tags;
mod ttl;
pub mod varint;

pub use clock::{QueueClock, Rewind};
pub use consumer::{ConsumerSlot, ConsumerSpec, ConsumerView, Standing, Start, UnackedRange};
pub use delay::{FAILED, Retry};
pub use entry::{
    BatchBuilder, EntryBuf, EntryBuilder, EntryError, Message, NewMessage, Part, SessionId,
};
pub use link::{
    DELIVERIES_KEPT, Delivery, Limiter, Link, Location, NoStore, PLACES_MAX, Store, StoreError,
    Stored, Waiter,
};
pub use machine::{
    DeadLetter, Effects, FrozenQueues, GetResult, Gone, Machine, Outcome, QueueRef, Removed,
    SeqRange, Settle, Shed,
};
pub use queue::{Counters, Depth, Obstacle, QueueView, Share, TargetFilter, UnderWay};
pub use replica::{Applied, PartOutcome, Replica};
pub use runs::{Block, BlockFile, Run, RunSet};
pub use settings::{DeadReason, Overflow, Settings};
pub use state::QueueState;
pub use tags::{SettleRange, Tags};
pub use ttl::TtlHistory;

/// A queue's identity: the metadata index of the command that created it. Never reused.
pub type QueueId = u64;

/// A message's number in its queue. Grows by one for each message enqueued; gaps are allowed, reuse never.
pub type Seq = u64;

/// The maximum number of body bytes that one peek reads.
pub const PEEK_BYTES_MAX: u64 = 16 << 20;
