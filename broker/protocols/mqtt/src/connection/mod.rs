//! The state machine of a connection: reads packets, polls the session, and ends the connection.
//!
//! Publishes and acknowledgements of QoS 0 and 1 go straight into the session's batch. Any other
//! packet becomes a list of [`Step`]s, and input and deliveries wait until those are done.

mod connect;
mod publish;
mod resume;
mod steps;
mod subscribe;

use std::collections::VecDeque;
use std::io::IoSlice;
use std::sync::Arc;

use leveret_config::{Protocol, Protocols};
use leveret_node::Reservation;
use leveret_node::outbox::Event;
use leveret_node::session::{
    Area, Charge, ClientSession, Flow, Heartbeats, Lifecycle, Location, Peer, ProtocolConnection,
    Reading, SessionChannel, Sessions, generations,
};

use self::connect::Arrival;
use self::publish::Publishing;
use self::steps::Step;
use self::subscribe::Subscribing;
use crate::failure::{Failure, Reason, ensure};
use crate::packet::properties::{self, REASON_STRING, Value};
use crate::packet::{self, Packet, wire};
use crate::sender::Sender;
use crate::subscriptions::Source;

/// The number of the session's only channel.
const CHANNEL: u16 = 1;
/// A packet of this size or larger needs a reservation of memory.
const RESERVED_BYTES_MIN: usize = 256 << 10;
/// Unacknowledged publishes at which input waits. No client has more packet ids.
const OWED_MAX: usize = 1 << 16;

type Channels = [Option<Box<SessionChannel>>; 2];

#[inline]
fn channel(channels: &mut Channels) -> Result<&mut SessionChannel, Failure> {
    let open = channels[usize::from(CHANNEL)].as_deref_mut();
    open.ok_or_else(|| Reason::Unspecified.because("the session has ended"))
}

/// One MQTT client's connection.
pub struct Connection {
    client: ClientSession,
    channels: Channels,
    settings: Arc<Protocols>,
    is_web: bool,
    lifecycle: Lifecycle,
    arrival: Arrival,
    sender: Sender,
    publishing: Publishing,
    subscribing: Subscribing,
    steps: VecDeque<Step>,
    /// The journal record for which the output waits.
    hold: Option<Location>,
    /// The output waits for a step that stores the progress.
    is_saving: bool,
    /// Seconds for which the session outlives the connection.
    expiry_s: u32,
    keep_alive_s: u16,
    /// The largest packet that the client may send now.
    packet_bytes_max: usize,
    has_alarm: bool,
    /// A PUBLISH waits for the end of the alarm.
    is_blocked: bool,
    is_input_deferred: bool,
    /// The size of a large packet that waits for its reservation.
    awaited_bytes: Option<usize>,
    reservation: Option<Reservation>,
    charge: Charge,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Connection({})", self.client.log_name())
    }
}

impl Connection {
    /// Creates the state machine for a socket that a listener of `protocol` has accepted.
    pub fn new(sessions: &Arc<Sessions>, peer: Peer, protocol: Protocol) -> Connection {
        let settings = Arc::clone(sessions.protocols());
        Connection {
            client: ClientSession::new(sessions, "MQTT", peer),
            channels: Channels::default(),
            is_web: protocol.is_web(),
            lifecycle: Lifecycle::Handshake,
            arrival: Arrival::default(),
            sender: Sender::default(),
            publishing: Publishing::default(),
            subscribing: Subscribing::default(),
            steps: VecDeque::new(),
            hold: None,
            is_saving: false,
            expiry_s: 0,
            keep_alive_s: 0,
            packet_bytes_max: settings.mqtt.max_packet_size_unauthenticated as usize,
            has_alarm: false,
            is_blocked: false,
            is_input_deferred: false,
            awaited_bytes: None,
            reservation: None,
            charge: Charge::new(Area::Connections, 0),
            settings,
        }
    }

    /// Whether the output has a consequence of progress that is not stored yet.
    #[inline]
    fn is_unsaved(&self) -> bool {
        self.is_saving || self.sender.progress.is_changed && self.expiry_s > 0
    }

    #[inline]
    fn is_output_held(&self) -> bool {
        self.hold.is_some() || self.is_unsaved()
    }

    /// Handles the packet with which `bytes` start. Returns its size, or `None` if it is incomplete
    /// or must wait.
    #[inline]
    fn read_packet(&mut self, first: u8, bytes: &[u8]) -> Result<Option<usize>, Failure> {
        let is_open = self.lifecycle == Lifecycle::Open;
        ensure(
            is_open || first == packet::CONNECT,
            Reason::ProtocolError,
            "the first packet is not CONNECT",
        )?;
        let Some((start, size)) = wire::sizes(bytes)? else {
            return Ok(None);
        };
        if size > self.packet_bytes_max {
            let text = format!(
                "a packet of {size} bytes exceeds the limit of {}",
                self.packet_bytes_max
            );
            return Err(Reason::PacketTooLarge.because(text));
        }
        // A reserved packet is completed during an alarm, because only that frees its memory.
        if is_open && self.reservation.is_none() {
            self.is_blocked = self.has_alarm && first & 0xf0 == packet::PUBLISH;
            self.awaited_bytes = (size >= RESERVED_BYTES_MIN && !self.is_blocked).then_some(size);
            self.reserve();
            if self.is_blocked || self.awaited_bytes.is_some() {
                self.is_input_deferred = true;
                return Ok(None);
            }
        }
        let Some(body) = bytes.get(start..size) else {
            return Ok(None);
        };
        match is_open {
            true => self.handle(Packet::parse(first, body, self.sender.version)?)?,
            false => {
                let unread = &mut self.arrival.unread_bytes;
                *unread = unread.map(|bytes| bytes.saturating_sub(size));
                self.connect(body)?
            }
        }
        self.reservation = None;
        Ok(Some(size))
    }

    #[inline]
    fn reserve(&mut self) {
        if let Some(size) = self.awaited_bytes {
            self.reservation = self.client.reserve_body(size as u64, true);
            self.awaited_bytes.take_if(|_| self.reservation.is_some());
        }
    }

    #[inline]
    fn handle(&mut self, packet: Packet<'_>) -> Result<(), Failure> {
        match packet {
            Packet::Publish(publish) => self.publish(&publish)?,
            Packet::Ack {
                kind: packet::PUBREL,
                id,
                ..
            } => {
                let progress = &mut self.sender.progress;
                progress.is_changed |= progress.received.remove(&id).is_some();
                self.sender.put_ack(packet::PUBCOMP, id, Reason::Success);
            }
            Packet::Ack { kind, id, is_error } => self.sender.acknowledge(kind, id, is_error)?,
            Packet::Subscribe(id, filters) => self.subscribe(id, &filters)?,
            Packet::Unsubscribe(id, filters) => self.unsubscribe(id, &filters)?,
            Packet::Ping => {
                self.sender.output.buffer().extend([packet::PINGRESP, 0]);
                self.plan_notes();
            }
            Packet::Disconnect {
                drops_will,
                expiry_s,
            } => {
                let is_allowed = self.expiry_s > 0
                    || expiry_s.unwrap_or(0) == 0
                    || self.settings.mqtt.max_session_expiry_s == 0;
                ensure(
                    is_allowed,
                    Reason::ProtocolError,
                    "DISCONNECT cannot prolong a session that ends with it",
                )?;
                let expiry_s = expiry_s.map(|it| it.min(self.settings.mqtt.max_session_expiry_s));
                self.client.set_goodbye(drops_will, expiry_s);
                self.plan_notes();
                self.plan([Step::ReleaseChannel, Step::Leave]);
                self.lifecycle = Lifecycle::Finishing;
            }
        }
        Ok(())
    }

    /// Adds the client's acknowledgements to the batch. A queue must keep a QoS 2 message until the
    /// stored progress says that its PUBREL is due.
    #[inline]
    fn settle(&mut self) {
        if !self.is_unsaved()
            && let Some(channel) = &mut self.channels[usize::from(CHANNEL)]
        {
            for (tag, how) in self.sender.deliveries.settles.drain(..) {
                // Each tag comes from the channel and is settled once, so this cannot fail.
                let _ = channel.settle(&mut self.client, tag, false, how);
            }
        }
    }

    /// Stores the progress, and submits the batch.
    #[inline]
    fn submit(&mut self) {
        if self.steps.is_empty() {
            self.plan([]);
            self.run_steps();
        }
        self.settle();
        self.client.end_read(&self.channels);
    }

    fn deliver(&mut self) {
        self.sender.deliveries.now_ms = self.client.queue_time_ms();
        self.sender.send_waiting();
        self.client.deliver(&mut self.channels, &mut self.sender);
        if !self.sender.deliveries.replays.is_empty() {
            let has_more = self.sender.send_retained();
            // The deliveries that waited for the retained messages may go now.
            if has_more || self.sender.deliveries.replays.is_empty() {
                self.client.outbox().wake();
            }
        }
        if self.is_unsaved() || !self.sender.deliveries.settles.is_empty() {
            self.submit();
        }
        if self.sender.deliveries.replays.take_finished() {
            self.plan_notes();
            self.client.outbox().wake();
        }
    }

    fn check_session(&mut self) -> Result<(), Failure> {
        if self.client.has_events() {
            let mut events = Vec::new();
            self.client.take_events(&mut events, false);
            events
                .into_iter()
                .try_for_each(|event| self.handle_event(event))?;
        }
        if self.client.has_rechecks() {
            let mut refused = self.client.poll_rechecks(&self.channels, false)?;
            refused.pop().map_or(Ok(()), |(_, fault)| Err(fault))?;
        }
        Ok(())
    }

    fn handle_event(&mut self, event: Event) -> Result<(), Failure> {
        match event {
            Event::Close(text) => return Err(Failure::forced(text)),
            Event::ConsumerCancelled { handle } => {
                let (_, _, index) = SessionChannel::split_handle(handle);
                if let Some(tag) =
                    channel(&mut self.channels)?.cancel_by_broker(&self.client, index)
                {
                    let queue = self.queue_of(&Source::of_tag(&tag)).clone();
                    self.steps
                        .push_back(Step::Cancelled(queue, self.client.polled_ms()));
                    self.client.outbox().wake();
                }
            }
            Event::Blocked(reason) => {
                self.has_alarm = reason.is_some();
                self.is_blocked &= self.has_alarm;
            }
            Event::Report(requester) => self.client.report(&self.channels, &requester),
        }
        Ok(())
    }

    fn check_claim(&self) -> Result<(), Failure> {
        let is_held = self.client.stored_session().is_some();
        ensure(
            is_held,
            Reason::TakenOver,
            leveret_topology::SESSION_TAKEN_OVER,
        )
    }

    fn await_journal(&mut self) {
        while self.client.await_journal(self.hold) {
            self.hold.take_if(|at| self.client.is_durable(*at));
            self.client
                .send_confirms(&mut self.channels, &mut self.sender);
            // Steps and deliveries may have waited for this.
            self.client.outbox().wake();
        }
    }

    /// Ends the connection, and tells the client why if its version can express that.
    fn fail(&mut self, failure: &Failure) {
        failure.note(&self.client);
        self.accept_early();
        let (connection, client_id) = (
            self.client.log_name(),
            self.sender.subscriptions.client_id.as_str(),
        );
        let text = &failure.text;
        match (self.lifecycle, failure.reason) {
            (Lifecycle::Handshake, _) => {
                tracing::info!(connection, client_id, ?text, "handshake failed")
            }
            (_, Reason::TakenOver | Reason::ShuttingDown | Reason::AdministrativeAction) => {
                tracing::info!(connection, client_id, ?text, "closing a client connection");
            }
            _ => tracing::warn!(
                connection,
                client_id,
                ?text,
                "closing a client connection because of an error; its unacknowledged messages \
                 are requeued"
            ),
        }
        let mut list = Vec::new();
        let fits = text.len() + 16 <= self.sender.deliveries.packet_bytes_max;
        if let Some(text) = wire::as_text(text.as_bytes()).filter(|_| fits) {
            properties::put(&mut list, REASON_STRING, Value::Text(text));
        }
        let is_v5 = self.sender.is_v5();
        match (self.lifecycle, failure.reason.connack_code(is_v5)) {
            (Lifecycle::Handshake, Some(code)) => {
                self.sender.put(packet::CONNACK, &[0, code], &list, &[])
            }
            (Lifecycle::Open, _) if is_v5 => {
                self.sender
                    .put(packet::DISCONNECT, &[failure.reason as u8], &list, &[])
            }
            _ => {}
        }
        self.release();
    }
}

impl ProtocolConnection for Connection {
    fn client(&self) -> &ClientSession {
        &self.client
    }

    fn client_mut(&mut self) -> &mut ClientSession {
        &mut self.client
    }

    fn input(&mut self, bytes: &[u8]) -> usize {
        self.client.begin_read();
        let mut rest = bytes;
        while let Some(&first) = rest.first() {
            if self.reading() != Reading::Yes
                || self.client.should_yield()
                || self.publishing.is_full()
            {
                self.is_input_deferred = true;
                break;
            }
            match self.read_packet(first, rest) {
                Ok(Some(size)) => rest = &rest[size..],
                Ok(None) => break,
                Err(failure) => {
                    self.plan([Step::Fail(failure)]);
                    rest = &[];
                }
            }
            if !self.steps.is_empty() {
                self.run_steps();
            }
        }
        self.submit();
        self.client.end_poll(&mut self.channels);
        bytes.len() - rest.len()
    }

    fn take_input_deferred(&mut self) -> bool {
        std::mem::take(&mut self.is_input_deferred)
    }

    fn frame_size(&self, partial: &[u8]) -> Option<usize> {
        let (_, size) = wire::sizes(partial).ok()??;
        (self.reservation.is_some() || self.lifecycle == Lifecycle::Handshake).then_some(size)
    }

    fn poll(&mut self) {
        let was_held = self.is_output_held();
        self.client.begin_read();
        self.client.advance(&mut self.channels, &mut self.sender);
        self.hold.take_if(|at| self.client.is_durable(*at));
        self.reserve();
        if !self.steps.is_empty() {
            self.drop_stuck_claim();
            self.run_steps();
            self.submit();
            self.client
                .send_confirms(&mut self.channels, &mut self.sender);
        }
        let is_idle =
            self.lifecycle == Lifecycle::Open && self.steps.is_empty() && !self.is_output_held();
        if is_idle && !was_held {
            self.deliver();
        } else {
            self.client.take_urgent();
        }
        if is_idle && was_held {
            // The released output is written first, since a delivery may hold it again.
            self.client.outbox().wake();
        }
        let refusal = ensure(
            !self.sender.is_refused,
            Reason::QuotaExceeded,
            "a queue has refused a message",
        );
        if self.client.is_open()
            && let Err(failure) = refusal.and_then(|()| self.check_session())
        {
            self.fail(&failure);
        }
        self.await_journal();
        self.client.end_poll(&mut self.channels);
    }

    #[inline]
    fn reading(&self) -> Reading {
        let waits = self.hold.is_some()
            || !self.steps.is_empty()
            || self.is_blocked
            || self.awaited_bytes.is_some()
            || self.client.is_waiting()
            || self.client.is_in_flight_full()
            || self.sender.output.is_backlogged()
            || self.sender.owed() >= OWED_MAX;
        match self.lifecycle() {
            Lifecycle::Closed => Reading::Over,
            _ if waits => Reading::No,
            _ => Reading::Yes,
        }
    }

    #[inline]
    fn lifecycle(&self) -> Lifecycle {
        match self.lifecycle {
            Lifecycle::Closed if self.hold.is_some() => Lifecycle::Finishing,
            other => other,
        }
    }

    fn flow(&self) -> Flow {
        match self.has_alarm {
            true if self.is_blocked => Flow::Blocked,
            true => Flow::Blocking,
            false if self.client.is_in_flight_full() || self.sender.output.is_backlogged() => {
                Flow::Flow
            }
            false => Flow::Running,
        }
    }

    fn is_blocked_and_idle(&self) -> bool {
        self.is_blocked && self.sender.subscriptions.count() == 0
    }

    fn watches_for_hang_up(&self) -> bool {
        self.lifecycle == Lifecycle::Handshake
    }

    fn note_hang_up(&mut self, unread_bytes: usize) {
        self.arrival.unread_bytes = Some(unread_bytes);
    }

    fn mark_lost_deliveries(&mut self) {
        let Sender {
            output, deliveries, ..
        } = &mut self.sender;
        if self
            .client
            .take_lost_deliveries(output.has_first_deliveries() || deliveries.has_leased())
        {
            deliveries.mark_redelivered();
            output.mark_first_deliveries(|packet| {
                if let Some(first) = packet.first_mut() {
                    *first |= packet::DUP;
                }
            });
        }
    }

    fn has_output(&self) -> bool {
        !self.sender.output.is_empty() && !self.is_output_held()
    }

    fn output_slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        self.sender.output.slices(slices)
    }

    fn advance_output(&mut self, count: usize) {
        self.sender.output.advance(count);
    }

    fn discard_output(&mut self) {
        self.sender.output.discard();
    }

    fn heartbeats(&self) -> Heartbeats {
        Heartbeats {
            send_ms: 0,
            timeout_ms: u64::from(self.keep_alive_s) * 1500,
        }
    }

    fn tick(&mut self) -> bool {
        self.sender.free();
        self.client.free_buffers();
        let timed_out = self.client.timed_out_channels(&self.channels).pop();
        let failure = match self.lifecycle {
            // A node that catches up from a snapshot sees no claim that would close the connection.
            Lifecycle::Open => self.check_claim().err().or(timed_out.map(|it| it.1.into())),
            Lifecycle::Finishing if !self.client.has_quorum() => {
                Some(Reason::ShuttingDown.because("the node has no majority"))
            }
            _ => None,
        };
        failure.inspect(|failure| self.fail(failure)).is_some()
    }

    fn account(&mut self, input_bytes: usize) {
        if self.client.alarms().memory() {
            self.sender.output.free();
            self.client.free_buffers();
        }
        let buffers = input_bytes + self.sender.output.capacity() + self.client.buffer_bytes();
        self.charge.set(size_of::<Connection>() + buffers);
    }

    fn abort(&mut self, why: &str) {
        if self.lifecycle == Lifecycle::Open {
            tracing::info!(connection = self.client.log_name(), "{why}");
        }
        // The packets before a DISCONNECT take effect without the client.
        if self.lifecycle != Lifecycle::Finishing {
            self.release();
        }
    }

    fn release(&mut self) {
        self.settle();
        if self.is_unsaved() {
            self.sender.output.discard();
        }
        self.client.flush(generations(&self.channels));
        self.client.release(&mut self.channels);
        (
            self.steps,
            self.publishing,
            self.sender.progress,
            self.sender.deliveries,
        ) = Default::default();
        (self.is_saving, self.awaited_bytes, self.reservation) = (false, None, None);
        self.lifecycle = Lifecycle::Closed;
    }
}
