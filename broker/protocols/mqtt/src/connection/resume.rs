//! Resumes the subscriptions of a stored session, and keeps the notes from which a resume learns
//! whether the session is still whole.

use leveret_amqp_codec::FieldTable;
use leveret_bytes::QueueId;
use leveret_node::session::stored_sessions;
use leveret_node::session::stored_sessions::Claim;
use leveret_topology::{Name, StoredSession};

use super::Connection;
use super::steps::Step;
use super::subscribe::{Change, Request};
use crate::failure::{Failure, Reason};
use crate::note::{self, Note, Summary};
use crate::packet::{Options, Version};
use crate::subscriptions::Source;
use crate::topic::{self, Filter};

impl Connection {
    /// Checks, before the claim, that the steps of [`Self::resume_subscriptions`] are allowed.
    pub(super) fn check_resumption(&mut self) -> Result<(), Failure> {
        let session = stored_sessions::any_session(&self.client);
        if session.as_ref().is_some_and(|it| it.expiry_s == 0) {
            // The claim ends this session.
            return Ok(());
        }
        let mut own = self.subscribing.queues.to_vec();
        own.retain(|queue| self.client.known_queue(queue).is_some());
        for queue in &own {
            self.client.check_subscription(queue, None, None)?;
        }
        let mut consumers = own.len();
        for (queue, note) in session.iter().flat_map(|it| &it.queues) {
            if let Some((key, _)) = Options::from_note(note) {
                let spec = self.queue_spec(&Source::Shared(queue.clone()));
                let binding = self.binding(queue, &key, FieldTable::new());
                self.client
                    .check_subscription(queue, Some(&spec), Some(&binding))?;
                consumers += 1;
            }
        }
        Ok(self.client.check_consumer_count(consumers)?)
    }

    /// Reads the subscriptions of a resumed session, and plans their consumers. Returns `false` if
    /// a subscription is lost or may be misread, so that the client must subscribe again.
    ///
    /// The notes stay as they are until the client subscribes, pings or disconnects, because it may
    /// never get this CONNACK.
    pub(super) fn resume_subscriptions(&mut self, session: &StoredSession) -> bool {
        let (mut changes, mut is_whole) = (Vec::new(), true);
        for (index, queue) in self.subscribing.queues.clone().iter().enumerate() {
            let stored = session.queues.iter().find(|it| it.0 == *queue);
            self.subscribing.notes[index] = stored.map(|it| it.1.clone()).unwrap_or_default();
            if self.client.known_queue(queue).is_some() {
                changes.push(Change::Consume(Source::Own(index)));
            } else {
                is_whole &= Note::decode(&self.subscribing.notes[index]).is_none();
            }
            is_whole &= self.read_bindings(index, &mut changes);
        }
        let summaries = self.sender.subscriptions.summaries;
        for (text, found) in self.subscribing.notes.iter().zip(summaries) {
            is_whole &= Note::decode(text).is_none_or(|note| found.covers(note.subscriptions));
        }
        for (queue, note) in &session.queues {
            if let Some((key, options)) = Options::from_note(note) {
                let shared = Some(queue.clone());
                let key = self.sender.mapping.replacement(&key).unwrap_or(key);
                self.resume_request(Filter { key, shared }, Some(options));
            }
        }
        changes.push(Change::Plan);
        if !is_whole && self.sender.version != Version::V31 {
            // Without Session Present, the client forgets its transfers and reuses their ids.
            let progress = &mut self.sender.progress;
            progress.received.clear();
            progress.sent.clear();
            progress.is_changed = true;
        }
        self.plan(changes.into_iter().map(Step::Subscription));
        is_whole
    }

    /// Takes the bindings of one of the session's queues as subscriptions, and adds the steps for
    /// their unfinished replays. Returns `false` if an imported binding may stand for another filter.
    fn read_bindings(&mut self, index: usize, changes: &mut Vec<Change>) -> bool {
        let text = self.subscribing.notes[index].clone();
        let (replays, mut is_exact) = (Note::decode(&text).unwrap_or_default().replays, true);
        let mut bindings = self.client.known_bindings(&self.subscribing.queues[index]);
        bindings.retain(|it| it.id.source == *self.settings.mqtt.exchange);
        for binding in bindings {
            let key: Name = (*binding.id.routing_key.to_string_lossy()).into();
            is_exact &= text != Claim::IMPORTED || !topic::is_ambiguous_in_rabbitmq(&key);
            if replays.contains(&note::hash(&key)) {
                changes.push(Change::Replay {
                    queue: index,
                    key: key.clone(),
                    after: None,
                });
            }
            let options = Options::from_arguments(binding.id.arguments.as_table(), index);
            let options = self.expressible(options);
            let filter = Filter { key, shared: None };
            self.sender.subscriptions.set(&filter, Some(options));
            if let Some(key) = self.sender.mapping.replacement(&filter.key) {
                let options = Options {
                    retain_handling: 2,
                    ..options
                };
                self.resume_request(Filter { key, shared: None }, Some(options));
                self.resume_request(filter, None);
            }
        }
        is_exact
    }

    /// A client of version 3 does not inherit the options that only version 5 can show and change.
    fn expressible(&self, options: Options) -> Options {
        if self.sender.is_v5() || self.subscribing.is_bridge {
            return options;
        }
        Options {
            qos: options.qos,
            ..Options::default()
        }
    }

    fn resume_request(&mut self, filter: Filter, options: Option<Options>) {
        let request = Request {
            at: 0,
            filter,
            options,
        };
        self.subscribing.checked.push_back(request);
    }

    /// Ties the session's QoS 2 deliveries to its present queue.
    pub(super) fn resume_transfers(&mut self) {
        let queue = self.client.known_queue(&self.subscribing.queues[1]);
        self.sender
            .resume(queue.map_or(QueueId(0), |queue| queue.id));
    }

    /// The note for one of the session's queues with these subscriptions, unless no connection will
    /// read it.
    pub(super) fn note(&self, index: usize, subscriptions: Summary) -> Option<String> {
        if self.expiry_s == 0 {
            return None;
        }
        let mut note = Note {
            subscriptions,
            replays: Vec::new(),
        };
        if index == 1 {
            note.replays = self.sender.deliveries.replays.unfinished().to_vec();
        }
        Some(if self.subscribing.is_consuming[index] {
            note.encode()
        } else {
            String::new()
        })
    }

    /// The present note for one of the session's queues, unless it is stored already.
    fn new_note(&self, index: usize) -> Option<String> {
        let note = self.note(index, self.sender.subscriptions.summaries[index]);
        note.filter(|it| *it != self.subscribing.notes[index])
    }

    /// Plans the steps that bring the stored notes up to date.
    pub(super) fn plan_notes(&mut self) {
        for index in 0..self.subscribing.notes.len() {
            if self.new_note(index).is_some() {
                self.plan([Step::Subscription(Change::Note(index))]);
            }
        }
    }

    pub(super) fn store_note(&mut self, index: usize) -> Result<(), Failure> {
        let Some(text) = self.new_note(index) else {
            return Ok(());
        };
        let stored = stored_sessions::set_queue(
            &mut self.client,
            &self.subscribing.queues[index],
            Some(&text),
        );
        match stored.map_err(Failure::from) {
            Ok(at) => self.hold_until(at),
            // The subscriptions work without the note.
            Err(failure)
                if !failure.waits
                    && matches!(
                        failure.reason,
                        Reason::NotAuthorized | Reason::QuotaExceeded
                    ) => {}
            Err(failure) => return Err(failure),
        }
        self.subscribing.notes[index] = text;
        Ok(())
    }
}
