//! Interfaces between Leveret's own crates. They are not offered to programs, and can change in any
//! release.

pub use crate::leader::host::LeaderHost;
pub use crate::leader::moves::{Bundle, GroupMoves, Outgoing, Round, Step, StepState};
pub use crate::proposals::entry::head as metadata_entry_head;
pub use crate::protocol::{
    Annotations, Attach, BatchContent, Claim, ConsumerEvent, FromLeader, InitialCredit,
    RefusedPublishes, SettleMode, Settlement, ToLeader,
};
pub use crate::reader::blocks::{Block, BlockRequest};
pub use crate::reply::StreamReply;
pub use crate::session::forwarding::{Forwarding, MovedQueue, SwitchedSession};
pub use crate::session::lease::LeasePeriod;
pub use crate::session::transport::SessionTransport;
pub use crate::tenants::Tenants;
