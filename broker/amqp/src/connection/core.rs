//! State that the channels of a connection share: the output buffer, the publish batch, the pending
//! confirms and the route cache.

use std::sync::Arc;

use leveret_node::auth::Principal;
use leveret_node::outbox::{Event, Outbox};
use leveret_node::pending_reply::Asked;
use leveret_node::publisher::{Batch, Confirms};
use leveret_node::{Counts, Node, Publisher};
use leveret_protocol::{Method, encode};
use leveret_queue::Delivery;
use leveret_storage::Location;
use leveret_topology::OwnerId;
use leveret_trace::Tap;

use super::RouteCache;
use super::output::Output;

/// Replies that must not be sent until a journal record is durable. The connection processes no
/// input in the meantime.
#[derive(Debug)]
pub struct Hold {
    /// The journal record to wait for.
    pub at: Location,
    /// The encoded frames to send once the record is durable.
    pub reply: Vec<u8>,
}

/// State that the channels of one connection share. The connection passes it to every channel
/// handler.
#[derive(Debug)]
pub struct Core {
    /// The node that serves the connection.
    pub node: Arc<Node>,
    /// Receives deliveries and events for this connection from other threads.
    pub outbox: Arc<Outbox>,
    /// The connection's id, which identifies it as the owner of exclusive queues.
    pub id: OwnerId,
    /// The authenticated client.
    pub session: Principal,
    /// Encoded frames waiting to be written to the socket.
    pub out: Vec<u8>,
    /// How much of `out` is written, and the large bodies that belong between its frames.
    pub(crate) output: Output,
    /// Publishes and settlements that were parsed but not yet submitted.
    pub batch: Batch,
    /// Submitted publishes that are not yet durable or committed.
    pub confirms: Confirms,
    /// Recent routing results.
    pub routes: RouteCache,
    /// Replies that wait for the journal.
    pub hold: Option<Hold>,
    /// The questions that the current method has asked the node.
    pub asked: Asked,
    /// The negotiated maximum frame size in bytes, including the frame overhead; 0 means unlimited.
    pub frame_max: u32,
    /// The time of the current poll, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The client has tried to publish since the current alarm began, so the connection is blocked.
    pub published: bool,
    /// The connection published faster than consumers receive, and should be throttled.
    pub crowded: bool,
    /// Fan-out of the current read: the sum of the destination queues of its messages. Messages
    /// with a single destination are not counted.
    pub places: usize,
    /// The node's uptime at the current poll, in seconds.
    pub uptime_s: u32,
    /// Counter increments, added to the node's counters at the end of the poll.
    pub counts: Counts,
    /// Deliveries taken from the outbox but not yet encoded.
    pub deliveries: Vec<Delivery>,
    /// Numbers of the channels whose statistics changed in this poll.
    pub counted: Vec<u16>,
    /// Confirms that were sent but are not yet in their channel's statistics, as (channel, count,
    /// true for ack or false for nack).
    pub answered: Vec<(u16, u64, bool)>,
    /// Direct replies that another node did not accept and that are not yet in their channel's
    /// statistics, as (channel, whether the reply was returned).
    pub missed: Vec<(u16, bool)>,
    /// The tracing state, if the firehose or a message watch applies to this connection.
    pub tap: Option<Box<Tap>>,
    /// The large message that is being submitted in steps.
    pub(super) spread: Option<Box<super::spread::Spread>>,
    /// The login state, if the node has external authentication backends.
    pub(super) external: Option<Box<super::external::External>>,
    /// The current read published a request or a reply.
    pub(crate) has_rpc: bool,
    /// The client is a shovel, a federation link or a migration.
    pub(crate) is_mover: bool,
    /// The client is `leveret migrate`.
    pub(crate) is_migration: bool,
    /// Bytes by which an incoming frame may exceed `frame_max`. A mover needs them for the headers
    /// that brokers have added to a message.
    pub(super) frame_slack: u32,
    /// Submits the batch to the node.
    pub(super) publisher: Publisher,
    /// The node's tracing epoch when `tap` was built.
    tap_epoch: u64,
    /// Events taken from the outbox but not yet handled.
    events: Vec<Event>,
    /// The generation of the channel that was opened last.
    generation: u32,
}

impl Core {
    /// Creates the shared state of a new connection.
    pub fn new(
        node: Arc<Node>,
        outbox: Arc<Outbox>,
        id: OwnerId,
        session: Principal,
        frame_max: u32,
    ) -> Core {
        let now_ms = node.now_ms();
        let confirms = Confirms::new(node.in_flight_budget().clone());
        Core {
            spread: None,
            external: None,
            publisher: Publisher::new(Arc::clone(&node), Arc::clone(&outbox)),
            node,
            outbox,
            id,
            session,
            out: Vec::new(),
            output: Output::default(),
            batch: Batch::default(),
            confirms,
            routes: RouteCache::default(),
            hold: None,
            asked: Asked::default(),
            frame_max,
            now_ms,
            published: false,
            crowded: false,
            places: 0,
            uptime_s: 0,
            counts: Counts::default(),
            deliveries: Vec::new(),
            counted: Vec::new(),
            answered: Vec::new(),
            missed: Vec::new(),
            tap: None,
            has_rpc: false,
            is_mover: false,
            is_migration: false,
            frame_slack: 0,
            tap_epoch: 0,
            events: Vec::new(),
            generation: 0,
        }
    }

    /// Starts a poll: reads the node's clock and picks up changes to tracing.
    pub fn begin_poll(&mut self) {
        self.now_ms = self.node.now_ms();
        self.uptime_s = self.node.uptime_s_at(self.now_ms);
        if self.node.tracing().epoch() != self.tap_epoch {
            self.refresh_tap();
        }
    }

    /// Rebuilds `tap` from the node's tracing settings. Also called when the handshake completes,
    /// because the connection has no name before that.
    #[cold]
    pub fn refresh_tap(&mut self) {
        let tracing = self.node.tracing();
        self.tap_epoch = tracing.epoch();
        if let Some(name) = self.node.connections().name_of(self.id) {
            self.tap = tracing.tap(self.session.vhost.as_str(), &name, self.tap.take());
        }
    }

    /// Ends a poll: adds `counts` to the node's counters.
    pub fn end_poll(&mut self) {
        if self.counts != Counts::default() {
            self.node.counters().add(&mut self.counts);
        }
    }

    /// Takes all deliveries and events from the outbox.
    pub fn take_outbox(&mut self) {
        if self.deliveries.is_empty() && self.events.is_empty() {
            self.outbox.take(&mut self.deliveries, &mut self.events);
        } else {
            let (mut deliveries, mut events) = (Vec::new(), Vec::new());
            self.outbox.take(&mut deliveries, &mut events);
            self.deliveries.append(&mut deliveries);
            self.events.append(&mut events);
        }
    }

    /// Whether any event taken from the outbox is still unhandled.
    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Moves the unhandled events to `events`. With `urgent`, moves only those that may overtake
    /// earlier deliveries and replies.
    pub fn take_events(&mut self, events: &mut Vec<Event>, urgent: bool) {
        if urgent {
            events.extend(self.events.extract_if(.., |event| event.is_urgent()));
        } else {
            events.append(&mut self.events);
        }
    }

    /// Drops the cancel notification of a consumer that the client has cancelled itself. It would
    /// otherwise hit the next consumer that gets the same handle.
    pub fn forget_cancelled(&mut self, of: u64) {
        let is_stale =
            |event: &Event| matches!(event, Event::ConsumerCancelled { handle } if *handle == of);
        self.events.retain(|event| !is_stale(event));
    }

    /// Returns `bytes` of credit to the outbox, and resumes consumers that waited for it.
    pub fn return_credit(&mut self, bytes: usize) {
        if !self.outbox.return_credit(bytes) {
            return;
        }
        while let Some(waiter) = self.outbox.next_waiter() {
            self.node.resume([waiter], self.now_ms);
        }
    }

    /// Takes from the outbox the events that must not wait for the output to drain.
    pub fn take_urgent(&mut self) {
        self.outbox.take_urgent(&mut self.events);
    }

    /// Returns the generation for the next channel that is opened.
    pub fn next_generation(&mut self) -> u32 {
        self.generation = self.generation.wrapping_add(1);
        self.generation
    }

    /// Appends a method frame to the output.
    pub fn send(&mut self, channel: u16, method: impl Into<Method>) {
        encode::put_method(&mut self.out, channel, &method.into());
    }

    /// Appends a method frame to the output once the journal record at `at` is durable. Until then
    /// the connection processes no input.
    pub fn send_durably(&mut self, channel: u16, method: Option<Method>, at: Option<Location>) {
        let waits = at.filter(|at| *at >= self.node.durable());
        match (waits, method) {
            (None, None) => {}
            (None, Some(method)) => encode::put_method(&mut self.out, channel, &method),
            (Some(at), method) => {
                let mut reply = Vec::new();
                if let Some(method) = method {
                    encode::put_method(&mut reply, channel, &method);
                }
                match &mut self.hold {
                    // Several replies in one poll wait for the latest of their records.
                    Some(hold) => {
                        hold.at = hold.at.max(at);
                        hold.reply.extend_from_slice(&reply);
                    }
                    None => self.hold = Some(Hold { at, reply }),
                }
            }
        }
    }
}
