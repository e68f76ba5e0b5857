//! The state of a connection: its input and its end.

mod commands;
mod login;
mod steps;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use leveret_config::Protocol;
use leveret_node::Reservation;
use leveret_node::session::driver::{
    ClientProtocol, Notice, Parsed, RESERVED_BYTES_MIN, Reaction, Skimmed, Status,
};
use leveret_node::session::{
    ClientSession, Fault, Heartbeats, Lifecycle, Peer, SessionChannel, Sessions, generations,
};

use crate::error::{Error, Result, fatal, shown};
use crate::frame::{Frame, padding};
use crate::writer::{ID_TAG, Writer, mark_redelivered};
use commands::Transaction;
use steps::Step;

/// The number of the connection's one channel.
const CHANNEL: u16 = 1;

/// One STOMP client.
pub struct Connection {
    client: ClientSession,
    channels: [Option<Box<SessionChannel>>; 2],
    writer: Writer,
    lifecycle: Lifecycle,
    heartbeats: Heartbeats,
    /// The user and the password of the WebSocket request.
    http_login: Option<(String, Vec<u8>)>,
    /// The frame whose body is arriving.
    incoming: Option<Frame>,
    reservation: Option<Reservation>,
    /// The skimmed input ends within a body that has no `content-length`.
    is_skimming_body: bool,
    /// The remaining work of the last frame. The next frame waits for it.
    steps: VecDeque<Step>,
    /// The receipt id of that frame, which an error names.
    receipt: Option<Vec<u8>>,
    transactions: BTreeMap<Vec<u8>, Transaction>,
    /// The steps of a COMMIT are running.
    is_committing: bool,
    /// The prefetch count of the latest subscription.
    prefetch: u32,
}

impl Connection {
    /// Creates the state machine for an accepted socket. `http_login` is the user and the password
    /// of a WebSocket request.
    pub fn new(
        sessions: &Arc<Sessions>,
        peer: Peer,
        protocol: Protocol,
        http_login: Option<(String, Vec<u8>)>,
    ) -> Connection {
        let writer = Writer::new(sessions.protocols(), protocol.is_web());
        Connection {
            client: ClientSession::new(sessions, login::protocol_name(&writer), peer),
            channels: [None, None],
            http_login: http_login.filter(|_| writer.settings.stomp.use_http_auth),
            writer,
            lifecycle: Lifecycle::Handshake,
            heartbeats: Heartbeats::default(),
            incoming: None,
            reservation: None,
            is_skimming_body: false,
            steps: VecDeque::new(),
            receipt: None,
            transactions: BTreeMap::new(),
            is_committing: false,
            prefetch: 0,
        }
    }

    /// Reads the next part of a frame. Returns the bytes consumed, or `None` if it needs more.
    fn read(&mut self, bytes: &[u8]) -> Result<Option<usize>> {
        if let Some(frame) = &mut self.incoming {
            let (used, is_complete) = frame.read_body(bytes)?;
            if let Some(frame) = self.incoming.take_if(|_| is_complete) {
                self.reservation = None;
                self.translate(frame)?;
            }
            return Ok(Some(used));
        }
        if let skipped @ 1.. = padding(bytes) {
            return Ok(Some(skipped));
        }
        let settings = &self.writer.settings.stomp;
        let bytes_max = match self.lifecycle {
            Lifecycle::Handshake => settings.max_frame_size_unauthenticated,
            _ => settings.max_frame_size,
        };
        self.receipt = None;
        let Some((frame, size)) =
            Frame::parse_head(bytes, self.writer.version, bytes_max as usize)?
        else {
            return Ok(None);
        };
        self.receipt = frame.get("receipt").map(Vec::from);
        if self.lifecycle == Lifecycle::Handshake && !matches!(frame.command, "CONNECT" | "STOMP") {
            if !settings.implicit_connect {
                return Err(fatal(
                    "Illegal command",
                    "You must log in using CONNECT first",
                ));
            }
            self.connect(&Frame::default())?;
            return Ok(Some(0));
        }
        self.client
            .check_body_size(frame.content_length.unwrap_or(0) as u64)?;
        self.incoming = Some(frame);
        Ok(Some(size))
    }

    /// Why the next bytes of the arriving body must wait. Reserves memory for a large one.
    fn hold_body(&mut self) -> Option<Parsed> {
        let frame = self.incoming.as_ref()?;
        if frame.command == "SEND"
            && self.client.flow.blocks_publish(self.reservation.as_ref())
            && !self.is_exempt(frame)
        {
            return Some(Parsed::Blocked);
        }
        let is_large = frame.content_length.unwrap_or(frame.body.len()) >= RESERVED_BYTES_MIN;
        if is_large && self.reservation.is_none() {
            let size = frame.content_length.unwrap_or(frame.body_bytes_max);
            self.reservation = self.client.flow.admit_body(size as u64, true);
        }
        (is_large && self.reservation.is_none()).then_some(Parsed::Deferred)
    }

    fn flush(&mut self) {
        self.client.flush(generations(&self.channels));
        self.client
            .send_confirms(&mut self.channels, &mut self.writer);
    }

    /// As in RabbitMQ, this ERROR leaves the connection and its other subscriptions open.
    fn consumer_cancelled(&mut self, handle: u64, reason: Option<Fault>) {
        let (_, _, index) = SessionChannel::split_handle(handle);
        if let [_, Some(channel)] = &mut self.channels
            && let Some(tag) = channel.cancel_by_broker(&self.client, index)
        {
            self.writer.end_subscription(&tag);
            let id = tag.get(ID_TAG.len()..).unwrap_or_default();
            let reason = reason
                .map(|it| format!(": {}", it.text))
                .unwrap_or_default();
            let detail = format!(
                "The broker has ended the subscription '{}'{reason}.\n",
                shown(id)
            );
            self.writer.error(
                "Server cancelled subscription",
                &detail,
                Some(("subscription", id)),
            );
        }
    }

    /// Ends the connection. The ERROR of a refused message takes precedence over `error`.
    fn end(&mut self, mut error: Option<Error>) {
        if self.lifecycle == Lifecycle::Closed {
            return;
        }
        self.flush();
        if let Some(Error::Fatal(message, detail)) = &error {
            let text = format!("{message}: {}", detail.trim_end());
            self.client.note_refusal(&Fault::precondition(text));
        }
        if let Some(Error::Refused(fault)) = &error {
            self.client.note_refusal(fault);
            error = Some(fatal(
                &fault.code.name().to_lowercase(),
                format!("{} - {}", fault.code.name(), fault.text),
            ));
        }
        if let Some(id) = self.writer.refused_receipt() {
            self.receipt = Some(id.to_vec());
            let detail = "A queue has refused a message that was sent since the last receipt.\n";
            error = Some(fatal("Message refused", detail));
        }
        if let Some(Error::Fatal(message, detail)) = error {
            let text = format!("{message}: {}", detail.trim_end());
            self.client.log_close(&text, None);
            self.writer.error(
                &message,
                &detail,
                self.receipt.as_deref().map(|id| ("receipt-id", id)),
            );
        }
        self.terminate();
    }
}

impl ClientProtocol for Connection {
    leveret_node::lend_parts!(client, channels, writer.output);

    #[inline(always)]
    fn status(&self) -> Status {
        Status {
            lifecycle: self.lifecycle,
            heartbeats: self.heartbeats,
            has_steps: !self.steps.is_empty(),
            awaited_record: match self.steps.front() {
                Some(Step::AwaitJournal(at)) => Some(*at),
                _ => None,
            },
            is_backlogged: self.writer.has_too_many_receipts(),
            ..Status::default()
        }
    }

    /// The connection collects a body itself, because a frame need not give its length.
    fn parse(&mut self, bytes: &[u8]) -> Parsed {
        if let Some(held) = self.hold_body() {
            return held;
        }
        let read = self.read(bytes).unwrap_or_else(|error| {
            self.fail(error);
            Some(0)
        });
        self.run_steps();
        read.map_or(Parsed::Incomplete, Parsed::Consumed)
    }

    fn skim(&mut self, bytes: &[u8], is_first: bool) -> Option<(usize, Skimmed)> {
        let kind_of = |frame: &Frame| match frame.command {
            "SEND" => Skimmed::Publishes(1),
            "ACK" | "NACK" | "COMMIT" => Skimmed::Settlement,
            _ => Skimmed::Other,
        };
        let mut kind = Skimmed::Other;
        if is_first {
            self.is_skimming_body = false;
        }
        // The head of a blocked frame is parsed already.
        if let Some(frame) = self.incoming.as_ref().filter(|_| is_first) {
            kind = kind_of(frame);
            self.is_skimming_body = frame.content_length.is_none();
            if let Some(length) = frame.content_length {
                return Some((length.saturating_sub(frame.body.len()) + 1, kind));
            }
        }
        if self.is_skimming_body {
            let end = bytes.iter().position(|byte| *byte == 0);
            self.is_skimming_body = end.is_none();
            return Some((end.map_or(bytes.len(), |at| at + 1), kind));
        }
        if let skipped @ 1.. = padding(bytes) {
            return Some((skipped, Skimmed::Other));
        }
        let bytes_max = self.writer.settings.stomp.max_frame_size as usize;
        let (frame, size) = Frame::parse_head(bytes, self.writer.version, bytes_max).ok()??;
        let kind = kind_of(&frame);
        if kind == Skimmed::Settlement {
            return Some((size, kind));
        }
        self.is_skimming_body = frame.content_length.is_none();
        Some((size + frame.content_length.unwrap_or(0), kind))
    }

    fn resume(&mut self) -> bool {
        if !self.steps.is_empty() {
            self.run_steps();
            self.client.end_read(&self.channels);
            self.client
                .send_confirms(&mut self.channels, &mut self.writer);
        }
        true
    }

    fn after_deliveries(&mut self) {
        if self.writer.refused_receipt().is_some() {
            self.end(None);
        } else if matches!(self.steps.front(), Some(Step::AwaitConfirms))
            && !self.writer.awaits_confirms()
            && !self.client.is_waiting()
        {
            // The last confirm was sent after the step had run.
            self.client.outbox().wake();
        }
    }

    fn notify(&mut self, notice: Notice) {
        match notice {
            Notice::ConsumerCancelled(handle) => self.consumer_cancelled(handle, None),
            Notice::ConsumerFailed(handle, fault) => self.consumer_cancelled(handle, Some(fault)),
            Notice::ChannelFailed(_, fault) | Notice::Close(fault) => {
                // No frame has caused this ERROR.
                self.receipt = None;
                self.end(Some(fault.into()));
            }
            Notice::NoQuorum => {
                self.client.end_request();
                self.steps
                    .retain(|step| !matches!(step, Step::CloseSession));
            }
            Notice::HeartbeatDue => self.writer.heartbeat(),
            Notice::FreeBuffers => self.steps.shrink_to_fit(),
            Notice::Alarm | Notice::HungUp(_) | Notice::TimedOut(_) | Notice::Tick => {}
        }
    }

    fn forget_late(&mut self, _: u16, tags: &[u64], _: Reaction) {
        self.writer.forget(tags);
    }

    fn mark_redeliveries(&mut self) {
        (self.writer.output).mark_lost_deliveries(&mut self.client, mark_redelivered);
    }

    fn own_bytes(&self) -> usize {
        self.incoming.as_ref().map_or(0, Frame::bytes)
    }

    fn terminate(&mut self) {
        self.lifecycle = Lifecycle::Closed;
        self.steps.clear();
        self.transactions.clear();
        // `skim` needs `incoming` to count the publishes that are left.
        self.reservation = None;
        self.client.flush(|_| 0);
        self.client.release(&mut self.channels);
    }
}
