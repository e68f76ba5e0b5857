//! Handles SUBSCRIBE and UNSUBSCRIBE (sections 3.8 and 3.10) with queues, bindings and consumers.

use leveret_node::session::{BindingSpec, Lifecycle, NewMessage, QueueSpec, Subscribe};
use leveret_protocol::{FieldTable, PropertiesRef};
use leveret_topology::{Destination, Name};

use super::steps::{Ran, Step};
use super::{Connection, channel};
use crate::failure::{Failure, Reason, ensure};
use crate::message;
use crate::packet::{FILTERS_MAX, Options, SUBACK, UNSUBACK};
use crate::sender::Receipt;
use crate::subscriptions::Source;
use crate::topic::{self, Filter};

/// The least backlog that a subscriber with QoS 0 and a clean session may have. Older messages are
/// dropped beyond it.
const BACKLOG_MIN: u32 = 100_000;
/// Limits on the retained messages that one poll examines and enqueues.
const REPLAY_MESSAGES_MAX: usize = 512;
const REPLAY_BYTES_MAX: u64 = 1 << 20;
/// The longest `x-expires` that a queue takes: ten years.
const EXPIRES_S_MAX: u32 = 315_360_000;

/// A step of a SUBSCRIBE or an UNSUBSCRIBE.
pub(super) enum Change {
    /// Plans the steps that give a filter these options, or remove it. The last one is `Finish`.
    Begin(Filter, Option<Options>),
    /// Decides the steps that follow, so that a refused subscription changes nothing.
    Check {
        source: Source,
        binding: BindingSpec,
        is_declared: bool,
    },
    /// Adds a queue with its note to the stored session, or removes it.
    Share(Name, Option<String>),
    /// Stores the note of one of the session's own queues, without the subscription with this key.
    Note(usize, Option<Name>),
    Declare(Source),
    Consume(Source),
    Cancel(Source),
    Bind(BindingSpec),
    Unbind(BindingSpec),
    /// Collects the retained messages for a binding key that follow the key `after`.
    Replay {
        queue: usize,
        key: Name,
        after: Option<Name>,
    },
    Finish(Filter, Option<Options>),
    /// Answers a filter without a change.
    Answer(Reason),
    /// Sends the SUBACK or UNSUBACK with this packet id.
    Reply(u8, u16),
}

#[derive(Default)]
pub(super) struct Subscribing {
    /// The names of the session's queues.
    pub queues: [Name; 2],
    pub is_bridge: bool,
    pub is_consuming: [bool; 2],
    /// The stored notes of those queues.
    pub notes: [String; 2],
    /// The reason codes of the next reply.
    codes: Vec<u8>,
    /// Ends the connection after that reply.
    failure: Option<Failure>,
}

impl Connection {
    pub(super) fn subscribe(
        &mut self,
        id: u16,
        filters: &[(&str, Options)],
    ) -> Result<(), Failure> {
        let changes = filters
            .iter()
            .map(|(text, options)| self.parse_change(text, Some(*options)));
        let changes = changes.collect::<Result<Vec<_>, _>>()?;
        self.plan(
            changes
                .into_iter()
                .chain([
                    Change::Note(0, None),
                    Change::Note(1, None),
                    Change::Reply(SUBACK, id),
                ])
                .map(Step::Subscription),
        );
        Ok(())
    }

    pub(super) fn unsubscribe(&mut self, id: u16, filters: &[&str]) -> Result<(), Failure> {
        let changes = filters.iter().map(|text| self.parse_change(text, None));
        let changes = changes.collect::<Result<Vec<_>, _>>()?;
        self.plan(
            changes
                .into_iter()
                .chain([
                    Change::Note(0, None),
                    Change::Note(1, None),
                    Change::Reply(UNSUBACK, id),
                ])
                .map(Step::Subscription),
        );
        Ok(())
    }

    fn parse_change(&self, text: &str, mut options: Option<Options>) -> Result<Change, Failure> {
        let Some(filter) = Filter::parse(text) else {
            ensure(
                self.sender.is_v5(),
                Reason::InvalidFilter,
                "a topic filter is invalid",
            )?;
            return Ok(Change::Answer(Reason::InvalidFilter));
        };
        match &mut options {
            Some(options) if filter.shared.is_some() => {
                ensure(
                    !options.no_local,
                    Reason::ProtocolError,
                    "a shared subscription cannot have No Local",
                )?;
                // Another member gets the deliveries of a lost connection, which QoS 2 forbids.
                options.qos = options.qos.min(1);
            }
            Some(options) if self.subscribing.is_bridge => {
                (options.no_local, options.retain_as_published) = (true, true)
            }
            _ => {}
        }
        Ok(Change::Begin(filter, options))
    }

    pub(super) fn change_subscription(&mut self, change: &mut Change) -> Result<Ran, Failure> {
        let failure = match self.run_change(change) {
            Err(failure) if !failure.waits => failure,
            result => return result,
        };
        // A CONNACK cannot refuse one subscription, so a failure while resuming ends the connection.
        let is_refusal = self.lifecycle != Lifecycle::Handshake
            && matches!(
                failure.reason,
                Reason::NotAuthorized | Reason::ImplementationSpecific | Reason::QuotaExceeded
            );
        let last = self
            .steps
            .iter()
            .position(|step| matches!(step, Step::Subscription(Change::Finish(..))));
        let Some(last) = last.filter(|_| is_refusal) else {
            return Err(failure);
        };
        let finish = self.steps.drain(..=last).next_back();
        if let Some(Step::Subscription(Change::Finish(filter, _))) = finish
            && !self.sender.subscriptions.contains(&filter)
            && let Some(queue) = filter.shared
        {
            self.steps
                .push_front(Step::Subscription(Change::Share(queue, None)));
        }
        self.add_code(failure.reason as u8);
        if let Err(failure) = self.tolerate(failure) {
            self.subscribing.failure = Some(failure);
        }
        Ok(Ran::Done)
    }

    fn add_code(&mut self, code: u8) {
        if self.lifecycle != Lifecycle::Handshake {
            let highest = if self.sender.is_v5() {
                u8::MAX
            } else {
                Reason::Unspecified as u8
            };
            self.subscribing.codes.push(code.min(highest));
        }
    }

    fn run_change(&mut self, change: &mut Change) -> Result<Ran, Failure> {
        let mut at = None;
        match change {
            Change::Begin(filter, options) => {
                for change in self.changes_for(filter, *options).into_iter().rev() {
                    self.steps.push_front(Step::Subscription(change));
                }
            }
            Change::Check {
                source,
                binding,
                is_declared,
            } => {
                let declare = is_declared.then(|| self.queue_spec(source));
                let queue = binding.destination.name();
                (self.client).check_subscription(queue, declare.as_ref(), Some(binding))?
            }
            Change::Share(queue, note) => {
                at = self.client.set_stored_queue(queue, note.as_deref())?
            }
            Change::Note(index, without) => self.store_note(*index, without.as_ref())?,
            Change::Declare(source) => at = self.client.declare_queue(self.queue_spec(source))?.at,
            Change::Consume(source) => self.consume(source)?,
            Change::Cancel(source) => channel(&mut self.channels)?.cancel(
                &mut self.client,
                source.tag(),
                &mut self.sender,
            )?,
            Change::Bind(binding) => at = self.client.bind(binding.clone())?,
            Change::Unbind(binding) => at = self.client.unbind(binding.clone())?,
            Change::Replay { queue, key, after } => return self.replay(*queue, key, after),
            Change::Finish(filter, options) => {
                self.sender.subscriptions.set(filter, *options);
                self.add_code(options.map_or(0, |it| it.qos));
            }
            Change::Answer(reason) => self.add_code(*reason as u8),
            Change::Reply(kind, id) => return self.reply(*kind, *id),
        }
        self.hold_until(at);
        Ok(Ran::Done)
    }

    /// The reply waits until the queue has the retained messages.
    fn reply(&mut self, kind: u8, id: u16) -> Result<Ran, Failure> {
        self.client
            .send_confirms(&mut self.channels, &mut self.sender);
        if self.sender.owed() > 0 {
            return Ok(Ran::Paused);
        }
        let mut codes = std::mem::take(&mut self.subscribing.codes);
        if kind == UNSUBACK && !self.sender.is_v5() {
            codes.clear();
        }
        self.sender.put(kind, &id.to_be_bytes(), &[], &codes);
        self.subscribing.failure.take().map_or(Ok(Ran::Done), Err)
    }

    fn changes_for(&self, filter: &Filter, options: Option<Options>) -> Vec<Change> {
        let subscriptions = &self.sender.subscriptions;
        let is_new = !subscriptions.contains(filter);
        let mut changes = match (&filter.shared, options) {
            (_, None) if is_new => return vec![Change::Answer(Reason::NoSubscriptionExisted)],
            _ if is_new && subscriptions.count() >= FILTERS_MAX => {
                return vec![Change::Answer(Reason::QuotaExceeded)];
            }
            (None, None) => self.unbinds(&filter.key, None),
            (None, Some(options)) => self.own_changes(&filter.key, options, is_new),
            (Some(queue), None) => vec![
                Change::Cancel(Source::Shared(queue.clone())),
                Change::Share(queue.clone(), None),
            ],
            (Some(queue), Some(options)) => {
                let source = Source::Shared(queue.clone());
                let mut changes = vec![
                    Change::Share(queue.clone(), Some(options.to_note(&filter.key))),
                    Change::Declare(source.clone()),
                ];
                // The bind checks the topic permission, so it precedes the consumer.
                changes.push(Change::Bind(self.binding(
                    queue,
                    &filter.key,
                    FieldTable::new(),
                )));
                changes.extend(is_new.then_some(Change::Consume(source)));
                changes
            }
        };
        let old_queue = subscriptions
            .queue_of(&filter.key)
            .filter(|_| filter.shared.is_none());
        if let Some(index) = old_queue.filter(|it| Some(*it) != options.map(|it| it.queue())) {
            // After a failure in between, the note must not ask for a binding that is gone.
            changes.insert(0, Change::Note(index, Some(filter.key.clone())));
        }
        if let Some(options) = options {
            let source =
                (filter.shared.clone()).map_or(Source::Own(options.queue()), Source::Shared);
            let check = Change::Check {
                binding: self.binding(self.queue_of(&source), &filter.key, FieldTable::new()),
                is_declared: changes.iter().any(|it| matches!(it, Change::Declare(_))),
                source,
            };
            changes.insert(0, check);
        }
        changes.push(Change::Finish(filter.clone(), options));
        changes
    }

    fn own_changes(&self, key: &Name, options: Options, is_new: bool) -> Vec<Change> {
        let (source, mut changes) = (Source::Own(options.queue()), Vec::new());
        if !self.subscribing.is_consuming[options.queue()] {
            changes.push(Change::Declare(source.clone()));
            changes.push(Change::Consume(source.clone()));
        }
        let binding = self.binding(
            self.queue_of(&source),
            key,
            options.to_arguments(self.sender.is_v5()),
        );
        // The new binding comes first, so that no message is missed in between.
        changes.push(Change::Bind(binding.clone()));
        if !is_new {
            changes.extend(self.unbinds(key, Some(&binding)));
        }
        if options.retain_handling == 0 || options.retain_handling == 1 && is_new {
            changes.push(Change::Replay {
                queue: options.queue(),
                key: key.clone(),
                after: None,
            });
        }
        changes
    }

    /// Removes the session's bindings with this key, except `kept`.
    fn unbinds(&self, key: &Name, kept: Option<&BindingSpec>) -> Vec<Change> {
        let is_kept = |it: &BindingSpec| {
            kept.is_some_and(|kept| {
                kept.destination == it.destination && kept.arguments == it.arguments
            })
        };
        let all = self
            .subscribing
            .queues
            .iter()
            .flat_map(|queue| self.client.known_bindings(queue));
        all.filter(|it| {
            it.id.source == *self.settings.mqtt.exchange
                && it.id.routing_key.as_bytes() == key.as_bytes()
        })
        .map(|it| {
            self.binding(
                it.id.destination.name(),
                key,
                it.id.arguments.as_table().clone(),
            )
        })
        .filter(|it| !is_kept(it))
        .map(Change::Unbind)
        .collect()
    }

    pub(super) fn binding(&self, queue: &Name, key: &str, arguments: FieldTable) -> BindingSpec {
        BindingSpec {
            source: self.settings.mqtt.exchange.as_str().into(),
            destination: Destination::Queue(queue.clone()),
            key: key.into(),
            arguments,
        }
    }

    pub(super) fn queue_of<'a>(&'a self, source: &'a Source) -> &'a Name {
        match source {
            Source::Own(index) => &self.subscribing.queues[*index],
            Source::Shared(queue) => queue,
        }
    }

    pub(super) fn queue_spec(&self, source: &Source) -> QueueSpec {
        let (settings, name) = (&self.settings.mqtt, self.queue_of(source));
        let exclusive = self.expiry_s == 0 && matches!(source, Source::Own(_));
        let mut arguments = FieldTable::new();
        if exclusive {
            if *source == Source::Own(0) && settings.mailbox_soft_limit > 0 {
                arguments.insert(
                    "x-max-length",
                    i64::from(settings.mailbox_soft_limit.max(BACKLOG_MIN)),
                );
            }
        } else if let Some(queue) = self
            .client
            .known_queue(name)
            .filter(|it| !it.is_exclusive())
        {
            // Another node, with other settings, may have declared it.
            arguments = queue.arguments.as_table().clone();
        } else {
            // This has no effect while a session names the queue. It removes a copy that is
            // imported without its session.
            if let seconds @ 1..=EXPIRES_S_MAX = settings.max_session_expiry_s {
                arguments.insert("x-expires", i64::from(seconds) * 1000);
            }
            arguments.insert(
                "x-queue-type",
                if settings.quorum_queues {
                    "quorum"
                } else {
                    "classic"
                },
            );
            if settings.quorum_queues {
                // A default limit would drop a message after 20 lost connections.
                arguments.insert("x-delivery-limit", -1_i64);
            }
        }
        QueueSpec {
            name: Some(name.clone()),
            durable: true,
            exclusive,
            auto_delete: false,
            arguments,
        }
    }

    fn consume(&mut self, source: &Source) -> Result<(), Failure> {
        let request = Subscribe {
            queue: self.queue_of(source).clone(),
            tag: source.tag(),
            no_ack: *source == Source::Own(0),
            exclusive: false,
            arguments: &FieldTable::new(),
        };
        channel(&mut self.channels)?.subscribe(&mut self.client, &request)?;
        if let Source::Own(index) = source {
            self.subscribing.is_consuming[*index] = true;
        }
        if self.lifecycle == Lifecycle::Open {
            self.resume_transfers();
        }
        Ok(())
    }

    /// Collects one slice of retained messages. They go through the queue, which gives them their
    /// order among live messages and redelivery, unless it has a limit that they would count against.
    fn replay(
        &mut self,
        queue: usize,
        key: &Name,
        after: &mut Option<Name>,
    ) -> Result<Ran, Failure> {
        let info = self.client.known_queue(&self.subscribing.queues[queue]);
        let limits = info.map(|it| {
            [
                it.settings.max_length,
                it.settings.max_length_bytes,
                it.settings.message_ttl_ms,
            ]
        });
        // A resumed session only repeats a replay that went past the queue.
        let skips_queue = limits != Some([None; 3]) || self.lifecycle == Lifecycle::Handshake;
        if self.client.is_in_flight_full() {
            return Ok(Ran::Paused);
        }
        let found = match topic::wildcard_prefix(key) {
            Some(prefix) => self
                .client
                .retained(prefix, after.as_deref(), REPLAY_MESSAGES_MAX + 1),
            None => self.client.retained(key, None, 1),
        };
        let (now_ms, mut bytes) = (self.client.queue_time_ms(), 0);
        for (count, retained) in found.iter().enumerate() {
            if count == REPLAY_MESSAGES_MAX || bytes >= REPLAY_BYTES_MAX {
                self.client.outbox().wake();
                return Ok(Ran::Paused);
            }
            *after = Some(retained.key.clone());
            let expiration_ms = retained.remaining_ms(now_ms);
            if expiration_ms == Some(0) || !topic::matches(key.as_bytes(), retained.key.as_bytes())
            {
                continue;
            }
            if skips_queue {
                let fits = self
                    .sender
                    .deliveries
                    .replays
                    .push(queue, key, retained, now_ms);
                ensure(
                    fits,
                    Reason::QuotaExceeded,
                    "too many retained messages wait for the client",
                )?;
                continue;
            }
            let message = NewMessage {
                exchange: self.settings.mqtt.exchange.as_bytes(),
                routing_key: retained.key.as_bytes(),
                properties: &message::retained_for(&retained.properties, key),
                body: &[&retained.body],
                persistent: PropertiesRef::new(&retained.properties).is_persistent(),
                expiration_ms,
                priority: 0,
                time_ms: self.client.polled_ms(),
            };
            channel(&mut self.channels)?.enqueue_for_consumer(
                &mut self.client,
                Source::Own(queue).tag(),
                &message,
                &mut self.sender,
            )?;
            self.sender.await_confirm(Receipt::default());
            bytes += retained.bytes();
        }
        Ok(Ran::Done)
    }
}
