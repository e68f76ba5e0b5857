//! The queue machine: commands in, effects out.
//!
//! A [`Machine`] holds the queues of one group. It is driven by entries (batches of commands, see [`entry`]) in the
//! order of the group's log, and by the leader's own calls (consume, cancel, settle, timers). It does no I/O and reads
//! no clock: the time is a parameter, bodies that left memory come through the [`Store`] trait, and deliveries leave
//! through the [`Link`] trait.
//!
//! The replicated state, equal on all replicas at the same index, is each queue's `next_seq`, live
//! messages, delivery counts and TTLs. Only the leader has the ready order, consumers, prefetch,
//! unacked messages and timers. Other crates handle routing, names and permissions (topology),
//! frames and channels (broker), and the disk (storage).

#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod account;
mod activity;
pub mod amendment;
pub mod capture;
pub mod checkpoint;
mod clock;
mod consumer;
pub mod dedup;
mod delay;
mod discards;
pub mod dispatch;
pub mod entry;
pub mod fuzzing;
mod handover;
pub mod history;
mod limiter;
mod link;
pub mod listing;
mod machine;
pub mod memory;
mod message_state;
mod moves;
mod overhead;
mod prefetch;
mod queue;
mod ready;
mod replica;
mod runs;
mod seq_map;
mod settings;
mod settled;
mod state;
mod streams;
mod table;
mod tags;
mod tenant;
pub mod transaction;
mod ttl;
pub mod varint;

pub use activity::{DiscardRun, Totals, WaitTimes};
pub use clock::{QueueClock, Rewind};
pub use consumer::{ConsumerSlot, ConsumerSpec, ConsumerView, Standing, Start, UnackedRange};
pub use dedup::receipt::Receipt;
pub use delay::{FAILED, Retry};
pub use discards::Discards;
pub use entry::chunk::{LastChunk, SavedChunk, read_chunks};
pub use entry::copies::{find_copies, has_copies};
pub use entry::tracking::Predecessor;
pub use entry::{
    BatchBuilder, EntryBuf, EntryBuilder, EntryError, HandOn, Message, NewMessage, Part, SessionId,
};
pub use fuzzing::chunks::samples as chunk_samples;
pub use handover::GroupNotes;
pub use handover::letters::{Obstacle, Progress};
pub use limiter::{Limiter, PLACES_MAX, Turn};
pub use link::{DELIVERIES_KEPT, Delivery, Link, NoStore, Store, StoreError, Stored, Waiter};
pub use machine::bounds::BoundLog;
pub use machine::handover::ConsumerNames;
pub use machine::{
    DeadLetter, Effects, FrozenQueues, GetResult, Gone, Machine, Outcome, QueueRef, Removed,
    Settle, Shed,
};
pub use message_state::MessageState;
pub use moves::{CopyEntry, MoveMark, select_queues};
pub use overhead::{FIXED_OVERHEAD_BYTES, OverheadCount};
pub use queue::{
    Counters, Depth, Measurements, QueueView, Share, StuckLetters, TargetFilter, UnderWay,
};
pub use replica::whole::WholeQueue;
pub use replica::{Applied, PartOutcome, Replica};
pub use runs::{Block, BlockFile, Run, RunSet};
pub use settings::{DeadReason, Overflow, Settings};
pub use settled::{SettleCause, SettledRange};
pub use state::QueueState;
pub use streams::groups::{GroupRole, MemberLink, Membership};
pub use streams::query::{
    COUNTED_OFFSETS_MAX, StreamAnswer, StreamQuery, StreamStats, StreamTracking,
};
pub use streams::tracking::{REFERENCE_BYTES_MAX, RefusedReference, tracking_in};
pub use table::{Changed, Cursor};
pub use tags::{SettleRange, Tags};
pub use tenant::{Budgets, Tenant};
pub use ttl::TtlHistory;

/// A message's sequence number in its queue. It rises by one per enqueue, may have gaps, and is
/// never reused.
pub type Seq = u64;

/// The maximum number of body bytes that one peek reads.
pub const PEEK_BYTES_MAX: u64 = 16 << 20;
