//! The one way in for a client protocol.
//!
//! A protocol turns bytes into requests to a [`ClientSession`] and its [`SessionChannel`]s, and
//! implements [`Encoder`] for what they send. Permissions, limits, routing, leases, delays,
//! duplicate checks, batching, statistics and tracing are behind them. They behave alike on a
//! standalone node and in a cluster, and do no I/O. The [`driver`] polls the session and applies
//! backpressure.
//!
//! A request is a method that can return a [`Fault`]. It runs between `begin_request` and
//! `end_request`. If the fault [waits](Fault::waits), the protocol leaves out `end_request`, and
//! repeats the request with the same arguments. Publishes and settlements collect in a batch, so
//! `flush` must precede any other request. A reply to a request that returns a [`Location`] must
//! wait until that `is_durable`.
//!
//! This folder may use `metadata` and the later rows of the table in `lib.rs`.

mod channel;
mod channels;
pub(crate) mod consume;
mod diagnostics;
pub mod driver;
mod encoder;
mod fair_share;
mod fault;
pub(crate) mod flow;
pub(crate) mod login;
mod parts;
mod peers;
pub(crate) mod publish;
mod request;
mod stored_sessions;
pub(crate) mod streams;
mod topology;

use std::borrow::BorrowMut;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_config::Config;
use leveret_queue::Delivery;
use leveret_storage::Location;
use leveret_topology::{Name, OwnerId};
use leveret_trace::Tap;

use self::consume::checks::ConsumerChecks;
use self::consume::withheld::Withheld;
use self::diagnostics::calls::CallTap;
use self::diagnostics::endings::Endings;
use self::diagnostics::snapshot::Waits;
use self::fair_share::Usage;
use self::flow::bulk_window::BulkPublisher;
use self::flow::fairness::PublishMeter;
use self::flow::pacing::Pacing;
use self::login::external::External;
use self::login::handshake::Opening;
use self::login::own_bindings::OwnBindings;
use self::login::recheck::Recheck;
use self::publish::large_fanout::Spread;
use self::publish::moved::Moved;
use self::publish::owned_body::OwnedBody;
use self::publish::returns::Returns;
use self::publish::{Confirms, ReadBatch};
use self::stored_sessions::claim::Claimed;
use crate::clients::outbox::{Event, Outbox};
use crate::clients::pending_reply::Asked;
use crate::{Alarms, Base, ConnectionInfo, Counts, Publisher, Reservation};

pub use crate::base::random::name as random_name;
pub use crate::base::resources::held::Held;
pub use crate::queues::amended::amended_properties;
pub use channel::{
    MessageFilter, Modified, PSEUDO_QUEUE, Publish, SessionChannel, Subscribe, TransactionSize,
};
pub use channels::{Channels, generations};
pub use diagnostics::refusals::{RefusalRun, RefusedClient, RefusedStep};
pub use diagnostics::snapshot::Holds;
pub use driver::connection::{Heartbeats, Lifecycle, ProtocolConnection, Reading};
pub use driver::output::Output;
pub use driver::write_progress::WriteProgress;
pub use encoder::{Content, Encoder, Outgoing, Recipient};
pub use fault::{Fault, FaultCause};
pub use leveret_net::{Ending, Refused};
pub use login::handshake::{Credentials, Negotiated, OpenError, Peer};
pub use login::principal::Principal;
pub use parts::Sessions;
pub(crate) use publish::route_cache::RouteCache;
pub use stored_sessions::claim::Claim;
pub use stored_sessions::subscriptions::SubscriptionChanges;
pub use topology::declare::{BindingSpec, DeclaredQueue, ExchangeSpec, QueueSpec};

/// Fan-out of one read at which the remaining input waits for the next poll: a few milliseconds of
/// work. A read can hold 2,000 small messages, and a fanout exchange can have 10,000 queues.
const FAN_OUT_MAX: usize = 16 * 1024;
/// The fan-out that costs about as much as a declare. A read can hold thousands of requests.
const REQUEST_FAN_OUT: usize = 64;
/// The fan-out of one read while this node has quiet clients, or the connection uses the bulk window.
const LIMITED_FAN_OUT_MAX: usize = 2048;

/// The steps of routing or filtering that cost about as much as one enqueue.
const STEPS_PER_ENQUEUE: usize = 64;

/// One client's connection to the node, in any protocol. See the [module](self) for its use.
///
/// Its methods are spread over this folder by subject.
#[derive(Debug)]
pub struct ClientSession {
    pub(crate) base: Arc<Base>,
    parts: Arc<Sessions>,
    /// Receives deliveries and events for this connection from other threads.
    outbox: Arc<Outbox>,
    /// The connection's id, which identifies it as the owner of exclusive queues.
    id: OwnerId,
    /// The authenticated client.
    principal: Principal,
    /// Publishes and settlements that were parsed but not yet submitted.
    batch: ReadBatch,
    /// Submitted publishes that are not yet durable or committed.
    confirms: Confirms,
    /// Recent routing results.
    routes: RouteCache,
    /// The questions that the current method has asked the node.
    pub(crate) asked: Asked,
    /// The time of the current poll, in milliseconds since the Unix epoch.
    now_ms: u64,
    /// The connection published faster than consumers receive, and should be throttled.
    is_congested: bool,
    pacing: Pacing,
    returns: Returns,
    /// A return waits for the confirms of its channel's earlier publishes.
    orders_returns: bool,
    /// Present after [`ClientSession::confirm_by_group`]: the size of each part in `batch.sessions`.
    part_bytes: Option<Vec<usize>>,
    driver: driver::DriverState,
    /// What the targets of fanouts add to the bytes in flight at the next submit.
    fanout_bytes: usize,
    /// Fan-out of the current read: the sum of the destination queues of its messages. Messages
    /// with a single destination are not counted. A request counts as `REQUEST_FAN_OUT`, and the
    /// steps of routing and filters count too.
    fan_out: usize,
    bulk: Option<Box<BulkPublisher>>,
    /// The queue of the latest consume or get.
    last_read_queue: Option<u64>,
    publish_meter: PublishMeter,
    /// The node's uptime at the current poll, in seconds.
    uptime_s: u32,
    /// Counter increments, added to the node's counters at the end of the poll.
    counts: Counts,
    /// Deliveries taken from the outbox but not yet encoded.
    deliveries: Vec<Delivery>,
    /// Numbers of the channels whose statistics changed in this poll.
    changed_channels: Vec<u16>,
    /// Confirms that were sent but are not yet in their channel's statistics, as (channel, count,
    /// true for ack or false for nack).
    sent_confirms: Vec<(u16, u64, bool)>,
    /// Direct replies that another node did not accept and that are not yet in their channel's
    /// statistics, as (channel, whether the reply was returned).
    missed_replies: Vec<(u16, bool)>,
    /// The tracing state, if the firehose or a message watch applies to this connection.
    tap: Option<Box<Tap>>,
    /// The large message that is being submitted in steps.
    spread: Option<Box<Spread>>,
    /// The histories for which the batch may have messages.
    history_passes: crate::queues::history_gates::Passes,
    owned_body: OwnedBody,
    /// The stored session that the client has asked for.
    claimed: Option<Box<Claimed>>,
    /// The login state, if the node has external authentication backends.
    external: Option<Box<External>>,
    recheck: Recheck,
    own_bindings: OwnBindings,
    /// The memory that the virtual host's connections hold, once the session is open.
    usage: Option<Arc<Usage>>,
    /// The current read published a request or a reply.
    has_rpc: bool,
    /// The client is a shovel, a federation link or a migration.
    is_mover: bool,
    /// The client is `leveret migrate`.
    is_migration: bool,
    /// See [`ClientSession::carries_originals`].
    carries_originals: bool,
    /// Deliveries keep their originals.
    gets_originals: bool,
    /// Deliveries have their hidden routing keys in the header `BCC`.
    gets_hidden_keys: bool,
    /// Submits the batch to the node.
    publisher: Publisher,
    /// The node's tracing epoch when `tap` was built.
    tap_epoch: u64,
    /// Set while the view of calls is on for the connection's virtual host.
    calls: Option<Box<CallTap>>,
    /// The epoch of the node's views when `calls` was built.
    calls_epoch: u64,
    /// Events taken from the outbox but not yet handled.
    events: Vec<Event>,
    /// The generation of the channel that was opened last.
    generation: u32,
    opening: Option<Box<Opening>>,
    /// The connection's entry in the registry, while the session is open.
    info: Option<Arc<ConnectionInfo>>,
    /// The counters of a protocol other than AMQP 0-9-1.
    counters: Option<Arc<crate::Counters>>,
    /// The generated name of a queue whose declare waits for an answer.
    declaring: Option<Name>,
    /// The current request has replaced the login, and waits for the checks that follow.
    has_renewed: bool,
    /// The log says that a durable declare of this connection has found a non-durable queue.
    warned_not_durable: bool,
    /// The audit entry of a purge or delete that waits for an answer.
    discarding: Option<Box<leveret_audit::Pending>>,
    /// The journal record for which a wakeup was last registered.
    wakeup_at: Location,
    checks: ConsumerChecks,
    /// A pause of the deliveries for lack of memory has been logged.
    is_pause_logged: bool,
    /// All publishes of the latest batch were nacked.
    is_nacked: bool,
    endings: Endings,
    waits: Waits,
    /// The batch has acks for deliveries that a stream filter excluded, or that have waited for
    /// their lease.
    has_filtered: bool,
    withheld: Withheld,
    moved: Moved,
}

impl ClientSession {
    /// The node's configuration.
    #[inline]
    pub fn config(&self) -> &Config {
        &self.base.config
    }

    /// Creates the session of a client that has just connected. `protocol` is its name in
    /// listings, such as `AMQP 0-9-1`.
    pub fn new(parts: &Arc<Sessions>, protocol: &'static str, peer: Peer) -> ClientSession {
        let budget = Arc::clone(parts.base.bodies().memory_budget());
        let outbox = Arc::new(Outbox::within_budget(budget));
        ClientSession {
            external: parts.rules.auth().map(|auth| External::new(auth, &peer)),
            opening: Some(Box::new(Opening {
                peer,
                protocol: leveret_stats::ProtocolName(protocol),
                login: None,
                password_id: 0,
                certificate_client_id: None,
                slot: None,
                facts: Vec::new(),
                turn: None,
            })),
            ..Self::with_principal(parts, outbox, parts.new_owner(), Principal::default())
        }
    }

    pub(crate) fn with_principal(
        parts: &Arc<Sessions>,
        outbox: Arc<Outbox>,
        id: OwnerId,
        principal: Principal,
    ) -> ClientSession {
        let now_ms = parts.base.now_ms();
        let confirms = Confirms::new(parts.in_flight_budget.clone());
        ClientSession {
            base: Arc::clone(&parts.base),
            parts: Arc::clone(parts),
            spread: None,
            history_passes: Default::default(),
            owned_body: OwnedBody::None,
            claimed: None,
            external: None,
            recheck: Default::default(),
            own_bindings: Default::default(),
            usage: None,
            publisher: Publisher::of(&parts.base, &parts.queues, Arc::clone(&outbox)),
            outbox,
            id,
            principal,
            batch: ReadBatch::default(),
            confirms,
            routes: RouteCache::default(),
            asked: Asked::default(),
            now_ms,
            is_congested: false,
            pacing: Pacing::default(),
            returns: Returns::default(),
            orders_returns: false,
            part_bytes: None,
            driver: driver::DriverState::new(),
            fanout_bytes: 0,
            fan_out: 0,
            bulk: None,
            last_read_queue: None,
            publish_meter: Default::default(),
            uptime_s: 0,
            counts: Counts::default(),
            deliveries: Vec::new(),
            changed_channels: Vec::new(),
            sent_confirms: Vec::new(),
            missed_replies: Vec::new(),
            tap: None,
            has_rpc: false,
            is_mover: false,
            is_migration: false,
            carries_originals: false,
            gets_originals: false,
            gets_hidden_keys: false,
            tap_epoch: 0,
            calls: None,
            calls_epoch: 0,
            events: Vec::new(),
            generation: 0,
            opening: None,
            info: None,
            counters: None,
            declaring: None,
            has_renewed: false,
            warned_not_durable: false,
            discarding: None,
            wakeup_at: Location::ZERO,
            checks: Default::default(),
            is_pause_logged: false,
            is_nacked: false,
            endings: Default::default(),
            waits: Default::default(),
            has_filtered: false,
            withheld: Default::default(),
            moved: Default::default(),
        }
    }

    /// Starts a poll: reads the node's clock and picks up changes to tracing.
    pub fn begin_poll(&mut self) {
        self.now_ms = self.base.now_ms();
        self.uptime_s = self.base.uptime_s_at(self.now_ms);
        if self.base.tracing().epoch() != self.tap_epoch {
            self.refresh_tap();
        }
        if self.base.call_views.epoch() != self.calls_epoch {
            self.refresh_call_tap();
        }
    }

    /// Rebuilds `tap` from the node's tracing settings. Also called when the handshake completes,
    /// because the connection has no name before that.
    #[cold]
    pub(crate) fn refresh_tap(&mut self) {
        let tracing = self.base.tracing();
        self.tap_epoch = tracing.epoch();
        if let Some(name) = self.base.connections().name_of(self.id) {
            self.tap = tracing.tap(self.principal.vhost.as_str(), &name, self.tap.take());
        }
    }

    /// Ends a poll: publishes the statistics of the channels and the connection.
    #[inline]
    pub fn end_poll<C: BorrowMut<SessionChannel>>(&mut self, channels: &mut Channels<C>) {
        let counters = self.counters.as_deref().unwrap_or(self.base.counters());
        for number in self.changed_channels.drain(..) {
            if let Some(channel) = channels::find_mut(channels, number) {
                channel.stats_mut().flush_to(counters, self.now_ms);
            }
        }
        counters.add(&mut self.counts);
    }

    /// Starts a poll that handles input.
    #[inline]
    pub fn begin_read(&mut self) {
        self.begin_poll();
        if self.confirms.is_empty() && self.spread.is_none() {
            self.waits.confirm_ms = self.now_ms;
        }
        self.fan_out = 0;
        self.has_rpc = false;
    }

    /// Whether this read has done so much work that its remaining input should wait for the next.
    #[inline]
    pub fn should_yield(&self) -> bool {
        self.fan_out >= LIMITED_FAN_OUT_MAX
            && (self.fan_out >= FAN_OUT_MAX
                || self.bulk.is_some()
                || self.base.scheduler().has_quiet_clients(self.now_ms))
    }

    /// Counts other work of this read, as `fan_out` enqueues. See [`Self::should_yield`].
    #[inline]
    pub fn count_work(&mut self, fan_out: usize) {
        self.fan_out += fan_out;
    }

    /// Counts steps of routing or filtering as work of this read.
    #[inline]
    fn count_steps(&mut self, steps: usize) {
        self.fan_out += steps / STEPS_PER_ENQUEUE;
    }

    /// Whether this read has published a request or a reply, and sent a confirm.
    #[inline]
    pub fn has_confirmed_rpc(&self) -> bool {
        self.has_rpc && self.counts.messages_confirmed > 0
    }

    /// Whether any publish is not durable or committed yet.
    #[inline]
    pub fn has_in_flight(&self) -> bool {
        !self.confirms.is_empty()
    }

    /// Whether the session has used its share of the node's bytes in flight, or its window.
    #[inline]
    pub fn is_in_flight_full(&self) -> bool {
        self.confirms.is_full() || self.pacing.is_full(&self.confirms)
    }

    /// Whether the client publishes faster than consumers receive, or waits for its turn among the
    /// bulk publishers. Clears the flag.
    #[inline]
    pub fn take_congested(&mut self) -> bool {
        // The turn is checked first, so that a paused connection passes it on.
        self.awaits_bulk_turn()
            || std::mem::take(&mut self.is_congested)
            || self.pacing.is_paused(&self.publisher)
    }

    /// If the client waits for its turn, the latest time to call [`Self::take_congested`] again. The
    /// outbox wakes the task when the turn comes earlier. Zero for any other congestion.
    pub fn congestion_pause(&self) -> std::time::Duration {
        let waits = self.bulk.as_ref().is_some_and(|it| it.is_waiting());
        std::time::Duration::from_millis(if waits {
            flow::bulk_window::STALL_MS
        } else {
            0
        })
    }

    /// Wakes the protocol's task for deliveries, events, commits and answers.
    #[inline]
    pub fn outbox(&self) -> &Arc<Outbox> {
        &self.outbox
    }

    /// The authenticated client. Its names are empty until the session is open.
    #[inline]
    pub fn principal(&self) -> &Principal {
        &self.principal
    }

    /// The connection's entry in the registry, while the session is open.
    #[inline]
    pub fn info(&self) -> Option<&ConnectionInfo> {
        self.info.as_deref()
    }

    /// Whether a virtual host is open.
    #[inline]
    pub fn is_open(&self) -> bool {
        self.info.is_some()
    }

    /// Whether the client is a shovel, a federation link or a migration.
    #[inline]
    pub fn is_mover(&self) -> bool {
        self.is_mover
    }

    /// The time of the current poll, in milliseconds since the Unix epoch.
    #[inline]
    pub fn polled_ms(&self) -> u64 {
        self.now_ms
    }

    /// The node's resource alarms. A protocol asks [`Self::blocks_publish`] instead.
    #[inline]
    pub fn alarms(&self) -> &Alarms {
        self.base.alarms()
    }

    /// Checks the size of a body. A protocol calls this before it collects a large one.
    #[inline]
    pub fn check_body_size(&self, bytes: u64) -> Result<(), Fault> {
        let max = self.parts.queues.message_bytes_max();
        if bytes > max {
            return Err(too_large(bytes, max));
        }
        Ok(())
    }

    /// Reserves memory for a large body that is arriving. Returns `None`, only if `may_wait`, while
    /// the reservations are used up; the outbox then wakes the protocol to try again.
    pub(crate) fn reserve_body(&self, bytes: u64, may_wait: bool) -> Option<Reservation> {
        let waiter = may_wait.then_some(&self.outbox);
        let (incoming, base) = (&self.parts.incoming, &self.base);
        let reserve = |waiter| incoming.reserve_body(base, bytes, waiter);
        let reservation = match &self.usage {
            Some(usage) => Reservation::for_vhost(&usage.bodies, waiter, reserve),
            None => reserve(waiter),
        };
        let since_ms = match self.waits.memory_ms.load(Ordering::Relaxed) {
            _ if reservation.is_some() => 0,
            0 => self.now_ms,
            since_ms => since_ms,
        };
        self.waits.memory_ms.store(since_ms, Ordering::Relaxed);
        reservation
    }

    /// The settings of AMQP 1.0, MQTT and STOMP.
    pub fn protocols(&self) -> &Arc<leveret_config::Protocols> {
        self.parts.protocols()
    }

    /// The cluster's name.
    pub fn cluster_name(&self) -> String {
        self.base.cluster_name()
    }

    /// The RabbitMQ version that the node reports to the client.
    pub fn rabbitmq_version(&self) -> &'static str {
        self.base.rabbitmq_version()
    }

    /// Whether the node is connected to a majority of its cluster, or is standalone.
    pub fn has_quorum(&self) -> bool {
        self.parts.peers.has_quorum()
    }

    /// The name that the client gave to itself.
    fn client_name(&self) -> Option<&str> {
        self.info
            .as_ref()?
            .client_name
            .as_deref()
            .or(self.principal.client_id.as_deref())
    }

    /// The connection's name in log lines.
    pub fn log_name(&self) -> String {
        match &self.info {
            Some(info) => info.name.clone(),
            None => self.peer().map(Peer::name).unwrap_or_default(),
        }
    }
}

#[cold]
fn too_large(bytes: u64, max: u64) -> Fault {
    Fault::precondition(format!(
        "message size {bytes} is larger than configured max size {max}"
    ))
}
