//! Dead-lettering (a RabbitMQ extension). A message that was rejected, expired, dropped or
//! redelivered too often is published to its queue's dead-letter exchange, with its history in the
//! `x-death` header.

use std::sync::{Arc, Weak};

use leveret_cluster::Notify;
use leveret_protocol::PropertiesRef;
use leveret_protocol::properties::{PropertiesEdit, Property};
use leveret_queue::{DeadLetter, DeadReason, EntryBuilder, NewMessage, Share};
use leveret_replication::session::Refused;
use leveret_topology::{QueueId, QueueInfo};
use leveret_trace::event::{EventKind, Ids, QUEUES_MAX};
use parking_lot::Mutex;

use super::delayed::Delayed;
use super::x_death::{add_death, is_cycle, original_keys};
use crate::{Attributes, Counts, DuplicateChecks, EntrySink, FollowUp, Node, enqueue_route};

impl Node {
    /// Publishes a local queue's dead letter to its targets, then settles it at its source.
    pub(super) fn dead_letter(&self, mut dead: DeadLetter, now_ms: u64) -> FollowUp {
        let source = self.topology().queue_by_id(QueueId(dead.queue)).cloned();
        // A deleted queue has nothing to settle, and RabbitMQ does not dead-letter its messages.
        let Some(source) = source else {
            return FollowUp::default();
        };
        let (journal, bytes) = (self.store.journal(), dead.message.encoded_len() as u64);
        let is_journaled = dead.held && dead.message.is_persistent();
        let (missed, mut follow_up) = match is_journaled && !journal.has_room(bytes) {
            // The message stays in its source queue and is retried when the disk has space.
            true => (Some(dead.done.clone()), FollowUp::default()),
            false => self.publish_dead(&source, &mut dead, now_ms),
        };
        if dead.held
            && let Some(group) = self.group(source.group)
        {
            follow_up.merge(match missed {
                Some(done) => group.dead_refused(dead.queue, dead.seq, done, now_ms),
                None => group.dead_lettered(dead.queue, dead.seq, dead.reason, now_ms),
            });
        }
        follow_up
    }

    /// Routes a dead letter and builds the entries for its targets.
    fn dead_entries(
        &self,
        source: &Arc<QueueInfo>,
        dead: &mut DeadLetter,
        now_ms: u64,
    ) -> Vec<DeadEntry> {
        if let Some(exchange) = source.delayed_exchange() {
            return self.due_entries((source, exchange), dead, now_ms);
        }
        let Some(exchange) = source.settings.dead_letter_exchange.clone() else {
            return Vec::new();
        };
        if !dead.refused {
            self.count_dead(dead.reason);
        }
        let (_, routing_key, raw, body) = dead.message.content();
        let properties = PropertiesRef::new(raw);
        let mut headers = properties.decode_headers().unwrap_or_default();
        let keys: Vec<Vec<u8>> = match &source.settings.dead_letter_routing_key {
            Some(key) => vec![key.as_bytes().to_vec()],
            None => original_keys(routing_key, &headers),
        };
        let deaths = add_death(&mut headers, source, dead, now_ms);
        if source.settings.dead_letter_routing_key.is_some() {
            // `x-death` records the CC keys. The message is routed by the new key only.
            headers.remove("CC");
        }
        let mut edit = PropertiesEdit::new(raw).headers(&headers);
        // Otherwise the message could expire again at once in the target queue.
        edit = edit.remove(Property::Expiration);
        let properties = edit.to_bytes();
        let key_refs: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
        // As in RabbitMQ, routing sees the updated headers, including `x-death`.
        let properties_ref = PropertiesRef::new(&properties);
        let attributes = Attributes::new(&properties_ref);
        let (mut queues, checks) =
            self.route_own_checked(&source.vhost, &exchange, &key_refs, &attributes);
        if dead.reason != DeadReason::Rejected {
            let cyclic: Vec<_> = queues
                .extract_if(.., |queue| {
                    is_cycle(&headers, deaths, queue.name.as_bytes())
                })
                .collect();
            if !dead.refused {
                self.report_cycle(source, &cyclic, now_ms);
            }
        }
        if self.tracing().has_watches() {
            self.trace_dead(source, dead, exchange.as_str(), &queues, now_ms);
        }
        let message = NewMessage {
            exchange: exchange.as_bytes(),
            routing_key: keys.first().map_or(routing_key, Vec::as_slice),
            properties: &properties,
            body: &[body],
            persistent: dead.message.is_persistent(),
            expiration_ms: None,
            priority: dead.message.priority(),
            time_ms: now_ms,
        };
        let checks = checks.as_deref();
        let Some(delayed) = Delayed::split(&queues, &properties, &[]) else {
            return entries_for(queues, checks, &message, dead, deaths);
        };
        let waiting = delayed.message(&message, self.now_ms());
        let mut entries = entries_for(delayed.queues.clone(), checks, &waiting, dead, deaths);
        entries.extend(entries_for(
            delayed.others.clone(),
            checks,
            &message,
            dead,
            deaths,
        ));
        entries
    }

    fn count_dead(&self, reason: DeadReason) {
        let mut counts = Counts::default();
        match reason {
            DeadReason::Rejected => counts.dead_lettered_rejected = 1,
            DeadReason::Expired => counts.dead_lettered_expired = 1,
            DeadReason::MaxLen => counts.dead_lettered_maxlen = 1,
            DeadReason::DeliveryLimit => counts.dead_lettered_delivery_limit = 1,
        }
        self.counters().add(&mut counts);
    }

    /// Records the dead letter's targets for message tracing.
    pub(super) fn trace_dead(
        &self,
        source: &QueueInfo,
        dead: &DeadLetter,
        exchange: &str,
        queues: &[Arc<QueueInfo>],
        now_ms: u64,
    ) {
        let properties = dead.message.properties();
        let involves = |name: &str| {
            source.name.as_str() == name || queues.iter().any(|q| q.name.as_str() == name)
        };
        let tracing = self.tracing();
        if !tracing.wants(source.vhost.as_str(), now_ms, properties, involves) {
            return;
        }
        let names = queues.iter().take(QUEUES_MAX);
        let what = EventKind::DeadLettered {
            why: source
                .delayed_exchange()
                .map_or(dead.reason.as_str(), |_| "due")
                .to_owned(),
            exchange: exchange.to_owned(),
            queues: names.map(|queue| queue.name.to_string()).collect(),
            queue: dead.queue,
            seq: dead.seq,
        };
        tracing.record(now_ms, Ids::of(&PropertiesRef::new(properties)), what);
    }

    /// Submits a dead letter to local groups. Returns `Some` with the queues that accepted it if it
    /// is at-least-once and missed a target or had none.
    fn publish_dead(
        &self,
        source: &Arc<QueueInfo>,
        dead: &mut DeadLetter,
        now_ms: u64,
    ) -> (Option<Vec<u64>>, FollowUp) {
        let mut follow_up = FollowUp::default();
        let (mut done, mut missed) = (Vec::new(), false);
        let entries = self.dead_entries(source, dead, now_ms);
        let is_unroutable = entries.is_empty();
        for target in entries {
            let accepted = match (target.entry, self.group(target.group)) {
                (None, _) => true,
                (_, None) => false,
                (entry, Some(group)) => match group.submit(entry, &[], false, now_ms) {
                    Ok((submitted, more)) => {
                        follow_up.merge(more);
                        submitted.refused.is_empty()
                    }
                    Err(error) => {
                        tracing::debug!(%error, "dead letter was not written");
                        false
                    }
                },
            };
            match accepted {
                true => done.push(target.queue),
                false => missed = true,
            }
        }
        let bytes = dead.message.encoded_len() as u64;
        if missed && source.delayed_exchange().is_some() && !self.store.journal().has_room(bytes) {
            // The disk filled up since the caller's check, which must not cost a delayed message.
            return (Some(Vec::new()), follow_up);
        }
        let missed = dead.sure && (missed || is_unroutable);
        (missed.then_some(done), follow_up)
    }

    /// Publishes a replicated queue's dead letter. The source settles it once every target has
    /// committed it.
    pub fn dead_letter_replicated(self: &Arc<Self>, group: u32, mut dead: DeadLetter) {
        let now_ms = self.now_ms();
        let source = self.topology().queue_by_id(QueueId(dead.queue)).cloned();
        let Some(source) = source else { return };
        let entries = self.dead_entries(&source, &mut dead, now_ms);
        let pending = Arc::new(PendingDeadLetter {
            node: Arc::downgrade(self),
            group,
            queue: dead.queue,
            seq: dead.seq,
            reason: dead.reason,
            sure: dead.sure,
            _share: std::mem::take(&mut dead.share),
            targets: Mutex::new(None),
        });
        let mut targets = Vec::new();
        for target in entries {
            let refused = dead.sure.then(Refused::default);
            let mut number = 0;
            if let Some(entry) = target.entry
                && let Some(session) = self.session(target.group)
            {
                let waker: Arc<dyn Notify> = pending.clone();
                number = session.submit(Some(entry), &[], Some(waker), refused.as_ref());
            }
            targets.push(Sent {
                group: target.group,
                queue: target.queue,
                number,
                refused,
            });
        }
        if dead.held {
            *pending.targets.lock() = Some(targets);
            pending.notify();
        }
    }
}

/// Builds one entry per target group. An at-least-once dead letter gets one entry per target queue,
/// so that a refusal identifies the queue.
pub(super) fn entries_for(
    mut queues: Vec<Arc<QueueInfo>>,
    checks: Option<&DuplicateChecks>,
    message: &NewMessage<'_>,
    dead: &DeadLetter,
    deaths: u8,
) -> Vec<DeadEntry> {
    // A delayed message without a death is checked like the publish that it is.
    let of_dead_letter = checks
        .filter(|_| deaths > 0)
        .map(DuplicateChecks::for_dead_letter);
    let checks = of_dead_letter.as_ref().or(checks);
    let mut entries = Vec::new();
    for queue in queues.extract_if(.., |queue| dead.done.contains(&queue.id.0)) {
        entries.push(DeadEntry {
            group: queue.group,
            queue: queue.id.0,
            entry: None,
        });
    }
    for route in queues.chunks(if dead.sure { 1 } else { usize::MAX }) {
        enqueue_route(&mut entries, route, checks, message);
    }
    for entry in entries.iter_mut().filter_map(|it| it.entry.as_mut()) {
        entry.set_deaths(deaths);
        if dead.again {
            entry.may_be_again();
        }
    }
    entries
}

impl EntrySink for Vec<DeadEntry> {
    fn entry_for(&mut self, group: u32, queues: &[u64]) -> &mut EntryBuilder {
        let (at, queue) = (self.len(), queues.first().copied().unwrap_or(0));
        self.push(DeadEntry {
            group,
            queue,
            entry: None,
        });
        self[at].entry.get_or_insert_default()
    }
}

/// A dead letter's entry for one target group, or for one target queue.
pub(super) struct DeadEntry {
    group: u32,
    /// The first target queue. An at-least-once dead letter has no other.
    queue: u64,
    /// `None` if the target accepted the message in an earlier attempt.
    entry: Option<EntryBuilder>,
}

/// A [`DeadEntry`] in flight.
struct Sent {
    group: u32,
    queue: u64,
    /// The number that the session gave the submission.
    number: u64,
    /// Collects the target's refusal of an at-least-once dead letter.
    refused: Option<Refused>,
}

/// A replicated dead letter that waits for its targets to commit.
struct PendingDeadLetter {
    node: Weak<Node>,
    group: u32,
    queue: u64,
    seq: u64,
    reason: DeadReason,
    sure: bool,
    /// Accounts for the message's memory while sessions hold it uncommitted.
    _share: Share,
    /// `None` until all entries are submitted, and again after completion.
    targets: Mutex<Option<Vec<Sent>>>,
}

impl Notify for PendingDeadLetter {
    fn notify(&self) {
        let Some(node) = self.node.upgrade() else {
            return;
        };
        let mut guard = self.targets.lock();
        let is_committed = |sent: &Sent| node.committed(sent.group) >= sent.number;
        let Some(targets) = guard.take_if(|targets| targets.iter().all(is_committed)) else {
            return;
        };
        drop(guard);
        let accepted = |sent: &&Sent| {
            let refused = sent.refused.as_ref();
            refused.is_none_or(|refused| refused.lock().is_empty())
        };
        let done: Vec<u64> = targets
            .iter()
            .filter(accepted)
            .map(|sent| sent.queue)
            .collect();
        let missed = self.sure && (targets.is_empty() || done.len() < targets.len());
        let Some(source) = node.replicated_group(self.group) else {
            return;
        };
        let (group, now_ms) = (source.replica(), node.now_ms());
        let (queue, seq) = (self.queue, self.seq);
        if missed {
            group.dead_letter_refused(queue, seq, done, now_ms);
        } else if !group.dead_lettered(queue, seq, self.reason, now_ms) {
            // This node is not the leader any more, so the settlement goes through the session.
            source.session().dead_lettered(queue, seq, self.reason);
        }
    }
}
