//! Incoming transfers: collects a delivery's frames, publishes it, and renews the client's credit.
//!
//! Credit is renewed when a message arrives, not when it is confirmed: the session's backpressure
//! on the socket bounds the bytes in flight.

use leveret_amqp10_codec::Value::{self, Bool, Encoded};
use leveret_amqp10_codec::descriptor::REJECTED;
use leveret_amqp10_codec::message::{Sections, inbound};
use leveret_amqp10_codec::{Frame, Malformed, encode};
use leveret_node::session::Publish;

use super::endpoints::queue_deleted;
use super::{Connection, channel_of};
use crate::address::{Address, NAME_BYTES_MAX, is_reply_queue};
use crate::error::{
    DECODE_ERROR, Error, ILLEGAL_STATE, INVALID_FIELD, LIMIT_EXCEEDED, NOT_IMPLEMENTED,
    PRECONDITION_FAILED, Result, SIZE_EXCEEDED, Scope,
};
use crate::link::{Incoming, Link, Partial, Progress, Source, Target, Transfer};
use crate::session::{ACCEPTED, RELEASED, Unconfirmed};
use crate::wire::Returns;

/// The longest delivery tag that the standard allows.
const TAG_BYTES_MAX: usize = 32;
/// The limit on a connection's incomplete deliveries, unless two messages can be larger.
const PARTIAL_BYTES_MAX: u64 = 32 << 20;

/// The identity of an incoming delivery.
#[derive(Clone, Copy)]
pub(super) struct Delivery {
    pub channel: u16,
    pub handle: u32,
    /// The delivery id, unless the client has settled the delivery.
    pub unsettled_id: Option<u32>,
}

impl Connection {
    #[inline]
    pub(super) fn transfer(&mut self, frame: &Frame<'_>) -> Result {
        let [handle, id, tag, format, settled, more, _, _, _, aborted] =
            frame.performative.fields()?;
        let (channel, handle) = (frame.channel, handle.number()?);
        let exceeds_room = self.intake.alarm_allowance.is_some()
            && self.exceeds_room(channel, handle, frame.payload);
        let link = match self.wire.session(channel)?.0.link(handle)? {
            Link::Incoming(link) => link,
            Link::Outgoing(_) => {
                return Err(Error::session(ILLEGAL_STATE, "a receiver sent a transfer"));
            }
            Link::Detached | Link::Detaching => return self.count_transfer(channel, handle, false),
        };
        let (unsettled_id, before) = match &link.partial {
            Some(partial) => (partial.unsettled_id, partial.bytes.len()),
            None => (Some(id.number()?), 0),
        };
        let is_aborted = matches!(aborted, Bool(true));
        let (is_last, is_settled) = (!more.flag()? || is_aborted, settled.flag()?);
        let delivery = Delivery {
            channel,
            handle,
            unsettled_id: unsettled_id.filter(|_| !is_settled),
        };
        let is_first = link.partial.is_none();
        let tag = tag.bytes().filter(|tag| tag.len() <= TAG_BYTES_MAX);
        if is_first && !is_last {
            tag.unwrap_or_default().clone_into(&mut link.first_tag);
        }
        let result = if is_aborted {
            link.partial = None;
            self.intake.shrink(before);
            Ok(())
        } else if (before + frame.payload.len()) as u64 > link.size_max {
            Err(Error::link(
                SIZE_EXCEEDED,
                format!("a message exceeds the limit of {} bytes", link.size_max),
            ))
        } else if format.number_or(0_u32)? != 0 {
            Err(Error::link(
                NOT_IMPLEMENTED,
                "only message format 0 is supported",
            ))
        } else if exceeds_room {
            Err(super::held::no_room())
        } else if is_last && is_first {
            self.receive(delivery, frame.payload)
        } else {
            let bytes = link.partial.take().map(|it| it.bytes).unwrap_or_default();
            self.collect(delivery, bytes, frame.payload, is_last)
        };
        match result {
            Err(error) if error.scope == Scope::Link => {
                self.reject(delivery, &error)?;
                let link = self.incoming(channel, handle);
                let tag = link
                    .filter(|link| {
                        link.target.address().is_none() && delivery.unsettled_id.is_none()
                    })
                    .and_then(|link| {
                        if is_first {
                            tag.map(Vec::from)
                        } else {
                            Some(link.first_tag.clone())
                        }
                    });
                self.detach_for_message(channel, handle, &error, tag.as_deref());
            }
            other => other?,
        }
        self.count_transfer(channel, handle, is_last)
    }

    /// Adds a frame to the earlier `bytes` of its delivery.
    fn collect(
        &mut self,
        delivery: Delivery,
        mut bytes: Vec<u8>,
        payload: &[u8],
        is_last: bool,
    ) -> Result {
        let before = bytes.len();
        bytes.extend_from_slice(payload);
        let mut result = Ok(());
        if is_last {
            result = self.receive(delivery, &bytes);
            if !result
                .as_ref()
                .is_err_and(|error| error.scope == Scope::Wait)
            {
                self.intake.shrink(before);
                return result;
            }
            bytes.truncate(before);
        } else {
            self.intake.partial_bytes += payload.len();
            self.intake.reserve(&mut self.client);
            if self.intake.partial_bytes as u64
                > PARTIAL_BYTES_MAX.max(2 * self.client.body_bytes_max())
            {
                result = Err(Error::link(
                    LIMIT_EXCEEDED,
                    "too many large messages arrive at once",
                ));
            }
        }
        if let Link::Incoming(link) = self
            .wire
            .session(delivery.channel)?
            .0
            .link(delivery.handle)?
        {
            link.partial = Some(Partial {
                unsettled_id: delivery.unsettled_id,
                bytes,
            });
        }
        result
    }

    /// Counts a frame, and renews the link's credit or the session's window when half is used.
    #[inline]
    fn count_transfer(&mut self, channel: u16, handle: u32, is_last: bool) -> Result {
        let (session, out) = self.wire.session(channel)?;
        session.next_incoming_id = session.next_incoming_id.wrapping_add(1);
        session.window_used += 1;
        if let Some(link) = session.links.get_mut(&handle).filter(|_| is_last)
            && let full = self.intake.credit_for(&self.client, link)
            && let Link::Incoming(link) = link
        {
            link.delivery_count = link.delivery_count.wrapping_add(1);
            link.credit = link.credit.saturating_sub(1);
            link.has_published = true;
            if link.credit < full.div_ceil(2) {
                session.grant(out, handle, full);
            }
        }
        if session.window_used > session.window / 2 && !session.is_ended {
            session.put_flow(out, &[]);
        }
        Ok(())
    }

    /// Sends an outcome that waits for no confirm.
    fn settle_now(&mut self, delivery: Delivery, outcome: &[u8]) -> Result {
        let (session, out) = self.wire.session(delivery.channel)?;
        if let Some(id) = delivery.unsettled_id {
            session.put_outcome(out, (id, id), outcome);
        }
        Ok(())
    }

    pub(super) fn reject(&mut self, delivery: Delivery, error: &Error) -> Result {
        error.note(&self.client);
        self.settle_now(
            delivery,
            &encode::composite(REJECTED, &[Encoded(&error.encode())]),
        )
    }

    /// Handles a complete message.
    #[inline]
    fn receive(&mut self, delivery: Delivery, message: &[u8]) -> Result {
        if self.intake.alarm_allowance.is_some() && self.hold_if_blocked(delivery, message)? {
            return Ok(());
        }
        self.publish(delivery, message)
    }

    /// Publishes a message, or runs its request to the management node.
    #[inline]
    pub(super) fn publish(&mut self, delivery: Delivery, message: &[u8]) -> Result {
        let (session, _) = self.wire.session(delivery.channel)?;
        let (fixed, last_route, is_first) = match session.link(delivery.handle)? {
            Link::Incoming(Incoming {
                target: Target::Management(name),
                ..
            }) => {
                let source = Source::Management(name.clone());
                return self.manage(delivery, &source, message);
            }
            Link::Incoming(link) => (
                link.target.address(),
                Some(&mut link.last_route),
                !link.has_published,
            ),
            _ => (None, None, false),
        };
        let open = channel_of(&mut self.channels, delivery.channel)?;
        let mut returns = Returns::default();
        let is_for_queue = fixed.is_some_and(|address| address.queue().is_some());
        let (gets_timestamp, stored) = (self.client.adds_timestamps(), &mut self.intake.properties);
        let published = with_publish(fixed, message, gets_timestamp, stored, |publish| {
            if fixed.is_none_or(|address| address.key.is_none())
                && publish.routing_key.len() <= NAME_BYTES_MAX
                && let Some(last_route) = last_route
            {
                let route = last_route.get_or_insert_default();
                publish.exchange.clone_into(&mut route.exchange);
                publish.routing_key.clone_into(&mut route.key);
            }
            Ok(match delivery.unsettled_id {
                Some(_) => open.publish(&mut self.client, publish, &mut returns),
                None => {
                    // Without an outcome, a return serves only to notice a deleted queue.
                    let mandatory = publish.mandatory && is_for_queue;
                    let publish = Publish {
                        mandatory,
                        ..*publish
                    };
                    open.publish_unconfirmed(&mut self.client, &publish, &mut returns)
                }
            }?)
        });
        match published {
            // A link without an address goes on to serve the other addresses.
            Err(error)
                if error.scope == Scope::Link
                    && fixed.is_none()
                    && delivery.unsettled_id.is_some() =>
            {
                return self.reject(delivery, &error);
            }
            other => other?,
        }
        if let Some(id) = delivery.unsettled_id {
            let handle = delivery.handle;
            let publish = (!returns.is_unroutable).then_some(Unconfirmed { id, handle });
            session.unconfirmed.push_back(publish);
        }
        if returns.is_unroutable {
            // As in RabbitMQ, the release of its first message leaves a link attached.
            let link = session.link(delivery.handle)?;
            let has_published = matches!(link, Link::Incoming(link) if link.has_published);
            self.settle_now(delivery, RELEASED)?;
            if is_for_queue && has_published {
                self.detach_link(delivery.channel, delivery.handle, &queue_deleted());
            }
        } else if is_first
            && let Link::Incoming(link) = session.link(delivery.handle)?
            && let Some(name) = link.target.address().and_then(Address::queue)
            && self
                .client
                .config()
                .compatibility()
                .detaches_senders_of_deleted_queues
        {
            link.queue = self.client.watch_target(name);
        }
        Ok(())
    }

    /// Runs a request to the management node, and responds on the link with `source`.
    fn manage(&mut self, delivery: Delivery, source: &Source, message: &[u8]) -> Result {
        self.flush();
        let mut links = self.wire.session(delivery.channel)?.0.links.iter();
        let Some((&handle, _)) =
            links.find(|(_, link)| matches!(link, Link::Outgoing(it) if it.source == *source))
        else {
            return Err(Error::link(
                ILLEGAL_STATE,
                "a management link needs a receiver of the same name",
            ));
        };
        let steps = self.steps.get_or_insert_default();
        if steps.response.is_none() {
            steps.response = Some(
                steps
                    .request
                    .run(&mut self.client, &self.channels, message)?,
            );
            let at = steps.request.durable_at;
            self.end_step(at)?;
        }
        let steps = self.steps.take().unwrap_or_default();
        self.settle_now(delivery, ACCEPTED)?;
        let (session, out) = self.wire.session(delivery.channel)?;
        let progress = Progress {
            handle,
            ..Progress::default()
        };
        let head = steps.response.as_deref().unwrap_or_default();
        session.send(
            out,
            Transfer {
                progress,
                head,
                ..Transfer::default()
            },
        );
        self.end_sessions(steps.request.unauthorized);
        Ok(())
    }
}

/// Converts a message for the `fixed` address, or for its own, and passes it to `publish`.
#[inline]
pub(super) fn with_publish(
    fixed: Option<&Address<'_>>,
    message: &[u8],
    gets_timestamp: bool,
    properties: &mut Vec<u8>,
    publish: impl FnOnce(&Publish<'_>) -> Result,
) -> Result {
    let malformed = |why: Malformed| Error::link(DECODE_ERROR, why.0);
    let sections = Sections::parse(message).map_err(malformed)?;
    let body = inbound::convert(&sections, gets_timestamp, properties).map_err(malformed)?;
    let [_, _, to, subject] = sections.properties.fields()?;
    let address = match fixed {
        Some(address) => address,
        None => &Address::parse(to.text().unwrap_or_default(), false)
            .map_err(|invalid| Error::link(PRECONDITION_FAILED, invalid.text))?,
    };
    let further_keys = sections.annotations.get("x-cc");
    if further_keys.is_some_and(|it| !matches!(it, Value::List(_) | Value::Array(_))) {
        let text = "the annotation x-cc must be a list of strings";
        return Err(Error::link(INVALID_FIELD, text));
    }
    let routing_key = address
        .key
        .as_deref()
        .map(str::as_bytes)
        .or(subject.bytes())
        .unwrap_or_default();
    publish(&Publish {
        exchange: address.exchange.as_bytes(),
        routing_key,
        mandatory: !(address.exchange.is_empty() && is_reply_queue(routing_key)),
        immediate: false,
        properties,
        body: &body,
    })
}
