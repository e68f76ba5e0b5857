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
//! `flush` must precede any other request. A reply to a request that returns a `Location` must
//! wait until that `is_durable`.
//!
//! | folder | subject | state |
//! |---|---|---|
//! | `login` | credentials, external backends, renewals and permissions | [`LoginState`] |
//! | `topology` | declares, binds and deletes | |
//! | `channel` | publishes, consumers, settlements and transactions of one channel | [`SessionChannel`] |
//! | `publish` | from the route to the confirm | [`Publisher`] |
//! | `consume` | from the outbox to the encoder | [`Deliveries`] |
//! | `flow` | flow control | [`FlowControl`] |
//! | `streams` | the requests of the stream protocol | [`StreamMonitor`](crate::streams::StreamMonitor) |
//! | [`stored_sessions`] | MQTT's sessions, wills and retained messages | [`Ownership`](stored_sessions::Ownership) |
//! | [`driver`] | the order of all calls, and the output | `DriverState` |
//! | `diagnostics` | logs, events, statistics and `doctor` | `Statistics` |
//!
//! The protocol holds its channels, a `StreamMonitor` and an `Ownership`. The session holds the
//! rest.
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
pub mod stored_sessions;
pub(crate) mod streams;
mod topology;

use std::borrow::BorrowMut;
use std::sync::Arc;

use leveret_config::Config;
use leveret_topology::OwnerId;
use leveret_trace::Tap;

use self::consume::checks::ConsumerChecks;
use self::diagnostics::calls::CallTap;
use self::diagnostics::endings::Endings;
use self::diagnostics::snapshot::Waits;
use self::diagnostics::statistics::Statistics;
use self::request::Request;
use crate::clients::outbox::Outbox;
use crate::{Alarms, Base, ConnectionInfo};

pub use crate::base::random::name as random_name;
pub use crate::base::resources::held::Held;
pub use crate::queues::amended::amended_properties;
pub use channel::{
    MessageFilter, Modified, PSEUDO_QUEUE, Publish, SessionChannel, Subscribe, TransactionSize,
};
pub use channels::{Channels, generations};
pub use consume::Deliveries;
pub use diagnostics::refusals::{RefusalRun, RefusedClient, RefusedStep};
pub use diagnostics::snapshot::SessionSnapshot;
pub use driver::connection::{Heartbeats, Lifecycle, ProtocolConnection, Reading};
pub use driver::output::Output;
pub use driver::write_progress::WriteProgress;
pub use encoder::{Content, Encoder, Outgoing, Recipient};
pub use fault::{Fault, FaultCause};
pub use flow::FlowControl;
pub use leveret_net::{Ending, Refused};
pub use login::LoginState;
pub use login::handshake::{Credentials, Peer};
pub use login::open::{Negotiated, OpenError};
pub use login::principal::Principal;
pub use parts::Sessions;
pub use publish::Publisher;
pub use topology::declare::{BindingSpec, DeclaredQueue, ExchangeSpec, QueueSpec};
pub(crate) use topology::history::{PauseHistory, ResumeHistory};

/// One client's connection to the node, in any protocol. See the [module](self) for its use.
///
/// Each part owns its state, and has the methods that need nothing else. The session has the
/// requests, and the steps that join several parts.
#[derive(Debug)]
pub struct ClientSession {
    pub(crate) base: Arc<Base>,
    parts: Arc<Sessions>,
    config: Arc<Config>,
    /// Receives deliveries and events for this connection from other threads.
    outbox: Arc<Outbox>,
    /// The connection's id, which identifies it as the owner of exclusive queues.
    id: OwnerId,
    /// The authenticated client.
    principal: Principal,
    /// The connection's entry in the registry, while the session is open.
    info: Option<Arc<ConnectionInfo>>,
    /// The time of the current poll, in milliseconds since the Unix epoch.
    now_ms: u64,
    /// The node's uptime at the current poll, in seconds.
    uptime_s: u32,
    /// The generation of the channel that was opened last.
    generation: u32,
    /// The login, and the rechecks of its permissions.
    pub login: LoginState,
    /// Decides when the connection's input waits.
    pub flow: FlowControl,
    /// The way of publishes and settlements to the queues.
    pub publisher: Publisher,
    /// The way of deliveries and events to the client.
    pub deliveries: Deliveries,
    pub(crate) request: Request,
    driver: driver::DriverState,
    checks: ConsumerChecks,
    stats: Statistics,
    endings: Endings,
    waits: Waits,
    /// The tracing state, if the firehose or a message watch applies to this connection.
    tap: Option<Box<Tap>>,
    /// The node's tracing epoch when `tap` was built.
    tap_epoch: u64,
    /// Set while the view of calls is on for the connection's virtual host.
    calls: Option<Box<CallTap>>,
    /// The epoch of the node's views when `calls` was built.
    calls_epoch: u64,
}

impl ClientSession {
    /// The node's configuration when the client connected. A reload does not change it.
    #[inline]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Creates the session of a client that has just connected. `protocol` is its name in
    /// listings, such as `AMQP 0-9-1`.
    pub fn new(parts: &Arc<Sessions>, protocol: &'static str, peer: Peer) -> ClientSession {
        let budget = Arc::clone(parts.base.bodies().memory_budget());
        let outbox = Arc::new(Outbox::within_budget(budget));
        let mut client =
            Self::with_principal(parts, outbox, parts.new_owner(), Principal::default());
        client.login.begin(protocol, peer);
        client
    }

    pub(crate) fn with_principal(
        parts: &Arc<Sessions>,
        outbox: Arc<Outbox>,
        id: OwnerId,
        principal: Principal,
    ) -> ClientSession {
        ClientSession {
            login: LoginState::new(parts, &outbox),
            flow: FlowControl::new(parts, &outbox),
            publisher: Publisher::new(parts, &outbox),
            deliveries: Deliveries::new(parts, &outbox),
            base: Arc::clone(&parts.base),
            parts: Arc::clone(parts),
            config: parts.base.current_config(),
            outbox,
            id,
            principal,
            info: None,
            now_ms: parts.base.now_ms(),
            uptime_s: 0,
            generation: 0,
            request: Request::default(),
            driver: driver::DriverState::new(),
            checks: ConsumerChecks::default(),
            stats: Statistics::default(),
            endings: Endings::default(),
            waits: Waits::default(),
            tap: None,
            tap_epoch: 0,
            calls: None,
            calls_epoch: 0,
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
        let counters = self
            .stats
            .counters
            .as_deref()
            .unwrap_or(self.base.counters());
        for number in self.stats.changed_channels.drain(..) {
            if let Some(channel) = channels::find_mut(channels, number) {
                channel.stats_mut().flush_to(counters, self.now_ms);
            }
        }
        counters.add(&mut self.stats.counts);
    }

    /// Starts a poll that handles input.
    #[inline]
    pub fn begin_read(&mut self) {
        self.begin_poll();
        if self.publisher.confirms.is_empty() && self.publisher.large_fanout.is_none() {
            self.waits.confirm_ms = self.now_ms;
        }
        self.flow.begin_read();
        self.publisher.has_rpc = false;
    }

    /// Whether this read has published a request or a reply, and sent a confirm.
    #[inline]
    pub fn has_confirmed_rpc(&self) -> bool {
        self.publisher.has_rpc && self.stats.counts.messages_confirmed > 0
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

    /// The time of the current poll, in milliseconds since the Unix epoch.
    #[inline]
    pub fn polled_ms(&self) -> u64 {
        self.now_ms
    }

    /// The node's resource alarms. A protocol asks [`FlowControl::blocks_publish`] instead.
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

    /// The settings of AMQP 1.0, MQTT and STOMP.
    pub fn protocols(&self) -> &leveret_config::Protocols {
        &self.config.protocols
    }

    /// The cluster's name.
    pub fn cluster_name(&self) -> String {
        self.base.cluster_name()
    }

    /// The ports of the node's listeners; see [`Base::ports`](crate::Base::ports).
    pub fn ports(&self) -> String {
        self.base.ports()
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
            None => self.login.peer().map(Peer::name).unwrap_or_default(),
        }
    }
}

#[cold]
fn too_large(bytes: u64, max: u64) -> Fault {
    Fault::precondition(format!(
        "message size {bytes} is larger than configured max size {max}"
    ))
}
