//! The parts of a node that its sessions use, and the state that the sessions share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_config::Protocols;
use leveret_topology::OwnerId;

use super::peers::Peers;
use crate::base::resources::incoming::IncomingBodies;
use crate::queues::search::Finder;
use crate::replicas::mode::Mode;
use crate::session::flow::fairness::Fairness;
use crate::{Base, InFlightBudget, MetadataLog, Queues, ReplyRoutes, Rules};

/// All that a protocol needs of a node to create a [`ClientSession`](super::ClientSession).
pub struct Sessions {
    pub(super) base: Arc<Base>,
    pub(super) rules: Arc<Rules>,
    pub(super) queues: Arc<Queues>,
    pub(super) metadata: Arc<MetadataLog>,
    pub(super) incoming: Arc<IncomingBodies>,
    /// The input that blocked connections have read ahead.
    pub(super) read_ahead_bytes: Arc<AtomicU64>,
    /// The blocked publishes that ended with their connections.
    pub(super) dropped_publishes: AtomicU64,
    pub(super) finder: Arc<Finder>,
    pub(crate) history: Arc<super::topology::history::History>,
    pub(crate) peers: Peers,
    pub(crate) reply_routes: Arc<ReplyRoutes>,
    pub(crate) in_flight_budget: InFlightBudget,
    pub(crate) fairness: Fairness,
    pub(crate) stream_addresses: super::streams::addresses::StreamAddresses,
    pub(crate) next_id: AtomicU64,
    pub(super) refusals: super::diagnostics::refusals::Refusals,
    pub(super) surveys: super::diagnostics::snapshot::Surveys,
    pub(super) pauses: super::stored_sessions::pauses::Pauses,
    pub(super) releases: super::stored_sessions::wills::Releases,
    pub(super) usages: super::fair_share::Usages,
}

impl std::fmt::Debug for Sessions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Sessions({})", self.base.name())
    }
}

impl Sessions {
    pub(crate) fn new(
        base: &Arc<Base>,
        mode: &Arc<Mode>,
        rules: &Arc<Rules>,
        queues: &Arc<Queues>,
        metadata: &Arc<MetadataLog>,
        incoming: &Arc<IncomingBodies>,
    ) -> Sessions {
        Sessions {
            base: Arc::clone(base),
            rules: Arc::clone(rules),
            queues: Arc::clone(queues),
            metadata: Arc::clone(metadata),
            incoming: Arc::clone(incoming),
            read_ahead_bytes: Arc::default(),
            dropped_publishes: AtomicU64::new(0),
            finder: Arc::new(Finder::new(base, queues)),
            history: Arc::new(super::topology::history::History::new(
                base, mode, queues, metadata,
            )),
            peers: Peers::new(base, mode),
            reply_routes: Arc::clone(&queues.reply_routes),
            fairness: Fairness::new(crate::base::scaling::worker_threads(&base.config)),
            stream_addresses: Default::default(),
            refusals: Default::default(),
            surveys: Default::default(),
            pauses: Default::default(),
            releases: Default::default(),
            usages: Default::default(),
            in_flight_budget: InFlightBudget::new(
                crate::base::scaling::worker_threads(&base.config),
                base.alarms().limits().memory_bytes(),
            ),
            next_id: AtomicU64::new(base.now_ms()),
        }
    }

    /// The settings of AMQP 1.0, MQTT and STOMP.
    pub fn protocols(&self) -> Arc<Protocols> {
        self.base.current_config.protocols()
    }

    /// Allocates the id of a new connection.
    pub(crate) fn new_owner(&self) -> OwnerId {
        self.peers
            .owner_id(self.next_id.fetch_add(1, Ordering::Relaxed))
    }
}
