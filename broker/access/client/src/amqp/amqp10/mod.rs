//! One AMQP 1.0 link behind the methods of AMQP 0-9-1, so that a shovel moves messages by the same
//! rules whichever protocol an end speaks.
//!
//! | the owner sends or gets | on the link |
//! |---|---|
//! | `basic.consume`, `basic.qos` | attach as a receiver; credit for the free prefetch slots |
//! | its `basic.ack`, `basic.reject` | `accepted`, `released` |
//! | `basic.publish` | a transfer, once there is credit |
//! | the peer's `basic.ack`, `basic.nack` | `accepted`, any other outcome; `requeue` marks `released` |
//! | `channel.close`, `channel.open` | detach; attach a sender again |
//!
//! A message has its stored form, whose original keeps the sections.

pub(super) mod open;
mod receive;
mod send;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use leveret_amqp_codec::method::{
    BasicConsumeOk, BasicQosOk, ChannelCloseOk, ChannelOpenOk, ConfirmSelectOk, ConnectionCloseOk,
};
use leveret_amqp_codec::{Method, ReplyCode};
use leveret_amqp10_codec::Value::{self, Bool, Encoded, Null, Ubyte, Uint};
use leveret_amqp10_codec::descriptor::{
    ATTACH, BEGIN, CLOSE, DETACH, DISPOSITION, END, FLOW, SOURCE, TARGET, TRANSFER,
};
use leveret_amqp10_codec::{Frame, Malformed, encode, put_frame};

use self::open::Handshake;
use self::receive::Receiver;
use self::send::Sender;
use super::{CHANNEL, Closed, Content, Incoming};

/// Both session windows. Link credit alone limits the messages in flight.
const WINDOW: u32 = i32::MAX as u32;
/// The terminus durability `unsettled-state`. A queue that the address declares is then durable.
const DURABLE: Value<'_> = Uint(2);

/// The link that a connection attaches.
#[derive(Clone, Copy, Debug)]
pub struct Link<'a> {
    /// The address of the source or the target.
    pub address: &'a str,
    /// The client receives; otherwise it sends.
    pub receives: bool,
    /// The sender settles each message when it sends it.
    pub is_presettled: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Detached,
    Attaching,
    Attached,
    Detaching,
}

/// The state of a connection with one session and one link.
pub(super) struct Connection {
    handshake: Handshake,
    address: String,
    /// The virtual host and the name of the shovel that owns the connection.
    shovel: Option<(String, String)>,
    receives: bool,
    is_presettled: bool,
    state: State,
    /// The link is to be attached again once the peer has answered its detach.
    reattaches: bool,
    /// Methods for the owner.
    events: VecDeque<Incoming>,
    next_incoming_id: u32,
    sender: Sender,
    receiver: Receiver,
}

impl super::Client {
    /// Makes the warnings of an AMQP 1.0 client name its shovel.
    pub fn name_shovel(&mut self, vhost: &str, name: &str) {
        if let Some(connection) = &mut self.amqp10 {
            connection.shovel = Some((vhost.to_owned(), name.to_owned()));
        }
    }
}

impl From<Malformed> for Closed {
    fn from(malformed: Malformed) -> Closed {
        Closed::Lost(format!("invalid AMQP 1.0 from the peer: {malformed}"))
    }
}

/// The condition of an error, and the text that reports it.
fn describe(error: Value<'_>) -> Option<(&str, String)> {
    let [condition, text] = error.composite()?.1.fields().ok()?;
    let condition = condition.text()?;
    let text = text.text().unwrap_or_default();
    Some((condition, format!("{condition} {text:.500}")))
}

fn ended(endpoint: &str, error: Value<'_>) -> Closed {
    Closed::Lost(match describe(error) {
        Some((_, text)) => format!("the peer ended the {endpoint}: {text}"),
        None => format!("the peer ended the {endpoint}"),
    })
}

impl Connection {
    fn emit(&mut self, method: impl Into<Method>, content: Option<Content>) {
        self.events.push_back(Incoming {
            channel: CHANNEL,
            method: method.into(),
            content,
        });
    }

    /// The bytes of the messages that wait for credit.
    pub fn waiting_bytes(&self) -> usize {
        self.sender.waiting_bytes
    }

    /// The interval of this side's heartbeats, and the silence after which the peer is lost.
    pub fn heartbeats(&self) -> (Duration, Duration) {
        self.handshake.heartbeats()
    }

    /// Does what a method of the owner stands for.
    pub fn put(&mut self, method: Method, out: &mut Vec<u8>) {
        match method {
            Method::ConfirmSelect(_) => self.emit(ConfirmSelectOk {}, None),
            Method::BasicQos(qos) => {
                self.receiver.set_prefetch(qos.prefetch_count);
                self.emit(BasicQosOk {}, None);
            }
            Method::BasicConsume(consume) if self.state == State::Detached => {
                self.receiver.start_at(&consume.arguments);
                self.attach(out);
            }
            Method::BasicConsume(_) => self.add_window(out),
            Method::BasicAck(ack) => self.accept(ack.delivery_tag, ack.multiple, out),
            Method::BasicReject(reject) => self.release(reject.delivery_tag, out),
            Method::ChannelOpen(_) if self.receives => self.emit(ChannelOpenOk::default(), None),
            Method::ChannelOpen(_) => {
                self.sender.forget_messages();
                self.reattaches = self.state != State::Detached;
                if self.reattaches {
                    self.detach(out)
                } else {
                    self.attach(out)
                }
            }
            Method::ChannelClose(_) if self.state == State::Detached => {
                self.emit(ChannelCloseOk {}, None);
            }
            Method::ChannelClose(_) => self.detach(out),
            Method::ConnectionClose(_) => {
                // A broker may drop the settlements of a link that its connection's close ends.
                self.handshake.is_closing = true;
                match self.state {
                    State::Detached => put_frame(out, 0, CLOSE, &[]),
                    _ => self.detach(out),
                }
            }
            _ => {}
        }
    }

    fn attach(&mut self, out: &mut Vec<u8>) {
        let mut fields = [Null; 8];
        (fields[0], fields[1]) = (self.address.as_str().into(), DURABLE);
        let filter = self.receiver.filter();
        fields[7] = filter.as_deref().map_or(Null, Encoded);
        let (source, target) = if self.receives {
            (&fields[..], &[][..])
        } else {
            (&[][..], &fields[..])
        };
        let attach = [
            self.handshake.link_name.as_str().into(),
            Uint(0),
            Bool(self.receives),
            Ubyte(self.is_presettled.into()),
            Ubyte(0),
            Encoded(&encode::composite(SOURCE, source)),
            Encoded(&encode::composite(TARGET, target)),
            Null,
            Null,
            if self.receives { Null } else { Uint(0) },
        ];
        put_frame(out, 0, ATTACH, &attach);
        (self.sender.delivery_count, self.sender.credit) = (0, 0);
        (self.state, self.reattaches) = (State::Attaching, false);
    }

    /// Detaches without closing, which would delete a durable subscription.
    fn detach(&mut self, out: &mut Vec<u8>) {
        if std::mem::replace(&mut self.state, State::Detaching) != State::Detaching {
            put_frame(out, 0, DETACH, &[Uint(0)]);
        }
    }

    fn put_flow(&self, link: &[Value<'_>], out: &mut Vec<u8>) {
        let session = [
            self.next_incoming_id,
            WINDOW,
            self.sender.next_outgoing_id,
            WINDOW,
        ];
        put_frame(out, 0, FLOW, &[&session.map(Uint), link].concat());
    }

    /// Handles the peer's frames until there is a method for the owner.
    pub fn parse(
        &mut self,
        input: &mut BytesMut,
        out: &mut Vec<u8>,
    ) -> Result<Option<Incoming>, Closed> {
        while self.events.is_empty() && self.handshake.take_header(input)? {
            let Some(frame) = Frame::parse(input, self.handshake.frame_max)? else {
                break;
            };
            let (size, handled) = (frame.size, self.handle(&frame, out));
            input.advance(size);
            handled?;
        }
        Ok(self.events.pop_front())
    }

    fn handle(&mut self, frame: &Frame<'_>, out: &mut Vec<u8>) -> Result<(), Closed> {
        let fields = frame.performative;
        match frame.code {
            None => {}
            Some(BEGIN) => {
                let [_, next_id, window] = fields.fields()?;
                (self.next_incoming_id, self.sender.window) = (next_id.number()?, window.number()?);
                if self.receives {
                    self.emit(ChannelOpenOk::default(), None)
                } else {
                    self.attach(out)
                }
            }
            Some(ATTACH) => self.attached(fields, out)?,
            Some(FLOW) => self.flow(fields, out)?,
            Some(TRANSFER) => self.transfer(frame, out)?,
            Some(DISPOSITION) if self.state == State::Attached => self.disposition(fields, out)?,
            Some(DISPOSITION) => {}
            Some(DETACH) => self.detached(fields, out)?,
            Some(END) => return Err(ended("session", fields.fields::<1>()?[0])),
            Some(CLOSE) => match fields.fields()? {
                [Null] if self.handshake.is_closing => self.emit(ConnectionCloseOk {}, None),
                [error] => return Err(ended("connection", error)),
            },
            Some(code) => self.handshake.handle(code, fields, out)?,
        }
        Ok(())
    }

    fn attached(&mut self, attach: Value<'_>, out: &mut Vec<u8>) -> Result<(), Closed> {
        let [
            _,
            _,
            _,
            _,
            _,
            source,
            target,
            _,
            _,
            count,
            size_max,
            offered,
        ] = attach.fields()?;
        // A null terminus refuses the link, and a detach gives the reason.
        let terminus = if self.receives { source } else { target };
        if self.state != State::Attaching || terminus.is_null() {
            return Ok(());
        }
        self.state = State::Attached;
        if self.receives && self.receiver.lacked_filter(offered) {
            self.reattaches = true;
            self.detach(out);
        } else if self.receives {
            self.receiver.attached(count.number_or(0)?);
            self.renew_credit(out);
            self.emit(BasicConsumeOk::default(), None);
        } else {
            self.sender.size_max = size_max.number_or(0)?;
            self.emit(ChannelOpenOk::default(), None);
        }
        Ok(())
    }

    fn flow(&mut self, flow: Value<'_>, out: &mut Vec<u8>) -> Result<(), Closed> {
        let [seen, window, _, _, handle, count, credit, _, drain, echo] = flow.fields()?;
        self.sender.set_window(window.number()?, seen.number_or(0)?);
        let is_for_link = !handle.is_null() && self.state == State::Attached;
        if is_for_link && !self.receives && !credit.is_null() {
            self.sender
                .set_credit(credit.number()?, count.number_or(0)?);
        }
        self.send_waiting(out);
        let (drain, echo) = (drain.flag()?, echo.flag()?);
        if is_for_link && self.receives {
            if echo {
                self.grant(out);
            }
        } else if is_for_link && (drain || echo) {
            let [count, credit] = self.sender.report(drain).map(Uint);
            self.put_flow(&[Uint(0), count, credit, Null, Bool(drain)], out);
        } else if echo {
            self.put_flow(&[], out);
        }
        Ok(())
    }

    fn detached(&mut self, detach: Value<'_>, out: &mut Vec<u8>) -> Result<(), Closed> {
        let [_, closed, error] = detach.fields()?;
        if std::mem::replace(&mut self.state, State::Detached) == State::Detaching {
            match (self.handshake.is_closing, self.reattaches) {
                (true, _) => put_frame(out, 0, CLOSE, &[]),
                (false, true) => self.attach(out),
                (false, false) => self.emit(ChannelCloseOk {}, None),
            }
            return Ok(());
        }
        put_frame(out, 0, DETACH, &[Uint(0), Bool(closed.flag()?)]);
        Err(match describe(error) {
            // Both get the reply code that they have in AMQP 0-9-1, which `Closed::cause` expects.
            Some((condition, text))
                if send::is_about_the_message(condition) && self.sender.has_unsettled()
                    || text.contains(super::STREAM_OFFSET) =>
            {
                Closed::Refused(ReplyCode::PreconditionFailed.code(), text)
            }
            _ => ended("link", error),
        })
    }
}
