//! Makes the changes of many topic filters in one commit of the metadata.

use leveret_amqp_codec::FieldTable;
use leveret_node::session::BindingSpec;
use leveret_node::session::stored_sessions::SubscriptionChanges;

use super::steps::Ran;
use super::subscribe::{Change, Request};
use super::{Connection, channel};
use crate::failure::Failure;
use crate::subscriptions::Source;

/// Requests for distinct filters that are committed together.
#[derive(Default)]
pub(super) struct Commit {
    requests: Vec<Request>,
    /// An earlier commit of these requests was refused.
    is_retry: bool,
    /// The session's queue that is declared, and has no consumer yet.
    declared: Option<usize>,
    /// The number of requests that have no consumer left to cancel.
    cancelled: usize,
    changes: Option<SubscriptionChanges>,
    /// The last notes among `changes`, for each of the session's queues.
    notes: [Option<String>; 2],
}

impl Commit {
    pub fn step(requests: Vec<Request>, is_retry: bool) -> Change {
        Change::Commit(Box::new(Commit {
            requests,
            is_retry,
            ..Commit::default()
        }))
    }
}

impl Connection {
    /// Makes the next request of a commit.
    pub(super) fn continue_commit(&mut self, commit: &mut Commit) -> Result<Ran, Failure> {
        let Some(changes) = &mut commit.changes else {
            return self.prepare(commit).map(|()| Ran::Partly);
        };
        if !changes.is_empty() {
            let at = changes.commit(&mut self.client)?;
            self.hold_until(at);
            return Ok(Ran::Partly);
        }
        for (stored, note) in self.subscribing.notes.iter_mut().zip(&mut commit.notes) {
            if let Some(note) = note.take() {
                *stored = note;
            }
        }
        let requests = commit.requests.drain(..);
        let next: Vec<_> = requests.flat_map(|it| self.completion(it)).collect();
        self.plan_next(next);
        Ok(Ran::Done)
    }

    /// Gives the session's queues their consumers, cancels those of ending shared subscriptions,
    /// and at last lists the changes. Each call makes one of these requests.
    fn prepare(&mut self, commit: &mut Commit) -> Result<(), Failure> {
        if let Some(index) = commit.declared {
            self.consume(&Source::Own(index))?;
            commit.declared = None;
            return Ok(());
        }
        let rest = &commit.requests[commit.cancelled..];
        let mut queues = rest.iter().filter_map(Request::own_queue);
        if let Some(index) = queues.find(|it| !self.subscribing.is_consuming[*it]) {
            let spec = self.queue_spec(&Source::Own(index));
            let at = self.client.declare_queue(spec)?.at;
            self.hold_until(at);
            commit.declared = Some(index);
            return Ok(());
        }
        let ending = rest.iter().enumerate().find_map(|(at, it)| {
            let queue = it.filter.shared.as_ref().filter(|_| it.options.is_none())?;
            Some((at, queue))
        });
        if let Some((at, queue)) = ending {
            let tag = queue.as_bytes();
            channel(&mut self.channels)?.cancel(&mut self.client, tag, &mut self.sender)?;
            commit.cancelled += at + 1;
            return Ok(());
        }
        self.client.await_metadata()?;
        self.list_changes(commit);
        Ok(())
    }

    fn list_changes(&self, commit: &mut Commit) {
        let (client, subscriptions) = (&self.client, &self.sender.subscriptions);
        let mut changes = SubscriptionChanges::default();
        let mut summaries = subscriptions.summaries;
        let mut set_notes = |changes: &mut SubscriptionChanges, index: usize, summary| {
            if let Some(note) = self.note(index, summary) {
                changes.set_queue(&self.subscribing.queues[index], Some(note.clone()));
                commit.notes[index] = Some(note);
            }
        };
        let own = || (commit.requests.iter()).filter(|it| it.filter.shared.is_none());
        let old_queue = |it: &Request| subscriptions.queue_of(&it.filter.key);
        let moved = || own().filter(|it| old_queue(it) != it.own_queue());
        for request in moved() {
            if let Some(index) = old_queue(request) {
                summaries[index].remove(&request.filter.key);
            }
        }
        // If only the first changes are made, a note must not ask for a binding that is gone.
        for (index, summary) in summaries.into_iter().enumerate() {
            if summary != subscriptions.summaries[index] {
                set_notes(&mut changes, index, summary);
            }
        }
        let replaces = own().any(|it| old_queue(it).is_some());
        for Request {
            filter, options, ..
        } in &commit.requests
        {
            if let Some(queue) = &filter.shared {
                changes.set_queue(queue, options.map(|it| it.to_note(&filter.key)));
                if options.is_some() {
                    let spec = self.queue_spec(&Source::Shared(queue.clone()));
                    changes.declare(client, queue, spec);
                    changes.bind(client, self.binding(queue, &filter.key, FieldTable::new()));
                }
                continue;
            }
            let mut old = if replaces {
                self.own_bindings(&filter.key)
            } else {
                Vec::new()
            };
            if let Some(options) = options {
                let queue = &self.subscribing.queues[options.queue()];
                let arguments = options.to_arguments(self.sender.is_v5());
                let new = self.binding(queue, &filter.key, arguments);
                old.retain(|it| it.destination != new.destination || it.arguments != new.arguments);
                // The new binding comes first, so that no message is missed in between.
                changes.bind(client, new);
            }
            old.into_iter().for_each(|it| changes.unbind(client, it));
        }
        let reduced = summaries;
        for request in moved() {
            if let Some(index) = request.own_queue() {
                summaries[index].add(&request.filter.key);
            }
        }
        // The subscriptions work without these notes, which the limit on sessions may refuse.
        for (index, summary) in summaries.into_iter().enumerate() {
            if summary != reduced[index] && !commit.is_retry {
                set_notes(&mut changes, index, summary);
            }
        }
        commit.changes = Some(changes);
    }

    /// The bindings of the session's queues to the exchange of MQTT that have this key.
    fn own_bindings(&self, key: &str) -> Vec<BindingSpec> {
        let mut found = Vec::new();
        for queue in &self.subscribing.queues {
            for it in self.client.known_bindings_with_key(queue, key) {
                if it.id.source == *self.settings.mqtt.exchange {
                    found.push(self.binding(queue, key, it.id.arguments.as_table().clone()));
                }
            }
        }
        found
    }

    /// The steps of one request that follow its commit.
    fn completion(&self, request: Request) -> impl Iterator<Item = Change> + use<> {
        let is_new = !self.sender.subscriptions.contains(&request.filter);
        let first = match (&request.filter.shared, request.options) {
            (_, None) => None,
            (Some(queue), _) => is_new.then(|| Change::Consume(Source::Shared(queue.clone()))),
            (None, Some(options)) => (options.retain_handling == 0
                || options.retain_handling == 1 && is_new)
                .then(|| Change::Replay {
                    queue: options.queue(),
                    key: request.filter.key.clone(),
                    after: None,
                }),
        };
        first.into_iter().chain([Change::Finish(request)])
    }

    /// Finds the requests that a refusal is about, by committing each half of them separately.
    pub(super) fn retry_commit(&mut self, commit: &mut Commit, failure: Failure) {
        for (stored, note) in self.subscribing.notes.iter_mut().zip(&commit.notes) {
            // The note may have been stored, so the step before the reply must store it again.
            if note.is_some() {
                stored.clear();
            }
        }
        let mut first = std::mem::take(&mut commit.requests);
        if let ([request], true) = (first.as_slice(), commit.is_retry) {
            return self.refuse(request, failure, commit.changes.is_some());
        }
        let second = first.split_off(first.len() / 2);
        let halves = [first, second].into_iter().filter(|it| !it.is_empty());
        self.plan_next(halves.map(|it| Commit::step(it, true)).collect());
    }
}
