//! Collects the publishes and settlements of a session, and tracks them until they are committed.
//!
//! A connection collects one entry per queue group and submits it. The `Receipt` says what must
//! be committed before the publishes are confirmed, for a local and a replicated group alike.
//!
//! [`ReadBatch`] collects one socket read, [`Publisher::seal`] takes its commit points, and [`Confirms`]
//! holds them in order until they are reached.

mod batch;
mod commit;
mod confirms;
mod full_queues;
pub(super) mod large_fanout;
pub(super) mod moved;
pub(crate) mod own_entries;
pub(super) mod owned_body;
mod replies;
pub(super) mod returns;
pub(super) mod route_cache;
pub(super) mod routing;
mod sending_links;
mod submit;

use std::sync::Arc;

use leveret_cluster::GroupId;

use crate::clients::outbox::Outbox;
use crate::{Base, Queues};

pub use self::batch::{Confirmed, InSession, Mark, Parts};
pub(crate) use self::batch::{ENTRY_BYTES_MAX, ReadBatch};
pub(super) use self::confirms::GroupScan;
pub use self::confirms::{Confirms, Pending, SentReply};

/// One connection's view of what the journal and the queue groups have committed.
#[derive(Debug)]
pub struct Publisher {
    pub(super) base: Arc<Base>,
    pub(super) queues: Arc<Queues>,
    /// Woken when a replicated group commits a submission.
    outbox: Arc<Outbox>,
}

impl Publisher {
    /// Creates the publisher of the connection that owns `outbox`.
    pub(crate) fn of(base: &Arc<Base>, queues: &Arc<Queues>, outbox: Arc<Outbox>) -> Publisher {
        Publisher {
            base: Arc::clone(base),
            queues: Arc::clone(queues),
            outbox,
        }
    }

    /// The highest number of a [`crate::CommitPoint::Group`] that `group` has committed.
    #[inline]
    pub fn committed(&self, group: GroupId) -> u64 {
        self.queues.committed(group)
    }
}
