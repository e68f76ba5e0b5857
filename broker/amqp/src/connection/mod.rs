//! The state machine of an AMQP connection (AMQP 0-9-1 section 2.2.4).
//!
//! [`Connection`] has no socket. The server's task passes the bytes that it reads to
//! [`Connection::input`], polls for deliveries, events and confirms, and writes
//! [`Connection::output_slices`] to the socket. Time comes from the node's clock, and the task calls
//! [`Connection::tick`] to enforce consumer timeouts.

mod ask;
mod core;
mod dispatch;
mod external;
mod fault;
mod handshake;
mod memory;
mod output;
mod publish;
pub(crate) mod redelivery;
mod replies;
mod routes;
mod spread;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_node::outbox::{Event, Outbox};
use leveret_node::pending_reply::Question;
use leveret_node::{ConnectionInfo, Node};
use leveret_protocol::method::{
    ConnectionBlocked, ConnectionClose, ConnectionCloseOk, ConnectionUnblocked,
};
use leveret_protocol::{ReplyCode, ShortStr};
use leveret_queue::memory::{Area, Charge};
use leveret_queue::{DELIVERIES_KEPT, Delivery};
use leveret_stats::Flow;
use leveret_topology::{Name, QueueId};

use crate::channel::Channel;

pub use self::core::{Core, Hold};
pub use fault::Fault;
pub use handshake::Peer;
pub use routes::RouteCache;

/// Unwritten output bytes at which the broker stops reading from the socket.
pub const OUTPUT_BYTES_MAX: usize = 4 << 20;
/// Unwritten output bytes at which deliveries wait: enough for one write.
const DELIVER_BYTES_MAX: usize = 128 << 10;
/// Fan-out of one read at which the remaining input waits for the next poll: a few milliseconds of
/// work. A read can hold 2,000 small messages, and a fanout exchange can have 10,000 queues.
const FAN_OUT_MAX: usize = 16 * 1024;

/// Converts a short string from the wire to a name, replacing invalid UTF-8.
pub fn name(text: &ShortStr) -> Name {
    Name::from(text.to_string_lossy().as_ref())
}

/// The lifecycle state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Waiting for the protocol header.
    Header,
    /// Waiting for connection.start-ok.
    Start,
    /// Waiting for connection.tune-ok.
    Tune,
    /// Waiting for connection.open.
    Open,
    /// The handshake is complete.
    Running,
    /// The broker has sent connection.close and ignores all input until close-ok.
    Closing,
    /// The task writes the remaining output and closes the socket.
    Closed,
}

/// Whether the server's task should read from the socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reading {
    /// Read the socket.
    Yes,
    /// Backpressure: the connection waits for output to drain, a commit, an answer or the end of an
    /// alarm.
    No,
    /// The connection has ended: write the remaining output and close the socket.
    Over,
}

/// One client connection: turns input bytes into calls on the node, and deliveries and replies into
/// output bytes.
#[derive(Debug)]
pub struct Connection {
    phase: Phase,
    core: Core,
    channels: Vec<Option<Box<Channel>>>,
    open_channels: usize,
    channel_max: u16,
    heartbeat_s: u16,
    handshake: Option<Box<handshake::Handshake>>,
    info: Option<Arc<ConnectionInfo>>,
    /// The reason for the current resource alarm, if there is one.
    blocked: Option<String>,
    /// The client was sent connection.blocked for the current alarm.
    blocked_sent: bool,
    /// The journal record for which a wakeup was last registered.
    wakeup_at: leveret_storage::Location,
    /// The node's uptime, in seconds, at the last check of the consumer timeout.
    checked_s: u32,
    /// Frame boundaries are lost, so all further input is discarded.
    discards_input: bool,
    /// Input was left unprocessed because the connection had to wait.
    input_deferred: bool,
    /// The last input published a request or a reply, and added a confirm to the output.
    confirmed_rpc: bool,
    /// The last poll left deliveries in the outbox, if there were any.
    skipped_outbox: bool,
    /// Counts the connection's buffers in the memory breakdown.
    charge: Charge,
    /// The channel and size of a large body for which the connection awaits a reservation.
    awaited_body: Option<(u16, u64)>,
    /// A pause of its deliveries for lack of memory has been logged.
    is_pause_logged: bool,
}

impl Connection {
    /// Creates the state machine for an accepted socket.
    pub fn new(node: Arc<Node>, peer: Peer) -> Connection {
        let id = node.new_owner();
        let budget = Arc::clone(node.bodies().memory_budget());
        let outbox = Arc::new(Outbox::within_budget(budget));
        let session = handshake::anonymous();
        let frame_max = node.config().limits.initial_frame_max.max(4096);
        let mut core = Core::new(node, outbox, id, session, frame_max);
        core.use_backends(&peer);
        Connection {
            phase: Phase::Header,
            core,
            channels: Vec::new(),
            open_channels: 0,
            channel_max: 0,
            heartbeat_s: 0,
            handshake: Some(Box::new(handshake::Handshake::new(peer))),
            info: None,
            blocked: None,
            blocked_sent: false,
            wakeup_at: leveret_storage::Location::ZERO,
            checked_s: 0,
            discards_input: false,
            input_deferred: false,
            confirmed_rpc: false,
            skipped_outbox: false,
            awaited_body: None,
            is_pause_logged: false,
            charge: Charge::new(Area::Connections, 0),
        }
    }

    /// The outbox through which other threads pass deliveries and events to this connection.
    pub fn outbox(&self) -> &Arc<Outbox> {
        &self.core.outbox
    }

    /// The bytes to write to the socket. The caller removes those that it has written.
    ///
    /// This copies large bodies into the buffer; [`Connection::output_slices`] does not.
    pub fn output(&mut self) -> &mut Vec<u8> {
        self.core.output.flatten(&mut self.core.out);
        &mut self.core.out
    }

    /// Whether input was left unprocessed because of a pending reply, an alarm, or too much output
    /// or work. Clears the flag.
    pub fn take_input_deferred(&mut self) -> bool {
        std::mem::take(&mut self.input_deferred)
    }

    /// Whether the client publishes faster than consumers receive, and should be throttled. Clears
    /// the flag.
    pub fn take_congested(&mut self) -> bool {
        std::mem::take(&mut self.core.crowded)
    }

    /// Whether the last [`Connection::input`] published a request or a reply, and added a
    /// confirm to the output.
    #[inline]
    pub fn has_confirmed_rpc(&self) -> bool {
        self.confirmed_rpc
    }

    /// The node's time at the last input or poll, in milliseconds since the Unix epoch.
    #[inline]
    pub fn polled_ms(&self) -> u64 {
        self.core.now_ms
    }

    /// The negotiated heartbeat in seconds; 0 means disabled.
    pub fn heartbeat_s(&self) -> u16 {
        self.heartbeat_s
    }

    /// Whether the handshake is over.
    pub fn is_open(&self) -> bool {
        !matches!(
            self.phase,
            Phase::Header | Phase::Start | Phase::Tune | Phase::Open
        )
    }

    /// Whether the connection has ended. Output may remain to be written.
    pub fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }

    /// Whether the broker has sent connection.close and waits for close-ok or a disconnect.
    pub fn is_closing(&self) -> bool {
        self.phase == Phase::Closing
    }

    /// Whether the client has sent connection.close and waits for its exclusive queues to be
    /// deleted.
    pub fn is_closing_by_client(&self) -> bool {
        self.phase == Phase::Running && self.info.is_none()
    }

    /// Whether a resource alarm blocks the client from publishing.
    pub fn is_blocked(&self) -> bool {
        self.blocked.is_some() && self.core.published && self.phase == Phase::Running
    }

    /// Whether the connection is blocked by an alarm and has no consumers or unacknowledged
    /// deliveries.
    pub fn is_blocked_and_idle(&self) -> bool {
        let mut channels = self.channels.iter().flatten();
        self.is_blocked() && !channels.any(|channel| channel.has_consumers_or_unacked())
    }

    /// The flow-control state that the management API reports.
    fn flow(&self) -> Flow {
        let held_back =
            self.core.confirms.is_full() || self.core.output_bytes() >= OUTPUT_BYTES_MAX;
        match self.blocked {
            Some(_) if self.core.published => Flow::Blocked,
            Some(_) => Flow::Blocking,
            None if held_back => Flow::Flow,
            None => Flow::Running,
        }
    }

    /// Publishes the socket totals for the management API: (bytes, reads) received and (bytes,
    /// writes) sent. Does nothing until the connection is open.
    #[inline]
    pub fn set_traffic(&self, received: (u64, u64), sent: (u64, u64)) {
        if let Some(info) = &self.info {
            let now_ms = self.core.now_ms;
            info.traffic.set(received, sent, self.flow(), now_ms);
        }
    }

    /// Records that the peer has disconnected while its remaining input is still being processed. A
    /// client that wants one of its exclusive queues then waits for the queue to be deleted.
    pub fn set_hung_up(&self) {
        if let Some(info) = &self.info {
            info.hung_up.store(true, Ordering::Relaxed);
        }
    }

    /// Whether a reply waits for the journal, a method waits for an answer from the node, or a large
    /// message is still being submitted.
    #[inline]
    fn is_held(&self) -> bool {
        self.core.hold.is_some() || self.core.asked.is_waiting() || self.core.spread.is_some()
    }

    /// Whether the socket should be read.
    pub fn reading(&self) -> Reading {
        if self.phase == Phase::Closed {
            Reading::Over
        } else if self.is_held()
            || self.core.output_bytes() >= OUTPUT_BYTES_MAX
            || self.core.confirms.is_full()
            || self.awaited_body.is_some()
            // A method that has its answer must finish, because deliveries wait for it.
            || (self.is_blocked() || self.core.outbox.is_congested()) && self.core.asked.is_empty()
        {
            Reading::No
        } else {
            Reading::Yes
        }
    }

    /// Returns a lookup of each channel's generation. It yields 0 for a channel that is not open,
    /// because nothing may be sent after channel.close.
    fn generations(channels: &[Option<Box<Channel>>]) -> impl Fn(u16) -> u32 + '_ {
        |number| {
            channels
                .get(usize::from(number))
                .and_then(|c| c.as_deref())
                .filter(|channel| !channel.is_closing())
                .map_or(0, Channel::generation)
        }
    }

    /// Ends a poll: publishes the statistics of the channels and the connection.
    fn end_poll(&mut self) {
        for number in self.core.counted.drain(..) {
            if let Some(Some(channel)) = self.channels.get_mut(usize::from(number)) {
                channel.stats_mut().flush();
            }
        }
        self.core.end_poll();
    }

    /// Does the work of [`Connection::poll`] for a connection whose outbox has not woken it since
    /// the last poll. Usually nothing is left to do, and this takes no lock and reads no clock.
    #[inline]
    pub fn poll_unwoken(&mut self) {
        let has_backlog = !self.core.deliveries.is_empty() || self.core.has_events();
        if has_backlog || self.skipped_outbox || self.reading() != Reading::Yes {
            self.poll();
        } else if !self.core.confirms.is_empty() {
            self.await_journal();
            self.end_poll();
        }
    }

    /// Handles deliveries, events and commit progress. The task calls this or
    /// [`Connection::poll_unwoken`] after each input.
    pub fn poll(&mut self) {
        self.core.begin_poll();
        self.send_committed();
        if self.core.spread.is_some() {
            self.continue_spread();
        }
        self.retry_awaited_body();
        if self.core.external.is_some() && self.info.is_some() {
            self.poll_rechecks();
        }
        // Deliveries wait for a suspended method, which can change their target: a consumer exists
        // only once its consume-ok is sent.
        let can_deliver = self.phase == Phase::Running
            && self.core.output_bytes() < DELIVER_BYTES_MAX
            && self.core.asked.is_empty()
            && !self.holds_too_many();
        self.skipped_outbox = !can_deliver;
        if can_deliver {
            self.deliver();
            if self.core.tap.is_some() {
                // Submit the firehose messages for these deliveries.
                self.flush();
            }
        } else {
            // A peer that does not read must not prevent its connection from being closed.
            self.core.take_urgent();
        }
        if self.core.has_events() {
            self.take_events();
        }
        self.await_journal();
        self.end_poll();
    }

    /// Encodes deliveries until the output is large enough for one write; the rest follow after
    /// that write. The output therefore stays in the CPU cache and in its allocation, however long
    /// the backlog is.
    fn deliver(&mut self) {
        if !self.core.deliveries.is_empty() {
            self.encode_deliveries();
        }
        // Refill at once. The leftovers may all have been for a closed channel, and then no write
        // would wake the task again.
        if self.core.deliveries.is_empty() {
            self.core.take_outbox();
            self.encode_deliveries();
        }
    }

    fn encode_deliveries(&mut self) {
        let mut bytes = 0;
        let mut deliveries = std::mem::take(&mut self.core.deliveries);
        let mut count = 0;
        for delivery in &deliveries {
            if self.core.output_bytes() >= DELIVER_BYTES_MAX {
                break;
            }
            bytes += Outbox::weight(delivery);
            self.deliver_one(delivery);
            count += 1;
        }
        deliveries.drain(..count);
        if !deliveries.is_empty() || deliveries.capacity() <= DELIVERIES_KEPT {
            self.core.deliveries = deliveries;
        }
        if bytes > 0 {
            self.core.return_credit(bytes);
        }
    }

    #[inline]
    fn deliver_one(&mut self, delivery: &Delivery) {
        let (number, generation, index) = Channel::split_handle(delivery.handle);
        let Some(Some(channel)) = self.channels.get_mut(usize::from(number)) else {
            return;
        };
        if channel.generation() as u16 != generation || channel.is_closing() {
            return;
        }
        channel.deliver_any(&mut self.core, index, delivery);
    }

    fn take_events(&mut self) {
        // A cancel notification follows the reply to the method that caused it, and the consumer's
        // deliveries.
        let mut events = Vec::new();
        let held = self.is_held() || !self.core.deliveries.is_empty();
        self.core.take_events(&mut events, held);
        for event in events {
            match event {
                Event::ConsumerCancelled { handle } => self.consumer_cancelled(handle),
                Event::Blocked(reason) => self.set_blocked(reason),
                Event::Close(text) => {
                    self.close(Fault::hard(ReplyCode::ConnectionForced, text), 0, 0);
                }
                Event::Report(requester) => {
                    let open = (0..).zip(&self.channels);
                    let open = open.filter_map(|(number, c)| Some((number, c.as_deref()?)));
                    let open = open.filter(|(_, channel)| !channel.is_closing());
                    let confirms = &self.core.confirms;
                    let report = |(number, channel): (u16, &Channel)| {
                        channel.report(confirms.unconfirmed(number, channel.generation()))
                    };
                    let channels = open.map(report).collect();
                    // The send fails only if the requester has stopped waiting.
                    let _ = requester.send((self.core.id, channels));
                }
            }
        }
    }

    fn consumer_cancelled(&mut self, handle: u64) {
        let (number, generation, index) = Channel::split_handle(handle);
        if let Some(Some(channel)) = self.channels.get_mut(usize::from(number))
            && channel.generation() as u16 == generation
            && !channel.is_closing()
        {
            channel.cancel_by_broker(&mut self.core, index);
        }
    }

    /// Handles the start (`Some`) or end (`None`) of a resource alarm.
    fn set_blocked(&mut self, reason: Option<String>) {
        if self.core.session.ignores_alarms {
            return;
        }
        self.blocked = reason;
        if self.blocked.is_some() {
            return self.notify_blocked();
        }
        self.core.published = false;
        if std::mem::take(&mut self.blocked_sent) && self.phase == Phase::Running {
            self.core.send(0, ConnectionUnblocked {});
        }
    }

    /// Sends connection.blocked (RabbitMQ extension), once per alarm. As in RabbitMQ, only
    /// connections that publish during the alarm are blocked: the acknowledgements of the others
    /// free resources.
    fn notify_blocked(&mut self) {
        if !self.is_blocked() || self.blocked_sent || !self.core.session.blocked_notify {
            return;
        }
        if let Some(reason) = &self.blocked {
            let reason = ShortStr::truncated(reason.as_bytes());
            self.core.send(0, ConnectionBlocked { reason });
            self.blocked_sent = true;
        }
    }

    /// Closes channels that have exceeded the consumer timeout. Checks at most once a second.
    pub fn tick(&mut self) {
        let now_s = self.core.node.uptime_s();
        if now_s == self.checked_s || self.phase != Phase::Running {
            return;
        }
        self.checked_s = now_s;
        let node = Arc::clone(&self.core.node);
        // The queue's setting overrides the configuration, even if it is longer (RabbitMQ 3.12).
        let timeout_of = |queue| {
            let topology = node.topology();
            let queue = topology.queue_by_id(QueueId(queue));
            let own = queue.and_then(|queue| queue.settings.consumer_timeout_ms);
            own.or(node.config().queues.consumer_timeout_ms)
        };
        for number in 0..self.channels.len() {
            let Some(Some(channel)) = self.channels.get(number) else {
                continue;
            };
            if let Some((tag, timeout_ms)) = channel.timed_out_delivery(now_s, timeout_of) {
                let text = format!(
                    "delivery acknowledgement on channel {number} timed out. Timeout value used: \
                     {timeout_ms} ms. This timeout value can be configured, see consumers doc guide \
                     to learn more"
                );
                tracing::warn!(connection = self.log_name(), tag, "{text}");
                self.close_channel(number as u16, &Fault::precondition(text), 0, 0);
            }
        }
    }

    /// The connection's name in log lines.
    pub fn log_name(&self) -> String {
        match (&self.info, &self.handshake) {
            (Some(info), _) => info.name.clone(),
            (None, Some(handshake)) => handshake.peer().name(),
            (None, None) => String::new(),
        }
    }

    /// Sends connection.close with an error and waits for close-ok.
    fn close(&mut self, fault: Fault, class_id: u16, method_id: u16) {
        if matches!(self.phase, Phase::Closing | Phase::Closed) {
            return;
        }
        let text = fault.code.text(&fault.text);
        if self.phase == Phase::Running && fault.code == ReplyCode::ConnectionForced {
            // An operator or the node's state is the cause, and that has its own line.
            tracing::info!(connection = self.log_name(), %text, "closing a client connection");
        } else if self.phase == Phase::Running {
            tracing::warn!(
                connection = self.log_name(),
                %text,
                "closing a client connection because of an error; its unacknowledged messages \
                 are requeued"
            );
        } else {
            tracing::info!(connection = self.log_name(), %text, "handshake failed");
        }
        self.release();
        let close = ConnectionClose {
            reply_code: fault.code.code(),
            reply_text: text,
            class_id,
            method_id,
        };
        self.core.send(0, close);
        self.phase = Phase::Closing;
    }

    /// Releases the connection's channels, consumers and exclusive queues. Keeps the unwritten
    /// output.
    pub fn release(&mut self) {
        // A proposal in flight may declare one more exclusive queue.
        let proposed = self.core.asked.was_asked(Question::Proposal);
        if self.release_all_but_queues() {
            self.core.node.close_owner(self.core.id, proposed);
        }
    }

    /// Releases channels and consumers. Returns whether the connection was open, and so may own
    /// exclusive queues.
    fn release_all_but_queues(&mut self) -> bool {
        self.core.hold = None;
        self.core.asked.clear();
        self.core.now_ms = self.core.node.now_ms();
        self.core.outbox.close();
        // Pause all consumers first, so that requeued messages do not go to another consumer of
        // this connection.
        for channel in self.channels.iter_mut().flatten() {
            channel.pause_consumers(&mut self.core);
        }
        for number in 0..self.channels.len() {
            let channel = self.channels.get_mut(number).and_then(Option::take);
            if let Some(mut channel) = channel {
                channel.release(&mut self.core);
                self.core.counts.channels_closed += 1;
            }
        }
        self.open_channels = 0;
        self.core.flush(|_| 0);
        let info = self.info.take();
        if let Some(info) = &info {
            self.core.node.connections().remove(info.id);
            crate::events::connection_closed(&self.core.node, info);
            info.flows.lock().clear();
            self.core.counts.connections_closed += 1;
        }
        self.core.end_poll();
        info.is_some()
    }

    /// Handles the client's connection.close. Sends close-ok once its exclusive queues are deleted
    /// on every node, or earlier if the node has no quorum.
    fn close_for_client(&mut self) -> Result<(), Fault> {
        if !self.core.asked.was_asked(Question::Proposal) {
            self.flush();
            self.release_all_but_queues();
        }
        let id = self.core.id;
        self.core.ask(Question::Proposal, |node, reply| {
            node.close_owner_for(id, reply)
        })?;
        self.core.send(0, ConnectionCloseOk {});
        self.phase = Phase::Closed;
        Ok(())
    }

    /// Sends close-ok to a client that waits for the deletion of its exclusive queues while the
    /// node has no quorum. The deletion is already proposed and completes without the client.
    /// Returns whether close-ok was sent.
    pub fn finish_close_without_quorum(&mut self) -> bool {
        if !self.is_closing_by_client() || self.core.node.has_quorum() {
            return false;
        }
        self.core.asked.clear();
        self.core.send(0, ConnectionCloseOk {});
        self.phase = Phase::Closed;
        true
    }

    fn count_channels(&mut self, change: isize) {
        self.open_channels = self.open_channels.saturating_add_signed(change);
        if let Some(info) = &self.info {
            let connections = self.core.node.connections();
            connections.set_channels(info, self.open_channels);
        }
    }

    /// Ends the connection without a close handshake, for example after a disconnect or missed
    /// heartbeats.
    pub fn abort(&mut self, why: &str) {
        if self.phase == Phase::Running {
            tracing::info!(connection = self.log_name(), "{why}");
        }
        self.release();
        self.phase = Phase::Closed;
    }
}
