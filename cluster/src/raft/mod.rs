//! Raft of one group over the node's journal, with openraft.
//!
//! - [`types`]: openraft's type configuration for members, votes and entries.
//! - [`codec`]: the encoding of those types.
//! - [`log_index`]: the in-memory log index and its replay.
//! - [`flush`]: callbacks that wait for the journal's writer.
//! - [`log_storage`]: openraft's log storage.
//! - `invariants`: the checks before each change of a log or a state machine.
//! - [`checkpoint`]: the Raft header of a checkpoint.
//! - [`state_machine`]: applies entries and writes checkpoints.
//! - [`group`]: one group's leadership, proposals and membership.
//! - [`node`]: groups on tokio; [`reconcile`]: plans their membership changes.
//! - `alone`: forced standalone recovery.
//! - `seed`: the first entry of a placed group.
//! - [`figures`]: metrics for operators.
//! - [`snapshot`]: state transfer to a member that is far behind.
//! - [`runtime`]: the tokio adapter.
//! - [`rpc`]: the encoding of Raft RPCs; [`network`]: their transport.

pub mod checkpoint;
pub mod codec;
mod driver;
pub(crate) mod fetched;
pub mod figures;
pub mod flush;
pub mod group;
mod history;
mod invariants;
pub mod log_index;
pub mod log_storage;
pub mod network;
pub mod node;
pub mod reconcile;
pub mod rpc;
pub mod runtime;
mod seed;
pub mod snapshot;
mod standalone;
pub mod state_machine;
pub mod types;
