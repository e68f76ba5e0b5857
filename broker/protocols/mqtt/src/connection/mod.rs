//! The state machine of a connection: reads packets, resumes their steps, and ends the connection.
//!
//! Publishes and acknowledgements of QoS 0 and 1 go straight into the session's batch. Any other
//! packet becomes a list of [`Step`]s, and input and deliveries wait until those are done.

mod commit;
mod connect;
mod publish;
mod resume;
mod steps;
mod subscribe;

use std::collections::VecDeque;
use std::sync::Arc;

use leveret_bytes::Location;
use leveret_config::{Protocol, Protocols};
use leveret_node::Reservation;
use leveret_node::session::driver::{
    ClientProtocol, Notice, Parsed, RESERVED_BYTES_MIN, Reaction, Skimmed, Status,
};
use leveret_node::session::stored_sessions::Ownership;
use leveret_node::session::{
    Channels, ClientSession, Heartbeats, Lifecycle, Peer, SessionChannel, Sessions, generations,
    stored_sessions,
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
/// Unacknowledged publishes at which input waits. No client has more packet ids.
const OWED_MAX: usize = 1 << 16;

#[inline]
fn channel(channels: &mut Channels<SessionChannel>) -> Result<&mut SessionChannel, Failure> {
    let open = channels[usize::from(CHANNEL)].as_deref_mut();
    open.ok_or_else(|| Reason::Unspecified.because("the session has ended"))
}

/// One MQTT client's connection.
pub struct Connection {
    client: ClientSession,
    channels: [Option<Box<SessionChannel>>; 2],
    ownership: Ownership,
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
    /// The memory of the large packet that is arriving.
    reservation: Option<Reservation>,
    /// The current poll encodes deliveries.
    is_delivering: bool,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Connection({})", self.client.log_name())
    }
}

impl Connection {
    /// Creates the state machine for a socket that a listener of `protocol` has accepted.
    pub fn new(sessions: &Arc<Sessions>, peer: Peer, protocol: Protocol) -> Connection {
        let settings = sessions.protocols();
        let mut sender = Sender::default();
        sender.exchange.clone_from(&settings.mqtt.exchange);
        Connection {
            client: ClientSession::new(sessions, "MQTT", peer),
            channels: [None, None],
            ownership: Ownership::default(),
            is_web: protocol.is_web(),
            lifecycle: Lifecycle::Handshake,
            arrival: Arrival::default(),
            sender,
            publishing: Publishing::default(),
            subscribing: Subscribing::default(),
            steps: VecDeque::new(),
            hold: None,
            is_saving: false,
            expiry_s: 0,
            keep_alive_s: 0,
            packet_bytes_max: settings.mqtt.max_packet_size_unauthenticated as usize,
            reservation: None,
            is_delivering: false,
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

    /// Handles the packet with which `bytes` start.
    #[inline]
    fn read_packet(&mut self, bytes: &[u8]) -> Result<Parsed, Failure> {
        let first = bytes.first().copied().unwrap_or_default();
        let is_open = self.lifecycle == Lifecycle::Open;
        ensure(
            is_open || first == packet::CONNECT,
            Reason::ProtocolError,
            "the first packet is not CONNECT",
        )?;
        let Some((start, size)) = wire::sizes(bytes)? else {
            return Ok(Parsed::Incomplete);
        };
        if size > self.packet_bytes_max {
            let text = format!(
                "a packet of {size} bytes exceeds the limit of {}",
                self.packet_bytes_max
            );
            return Err(Reason::PacketTooLarge.because(text));
        }
        if is_open && self.is_blocked(first) && !self.is_exempt(first, bytes, start..size) {
            return Ok(Parsed::Blocked);
        }
        if is_open && size >= RESERVED_BYTES_MIN && self.reservation.is_none() {
            self.reservation = self.client.flow.admit_body(size as u64, true);
            if self.reservation.is_none() {
                return Ok(Parsed::Deferred);
            }
        }
        let Some(body) = bytes.get(start..size) else {
            return Ok(Parsed::Incomplete);
        };
        if is_open {
            self.handle(Packet::parse(first, body, self.sender.version)?)?;
        } else {
            let unread = &mut self.arrival.unread_bytes;
            *unread = unread.map(|bytes| bytes.saturating_sub(size));
            self.connect(body)?;
        }
        self.reservation = None;
        Ok(Parsed::Consumed(size))
    }

    /// Whether the packet with this first byte must wait for the end of an alarm.
    #[inline]
    fn is_blocked(&self, first: u8) -> bool {
        first & 0xf0 == packet::PUBLISH
            && self.client.flow.blocks_publish(self.reservation.as_ref())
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
                let expiry_s = expiry_s.map(|asked_s| self.granted_expiry_s(asked_s));
                self.ownership.set_goodbye(drops_will, expiry_s);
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
        self.after_input();
        self.client.end_read(&self.channels);
    }

    /// Sends retained messages, and stores the progress that the poll's deliveries have made.
    fn finish_deliveries(&mut self) {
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

    /// Plans the end of the connection, because it has lost a subscription.
    fn consumer_cancelled(&mut self, handle: u64) {
        let (_, _, index) = SessionChannel::split_handle(handle);
        if let Ok(channel) = channel(&mut self.channels)
            && let Some(tag) = channel.cancel_by_broker(&self.client, index)
        {
            let queue = self.queue_of(&Source::of_tag(&tag)).clone();
            self.steps
                .push_back(Step::Cancelled(queue, self.client.polled_ms()));
            self.client.outbox().wake();
        }
    }

    fn check_claim(&self) -> Result<(), Failure> {
        let is_held = stored_sessions::own_session(&self.client).is_some();
        ensure(
            is_held,
            Reason::TakenOver,
            leveret_topology::SESSION_TAKEN_OVER,
        )
    }

    /// Ends the connection, and tells the client why if its version can express that.
    fn fail(&mut self, failure: &Failure) {
        failure.note(&self.client);
        self.accept_early();
        let text = &failure.text;
        let client_id = &self.sender.subscriptions.client_id;
        // A client that has sent DISCONNECT expects the end.
        if self.lifecycle != Lifecycle::Finishing {
            self.client.log_close(text, Some(client_id));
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
        self.terminate();
    }
}

impl ClientProtocol for Connection {
    leveret_node::lend_parts!(client, channels, sender.output);

    #[inline(always)]
    fn status(&self) -> Status {
        Status {
            lifecycle: match self.lifecycle {
                Lifecycle::Closed if self.hold.is_some() => Lifecycle::Finishing,
                other => other,
            },
            heartbeats: Heartbeats {
                send_ms: 0,
                timeout_ms: u64::from(self.keep_alive_s) * 1500,
            },
            repeats_frame: false,
            has_steps: !self.steps.is_empty(),
            awaited_record: self.hold,
            is_backlogged: self.sender.owed() >= OWED_MAX,
            holds_output: self.is_output_held(),
            // The packets before a DISCONNECT take effect without the client.
            outlives_client: self.lifecycle == Lifecycle::Finishing,
            watches_for_hang_up: self.lifecycle == Lifecycle::Handshake,
        }
    }

    fn parse(&mut self, bytes: &[u8]) -> Parsed {
        if self.publishing.is_full() {
            return Parsed::Deferred;
        }
        let parsed = self.read_packet(bytes).unwrap_or_else(|failure| {
            self.plan([Step::Fail(failure)]);
            Parsed::Consumed(bytes.len())
        });
        if !self.steps.is_empty() {
            self.run_steps();
        }
        parsed
    }

    fn skim(&mut self, bytes: &[u8], _: bool) -> Option<(usize, Skimmed)> {
        let (_, size) = wire::sizes(bytes).ok()??;
        match *bytes.first()? {
            packet::PUBACK | packet::PUBREC => {
                (size <= bytes.len()).then_some((size, Skimmed::Settlement))
            }
            first if first & 0xf0 == packet::PUBLISH => Some((size, Skimmed::Publishes(1))),
            _ => Some((size, Skimmed::Other)),
        }
    }

    fn announced_size(&self, partial: &[u8]) -> Option<usize> {
        let (_, size) = wire::sizes(partial).ok()??;
        let is_admitted = self.reservation.is_some() && !self.is_blocked(*partial.first()?);
        (is_admitted || self.lifecycle == Lifecycle::Handshake).then_some(size)
    }

    fn after_input(&mut self) {
        if self.steps.is_empty() {
            self.plan([]);
            self.run_steps();
        }
        self.settle();
    }

    fn resume(&mut self) -> bool {
        let was_held = self.is_output_held();
        self.sender.filter_tests = 0;
        self.hold.take_if(|at| self.client.is_durable(*at));
        if !self.steps.is_empty() {
            self.drop_stuck_claim();
            self.run_steps();
            self.submit();
            self.client
                .send_confirms(&mut self.channels, &mut self.sender);
        }
        let is_idle =
            self.lifecycle == Lifecycle::Open && self.steps.is_empty() && !self.is_output_held();
        self.is_delivering = is_idle && !was_held;
        if self.is_delivering {
            self.sender.deliveries.now_ms = self.client.queue_time_ms();
            self.sender.send_waiting();
        } else if is_idle {
            // The released output is written first, since a delivery may hold it again.
            self.client.outbox().wake();
        }
        self.is_delivering
    }

    fn after_deliveries(&mut self) {
        if self.is_delivering {
            self.finish_deliveries();
        }
        if self.sender.should_yield() {
            self.client.outbox().wake();
        }
        self.handle_refusals();
    }

    fn notify(&mut self, notice: Notice) {
        match notice {
            Notice::TimedOut(why) => {
                // A client that has stopped reading would keep its socket for nothing.
                let is_open = self.lifecycle == Lifecycle::Open && !self.is_output_held();
                if is_open && self.sender.is_v5() && self.sender.output.is_empty() {
                    self.fail(&Reason::KeepAliveTimeout.because(why));
                }
            }
            Notice::HungUp(unread_bytes) => self.arrival.unread_bytes = Some(unread_bytes),
            Notice::FreeBuffers => self.sender.free(),
            _ if self.lifecycle == Lifecycle::Closed => {}
            Notice::ConsumerCancelled(handle) => self.consumer_cancelled(handle),
            Notice::ConsumerFailed(_, fault)
            | Notice::ChannelFailed(_, fault)
            | Notice::Close(fault) => self.fail(&fault.into()),
            Notice::NoQuorum => {
                self.fail(&Reason::ShuttingDown.because("the node has no majority"))
            }
            // A node that catches up from a snapshot sees no claim that would close the connection.
            Notice::Tick if self.lifecycle == Lifecycle::Open => {
                if let Err(failure) = self.check_claim() {
                    self.fail(&failure);
                }
            }
            // Only a blocked client gets this. Its own PINGREQ would wait behind its publishes.
            Notice::HeartbeatDue => self.sender.output.buffer().extend([packet::PINGRESP, 0]),
            Notice::Alarm | Notice::Tick => {}
        }
    }

    /// A server cannot end one subscription, and resends a packet id only after a reconnect
    /// (section 4.4). A message from a shared queue gets a new id with each delivery.
    fn timeout_reaction(&self, cancels: bool, consumer_tag: &[u8]) -> Reaction {
        if !cancels && matches!(Source::of_tag(consumer_tag), Source::Shared(_)) {
            Reaction::Requeue
        } else {
            Reaction::Close
        }
    }

    fn has_unsent(&self, _: u16, tags: &[u64]) -> bool {
        self.sender.deliveries.is_any_waiting(tags)
    }

    fn mark_redeliveries(&mut self) {
        let Sender {
            output, deliveries, ..
        } = &mut self.sender;
        if self
            .client
            .deliveries
            .take_lost(output.has_first_deliveries() || deliveries.has_leased())
        {
            deliveries.mark_redelivered();
            output.mark_first_deliveries(|packet| {
                if let Some(first) = packet.first_mut() {
                    *first |= packet::DUP;
                }
            });
        }
    }

    fn terminate(&mut self) {
        self.settle();
        if self.is_unsaved() {
            self.sender.output.discard();
        }
        self.client.flush(generations(&self.channels));
        self.ownership.release(&mut self.client, &mut self.channels);
        (
            self.steps,
            self.publishing,
            self.sender.progress,
            self.sender.deliveries,
        ) = Default::default();
        (self.is_saving, self.is_delivering, self.reservation) = (false, false, None);
        self.lifecycle = Lifecycle::Closed;
    }
}
