//! Replicated queues on top of Raft: sessions, group leaders and the protocol between them.
//!
//! A cluster spreads its queues over *queue groups*, each with its own Raft log. For every group, a
//! node has a [`GroupSession`], through which its connections use the group's queues, and a
//! [`ReplicatedGroup`], which holds the replica and at times leads. This crate contains neither
//! sockets nor Raft itself. The node supplies them through [`Transport`] and [`GroupHost`].
//!
//! The module comments define the terms: [`session`] has *session*, *batch* and *reattach*,
//! [`leader`] has *era*, and `protocol/mod.rs` has *sequence number* and *delivery number*.
//!
//! # A publish
//!
//! 1. A connection calls [`GroupSession::submit_for_client`]. The session numbers the batch, keeps it,
//!    and sends it to the leader (`session/mod.rs`).
//! 2. The leader checks the term and the era (`leader/receive.rs`).
//! 3. The queue machine assigns sequence numbers and applies length limits. The batch joins those
//!    of other sessions in the next Raft entry (`leader/publish.rs`), which goes to
//!    [`GroupHost::propose`] once the group lock is released (`leader/actions.rs`).
//! 4. Raft commits the entry, and every member calls [`ReplicatedGroup::apply`] (`leader/raft.rs`).
//!    The leader delivers the messages to consumers (`leader/link.rs`) and reports the commit.
//! 5. The session drops the batch, advances [`GroupSession::committed`] and wakes the
//!    connection, which sends the confirm (`session/receive.rs`).
//!
//! Acks take the same path, but no client waits for them.
//!
//! # A failover
//!
//! 1. Raft elects a node, which calls [`ReplicatedGroup::become_leader`]. That builds a queue
//!    machine from the replica and proposes the era's first entry (`leader/raft.rs`).
//! 2. Every node learns of the leader and calls [`GroupSession::set_leader`]. The session reports its
//!    consumers and their unacked messages, and resends its uncommitted batches and pending
//!    requests (`session/reattach.rs`).
//! 3. The replica knows each session's last applied batch, so the leader confirms a duplicate
//!    without enqueueing it again (`leader/publish.rs`, `leader/refusals.rs`).
//! 4. The leader gives the consumers their unacked messages back. It resumes delivery when its
//!    first entry is applied and all reachable nodes have reattached, or after
//!    `leader::REATTACH_TIMEOUT_MS` (`leader/reattach.rs`). Messages that a failed node may have
//!    received are delivered again with the redelivered flag.
//!
//! # Other modules
//!
//! | module | purpose |
//! |---|---|
//! | [`proposals`] | metadata commands: numbered, resent after a failover, applied once |
//! | [`transfer`] | resumable snapshots for replicas that are new or far behind |
//! | [`digests`] | state digests for `leveret ctl check_mirrors` |
//! | [`slices`] | the group lock, which reports holds of over 100 ms |
//! | [`lost`] | replaces log entries that no member can read |
//! | [`verify`] | checks the index files that a checkpoint names |
//!
//! [`GroupSession`]: session::GroupSession
//! [`GroupSession::committed`]: session::GroupSession::committed
//! [`GroupSession::set_leader`]: session::GroupSession::set_leader
//! [`GroupSession::submit_for_client`]: session::GroupSession::submit_for_client
//! [`ReplicatedGroup`]: leader::ReplicatedGroup
//! [`ReplicatedGroup::apply`]: leader::ReplicatedGroup::apply
//! [`ReplicatedGroup::become_leader`]: leader::ReplicatedGroup::become_leader

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

mod credit;
pub mod digests;
pub mod leader;
pub mod lost;
pub mod proposals;
mod protocol;
mod reply;
pub mod session;
pub mod slices;
mod staging;
pub mod transfer;
pub mod verify;

pub use leader::host::GroupHost;
pub use leader::moves::{Bundle, CopyRound, GroupMoves, Outgoing, Step, StepState};
pub use protocol::{
    Annotations, Attach, BatchContent, Claim, ConsumerEvent, ConsumerKey, FromLeader,
    InitialCredit, Item, Malformed, RefusedPublishes, SettleMode, Settlement, StepAction, ToLeader,
    TransactionStep, packed,
};
pub use reply::{QueueReply, Reply};
pub use session::forwarding::{Forwarding, MovedQueue, SwitchedSession};
pub use session::lease::LeasePeriod;
pub use session::transport::Transport;
