//! Direct reply-to (RabbitMQ extension): RPC replies without a reply queue.
//!
//! A client consumes from the pseudo-queue `amq.rabbitmq.reply-to` and publishes requests with that
//! name in `reply_to`. The broker replaces the name with the address `amq.rabbitmq.reply-to.TOKEN`.
//! A message published to that address through the default exchange goes straight to the consumer.

use std::sync::Arc;

use leveret_node::Taken;
use leveret_node::pending_reply::{Answer, Question};
use leveret_protocol::method::{BasicConsume, BasicConsumeOk};
use leveret_protocol::{PropertiesRef, ReplyCode, ShortStr};
use leveret_queue::{Delivery, EntryBuilder, NewMessage};

use super::{Channel, Publish};
use crate::connection::{Core, Fault};

/// The name of the pseudo-queue.
pub const PSEUDO_QUEUE: &[u8] = b"amq.rabbitmq.reply-to";

/// The consumer index that marks a delivery handle as a direct reply.
pub const REPLY_INDEX: u32 = u32::MAX - 1;

/// A channel's consumer of direct replies.
#[derive(Debug)]
pub struct ReplyTo {
    token: String,
    tag: Box<[u8]>,
}

impl ReplyTo {
    /// The token in this consumer's reply address.
    pub fn token(&self) -> &str {
        &self.token
    }
}

/// Returns the token if the message is published to a reply address.
pub fn token<'a>(exchange: &[u8], routing_key: &'a [u8]) -> Option<&'a str> {
    if !exchange.is_empty() {
        return None;
    }
    let rest = routing_key.strip_prefix(PSEUDO_QUEUE)?.strip_prefix(b".")?;
    std::str::from_utf8(rest).ok()
}

/// Whether the token has a consumer, on this node or another.
fn has_reply_consumer(core: &mut Core, token: &str) -> Result<bool, Fault> {
    let Some(home) = core.node.reply_home(token) else {
        return Ok(core.node.reply_routes().find(token).is_some());
    };
    let answer = core.ask(Question::Reply, |node, reply| {
        node.find_reply_for(home, token, reply)
    })?;
    match answer {
        Answer::Found(there) => Ok(there),
        other => Err(Fault::unexpected_answer(&other)),
    }
}

/// Sends a reply to its consumer on node `home` and waits for the outcome.
fn deliver_remote_and_wait(
    core: &mut Core,
    home: u64,
    token: &str,
    message: &NewMessage<'_>,
) -> Result<Taken, Fault> {
    let answer = core.ask(Question::Reply, |node, reply| {
        match EntryBuilder::single(message) {
            Some(single) => node.deliver_reply_for(home, token, &single, reply),
            None => Some(Answer::Replied(Taken::No)),
        }
    })?;
    match answer {
        Answer::Replied(taken) => Ok(taken),
        other => Err(Fault::unexpected_answer(&other)),
    }
}

impl Channel {
    pub(super) fn is_reply_consumer(&self, tag: &[u8]) -> bool {
        self.reply_to.as_ref().is_some_and(|r| *r.tag == *tag)
    }

    /// Handles basic.consume on the pseudo-queue.
    pub(super) fn consume_replies(
        &mut self,
        core: &mut Core,
        m: &BasicConsume,
    ) -> Result<(), Fault> {
        if self.has_consumer(m.consumer_tag.as_bytes()) {
            return Err(super::consume::tag_in_use(m.consumer_tag.as_bytes()));
        }
        if self.reply_to.is_some() {
            return Err(Fault::precondition("reply consumer already set"));
        }
        if !m.no_ack {
            return Err(Fault::precondition("reply consumer cannot acknowledge"));
        }
        let tag: Box<[u8]> = if m.consumer_tag.is_empty() {
            core.node.new_name("amq.ctag-").into_bytes().into()
        } else {
            m.consumer_tag.as_bytes().into()
        };
        let token = core.node.new_reply_token();
        let handle = u64::from(self.number) << 48
            | u64::from(self.generation as u16) << 32
            | u64::from(REPLY_INDEX);
        core.node
            .reply_routes()
            .insert(&token, Arc::clone(&core.outbox), handle);
        self.reply_to = Some(ReplyTo {
            token,
            tag: tag.clone(),
        });
        if !m.no_wait {
            core.send(
                self.number,
                BasicConsumeOk {
                    consumer_tag: ShortStr::truncated(&tag),
                },
            );
        }
        Ok(())
    }

    /// The address that replaces the pseudo-queue's name in `reply_to`.
    pub(super) fn reply_address(&self) -> Result<Vec<u8>, Fault> {
        let reply_to = self
            .reply_to
            .as_ref()
            .ok_or_else(|| Fault::precondition("fast reply consumer does not exist"))?;
        Ok([PSEUDO_QUEUE, b".", reply_to.token.as_bytes()].concat())
    }

    /// Handles queue.declare of the pseudo-queue or a reply address, and returns the consumer count
    /// to report. Returns `None` for any other name.
    ///
    /// # Errors
    /// 404 if the address has no consumer.
    pub(super) fn declare_reply_address(core: &mut Core, name: &str) -> Option<Result<u32, Fault>> {
        let rest = name.as_bytes().strip_prefix(PSEUDO_QUEUE)?;
        let found = match rest {
            [] => true,
            [b'.', token @ ..] => {
                match std::str::from_utf8(token).map(|t| has_reply_consumer(core, t)) {
                    Ok(Ok(there)) => there,
                    Ok(Err(fault)) => return Some(Err(fault)),
                    Err(_) => false,
                }
            }
            _ => false,
        };
        let resource = leveret_topology::Resource::queue(&core.session.vhost, name);
        Some(match found {
            true => Ok(1),
            false => Err(leveret_topology::Refusal::not_found(resource).into()),
        })
    }

    /// Publishes to a reply address. A reply that is not accepted is returned if it is mandatory;
    /// otherwise it is nacked, unless its consumer is gone.
    pub(super) fn publish_reply(
        &mut self,
        core: &mut Core,
        token: &str,
        publish: &Publish<'_>,
        message: &NewMessage<'_>,
    ) -> Result<(), Fault> {
        // The permission needed is that of the default exchange, so one route cache entry serves
        // all addresses.
        let to_pseudo_queue = Publish {
            routing_key: PSEUDO_QUEUE,
            ..*publish
        };
        let properties = PropertiesRef::new(publish.properties);
        let (route, _) = self.route(core, &to_pseudo_queue, &[], &properties)?;
        let home = core.node.reply_home(token);
        let known = match home.filter(|_| publish.mandatory && self.confirm.is_none()) {
            // Without a confirm, the client knows that no return is coming only from the reply to
            // its next method. So wait for the outcome here.
            Some(home) => Some(deliver_remote_and_wait(core, home, token, message)?),
            None => None,
        };
        if core.tap.is_some() {
            self.tap_publish(core, &[], message, &[]);
        }
        self.count_reply(core);
        self.count_publish(core, publish, &route);
        let taken = match known {
            Some(taken) => taken,
            None => self.forward_reply(core, home, token, message, publish.mandatory)?,
        };
        if taken == Taken::Yes {
            return Ok(());
        }
        core.counts.unroutable(publish.mandatory);
        let first = self.flow.unroutable(publish.mandatory);
        self.schedule_stats(core, first);
        if publish.mandatory {
            self.return_unrouted(core, message);
        } else if taken == Taken::No
            && let Some(tag) = self.confirm
        {
            // An ack would claim that the reply will be delivered.
            core.batch.nacks.push((self.number, tag));
        }
        Ok(())
    }

    /// Passes a reply to a local consumer, or sends it to the consumer's node. In confirm mode, the
    /// confirm waits for that node's answer.
    fn forward_reply(
        &self,
        core: &mut Core,
        home: Option<u64>,
        token: &str,
        message: &NewMessage<'_>,
        mandatory: bool,
    ) -> Result<Taken, Fault> {
        let Some(single) = EntryBuilder::single(message) else {
            return Err(Fault::new(ReplyCode::InternalError, "reply"));
        };
        let Some(home) = home else {
            return Ok(core.node.take_reply(token, single));
        };
        if let Some(tag) = self.confirm {
            core.send_reply(home, token, single, (self.number, tag), mandatory);
        } else {
            core.node.send_reply(home, token, &single);
        }
        Ok(Taken::Yes)
    }

    /// Counts a reply as a publish and assigns its confirm tag.
    fn count_reply(&mut self, core: &mut Core) {
        let mark = self.confirm.as_mut().map(|tag| {
            *tag += 1;
            *tag
        });
        if let Some(tag) = mark {
            core.batch.confirm(self.number, tag);
        }
        core.counts.received(mark.is_some(), 0);
    }

    /// Encodes a direct reply for this channel's reply consumer.
    pub fn deliver_reply(&mut self, core: &mut Core, delivery: &Delivery) {
        let Some(reply_to) = &self.reply_to else {
            return;
        };
        let (exchange, routing_key, properties, body) = delivery.message.content();
        if token(exchange, routing_key) != Some(reply_to.token()) {
            // The reply was in flight to a consumer that has been cancelled.
            return;
        }
        // As in RabbitMQ, a reply carries the next delivery tag without consuming it.
        let delivery_tag = self.tags.given() + 1;
        leveret_protocol::encode::put_content(
            &mut core.out,
            self.number,
            &leveret_protocol::encode::Deliver {
                consumer_tag: &reply_to.tag,
                delivery_tag,
                redelivered: false,
                exchange,
                routing_key,
            },
            properties,
            body,
            core.frame_max,
        );
        core.counts.delivered(true, false);
    }
}
