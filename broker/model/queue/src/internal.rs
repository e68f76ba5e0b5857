//! Interfaces between Leveret's own crates. They are not offered to programs, and can change in any
//! release.

pub use crate::activity::{DiscardRun, Totals, WaitTimes, counter_fields};
pub use crate::capture::notes::{captured_rates, consumed_keys};
pub use crate::checkpoint::sections::append_notes;
pub use crate::dedup::receipt::Receipt;
pub use crate::entry::copies::{enqueue_copy, find_copies, has_copies};
pub use crate::entry::in_place::{shared_body, visit_messages};
pub use crate::entry::restored::{restore_keys, restore_rates};
pub use crate::entry::tracking::{NamedPublish, TrackingCommands, has_named_publishes};
pub use crate::handover::GroupNotes;
pub use crate::holds::{Hold, observe_holds};
pub use crate::machine::activity::{QueueMeasures, totals_of};
pub use crate::machine::backup::skip_numbers;
pub use crate::machine::bounds::{BoundLog, withdraw_bounds};
pub use crate::machine::changes::{BacklogBytes, ChangedQueues};
pub use crate::machine::ext::MachineExt;
pub use crate::machine::handover::{
    ConsumerNames, Handover, allow_notes, backup_pieces_of, report_pause,
};
pub use crate::machine::late_reattach::LateReattach;
pub use crate::machine::streams::StreamMachine;
pub use crate::message_state::MessageState;
pub use crate::moves::{CopyEntry, MoveMark, select_queues};
pub use crate::queue::amend::uncounted_requeues;
pub use crate::queue::usage::ready_by_priority;
pub use crate::queue::with_budgets;
pub use crate::replica::whole::{WholeQueue, install_piece};
pub use crate::runs::cached_run_after;
pub use crate::settings::as_rabbitmq_43;
pub use crate::settled::{SettleCause, SettledRange};
pub use crate::streams::groups::{GroupRole, MemberLink, Membership};
pub use crate::streams::query::{StreamAnswer, StreamQuery, StreamStats, StreamTracking};
pub use crate::streams::tracking::{REFERENCE_BYTES_MAX, tracking_in};
pub use crate::table::{Changed, Cursor};
pub use crate::tenant::{Budgets, Tenant};
