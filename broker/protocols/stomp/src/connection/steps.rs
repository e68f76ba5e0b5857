//! Runs the steps of a frame. Each is one request to the session, and is repeated while it waits.

use leveret_amqp_codec::FieldTable;
use leveret_bytes::Location;
use leveret_node::session::{BindingSpec, Lifecycle, Publish, QueueSpec, Subscribe};
use leveret_queue::Settle;
use leveret_topology::Name;

use super::Connection;
use super::commands::reply_tag;
use crate::destination::Destination;
use crate::error::{Error, Result, fatal};
use crate::frame::Frame;
use crate::headers;
use crate::writer::AckMode;

/// The steps of a large transaction after which other connections get a turn.
const STEPS_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Consumer {
    pub tag: Vec<u8>,
    pub queue: Name,
    pub owns_queue: bool,
    pub mode: AckMode,
    pub prefetch: u32,
    pub arguments: FieldTable,
}

impl Consumer {
    fn request(&self) -> Subscribe<'_> {
        Subscribe {
            queue: self.queue.clone(),
            tag: &self.tag,
            no_ack: self.mode == AckMode::Auto,
            exclusive: false,
            arguments: &self.arguments,
        }
    }
}

pub(super) enum Step {
    /// With a user and a secret, if the client gave them, and the virtual host.
    LogIn(Option<(String, Vec<u8>)>, Name),
    /// Opens a virtual host.
    Open(Name),
    Start {
        is_answered: bool,
    },
    FindExchange(Name),
    /// Decides a subscription to a queue, before the next step declares that.
    Check(Name, Option<BindingSpec>),
    /// Plans the declares that a SEND needs, if its message passes the checks. The message is the
    /// next one in the steps, or the last one of its transaction.
    PrepareSend {
        queue: Option<QueueSpec>,
        new_reply_tag: Option<Vec<u8>>,
        transaction: Option<Vec<u8>>,
    },
    DeclareIfMissing(QueueSpec),
    Declare(QueueSpec),
    /// Declares a private queue, and consumes from it under this tag.
    DeclareReplyQueue(Vec<u8>),
    Bind(BindingSpec),
    Delete(Name),
    Consume(Consumer),
    /// Cancels the consumer with this tag.
    Cancel(Vec<u8>),
    Publish(Destination, Frame),
    /// Settles the message with this id.
    Settle(Vec<u8>, Settle),
    Begin,
    Commit,
    Receipt(Vec<u8>),
    AwaitJournal(Location),
    AwaitConfirms,
    CloseSession,
    End(Option<Error>),
}

fn publish_of<'a>(to: &'a Destination, frame: &'a Frame, properties: &'a [u8]) -> Publish<'a> {
    Publish {
        exchange: to.exchange.as_bytes(),
        routing_key: to.key.as_bytes(),
        mandatory: false,
        immediate: false,
        properties,
        body: &frame.body,
    }
}

impl Connection {
    /// Runs steps until none is left or one must wait.
    pub(super) fn run_steps(&mut self) {
        for _ in 0..STEPS_MAX {
            if self.client.is_waiting() {
                return;
            }
            let Some(step) = self.steps.pop_front() else {
                return;
            };
            if !matches!(
                step,
                Step::Publish(..) | Step::Settle(..) | Step::Receipt(_) | Step::PrepareSend { .. }
            ) {
                self.flush();
            }
            self.client.begin_request();
            match self.run(&step) {
                Err(Error::Waits) => return self.steps.push_front(step),
                Err(error) => self.fail(error),
                Ok(()) => {}
            }
            self.client.end_request();
        }
        self.client.outbox().wake();
    }

    /// Gives the current frame up. Its ERROR follows the receipts of earlier frames.
    pub(super) fn fail(&mut self, error: Error) {
        self.steps = [Step::AwaitConfirms, Step::End(Some(error))].into();
    }

    fn run(&mut self, step: &Step) -> Result {
        match step {
            Step::LogIn(login, vhost) => self.log_in(login.as_ref(), vhost)?,
            Step::Open(vhost) => self.open(vhost.clone())?,
            Step::Start { is_answered } => self.start(*is_answered)?,
            Step::FindExchange(name) => self.client.find_exchange(name)?,
            Step::Check(queue, binding) => self.check_subscription(queue, binding.as_ref())?,
            Step::PrepareSend {
                queue,
                new_reply_tag,
                transaction,
            } => {
                let missing = match queue {
                    Some(spec)
                        if self
                            .client
                            .has_queue(spec.name.as_deref().unwrap_or_default())? =>
                    {
                        None
                    }
                    other => other.as_ref(),
                };
                if missing.is_some() || new_reply_tag.is_some() {
                    self.check_send(transaction.as_deref())?;
                }
                // The private queue comes first, because a refusal ends it with the connection.
                let declare = missing.cloned().map(Step::Declare);
                let reply = new_reply_tag.clone().map(Step::DeclareReplyQueue);
                for step in declare.into_iter().chain(reply) {
                    self.steps.push_front(step);
                }
            }
            Step::DeclareIfMissing(spec) => {
                if !self
                    .client
                    .has_queue(spec.name.as_deref().unwrap_or_default())?
                {
                    self.steps.push_front(Step::Declare(spec.clone()));
                }
            }
            Step::Declare(spec) => {
                let at = self.client.declare_queue(spec.clone())?.at;
                self.await_journal(at);
            }
            Step::DeclareReplyQueue(tag) => {
                let spec = QueueSpec {
                    exclusive: true,
                    auto_delete: true,
                    ..QueueSpec::default()
                };
                let (tag, queue) = (tag.clone(), self.client.declare_queue(spec)?.name);
                self.steps.push_front(Step::Consume(Consumer {
                    tag,
                    queue,
                    ..Consumer::default()
                }));
            }
            Step::Bind(spec) => {
                let at = self.client.bind(spec.clone())?;
                self.await_journal(at);
            }
            Step::Delete(queue) => {
                let (_, at) = self.client.delete_queue(queue, false, false)?;
                self.await_journal(at);
            }
            Step::Receipt(id) => self.writer.receipt(id.clone()),
            Step::AwaitJournal(at) if self.client.is_durable(*at) => {}
            Step::AwaitConfirms if !self.writer.awaits_confirms() => {}
            Step::AwaitJournal(_) | Step::AwaitConfirms => return Err(Error::Waits),
            Step::CloseSession => {
                self.lifecycle = Lifecycle::Finishing;
                self.client.close(&mut self.channels)?;
            }
            Step::End(error) => self.end(error.clone()),
            _ => self.run_on_channel(step)?,
        }
        Ok(())
    }

    fn check_subscription(&mut self, queue: &Name, binding: Option<&BindingSpec>) -> Result {
        let declare = match self.steps.front() {
            Some(Step::Declare(spec)) => Some(spec),
            Some(Step::DeclareIfMissing(spec)) if !self.client.has_queue(queue)? => Some(spec),
            _ => None,
        };
        self.client.check_subscription(queue, declare, binding)?;
        if binding.is_some() {
            // A subscription that finds its queue also gets the messages of the earlier bindings.
            let inherited = self.client.known_bindings(queue);
            self.client.check_bindings(&inherited)?;
        }
        let created = declare.filter(|_| self.client.known_queue(queue).is_none());
        if let (Some(spec), Some(Step::Consume(consumer)), [_, Some(channel)]) =
            (created, self.steps.get(1), &mut self.channels)
        {
            let (kind, request) = (self.client.new_queue_type(queue, spec), consumer.request());
            channel.check_consumer(&mut self.client, &request, kind, consumer.prefetch > 0)?;
        }
        Ok(())
    }

    fn check_send(&mut self, transaction: Option<&[u8]>) -> Result {
        let publish = match transaction {
            Some(id) => self.transactions.get(id).and_then(|it| it.steps.last()),
            None => self.steps.front(),
        };
        if let (Some(Step::Publish(destination, frame)), [_, Some(channel)]) =
            (publish, &mut self.channels)
        {
            let properties =
                headers::properties(frame, None, self.writer.mode.stomp_has_raw_delivery_mode)?;
            let publish = publish_of(destination, frame, &properties);
            channel.check_publish(&mut self.client, &publish)?;
        }
        Ok(())
    }

    fn run_on_channel(&mut self, step: &Step) -> Result {
        let (client, writer) = (&mut self.client, &mut self.writer);
        match (step, &mut self.channels) {
            (Step::Publish(destination, frame), [_, Some(channel)]) => {
                let replies = reply_tag(frame).and_then(|tag| writer.active(&tag));
                let properties = headers::properties(
                    frame,
                    replies.map(|it| it.queue.as_bytes()),
                    writer.mode.stomp_has_raw_delivery_mode,
                )?;
                let publish = publish_of(destination, frame, &properties);
                if self.is_committing {
                    channel.publish_unconfirmed(client, &publish, writer)?;
                } else {
                    channel.publish(client, &publish, writer)?;
                    writer.published += 1;
                }
            }
            (Step::Settle(id, how), [_, Some(channel)]) => {
                let command = if *how == Settle::Ack { "ACK" } else { "NACK" };
                let tags = writer.take_unacked(command, id)?;
                if tags.is_empty()
                    && let Some((_, late)) = writer.split_message_id(id)
                {
                    channel.note_response(client, late, false);
                    channel.note_late_settlement(late, false);
                }
                for tag in tags {
                    channel.settle(client, tag, false, *how)?;
                }
            }
            (Step::Consume(consumer), [_, Some(channel)]) => {
                let request = consumer.request();
                channel.set_prefetch(client, consumer.prefetch, false);
                channel.subscribe(client, &request)?;
                // A cumulative ACK must not settle what an earlier subscription with the id got.
                let subscription = writer
                    .subscriptions
                    .entry(consumer.tag.clone())
                    .or_default();
                subscription.first_tag = subscription.unacked.last().map_or(0, |tag| tag + 1);
                subscription.queue = request.queue;
                subscription.mode = consumer.mode;
                subscription.owns_queue = consumer.owns_queue;
                subscription.has_ended = false;
            }
            (Step::Cancel(tag), [_, Some(channel)]) => {
                channel.cancel(client, tag, writer)?;
                writer.end_subscription(tag);
            }
            (Step::Begin, [_, Some(channel)]) => {
                self.is_committing = true;
                channel.set_transactional(true);
            }
            (Step::Commit, [_, Some(channel)]) => {
                let at = channel.tx_commit(client, writer)?;
                channel.set_transactional(false);
                self.is_committing = false;
                self.await_journal(at);
            }
            _ => return Err(fatal("Illegal command", "The session is not open.\n")),
        }
        Ok(())
    }

    fn await_journal(&mut self, at: Option<Location>) {
        if let Some(at) = at {
            self.steps.push_front(Step::AwaitJournal(at));
        }
    }
}
