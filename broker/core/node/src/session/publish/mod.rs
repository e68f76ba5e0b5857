//! Routes a session's publishes, collects them with its settlements, and tracks both until they are
//! committed. `submit.rs` has these steps in reading order.
//!
//! A connection collects one entry per queue group and submits it. The `Receipt` says what must
//! be committed before the publishes are confirmed, for a local and a replicated group alike.
//!
//! [`ReadBatch`] collects one socket read, [`Publisher::seal`] takes its commit points, and
//! [`Confirms`] holds them in order until they are reached.

mod batch;
mod commit;
mod confirms;
mod full_queues;
mod large_fanout;
pub(super) mod moved;
pub(crate) mod own_entries;
pub(super) mod owned_body;
mod replies;
mod returns;
mod route_cache;
pub(super) mod routing;
mod sending_links;
mod submit;

use std::sync::Arc;

use self::large_fanout::LargeFanout;
use self::moved::Moved;
use self::owned_body::OwnedBody;
use self::returns::Returns;
use self::route_cache::RouteCache;
use leveret_bytes::Location;

use super::Sessions;
use crate::clients::outbox::Outbox;
use crate::queues::history_gates::Passes;
use crate::{Base, Queues};

pub use self::batch::{Confirmed, InSession, Mark, Parts};
pub(crate) use self::batch::{ENTRY_BYTES_MAX, ReadBatch};
pub(super) use self::confirms::GroupScan;
pub use self::confirms::{Confirms, Pending, SentReply};

/// The publishes and settlements of one connection, from their routes to their confirms.
#[derive(Debug)]
pub struct Publisher {
    base: Arc<Base>,
    queues: Arc<Queues>,
    /// Woken when a replicated group commits a submission.
    outbox: Arc<Outbox>,
    /// Recent routing results.
    pub(super) routes: RouteCache,
    /// Publishes and settlements that were parsed but not yet submitted.
    pub(super) batch: ReadBatch,
    /// The histories for which the batch may have messages.
    pub(super) history_passes: Passes,
    pub(super) owned_body: OwnedBody,
    /// The large message that is being submitted in steps.
    pub(super) large_fanout: Option<Box<LargeFanout>>,
    /// The current read published a request or a reply.
    pub(super) has_rpc: bool,
    moved: Moved,
    /// Submitted publishes that are not yet durable or committed.
    pub(super) confirms: Confirms,
    /// Present after [`Publisher::confirm_by_group`]: the size of each part in `batch.sessions`.
    part_bytes: Option<Vec<usize>>,
    /// The journal record for which a wakeup was last registered.
    pub(super) wakeup_at: Location,
    pub(super) returns: Returns,
    /// A return waits for the confirms of its channel's earlier publishes.
    pub(super) orders_returns: bool,
    /// All publishes of the latest batch were nacked.
    pub(super) is_nacked: bool,
}

impl Publisher {
    pub(super) fn new(parts: &Sessions, outbox: &Arc<Outbox>) -> Publisher {
        Publisher {
            base: Arc::clone(&parts.base),
            queues: Arc::clone(&parts.queues),
            outbox: Arc::clone(outbox),
            routes: RouteCache::default(),
            batch: ReadBatch::default(),
            history_passes: Passes::default(),
            owned_body: OwnedBody::None,
            large_fanout: None,
            has_rpc: false,
            moved: Moved::default(),
            confirms: Confirms::new(parts.in_flight_budget.clone()),
            part_bytes: None,
            wakeup_at: Location::ZERO,
            returns: Returns::default(),
            orders_returns: false,
            is_nacked: false,
        }
    }

    /// Lets the confirms of one replicated group overtake those of another. The protocol must
    /// publish each message to one queue, and accept the ranges of tags in any order.
    pub fn confirm_by_group(&mut self) {
        self.part_bytes = self.queues.is_replicated().then(Vec::new);
    }

    /// Whether any publish is not durable or committed yet.
    #[inline]
    pub fn has_in_flight(&self) -> bool {
        !self.confirms.is_empty()
    }
}
