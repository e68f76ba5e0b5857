//! Interfaces between Leveret's own crates. They are not offered to programs, and can change in any
//! release.

pub use crate::budget::window_growth_limit;
pub use crate::leader::accounts::group_totals;
pub use crate::leader::ext::GroupExt;
pub use crate::leader::handover::{
    begin_handover, cancel_handover, count_unrouted_letter, keeps_notes,
};
pub use crate::leader::host::LeaderHost;
pub use crate::leader::moves::{
    GroupMoves, Outgoing, Round, Step, StepState, close_account, is_fenced, offer_step,
    required_metadata, stored_queues,
};
pub use crate::leader::suspects::suspend_node;
pub use crate::proposals::entry::head as metadata_entry_head;
pub use crate::proposals::submit::Submit;
pub use crate::protocol::{
    Annotations, Attach, BatchContent, Claim, ConsumerEvent, FromLeader, InitialCredit,
    RefusedPublishes, SettleMode, Settlement, ToLeader,
};
pub use crate::reader::records::cached_records;
pub use crate::reply::StreamReply;
pub use crate::session::ext::SessionExt;
pub use crate::session::forwarding::{Forwarding, MovedQueue, SwitchedSession};
pub use crate::session::lease::{LeasePeriod, SessionLease};
pub use crate::session::transport::SessionTransport;
pub use crate::tenants::{Tenants, group_lock};
