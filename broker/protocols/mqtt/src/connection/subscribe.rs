//! Handles SUBSCRIBE and UNSUBSCRIBE (sections 3.8 and 3.10) with queues, bindings and consumers.

use std::collections::VecDeque;

use leveret_amqp_codec::{FieldTable, PropertiesRef};
use leveret_node::session::{BindingSpec, Lifecycle, QueueSpec, Subscribe, stored_sessions};
use leveret_queue::NewMessage;
use leveret_topology::{Destination, Name, setting};
use rustc_hash::FxHashSet;

use super::commit::Commit;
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
/// The bytes that the examination of a retained message counts as, besides its key.
const EXAMINED_BYTES: u64 = 128;
/// The longest `x-expires` that a queue takes: ten years.
const EXPIRES_S_MAX: u32 = 315_360_000;

/// One filter of a SUBSCRIBE, or without options of an UNSUBSCRIBE.
#[derive(Clone)]
pub(super) struct Request {
    /// The position of the filter's reason code in the reply.
    pub at: usize,
    pub filter: Filter,
    pub options: Option<Options>,
}

impl Request {
    /// The index of the session's queue that the subscription needs.
    pub fn own_queue(&self) -> Option<usize> {
        let options = self.options.filter(|_| self.filter.shared.is_none());
        options.map(|it| it.queue())
    }
}

/// A step of a SUBSCRIBE or an UNSUBSCRIBE.
pub(super) enum Change {
    /// Decides the steps of a request in advance, so that a refused subscription changes nothing.
    Check(Request),
    /// Plans a commit for the checked requests, up to the first that repeats a filter.
    Plan,
    Commit(Box<Commit>),
    /// Removes the queue of a refused shared subscription from the stored session.
    Unshare(Name),
    /// Stores the note of one of the session's own queues.
    Note(usize),
    Consume(Source),
    /// Collects the retained messages for a binding key that follow the key `after`.
    Replay {
        queue: usize,
        key: Name,
        after: Option<Name>,
    },
    /// Ends the steps that follow the commit of a request.
    Finish(Request),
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
    /// The requests that await their commit.
    pub checked: VecDeque<Request>,
    /// The size of the retained messages that were enqueued since a replay last paused.
    replayed_bytes: u64,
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
        let filters = filters.iter().map(|it| (it.0, Some(it.1)));
        self.plan_requests(filters, Change::Reply(SUBACK, id))
    }

    pub(super) fn unsubscribe(&mut self, id: u16, filters: &[&str]) -> Result<(), Failure> {
        let filters = filters.iter().map(|text| (*text, None));
        self.plan_requests(filters, Change::Reply(UNSUBACK, id))
    }

    fn plan_requests<'a>(
        &mut self,
        filters: impl ExactSizeIterator<Item = (&'a str, Option<Options>)>,
        reply: Change,
    ) -> Result<(), Failure> {
        // Each valid filter replaces its code.
        self.subscribing.codes = vec![Reason::InvalidFilter as u8; filters.len()];
        let mut changes = Vec::new();
        for (at, (text, options)) in filters.enumerate() {
            changes.extend(self.parse_request(at, text, options)?.map(Change::Check));
        }
        changes.extend([Change::Plan, Change::Note(0), Change::Note(1), reply]);
        self.plan(changes.into_iter().map(Step::Subscription));
        Ok(())
    }

    /// Returns `None` for an invalid filter of a version 5 client.
    fn parse_request(
        &self,
        at: usize,
        text: &str,
        mut options: Option<Options>,
    ) -> Result<Option<Request>, Failure> {
        let Some(filter) = Filter::parse(text, self.sender.mapping) else {
            ensure(
                self.sender.is_v5(),
                Reason::InvalidFilter,
                "a topic filter is invalid",
            )?;
            return Ok(None);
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
        Ok(Some(Request {
            at,
            filter,
            options,
        }))
    }

    /// Puts steps ahead of all planned ones.
    pub(super) fn plan_next(&mut self, changes: Vec<Change>) {
        for change in changes.into_iter().rev() {
            self.steps.push_front(Step::Subscription(change));
        }
    }

    pub(super) fn change_subscription(&mut self, change: &mut Change) -> Result<Ran, Failure> {
        // A CONNACK cannot refuse one subscription, so a failure while resuming ends the connection.
        let may_refuse = self.lifecycle != Lifecycle::Handshake;
        let failure = match self.run_change(change) {
            Err(failure) if may_refuse && failure.is_refusal() => failure,
            result => return result,
        };
        match change {
            Change::Check(request) => self.refuse(request, failure, false),
            Change::Commit(commit) => self.retry_commit(commit, failure),
            // The next step is the `Finish` of the same request.
            Change::Consume(_) | Change::Replay { .. } => match self.steps.pop_front() {
                Some(Step::Subscription(Change::Finish(request))) => {
                    self.refuse(&request, failure, true)
                }
                _ => return Err(failure),
            },
            _ => return Err(failure),
        }
        Ok(Ran::Done)
    }

    /// Answers a request with a failure. With `has_begun`, some of its changes may have been made.
    pub(super) fn refuse(&mut self, request: &Request, failure: Failure, has_begun: bool) {
        if let Some(queue) = &request.filter.shared
            && has_begun
            && !self.sender.subscriptions.contains(&request.filter)
        {
            self.plan_next(vec![Change::Unshare(queue.clone())]);
        }
        self.set_code(request, failure.reason as u8);
        if let Err(failure) = self.tolerate(failure) {
            self.subscribing.failure = Some(failure);
        }
    }

    /// A resumed subscription has no reply, and so no code.
    fn set_code(&mut self, request: &Request, code: u8) {
        let highest = if self.sender.is_v5() {
            u8::MAX
        } else {
            Reason::Unspecified as u8
        };
        if let Some(slot) = self.subscribing.codes.get_mut(request.at) {
            *slot = code.min(highest);
        }
    }

    fn run_change(&mut self, change: &mut Change) -> Result<Ran, Failure> {
        match change {
            Change::Check(request) => self.check_request(request)?,
            Change::Plan => self.plan_commit(),
            Change::Commit(commit) => return self.continue_commit(commit),
            Change::Unshare(queue) => {
                let at = stored_sessions::set_queue(&mut self.client, queue, None)?;
                self.hold_until(at);
            }
            Change::Note(index) => self.store_note(*index)?,
            Change::Consume(source) => self.consume(source)?,
            Change::Replay { queue, key, after } => return self.replay(*queue, key, after),
            Change::Finish(request) => {
                (self.sender.subscriptions).set(&request.filter, request.options);
                self.set_code(request, request.options.map_or(0, |it| it.qos));
            }
            Change::Reply(kind, id) => return self.reply(*kind, *id),
        }
        Ok(Ran::Done)
    }

    fn check_request(&mut self, request: &Request) -> Result<(), Failure> {
        if let Some(reason) = self.subscribing.failure.as_ref().map(|it| it.reason) {
            // As in RabbitMQ, a refusal that ends the connection covers the filters behind it.
            self.set_code(request, reason as u8);
            return Ok(());
        }
        if let Some(options) = request.options {
            let shared = request.filter.shared.clone();
            let is_declared = shared.is_some() || !self.subscribing.is_consuming[options.queue()];
            let source = shared.map_or(Source::Own(options.queue()), Source::Shared);
            let declare = is_declared.then(|| self.queue_spec(&source));
            let binding = self.binding(
                self.queue_of(&source),
                &request.filter.key,
                FieldTable::new(),
            );
            let queue = binding.destination.name();
            (self.client).check_subscription(queue, declare.as_ref(), Some(&binding))?;
            self.check_qos(request)?;
        }
        self.subscribing.checked.push_back(request.clone());
        Ok(())
    }

    /// Refuses QoS 0 on a shared queue with `key-concurrency`. A resumed subscription passes,
    /// because its refusal would lock the client out of its session.
    fn check_qos(&self, request: &Request) -> Result<(), Failure> {
        let has_reply = request.at < self.subscribing.codes.len();
        match (&request.filter.shared, request.options) {
            (Some(queue), Some(options)) if options.qos == 0 && has_reply => {
                Ok(self.client.check_automatic_acks(queue)?)
            }
            _ => Ok(()),
        }
    }

    fn plan_commit(&mut self) {
        let mut rest = std::mem::take(&mut self.subscribing.checked);
        let (mut requests, mut filters) = (Vec::new(), FxHashSet::default());
        let mut count = self.sender.subscriptions.count();
        while rest
            .front()
            .is_some_and(|it| filters.insert(it.filter.clone()))
            && let Some(request) = rest.pop_front()
        {
            let is_new = !self.sender.subscriptions.contains(&request.filter);
            if is_new && request.options.is_none() {
                self.set_code(&request, Reason::NoSubscriptionExisted as u8);
            } else if is_new && count >= FILTERS_MAX {
                self.set_code(&request, Reason::QuotaExceeded as u8);
            } else {
                count += usize::from(is_new);
                requests.push(request);
            }
        }
        let mut next = Vec::new();
        if !requests.is_empty() {
            next.push(Commit::step(requests, false));
        }
        if !rest.is_empty() {
            next.push(Change::Plan);
            self.subscribing.checked = rest;
        }
        self.plan_next(next);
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
                    setting::MAX_LENGTH.argument,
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
            if let seconds @ 1..=EXPIRES_S_MAX = settings.max_session_expiry_s
                && !settings.keeps_sessions_with_messages
            {
                arguments.insert(setting::EXPIRES.argument, i64::from(seconds) * 1000);
            }
            arguments.insert(
                setting::QUEUE_TYPE.argument,
                if settings.quorum_queues {
                    "quorum"
                } else {
                    "classic"
                },
            );
            if settings.quorum_queues {
                // A default limit would drop a message after 20 lost connections.
                arguments.insert(setting::DELIVERY_LIMIT.argument, -1_i64);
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

    pub(super) fn consume(&mut self, source: &Source) -> Result<(), Failure> {
        let request = Subscribe {
            queue: self.queue_of(source).clone(),
            tag: source.tag(),
            no_ack: *source == Source::Own(0),
            exclusive: false,
            arguments: &FieldTable::new(),
        };
        // The queue of a shared subscription may not have existed when its request was checked.
        if let Some(Step::Subscription(Change::Finish(request))) = self.steps.front() {
            self.check_qos(request)?;
        }
        let channel = channel(&mut self.channels)?;
        // A session's own queue has one consumer, so its keys stay in order with QoS 0 too.
        channel.set_automatic_acks(false);
        channel.subscribe(&mut self.client, &request)?;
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
        let skips_queue = limits != Some([None; 3])
            || self.lifecycle == Lifecycle::Handshake
            || self.client.flow.is_above_max_bytes();
        if self.client.is_in_flight_full() {
            return Ok(Ran::Paused);
        }
        let found = match topic::wildcard_prefix(key) {
            Some(prefix) => stored_sessions::retained(
                &self.client,
                prefix,
                after.as_deref(),
                REPLAY_MESSAGES_MAX + 1,
            ),
            None => stored_sessions::retained(&self.client, key, None, 1),
        };
        let now_ms = self.client.queue_time_ms();
        for (count, retained) in found.iter().enumerate() {
            if count == REPLAY_MESSAGES_MAX || self.subscribing.replayed_bytes >= REPLAY_BYTES_MAX {
                self.subscribing.replayed_bytes = 0;
                self.client.outbox().wake();
                return Ok(Ran::Paused);
            }
            *after = Some(retained.key.clone());
            // Thousands of filters in one packet may each examine messages and match none.
            self.subscribing.replayed_bytes += EXAMINED_BYTES + retained.key.len() as u64;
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
            self.subscribing.replayed_bytes += retained.bytes();
        }
        Ok(Ran::Done)
    }
}
