//! Routes the copies of a job or an import, submits them, and waits until they are committed.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use leveret_amqp_codec::{PropertiesRef, ReplyCode};
use leveret_amqp10_codec::message::added::without_failures;
use leveret_amqp10_codec::without_hidden_keys;
use leveret_bytes::{ClusterFeature, GroupId, QueueId};
use leveret_queue::{EntryBuilder, FIXED_OVERHEAD_BYTES, NewMessage, Receipt};
use leveret_topology::{Budget, DedupBy, Publication, QueueInfo, QueueType, Refusal, Routing};
use litemap::LiteMap;
use rustc_hash::FxHashSet;
use serde::{Deserialize, Serialize};

use super::limits::{LimitCheck, drops_at_limit};
use super::{Caller, Messages, Result};
use crate::queues::delayed::without_mandatory_mark;
use crate::queues::history_gates::{Entry, Passes};
use crate::queues::routing_keys::{ALL_DEATHS, all_keys, header_keys, hide_bcc};
use crate::queues::search::{Content, Death, State, unavailable};
use crate::session::publish::ENTRY_BYTES_MAX;
use crate::{Attributes, Delayed, DuplicateChecks, EntrySink, Submission, enqueue_route};

/// The time for which a batch waits for its commit, and for the end of an alarm.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(60);
const ALARM_TIMEOUT: Duration = Duration::from_secs(5);
/// A batch ends at this sum of its messages' queues.
const FAN_OUT_MAX: usize = 4096;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Destination {
    /// The queue in which each message last died. For a stuck message, that is its source.
    Origin,
    Queue(String),
    /// An exchange, and a routing key in place of all of each message's own.
    Exchange(String, Option<String>),
}

/// A copy and its queues, of which there is at least one.
pub(super) struct Routed {
    pub queues: Vec<Arc<QueueInfo>>,
    checks: Option<Arc<DuplicateChecks>>,
    content: Content,
    expiration_ms: Option<u64>,
    is_persistent: bool,
}

impl Routed {
    /// What a stream's size limit counts of the copy besides its body.
    pub fn overhead(&self) -> u32 {
        let bytes = self.content.len() - self.content.body.len();
        u32::try_from(bytes).map_or(u32::MAX, |bytes| bytes.saturating_add(FIXED_OVERHEAD_BYTES))
    }
}

/// Publishes on behalf of one user.
pub(super) struct Publisher<'a> {
    pub tools: &'a Messages,
    pub caller: &'a Caller,
    pub source: &'a QueueInfo,
    pub destination: &'a Destination,
    /// The originals are removed, so the virtual host's limit `max-bytes` does not apply.
    pub is_move: bool,
    /// The destinations may drop messages for their length limits.
    pub allows_drops: bool,
    pub receipts: Option<Receipts<'a>>,
}

/// Lets the destinations drop the copies that an interrupted job has already given them.
#[derive(Clone, Copy)]
pub(super) struct Receipts<'a> {
    /// The receipt of each message to publish.
    pub of_messages: &'a [Receipt],
    /// Is set before the first copy is submitted.
    pub has_submitted: &'a Cell<bool>,
}

/// The entries of a batch, each with the position of the message of each of its operations.
#[derive(Default)]
struct JobBatch {
    entries: LiteMap<GroupId, Vec<(EntryBuilder, Vec<usize>)>>,
    routes: Vec<Vec<Arc<QueueInfo>>>,
    fan_out: usize,
    bytes: usize,
    passes: Passes,
}

impl EntrySink for JobBatch {
    fn entry_for(&mut self, group: GroupId, queues: &[QueueId]) -> &mut EntryBuilder {
        let entries = self.entries.entry(group).or_default();
        if entries
            .last()
            .is_none_or(|(entry, _)| !entry.has_slots(queues.len()))
        {
            entries.push(Default::default());
        }
        let last = entries.len() - 1;
        entries[last].1.push(self.routes.len());
        &mut entries[last].0
    }
}

impl JobBatch {
    fn add(&mut self, routed: Routed, receipt: Option<Receipt>, now_ms: u64) {
        let content = &routed.content;
        let checks = routed.checks.as_deref();
        let with_receipt = receipt.map(|receipt| DuplicateChecks::with_receipt(checks, receipt));
        let checks = with_receipt.as_ref().or(checks);
        let properties = PropertiesRef::new(&content.properties);
        let message = NewMessage {
            exchange: &content.exchange,
            routing_key: &content.routing_key,
            properties: &content.properties,
            body: &[&content.body],
            persistent: routed.is_persistent,
            expiration_ms: routed.expiration_ms,
            priority: properties.priority().unwrap_or(0),
            time_ms: now_ms,
        };
        let delayed = Delayed::split(&routed.queues, message.properties, true);
        if let Some(delayed) = &delayed {
            enqueue_route(
                self,
                &delayed.queues,
                checks,
                &delayed.message(&message, now_ms),
            );
        }
        enqueue_route(
            self,
            delayed.as_ref().map_or(&routed.queues, |it| &it.others),
            checks,
            &message,
        );
        self.fan_out += routed.queues.len();
        self.bytes += content.len();
        self.routes.push(routed.queues);
    }

    /// Makes each destination refuse a copy for which it would drop or dead-letter a message.
    fn make_refusable(&mut self) {
        let limited = self
            .routes
            .iter()
            .flatten()
            .filter(|queue| drops_at_limit(queue));
        let limited = FxHashSet::from_iter(limited.map(|queue| queue.id));
        for (_, entries) in self.entries.iter_mut() {
            for (entry, _) in entries {
                entry.make_refusable(|queue| limited.contains(&queue));
            }
        }
    }
}

impl Publisher<'_> {
    /// Checks what does not depend on a message.
    pub(crate) fn check_destination(&self) -> Result<()> {
        let vhost = &self.source.vhost;
        let exchange = match self.destination {
            Destination::Exchange(name, _) => name,
            _ => "",
        };
        self.tools.check_write(self.caller, vhost, exchange)?;
        let topology = self.tools.base.topology();
        let exists = match self.destination {
            Destination::Queue(name) => topology
                .expect_queue(vhost, name)
                .and_then(|it| it.check_consumable()),
            _ => topology.expect_exchange(vhost, exchange).map(drop),
        };
        exists
            .map_err(|it| Refusal::precondition(format!("the destination is refused: {}", it.text)))
    }

    /// Checks the permissions for one message, and finds its queues.
    pub fn route(&self, original: &Content, state: State) -> Result<Routed> {
        // `x-death` does not name the source of a due message, nor that of a stuck letter which a
        // leader of release 0.7.0 has found.
        let stuck_origin;
        let destination =
            if state == State::Stuck && matches!(self.destination, Destination::Origin) {
                stuck_origin = match self.source.delayed_exchange() {
                    Some(exchange) => Destination::Exchange(exchange.to_owned(), None),
                    None => Destination::Queue(self.source.declared_name().to_owned()),
                };
                &stuck_origin
            } else {
                self.destination
            };
        let (tools, vhost, mut content) = (self.tools, &self.source.vhost, original.clone());
        let properties = PropertiesRef::new(&original.properties);
        self.caller.check_user_id(properties.user_id())?;
        let (exchange, key) = match destination {
            Destination::Queue(name) => ("", name.as_bytes()),
            Destination::Exchange(name, key) => (
                &**name,
                key.as_ref()
                    .map_or(&*original.routing_key, String::as_bytes),
            ),
            Destination::Origin => {
                let text = |name| Death::of(&original.properties)?.text(name);
                if let Some((exchange, key)) = text("exchange").zip(text("routing-keys")) {
                    (content.exchange, content.routing_key) = (
                        Bytes::copy_from_slice(exchange),
                        Bytes::copy_from_slice(key),
                    );
                }
                (
                    "",
                    text("queue").ok_or_else(|| {
                        Refusal::precondition("it has no x-death header that names a queue")
                    })?,
                )
            }
        };
        tools.check_publish(self.caller, vhost, exchange, key)?;
        // A copy that goes straight to a queue keeps its exchange and key, as far as permitted.
        if matches!(destination, Destination::Exchange(..))
            || !tools.may_name(
                self.caller,
                vhost,
                &String::from_utf8_lossy(&content.exchange),
                &content.routing_key,
            )?
        {
            (content.exchange, content.routing_key) = (
                Bytes::copy_from_slice(exchange.as_bytes()),
                Bytes::copy_from_slice(key),
            );
        }
        if self.source.delayed_exchange().is_some() {
            content.properties = without_mandatory_mark(&content.properties).into();
        }
        // An import and a delay queue may have this header, which no consumer may see.
        if let Some(hidden) = hide_bcc(&content.properties) {
            content.properties = hidden.into();
        }
        let mut keys = vec![key.to_vec()];
        match destination {
            Destination::Exchange(_, None) => {
                keys = all_keys(key, &original.properties, ALL_DEATHS);
                self.check_extra_keys(exchange, &keys[1..], &properties)?;
            }
            Destination::Exchange(_, Some(_)) => {
                if let Some(rekeyed) = without_hidden_keys(&content.properties) {
                    content.properties = rekeyed.into();
                }
            }
            Destination::Queue(_) | Destination::Origin => {}
        }
        if let Some(fresh) = without_failures(&content.properties) {
            content.properties = fresh.into();
        }
        let publication = Publication {
            routing_keys: &Vec::from_iter(keys.iter().map(Vec::as_slice)),
            attributes: &Attributes::new(&properties),
        };
        tools.base.topology().expect_exchange(vhost, exchange)?;
        tools.check_routes(self.caller, vhost, exchange, publication)?;
        let routing = loop {
            let mut routing = Routing::new(vhost, exchange, publication);
            routing.sender = Some(self.caller.actor());
            if !(tools.base).complete_routing(&mut routing, &mut Budget::default()) {
                return Err(Budget::refusal(vhost, exchange));
            }
            if !tools.ask_backend(self.caller)? {
                break routing;
            }
        };
        let Routing {
            queues,
            mut rules,
            refusal,
            ..
        } = routing;
        if queues.is_empty() {
            // The text of the refusal could name a key of `BCC`.
            if refusal.is_some() {
                return Err(Refusal::access(format!(
                    "a topic behind exchange '{exchange}' is refused for user '{}'",
                    self.caller.name
                )));
            }
            let key = String::from_utf8_lossy(key);
            return Err(Refusal::precondition(match exchange {
                "" => format!("queue '{key}' does not exist"),
                _ => format!("exchange '{exchange}' routes the key '{key}' to no queue"),
            }));
        }
        // A delayed exchange also routes by the header CC, when the message is due.
        if queues.iter().any(|it| it.delayed_exchange().is_some()) {
            let headers = properties.decode_headers().unwrap_or_default();
            for key in header_keys(&headers, "CC") {
                tools.check_publish(self.caller, vhost, exchange, key)?;
            }
        }
        // The other rules drop a duplicate and confirm it, which would lose a moved message.
        rules.retain(|rule| rule.by == DedupBy::Queued);
        let expiration = properties
            .expiration()
            .map(crate::session::SessionChannel::expiration);
        Ok(Routed {
            queues,
            checks: DuplicateChecks::of(rules),
            content,
            // Streams and quorum queues keep every message on disk, whatever its delivery mode.
            is_persistent: properties.is_persistent() || self.source.kind != QueueType::Classic,
            expiration_ms: expiration
                .transpose()
                .map_err(|fault| Refusal::precondition(fault.text))?,
        })
    }

    /// Routes a copy, and waits while a bind copies a history on its route.
    fn route_past_gates(
        &self,
        original: &Content,
        state: State,
        passes: &mut Passes,
    ) -> Result<Routed> {
        let gates = &self.tools.queues.history_gates;
        loop {
            let routed = self.route(original, state)?;
            match gates.enter(passes, &routed.queues, true) {
                Entry::Allowed => return Ok(routed),
                Entry::RouteAgain => {}
                Entry::Closed(history) => {
                    if !self
                        .tools
                        .finder
                        .wait(COMMIT_TIMEOUT, || gates.poll(history))
                    {
                        return Err(unavailable("a bind is copying the destination's history"));
                    }
                }
            }
        }
    }

    /// Checks the permission for keys of `CC` and `BCC`. A refusal names no key of `BCC`.
    fn check_extra_keys(
        &self,
        exchange: &str,
        keys: &[Vec<u8>],
        properties: &PropertiesRef<'_>,
    ) -> Result<()> {
        for key in keys {
            let checked = self
                .tools
                .check_publish(self.caller, &self.source.vhost, exchange, key);
            checked.map_err(|refusal| {
                let headers = properties.decode_headers().unwrap_or_default();
                let is_visible = header_keys(&headers, "CC").any(|visible| visible == key);
                if is_visible || refusal.reply_code != ReplyCode::AccessRefused {
                    return refusal;
                }
                Refusal::access(format!(
                    "a routing key of the header BCC in exchange '{exchange}' is refused for user '{}'",
                    self.caller.name
                ))
            })?;
        }
        Ok(())
    }

    /// Publishes copies of `contents`. `stored` gets the ascending positions of those that all their
    /// queues have committed, also after an error.
    pub fn publish(&self, contents: &[(&Content, State)], stored: &mut Vec<usize>) -> Result<()> {
        let is_refusable =
            !self.allows_drops && ClusterFeature::RefusableJobs.is_on(&self.tools.base);
        // The leaders of earlier versions refuse nothing, so this node checks the lengths. Those may
        // already include a batch that is sent again.
        let is_resent = self
            .receipts
            .is_some_and(|receipts| receipts.has_submitted.get());
        let checks_limits = !self.allows_drops && !is_refusable && !is_resent;
        let mut first = 0;
        while first < contents.len() {
            self.tools.await_metadata()?;
            let mut batch = JobBatch::default();
            let mut limits = LimitCheck::new(self.tools);
            for (at, (content, state)) in contents.iter().enumerate().skip(first) {
                let receipt = self
                    .receipts
                    .and_then(|all| all.of_messages.get(at).copied());
                let routed = self.route_past_gates(content, *state, &mut batch.passes)?;
                if checks_limits {
                    limits.add_copy(&routed, content.body.len() as u32)?;
                }
                batch.add(routed, receipt, self.tools.base.now_ms());
                if batch.bytes >= ENTRY_BYTES_MAX || batch.fan_out >= FAN_OUT_MAX {
                    break;
                }
            }
            if is_refusable {
                batch.make_refusable();
            }
            let accepted = self.commit(batch)?;
            stored.extend(
                (first..)
                    .zip(&accepted)
                    .filter(|(_, it)| **it)
                    .map(|(at, _)| at),
            );
            if accepted.contains(&false) {
                return Err(Refusal::precondition(
                    "the destination refused a message, because it is full, has a duplicate or was \
                     deleted. A queue that would drop messages for its length limit takes it with \
                     --allow-drops (allow_drops in the HTTP API)",
                ));
            }
            first += accepted.len();
        }
        Ok(())
    }

    /// Returns for each message whether all its queues have it.
    fn commit(&self, batch: JobBatch) -> Result<Vec<bool>> {
        let Messages {
            base,
            queues,
            finder,
            ..
        } = self.tools;
        let is_blocked = || {
            base.alarms().any()
                || batch
                    .entries
                    .keys()
                    .any(|it| base.blocker.is_group_blocked(*it))
        };
        if !finder.wait(ALARM_TIMEOUT, || !is_blocked()) {
            return Err(unavailable("a memory or disk alarm blocks publishes"));
        }
        if !self.is_move {
            let block = || base.blocker.vhosts.get(&self.source.vhost);
            if !finder.wait(ALARM_TIMEOUT, || block().is_none())
                && let Some(block) = block()
            {
                return Err(unavailable(&block.reason));
            }
        }
        // A submission to an unknown group would be confirmed and dropped.
        if batch
            .entries
            .keys()
            .any(|it| queues.group_handle(*it).is_none())
        {
            return Err(unavailable(
                "the destination is not available on this node yet",
            ));
        }
        self.tools.keep_in_use(batch.routes.iter().flatten())?;
        if let Some(receipts) = self.receipts {
            receipts.has_submitted.set(true);
        }
        let (outbox, mut receipts) = (Arc::default(), Vec::new());
        for (group, entries) in batch.entries {
            for (entry, positions) in entries {
                let submission = Submission {
                    entry: Some(entry),
                    settles: &[],
                    sync: true,
                    is_awaited: true,
                };
                let receipt = queues.submit(group, submission, &outbox, base.now_ms());
                receipts.push((
                    receipt.map_err(|it| unavailable(it.to_string()))?,
                    positions,
                ));
            }
        }
        if !finder.wait(COMMIT_TIMEOUT, || {
            receipts.iter().all(|(it, _)| queues.has_reached(it.commit))
        }) {
            return Err(unavailable(
                "the destination has not confirmed the last messages, and may still get them",
            ));
        }
        // A deleted queue confirms its messages too. It may linger under another name.
        self.tools.await_metadata()?;
        let topology = base.topology();
        let exist = |route: &Vec<Arc<QueueInfo>>| {
            route.iter().all(|queue| {
                (topology.queue_by_id(queue.id)).is_some_and(|current| current.name == queue.name)
            })
        };
        let mut accepted: Vec<bool> = batch.routes.iter().map(exist).collect();
        drop(topology);
        for (mut receipt, positions) in receipts {
            if let Some(later) = receipt.refused_later {
                receipt.refused.extend(later.lock().iter());
            }
            for at in receipt
                .refused
                .iter()
                .filter_map(|op| positions.get(*op as usize))
            {
                accepted[*at] = false;
            }
        }
        Ok(accepted)
    }
}
