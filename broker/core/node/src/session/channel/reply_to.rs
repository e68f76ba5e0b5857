//! Direct reply-to (RabbitMQ extension): RPC replies without a reply queue.
//!
//! A client consumes from the pseudo-queue `amq.rabbitmq.reply-to` and publishes requests with that
//! name in `reply_to`. The broker replaces the name with the address `amq.rabbitmq.reply-to.TOKEN`.
//! A message published to that address through the default exchange goes straight to the consumer.
//! The address may also be a key of `CC` or `BCC`.

use std::sync::Arc;

use leveret_amqp_codec::{PropertiesRef, ReplyCode};
use leveret_bytes::NodeId;
use leveret_queue::{Delivery, EntryBuilder, Message, NewMessage};
use leveret_topology::{Name, Permission, Refusal, Resource};

use super::publish::Mode;
use super::tx::Tx;
use super::{Publish, SessionChannel};
use crate::Taken;
use crate::clients::pending_reply::{Answer, Question};
pub use crate::clients::reply_routes::PSEUDO_QUEUE;
use crate::clients::reply_routes::{ADDRESSES_MAX, delivery_number, token, tokens};
use crate::session::{ClientSession, DeclaredQueue, Encoder, Fault, Outgoing, Recipient};

/// The consumer index that marks a delivery handle as a direct reply.
pub const REPLY_INDEX: u32 = u32::MAX - 1;

/// A channel's consumer of direct replies.
#[derive(Debug)]
pub struct ReplyTo {
    token: String,
    delivery_number: u64,
    tag: Box<[u8]>,
    /// The address, if the client attached to it as to a queue.
    queue_name: Option<Name>,
}

impl ReplyTo {
    /// The token in this consumer's reply address.
    pub fn token(&self) -> &str {
        &self.token
    }

    /// The name on which this consumer needs the read permission, if it needs one.
    pub(super) fn queue_name(&self) -> Option<&str> {
        self.queue_name.as_deref()
    }
}

/// Whether the token has a consumer, on this node or another.
fn has_reply_consumer(client: &mut ClientSession, token: &str) -> Result<bool, Fault> {
    let Some(home) = client.parts.peers.reply_home(token) else {
        return Ok(client.parts.reply_routes.find(token).is_some());
    };
    let answer = client.ask(Question::Reply, |parts, reply| {
        parts.peers.find_reply_for(home, token, reply)
    })?;
    match answer {
        Answer::Found(there) => Ok(there),
        other => Err(Fault::unexpected_answer(&other)),
    }
}

/// Sends a reply to its consumer on node `home` and waits for the outcome.
fn deliver_remote_and_wait(
    client: &mut ClientSession,
    home: NodeId,
    token: &str,
    message: &NewMessage<'_>,
) -> Result<Taken, Fault> {
    let answer = client.ask(Question::Reply, |parts, reply| {
        match EntryBuilder::single(message) {
            Some(single) => parts.peers.deliver_reply_for(home, token, &single, reply),
            None => Some(Answer::Replied(Taken::No)),
        }
    })?;
    match answer {
        Answer::Replied(taken) => Ok(taken),
        other => Err(Fault::unexpected_answer(&other)),
    }
}

/// Sends a message with `extra_keys` to each reply address among its keys. Returns the outcomes.
#[inline]
pub(super) fn send_copies(
    client: &mut ClientSession,
    publish: &Publish<'_>,
    extra_keys: &[&[u8]],
    message: &NewMessage<'_>,
    mode: Mode,
    tx: Option<&mut Tx>,
) -> Result<Vec<Taken>, Fault> {
    if extra_keys.is_empty() {
        return Ok(Vec::new());
    }
    let keys = extra_keys.iter().copied().chain([publish.routing_key]);
    let tokens = tokens(publish.exchange, keys);
    if tokens.is_empty() {
        return Ok(Vec::new());
    }
    if tokens.len() > ADDRESSES_MAX {
        return Err(Fault::precondition(format!(
            "a message may have at most {ADDRESSES_MAX} direct reply-to addresses"
        )));
    }
    if let Some(tx) = tx {
        return defer(
            client,
            tx,
            &Vec::from_iter(tokens),
            message,
            mode.is_mandatory,
        );
    }
    // A wait repeats the publish from its start, so all waits precede the other copies.
    let (mut outcomes, mut others) = (Vec::new(), Vec::new());
    for token in tokens {
        match client.parts.peers.reply_home(token) {
            Some(home) if mode.is_confirmed || mode.is_mandatory => {
                outcomes.push(deliver_remote_and_wait(client, home, token, message)?);
            }
            home => others.push((home, token)),
        }
    }
    if others.is_empty() {
        return Ok(outcomes);
    }
    let single = single(message)?;
    for (home, token) in others {
        let taken = SessionChannel::forward_reply(client, home, token, single.clone(), None, false);
        outcomes.push(taken);
    }
    Ok(outcomes)
}

/// Keeps replies until their transaction commits. Only a mandatory one asks whether its consumer
/// exists.
fn defer(
    client: &mut ClientSession,
    tx: &mut Tx,
    tokens: &[&str],
    message: &NewMessage<'_>,
    is_mandatory: bool,
) -> Result<Vec<Taken>, Fault> {
    let mut outcomes = Vec::new();
    for token in tokens {
        let is_gone = is_mandatory && !has_reply_consumer(client, token)?;
        outcomes.push(if is_gone { Taken::Gone } else { Taken::Yes });
    }
    let reply = single(message)?;
    for (token, taken) in tokens.iter().zip(&outcomes) {
        if *taken == Taken::Yes {
            tx.add_reply(client, token, reply.clone())?;
        }
    }
    Ok(outcomes)
}

fn single(message: &NewMessage<'_>) -> Result<Message, Fault> {
    EntryBuilder::single(message).ok_or_else(|| Fault::new(ReplyCode::InternalError, "reply"))
}

impl ClientSession {
    /// Describes the pseudo-queue or a reply address as a queue. Returns `None` for any other name.
    ///
    /// # Errors
    /// 404 if the address has no consumer.
    pub(crate) fn find_reply_address(
        &mut self,
        name: &Name,
    ) -> Result<Option<DeclaredQueue>, Fault> {
        if !name.as_bytes().starts_with(PSEUDO_QUEUE) {
            return Ok(None);
        }
        let exists = match token(b"", name.as_bytes()) {
            Some(token) => has_reply_consumer(self, token)?,
            None => name.as_bytes() == PSEUDO_QUEUE,
        };
        if !exists {
            return Err(Refusal::not_found(Resource::queue(&self.principal.vhost, name)).into());
        }
        Ok(Some(DeclaredQueue {
            name: name.clone(),
            messages: 0,
            consumers: 1,
            at: None,
        }))
    }
}

impl SessionChannel {
    /// Starts a consumer of direct replies for a protocol that presents its address as a queue, and
    /// returns that name. This is a request.
    ///
    /// # Errors
    /// 403 without the read permission on the name, or the refusal of
    /// [`SessionChannel::admit_consumer`].
    pub fn subscribe_reply_queue(
        &mut self,
        client: &mut ClientSession,
        tag: &[u8],
    ) -> Result<Name, Fault> {
        let tag = self.admit_consumer(client, tag)?;
        let prefix = format!("{}.", String::from_utf8_lossy(PSEUDO_QUEUE));
        // A repeated request keeps the name about which an external backend was asked.
        let drawn = || Name::from(format!("{prefix}{}", client.parts.peers.new_reply_token()));
        let name = client.request.declaring.get_or_insert_with(drawn).clone();
        let vhost = client.principal.vhost.clone();
        client.check(|topology, actor| {
            topology.check_permission(actor, Resource::queue(&vhost, &name), Permission::Read)
        })?;
        client.request.declaring = None;
        let token = name.strip_prefix(&prefix).unwrap_or_default().to_owned();
        self.insert_reply_consumer(client, token, &tag, Some(name.clone()));
        Ok(name)
    }

    pub(super) fn is_reply_consumer(&self, tag: &[u8]) -> bool {
        self.reply_to.iter().any(|r| *r.tag == *tag)
    }

    pub(super) fn cancel_replies(&mut self, client: &ClientSession, tag: &[u8]) {
        for reply_to in self.reply_to.extract_if(.., |it| *it.tag == *tag) {
            client.parts.reply_routes.remove(reply_to.token());
        }
    }

    /// Starts the channel's consumer of direct replies, and returns its tag.
    pub fn subscribe_replies(
        &mut self,
        client: &mut ClientSession,
        tag: &[u8],
        no_ack: bool,
    ) -> Result<Box<[u8]>, Fault> {
        let tag = self.admit_consumer(client, tag)?;
        if !self.reply_to.is_empty() {
            return Err(Fault::precondition("reply consumer already set"));
        }
        if !no_ack {
            return Err(Fault::precondition("reply consumer cannot acknowledge"));
        }
        self.add_reply_consumer(client, &tag);
        Ok(tag)
    }

    /// Starts one of several consumers of direct replies, under a tag from
    /// [`SessionChannel::admit_consumer`]. Returns its address.
    pub(crate) fn add_reply_consumer(&mut self, client: &ClientSession, tag: &[u8]) -> Vec<u8> {
        let token = client.parts.peers.new_reply_token();
        let address = [PSEUDO_QUEUE, b".", token.as_bytes()].concat();
        self.insert_reply_consumer(client, token, tag, None);
        address
    }

    fn insert_reply_consumer(
        &mut self,
        client: &ClientSession,
        token: String,
        tag: &[u8],
        queue_name: Option<Name>,
    ) {
        let (outbox, handle) = (Arc::clone(&client.outbox), self.handle_of(REPLY_INDEX));
        client.parts.reply_routes.insert(&token, outbox, handle);
        self.reply_to.push(ReplyTo {
            delivery_number: delivery_number(&token),
            token,
            tag: tag.into(),
            queue_name,
        });
    }

    /// The address that replaces the pseudo-queue's name in `reply_to`.
    pub(crate) fn reply_address(&self) -> Result<Vec<u8>, Fault> {
        let reply_to = self
            .reply_to
            .first()
            .ok_or_else(|| Fault::precondition("fast reply consumer does not exist"))?;
        Ok([PSEUDO_QUEUE, b".", reply_to.token.as_bytes()].concat())
    }

    /// Publishes to a reply address. A reply that is not accepted is returned if it is mandatory;
    /// otherwise it is nacked, unless its consumer is gone.
    pub(super) fn publish_reply(
        &mut self,
        client: &mut ClientSession,
        token: &str,
        publish: &Publish<'_>,
        message: &NewMessage<'_>,
        mode: Mode,
        out: &mut dyn Encoder,
    ) -> Result<(), Fault> {
        // The permission needed is that of the default exchange, so one route cache entry serves
        // all addresses.
        let to_pseudo_queue = Publish {
            routing_key: PSEUDO_QUEUE,
            ..*publish
        };
        let properties = PropertiesRef::new(publish.properties);
        let route = client.route(&to_pseudo_queue, &[], &properties)?.route;
        let home = client.parts.peers.reply_home(token);
        let known = match (&mut self.tx, home) {
            (Some(tx), _) => defer(client, tx, &[token], message, publish.mandatory)?.pop(),
            // Without a confirm, the client knows that no return is coming only from the reply to
            // its next method. So wait for the outcome here.
            (None, Some(home)) if publish.mandatory && !mode.is_confirmed => {
                Some(deliver_remote_and_wait(client, home, token, message)?)
            }
            (None, _) => None,
        };
        if client.tap.is_some() {
            self.tap_publish(client, &[], message, &[]);
        }
        let mark = self.next_mark(client, mode);
        client.stats.counts.received(mode.is_confirmed, 0);
        self.count_publish_now(client, publish.exchange, publish.body.len(), &route, mode);
        let taken = match known {
            Some(taken) => taken,
            None => Self::forward_reply(
                client,
                home,
                token,
                single(message)?,
                mark,
                publish.mandatory,
            ),
        };
        if let Some(calls) = &mut client.calls {
            calls.replied_directly(message, taken == Taken::Yes, self.uncommitted_calls());
        }
        if taken == Taken::Yes {
            client.stats.counts.messages_routed += 1;
            return Ok(());
        }
        client.stats.counts.unroutable(publish.mandatory);
        let first = self.flow.unroutable(publish.mandatory);
        self.schedule_stats(client, first);
        if publish.mandatory {
            self.return_unrouted(client, message, mark, out);
        } else if taken == Taken::No {
            // An ack would claim that the reply will be delivered.
            client.publisher.batch.nacks.extend(mark);
        }
        Ok(())
    }

    /// Passes a reply to a local consumer, or sends it to the consumer's node. In confirm mode, the
    /// confirm waits for that node's answer.
    pub(super) fn forward_reply(
        client: &mut ClientSession,
        home: Option<NodeId>,
        token: &str,
        single: Message,
        mark: Option<(u16, u64)>,
        mandatory: bool,
    ) -> Taken {
        let Some(home) = home else {
            return client.parts.reply_routes.take_reply(token, single);
        };
        if let Some(mark) = mark {
            client.send_reply(home, token, single, mark, mandatory);
        } else {
            client.parts.peers.send_reply(home, token, &single);
        }
        Taken::Yes
    }

    /// Encodes a direct reply for this channel's reply consumer.
    pub(crate) fn deliver_reply(
        &mut self,
        client: &mut ClientSession,
        delivery: &Delivery,
        out: &mut impl Encoder,
    ) {
        let (exchange, routing_key, properties, body) = delivery.message.content();
        let is_addressed = |consumer: &&ReplyTo| consumer.delivery_number == delivery.number;
        let Some(reply_to) = self.reply_to.iter().find(is_addressed) else {
            // The reply was in flight to a consumer that has been cancelled.
            return;
        };
        let mut edited = PropertiesRef::new(properties).without_original();
        if client.base.config.interceptors.stamps_deliveries {
            let so_far = edited.as_deref().unwrap_or(properties);
            edited = super::intercept::with_sent_time(client, so_far).or(edited);
        }
        let properties = edited.as_deref().unwrap_or(properties);
        let is_delivery = client.base.compatibility().treats_replies_as_deliveries;
        // In RabbitMQ 3.10, a reply carries the next delivery tag without consuming it.
        let delivery_tag = if is_delivery {
            self.tags.skip()
        } else {
            self.tags.given() + 1
        };
        out.deliver(&Outgoing {
            channel: self.number,
            seq: 0,
            recipient: Recipient::Consumer(&reply_to.tag),
            delivery_tag,
            redelivered: false,
            is_leased: false,
            content: (exchange, routing_key, properties, body),
            message: &delivery.message,
        });
        client.stats.counts.delivered(true, false);
        let first = self.flow.replied();
        self.schedule_stats(client, first);
        if let Some(calls) = &mut client.calls {
            calls.delivered("", (exchange, routing_key, properties, body));
        }
        if is_delivery && client.tap.is_some() {
            super::tap::firehose_delivery(
                client,
                self.number,
                routing_key,
                (&delivery.message, properties),
                false,
            );
        }
    }
}
