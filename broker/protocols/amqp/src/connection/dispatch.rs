//! Parses input into frames and dispatches them to the handshake, the connection or a channel.

use leveret_amqp_codec::content::ContentHeaderRef;
use leveret_amqp_codec::frame::{
    BODY, FRAME_HEAD, HEADER, METHOD, unexpected_frame_text, unknown_frame_text,
};
use leveret_amqp_codec::method::{
    self, BasicAck, BasicNack, BasicPublish, BasicReject, ChannelClose, ChannelCloseOk,
    ChannelOpenOk, ConnectionCloseOk, ConnectionUpdateSecretOk, split_method,
};
use leveret_amqp_codec::{
    BasicPublishRef, FrameKind, FrameRef, Method, MethodError, ReplyCode, parse_frame,
};
use leveret_node::session::driver::{Parsed, RESERVED_BYTES_MIN};
use leveret_node::session::{Ending, Fault, Publish, Refused, generations};

use super::{Connection, Phase, described};
use crate::channel::Channel;

/// The fan-out that a frame counts as if it was routed to find it exempt from `max-bytes`. A read
/// can hold thousands of body frames of one message.
const EXEMPT_FRAME_FAN_OUT: usize = 128;

/// A fault, with the class and method id that caused it.
struct Failed {
    fault: Fault,
    id: (u16, u16),
}

impl Failed {
    fn of(id: u32) -> impl FnOnce(Fault) -> Failed {
        move |fault| Failed {
            fault,
            id: ((id >> 16) as u16, id as u16),
        }
    }

    fn plain(fault: Fault) -> Failed {
        Failed { fault, id: (0, 0) }
    }
}

impl From<MethodError> for Failed {
    fn from(error: MethodError) -> Self {
        Failed {
            fault: Fault::hard(error.reply_code(), error.to_string()),
            id: error.ids(),
        }
    }
}

impl Connection {
    /// Handles the protocol header, one frame, or all three frames of a publish.
    #[inline]
    pub(super) fn next_frames(&mut self, bytes: &[u8]) -> Parsed {
        if self.discards_input {
            return Parsed::Consumed(bytes.len());
        }
        if self.phase == Phase::Header {
            return self.protocol_header(bytes);
        }
        if self.core.client.flow.alarm().is_some() && self.is_blocked_by_alarm(bytes) {
            if !self.is_exempt(bytes) {
                self.notify_blocked();
                return Parsed::Blocked;
            }
            self.notify_unblocked();
            self.core.client.flow.count_work(EXEMPT_FRAME_FAN_OUT);
        }
        let (frame, size) = match parse_frame(
            bytes,
            self.core.frame_max.saturating_add(self.core.frame_slack),
        ) {
            Ok(Some(found)) => found,
            Ok(None) => return Parsed::Incomplete,
            Err(error) => {
                let fault = Fault::hard(error.reply_code(), error.to_string());
                self.refuse_frame(fault);
                return Parsed::Consumed(bytes.len());
            }
        };
        if frame.kind == FrameKind::Header && !self.admit_header(&frame) {
            return Parsed::Deferred;
        }
        self.core.client.begin_request();
        let done = match self.frame(&frame, bytes.get(size..).unwrap_or_default()) {
            Ok(more) => size + more,
            // The frame stays in the input and is handled again when the answer arrives.
            Err(failed) if failed.fault.waits => return Parsed::Deferred,
            Err(failed) => {
                self.fail(frame.channel, failed);
                size
            }
        };
        self.core.client.end_request();
        Parsed::Consumed(done)
    }

    /// Whether `bytes` start with a frame that must wait for the end of the alarm. Content counts,
    /// because a message begun before an alarm must not grow during it.
    fn is_blocked_by_alarm(&self, bytes: &[u8]) -> bool {
        let publish_id = BasicPublish::ID.to_be_bytes();
        let reserved = match *bytes {
            [METHOD, ..] if bytes.get(FRAME_HEAD..FRAME_HEAD + 4) == Some(&publish_id) => None,
            [HEADER, ..] => None,
            [BODY, high, low, ..] => {
                let number = usize::from(u16::from_be_bytes([high, low]));
                let channel = self.channels.get(number).and_then(Option::as_deref);
                channel.and_then(Channel::reservation)
            }
            _ => return false,
        };
        // A publish that already waits for an answer must finish, because deliveries wait for it.
        let client = &self.core.client;
        self.phase == Phase::Running
            && !client.has_open_request()
            && client.flow.blocks_publish(reserved)
    }

    /// Whether `bytes` start with a frame of a publish that `max-bytes` does not hold back. The
    /// route is known only once the content header is complete.
    #[cold]
    fn is_exempt(&self, bytes: &[u8]) -> bool {
        let client = &self.core.client;
        let (true, &[kind @ (HEADER | BODY), high, low, ..]) =
            (client.flow.has_exemptions(), bytes)
        else {
            return client.flow.has_exemptions();
        };
        let channel = self
            .channels
            .get(usize::from(u16::from_be_bytes([high, low])));
        let arriving = channel.and_then(|channel| channel.as_ref()?.arriving());
        let Some([exchange, key, mut properties]) = arriving else {
            return true;
        };
        if kind == HEADER {
            let frame_max = self.core.frame_max.saturating_add(self.core.frame_slack);
            let Ok(Some((frame, _))) = parse_frame(bytes, frame_max) else {
                return true;
            };
            match ContentHeaderRef::parse_from(frame.payload, client.principal().carries_originals)
            {
                Ok(header) => properties = header.properties,
                Err(_) => return true,
            }
        }
        client.flow.is_exempt(exchange, key, Some(properties))
    }

    /// Reserves memory for a large body. Returns `false` if the connection must wait. A malformed
    /// header passes, and is refused when it is handled.
    fn admit_header(&mut self, frame: &FrameRef<'_>) -> bool {
        let client = &mut self.core.client;
        let size = ContentHeaderRef::parse(frame.payload).map_or(0, |header| header.body_size);
        if size < RESERVED_BYTES_MIN as u64 || client.check_body_size(size).is_err() {
            return true;
        }
        let mut channels = self.channels.iter().flatten();
        let may_wait = !channels.any(|channel| channel.reservation().is_some());
        if let Some(Some(channel)) = self.channels.get_mut(usize::from(frame.channel))
            && channel.expects_content()
            && channel.reservation().is_none()
        {
            match client.flow.admit_body(size, may_wait) {
                Some(reservation) => channel.keep_reservation(reservation),
                None => return false,
            }
        }
        true
    }

    /// Closes the connection after a framing error.
    fn refuse_frame(&mut self, fault: Fault) {
        if self.is_open() {
            self.core.client.note_refusal(&fault);
            self.flush();
            self.close(fault, 0, 0);
            // The start of the next frame is unknown.
            self.discards_input = true;
        } else {
            self.refuse_handshake("malformed frame in the handshake");
        }
    }

    /// Closes the channel or the connection, as the fault requires.
    fn fail(&mut self, number: u16, failed: Failed) {
        let (class_id, method_id) = failed.id;
        // A passive exchange.declare or queue.declare only asks whether the object exists.
        let is_probe =
            failed.fault.code == ReplyCode::NotFound && matches!(failed.id, (40 | 50, 10));
        if !is_probe {
            self.core.client.note_refusal(&failed.fault);
        }
        if failed.fault.hard || number == 0 {
            self.flush();
            self.close(failed.fault, class_id, method_id);
        } else {
            let client = &self.core.client;
            client.log(Refused {
                is_routine: is_probe,
                channel: Some(number),
                ..client.refused(Ending::Channel, &described(&failed.fault))
            });
            self.close_channel(number, &failed.fault, class_id, method_id);
        }
    }

    /// Sends channel.close with an error and waits for close-ok. The caller logs the reason.
    pub(super) fn close_channel(
        &mut self,
        number: u16,
        fault: &Fault,
        class_id: u16,
        method_id: u16,
    ) {
        // Earlier publishes on the channel still take effect and are confirmed.
        self.flush();
        let Some(Some(channel)) = self.channels.get_mut(usize::from(number)) else {
            return;
        };
        let text = fault.code.text(&fault.text);
        channel.release(&mut self.core);
        channel.set_closing();
        self.flush();
        self.core.send(
            number,
            ChannelClose {
                reply_code: fault.code.code(),
                reply_text: text,
                class_id,
                method_id,
            },
        );
    }

    /// Handles one frame. `rest` is the input after it; returns how many bytes of `rest` were
    /// consumed as well.
    #[inline(always)]
    fn frame(&mut self, frame: &FrameRef<'_>, rest: &[u8]) -> Result<usize, Failed> {
        if self.phase == Phase::Closing {
            return self.frame_while_closing(frame).map(|()| 0);
        }
        if frame.kind == FrameKind::Heartbeat {
            return self.heartbeat(frame).map(|()| 0);
        }
        if frame.channel == 0 {
            return self.connection_frame(frame).map(|()| 0);
        }
        if self.phase != Phase::Running {
            self.refuse_handshake("frame on a channel before the connection was open");
            return Ok(0);
        }
        let number = usize::from(frame.channel);
        let Some(mut channel) = self.channels.get_mut(number).and_then(Option::take) else {
            return self.frame_without_channel(frame).map(|()| 0);
        };
        let result = if channel.is_closing() {
            Ok(self.frame_on_closing_channel(frame))
        } else {
            self.channel_frame(&mut channel, frame, rest)
                .map(|used| (used, true))
        };
        match result {
            Ok((used, keep)) => {
                if keep
                    && !channel.is_released()
                    && let Some(entry) = self.channels.get_mut(number)
                {
                    *entry = Some(channel);
                }
                Ok(used)
            }
            Err(failed) => {
                if let Some(entry) = self.channels.get_mut(number) {
                    *entry = Some(channel);
                }
                Err(failed)
            }
        }
    }

    fn heartbeat(&mut self, frame: &FrameRef<'_>) -> Result<(), Failed> {
        let fault = match (frame.channel, frame.payload.is_empty()) {
            (0, true) => return Ok(()),
            (_, true) => Fault::hard(ReplyCode::UnexpectedFrame, unexpected_frame_text(frame)),
            (_, false) => Fault::hard(ReplyCode::FrameError, unknown_frame_text(frame)),
        };
        if self.phase != Phase::Running {
            self.refuse_handshake("malformed heartbeat in the handshake");
            return Ok(());
        }
        Err(Failed::plain(fault))
    }

    /// Handles a frame after the broker has sent channel.close: ignores all but close-ok and the
    /// client's own channel.close. Returns the extra bytes consumed and whether the channel
    /// remains.
    fn frame_on_closing_channel(&mut self, frame: &FrameRef<'_>) -> (usize, bool) {
        if frame.kind != FrameKind::Method {
            return (0, true);
        }
        match split_method(frame.payload) {
            Ok((ChannelCloseOk::ID, _)) => {
                self.core.client.remove_channel(frame.channel);
                (0, false)
            }
            Ok((ChannelClose::ID, _)) => {
                self.core.send(frame.channel, ChannelCloseOk {});
                (0, true)
            }
            _ => (0, true),
        }
    }

    #[inline(always)]
    fn channel_frame(
        &mut self,
        channel: &mut Channel,
        frame: &FrameRef<'_>,
        rest: &[u8],
    ) -> Result<usize, Failed> {
        match frame.kind {
            FrameKind::Method => {
                let (id, args) =
                    split_method(frame.payload).map_err(|e| decode_failure(frame, e))?;
                if channel.expects_content() {
                    let fault = Fault::hard(ReplyCode::UnexpectedFrame, channel.unexpected_text());
                    return Err(Failed::of(BasicPublish::ID)(fault));
                }
                match id {
                    BasicPublish::ID => {
                        let publish = BasicPublishRef::decode(args)?;
                        self.publish(channel, frame.channel, &publish, rest)
                    }
                    BasicAck::ID => {
                        let ack = BasicAck::decode(args)?;
                        channel.ack(&mut self.core, ack).map_err(Failed::of(id))?;
                        Ok(0)
                    }
                    BasicReject::ID => {
                        let reject = BasicReject::decode(args)?;
                        channel
                            .reject(&mut self.core, reject)
                            .map_err(Failed::of(id))?;
                        Ok(0)
                    }
                    BasicNack::ID => {
                        let nack = BasicNack::decode(args)?;
                        channel.nack(&mut self.core, nack).map_err(Failed::of(id))?;
                        Ok(0)
                    }
                    _ => self.channel_method(channel, frame).map(|()| 0),
                }
            }
            FrameKind::Header | FrameKind::Body => {
                // Content without a preceding basic.publish has no method to report.
                let id = if channel.expects_content() {
                    BasicPublish::ID
                } else {
                    0
                };
                channel
                    .content_frame(&mut self.core, frame)
                    .map_err(Failed::of(id))?;
                Ok(0)
            }
            FrameKind::Heartbeat => Ok(0),
        }
    }

    /// Handles basic.publish. If header and body are already in the input, the message is published
    /// straight from there.
    #[inline]
    fn publish(
        &mut self,
        channel: &mut Channel,
        number: u16,
        publish: &BasicPublishRef<'_>,
        rest: &[u8],
    ) -> Result<usize, Failed> {
        // Above `max-bytes`, the content frames decide whether a new publish is blocked.
        let client = &self.core.client;
        let is_admitted = client.flow.alarm().is_none() || client.has_open_request();
        let whole = self.whole_content(number, rest).filter(|_| is_admitted);
        let Some((header, body, used)) = whole else {
            channel.begin_content(publish);
            return Ok(0);
        };
        Channel::check_class(&header).map_err(Failed::of(BasicPublish::ID))?;
        channel
            .publish(
                &mut self.core,
                &Publish {
                    exchange: publish.exchange,
                    routing_key: publish.routing_key,
                    mandatory: publish.mandatory,
                    immediate: publish.immediate,
                    properties: header.properties,
                    body,
                },
            )
            .map_err(Failed::of(BasicPublish::ID))?;
        Ok(used)
    }

    /// Returns the header, the body and their encoded size, if `rest` starts with both in one frame
    /// each.
    #[inline]
    fn whole_content<'b>(
        &self,
        number: u16,
        rest: &'b [u8],
    ) -> Option<(ContentHeaderRef<'b>, &'b [u8], usize)> {
        let (frame, size) = parse_frame(rest, self.core.frame_max).ok()??;
        if frame.kind != FrameKind::Header || frame.channel != number {
            return None;
        }
        let header = ContentHeaderRef::parse(frame.payload).ok()?;
        if header.body_size == 0 {
            return Some((header, &[], size));
        }
        let (body, body_size) = parse_frame(rest.get(size..)?, self.core.frame_max).ok()??;
        let whole = body.kind == FrameKind::Body
            && body.channel == number
            && body.payload.len() as u64 == header.body_size;
        whole.then_some((header, body.payload, size + body_size))
    }

    /// Handles a channel method other than publish, ack, nack and reject.
    fn channel_method(
        &mut self,
        channel: &mut Channel,
        frame: &FrameRef<'_>,
    ) -> Result<(), Failed> {
        // The flush below orders the method's effects and reply after all earlier input.
        let method = Method::decode(frame.payload)?;
        let (class_id, method_id) = method.id();
        let id = method::method_id(class_id, method_id);
        let generation = channel.generation();
        let number = frame.channel;
        let channels = &self.channels;
        self.core.client.flush(|n| {
            if n == number {
                generation
            } else {
                generations(channels)(n)
            }
        });
        match method {
            Method::ChannelOpen(_) => Err(Failed::of(id)(Fault::hard(
                ReplyCode::ChannelError,
                "second 'channel.open' seen",
            ))),
            Method::ChannelClose(_) => {
                channel.release(&mut self.core);
                self.core.client.flush(|_| 0);
                self.core.send(number, ChannelCloseOk {});
                channel.set_released();
                self.core.client.remove_channel(number);
                Ok(())
            }
            method if !method.is_client_sent() || class_id == 10 => {
                Err(Failed::of(id)(unimplemented()))
            }
            Method::ChannelCloseOk(_) | Method::BasicCancelOk(_) => {
                Err(Failed::of(id)(unimplemented()))
            }
            method => channel
                .handle(&mut self.core, method)
                .map_err(Failed::of(id)),
        }
    }

    /// Handles a frame for a channel that is not open.
    fn frame_without_channel(&mut self, frame: &FrameRef<'_>) -> Result<(), Failed> {
        if frame.kind != FrameKind::Method {
            let text = crate::channel::METHOD_EXPECTED;
            return Err(Failed::plain(Fault::hard(ReplyCode::UnexpectedFrame, text)));
        }
        let method = Method::decode(frame.payload).map_err(|e| decode_failure(frame, e))?;
        let (class_id, method_id) = method.id();
        let id = method::method_id(class_id, method_id);
        match method {
            Method::ChannelOpen(_) => self.open_channel(frame.channel),
            method if !method.is_client_sent() || class_id == 10 => {
                Err(Failed::of(id)(unimplemented()))
            }
            _ => Err(Failed::of(id)(Fault::hard(
                ReplyCode::ChannelError,
                "expected 'channel.open'",
            ))),
        }
    }

    fn open_channel(&mut self, number: u16) -> Result<(), Failed> {
        let client = &mut self.core.client;
        let mut state = client.open_channel(number).map_err(Failed::plain)?;
        client.set_default_prefetch(&mut state);
        let at = usize::from(number);
        if at >= self.channels.len() {
            self.channels.resize_with(at + 1, || None);
        }
        self.channels[at] = Some(Box::new(Channel::of(state)));
        self.core.send(number, ChannelOpenOk::default());
        Ok(())
    }

    /// Handles a frame on channel 0.
    fn connection_frame(&mut self, frame: &FrameRef<'_>) -> Result<(), Failed> {
        if frame.kind != FrameKind::Method {
            if self.phase != Phase::Running {
                self.refuse_handshake("content in the handshake");
                return Ok(());
            }
            let text = unexpected_frame_text(frame);
            return Err(Failed::plain(Fault::hard(ReplyCode::UnexpectedFrame, text)));
        }
        let method = match Method::decode(frame.payload) {
            Ok(method) => method,
            Err(error) if self.phase == Phase::Running => return Err(decode_failure(frame, error)),
            Err(error) => {
                self.refuse_handshake(&format!("malformed method in the handshake: {error}"));
                return Ok(());
            }
        };
        let (class_id, method_id) = method.id();
        if self.phase != Phase::Running {
            return self.handshake_method(method).map_err(Failed::plain);
        }
        match method {
            Method::ConnectionClose(_) => {
                let id = method::ConnectionClose::ID;
                self.close_for_client().map_err(Failed::of(id))
            }
            Method::ConnectionUpdateSecret(m) => {
                let id = method::ConnectionUpdateSecret::ID;
                let refused = self.core.client.renew_token(&m.new_secret, &self.channels);
                self.close_channels(refused.map_err(Failed::of(id))?);
                self.core.send(0, ConnectionUpdateSecretOk {});
                Ok(())
            }
            _ => {
                let id = method::method_id(class_id, method_id);
                Err(Failed::of(id)(Fault::hard(
                    ReplyCode::ChannelError,
                    "unexpected method in connection state running",
                )))
            }
        }
    }

    /// Handles a frame after the broker has sent connection.close: ignores all but close-ok and the
    /// client's own connection.close.
    fn frame_while_closing(&mut self, frame: &FrameRef<'_>) -> Result<(), Failed> {
        if frame.channel != 0 || frame.kind != FrameKind::Method {
            return Ok(());
        }
        match split_method(frame.payload) {
            Ok((ConnectionCloseOk::ID, _)) => self.phase = Phase::Closed,
            Ok((method::ConnectionClose::ID, _)) => self.core.send(0, ConnectionCloseOk {}),
            _ => {}
        }
        Ok(())
    }
}

/// Maps a method decoding error. Like RabbitMQ, treats a payload too short for the method ids as an
/// unknown frame.
fn decode_failure(frame: &FrameRef<'_>, error: MethodError) -> Failed {
    match error {
        MethodError::TooShort => {
            let text = unknown_frame_text(frame);
            Failed::plain(Fault::hard(ReplyCode::FrameError, text))
        }
        error => error.into(),
    }
}

fn unimplemented() -> Fault {
    Fault::hard(ReplyCode::CommandInvalid, "unimplemented method")
}
