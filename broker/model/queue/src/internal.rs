//! Interfaces between Leveret's own crates. They are not offered to programs, and can change in any
//! release.

pub use crate::activity::{DiscardRun, Totals, WaitTimes};
pub use crate::dedup::receipt::Receipt;
pub use crate::entry::chunk::{LastChunk, SavedChunk, read_chunks};
pub use crate::entry::copies::{find_copies, has_copies};
pub use crate::entry::tracking::{NamedPublish, Predecessor};
pub use crate::fuzzing::chunks::samples as chunk_samples;
pub use crate::handover::GroupNotes;
pub use crate::holds::{Hold, observe_holds};
pub use crate::machine::bounds::BoundLog;
pub use crate::machine::handover::ConsumerNames;
pub use crate::message_state::MessageState;
pub use crate::moves::{CopyEntry, MoveMark, select_queues};
pub use crate::overhead::{FIXED_OVERHEAD_BYTES, OverheadCount, observe_overhead};
pub use crate::replica::whole::WholeQueue;
pub use crate::settled::{SettleCause, SettledRange};
pub use crate::streams::groups::{GroupRole, MemberLink, Membership};
pub use crate::streams::query::{
    COUNTED_OFFSETS_MAX, StreamAnswer, StreamQuery, StreamStats, StreamTracking,
};
pub use crate::streams::tracking::{REFERENCE_BYTES_MAX, RefusedReference, tracking_in};
pub use crate::table::{Changed, Cursor};
pub use crate::tenant::{Budgets, Tenant};
