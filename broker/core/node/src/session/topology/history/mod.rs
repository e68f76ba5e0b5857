//! Binds to a recent-history exchange, and copies its history to the destination.
//!
//! The messages for the exchange pause meanwhile, so each is either copied or routed. All copies are
//! committed before the binding exists. They therefore precede the routed messages and repeat none,
//! and a failure leaves no binding without its history.

mod pause;
mod task;

pub(crate) use pause::{PauseHistory, ResumeHistory};

use std::sync::Arc;
use std::time::Duration;

use leveret_amqp_codec::PropertiesRef;
use leveret_bytes::Location;
use leveret_queue::{NewMessage, Receipt, Seq};
use leveret_topology::{
    ChangeBinding, Command, Destination, OwnerId, QueueInfo, Refusal, is_history_queue,
};
use tokio::sync::Semaphore;

use crate::clients::pending_reply::{Answer, PendingReply, Proposed, Question};
use crate::queues::OwnMessage;
use crate::queues::history_gates::Entry;
use crate::queues::routing_keys::{ALL_DEATHS, all_keys};
use crate::queues::search::{Filter, Finder, Found, Scan, unavailable};
use crate::replicas::mode::Mode;
use crate::session::publish::own_entries::OwnEntries;
use crate::session::{ClientSession, Fault, SessionChannel};
use crate::{Attributes, Base, Delayed, DuplicateChecks, MetadataLog, Queues, enqueue_route};

/// The binds that copy at once. Each has a thread and one page of messages.
const BINDS_MAX: usize = 16;
/// The time for which a bind waits for a queue's leader, or for the end of an alarm.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The most pauses of one bind. Each copies the messages that arrived when the previous one ended.
const PAUSES_MAX: usize = 4;

/// Whether a route has only history queues, so that a mandatory message is also returned. A mover
/// gets no return, because each of its retries would enter the history.
#[inline]
pub(in crate::session) fn is_only_target(client: &ClientSession, route: &[Arc<QueueInfo>]) -> bool {
    route.iter().all(|queue| is_history_queue(&queue.name))
        && !route.is_empty()
        && !client.principal.is_mover
}

impl ClientSession {
    /// Takes a pass for each history of a route. Returns whether the caller must route again.
    ///
    /// # Errors
    /// As [`ClientSession::ask`], while a gate is closed.
    pub(in crate::session) fn take_history_passes(
        &mut self,
        route: &[Arc<QueueInfo>],
    ) -> Result<bool, Fault> {
        // A request that has asked other questions cannot start again.
        let can_wait = !self.request.asked.has_read_metadata();
        let gates = &self.parts.queues.history_gates;
        let entry = gates.enter(&mut self.publisher.history_passes, route, can_wait);
        if let Entry::Closed(history) = entry {
            // The publish waits for the metadata that a bind is about to change.
            self.request.asked.clear();
            self.ask(Question::Metadata, |parts, reply| {
                let waits = parts.queues.history_gates.wake_when_open(history, reply);
                (!waits).then_some(Answer::Ended)
            })?;
        }
        Ok(entry != Entry::Allowed)
    }

    /// Makes a new binding that has passed its checks.
    pub(super) fn bind_with_history(
        &mut self,
        bind: ChangeBinding,
        history: Arc<QueueInfo>,
    ) -> Result<Option<Location>, Fault> {
        let user = self.principal.user.clone();
        let answer = self.ask(Question::Proposal, |parts, reply| {
            let (part, reply) = (Arc::clone(&parts.history), Arc::downgrade(reply));
            let pauses = std::array::from_fn(|_| parts.new_owner());
            leveret_host::spawn(async move {
                let permit = Arc::clone(&part.permits).acquire_owned().await;
                leveret_host::spawn_blocking(move || {
                    let _permit = permit;
                    let is_wanted = || reply.strong_count() > 0;
                    let work = || part.bind(pauses, &bind, &history, &is_wanted);
                    let proposed = part.base.events().on_behalf_of(&user, work);
                    if let Some(reply) = reply.upgrade() {
                        reply.answer(Answer::Proposed(proposed));
                    }
                });
            });
            None
        })?;
        match answer {
            Answer::Proposed(proposed) => Ok(proposed?.1),
            other => Err(Fault::unexpected_answer(&other)),
        }
    }
}

/// The progress of one bind.
struct Copying<'a> {
    history: &'a QueueInfo,
    bind: &'a ChangeBinding,
    task_name: String,
    /// The id of the task, once there is a message to copy.
    task: Option<u64>,
    /// The number after that of the last copied message.
    next: Seq,
}

/// Copies histories. Its methods block.
pub(crate) struct History {
    base: Arc<Base>,
    queues: Arc<Queues>,
    metadata: Arc<MetadataLog>,
    finder: Finder,
    mode: Arc<Mode>,
    permits: Arc<Semaphore>,
}

impl History {
    pub fn new(
        base: &Arc<Base>,
        mode: &Arc<Mode>,
        queues: &Arc<Queues>,
        metadata: &Arc<MetadataLog>,
    ) -> History {
        History {
            base: Arc::clone(base),
            queues: Arc::clone(queues),
            metadata: Arc::clone(metadata),
            finder: Finder::new(base, queues),
            mode: Arc::clone(mode),
            permits: Arc::new(Semaphore::new(BINDS_MAX)),
        }
    }

    /// Each pause has its own id, so that a node's late end of one does not end the next.
    fn bind(
        &self,
        pauses: [OwnerId; PAUSES_MAX],
        bind: &ChangeBinding,
        history: &QueueInfo,
        is_wanted: &dyn Fn() -> bool,
    ) -> Proposed {
        // A client that has reconnected makes its own bind, or has changed its mind.
        let check_wanted = || {
            is_wanted()
                .then_some(())
                .ok_or_else(|| unavailable("the connection has closed"))
        };
        check_wanted()?;
        let counts = self.barrier(history);
        self.wait("it has no leader", || counts.is_answered())?;
        if !matches!(counts.get(), Some(Answer::Counts(0, _))) {
            // The publishers need not pause during this wait.
            self.await_capacity(history)?;
        }
        let mut copy = Copying {
            history,
            bind,
            task_name: task::name_of(history, bind),
            task: None,
            next: 0,
        };
        let mut pauses = pauses.into_iter();
        let pause = loop {
            let id = pauses.next().ok_or_else(|| {
                unavailable("cannot copy the exchange's history: its publishers cannot be paused")
            })?;
            let pause = self.pause_all(history.id, id);
            self.copy(&mut copy)?;
            check_wanted()?;
            if pause.holds() {
                break pause;
            }
        };
        let command = Command::Bind(bind.clone());
        let proposed = self.metadata.submit_and_wait(&command)?;
        drop(pause);
        self.end_task(&copy.task_name);
        Ok(proposed)
    }

    /// A request that the leader answers after the publishes that this node has submitted.
    fn barrier(&self, history: &QueueInfo) -> Arc<PendingReply> {
        let counts = PendingReply::new(Question::Counts, Arc::default());
        if let Some(answer) = self
            .queues
            .counts_for(history, false, self.base.now_ms(), &counts)
        {
            counts.set(answer);
        }
        counts
    }

    fn await_capacity(&self, history: &QueueInfo) -> Result<(), Refusal> {
        self.wait("a memory or disk alarm blocks publishes", || {
            !self.base.alarms().any()
        })?;
        self.wait("the vhost is above its max-bytes", || {
            self.base.blocker.vhosts.get(&history.vhost).is_none()
        })
    }

    fn wait(&self, obstacle: &str, mut is_done: impl FnMut() -> bool) -> Result<(), Refusal> {
        let failure = || unavailable(format!("cannot copy the exchange's history: {obstacle}"));
        self.finder
            .wait(TIMEOUT, || {
                self.queues.history_gates.open_overdue();
                is_done()
            })
            .then_some(())
            .ok_or_else(failure)
    }

    /// Copies the messages that are not copied yet, unless another bind has made the binding.
    fn copy(&self, copy: &mut Copying<'_>) -> Result<(), Refusal> {
        let history = copy.history;
        let barrier = self.barrier(history);
        self.wait("it has no leader", || barrier.is_answered())?;
        let mut scan = Scan::new(Filter::default(), u32::MAX);
        scan.seqs.start = copy.next;
        while !scan.is_finished() {
            let page = self.finder.next_page(history, &mut scan)?;
            let Some(last) = page.found.last() else {
                continue;
            };
            copy.next = last.seq + 1;
            if copy.task.is_none() {
                copy.task = self.join_task(&copy.task_name)?;
            }
            // A bind that has ended the previous task is applied by now.
            let is_bound = self.base.topology().check_bind(copy.bind, None)?;
            let Some(task) = copy.task.filter(|_| !is_bound) else {
                return Ok(());
            };
            self.await_capacity(history)?;
            self.wait("the node reaches no majority", || {
                self.metadata.metadata_is_current(self.base.now_ms())
            })?;
            let mut entries = OwnEntries::default();
            for found in &page.found {
                self.add_copy(&mut entries, copy, task, found)?;
            }
            self.wait("an alarm blocks the destination's replicas", || {
                !entries
                    .groups()
                    .any(|group| self.base.blocker.is_group_blocked(group))
            })?;
            let submitted = entries.submit(&self.base, &self.queues, true);
            let submitted = submitted.ok_or_else(|| unavailable("the journal has failed"))?;
            self.wait("the destination does not confirm it", || {
                submitted
                    .iter()
                    .all(|(commit, _)| self.queues.has_reached(*commit))
            })?;
        }
        Ok(())
    }

    fn add_copy(
        &self,
        entries: &mut OwnEntries,
        copy: &Copying<'_>,
        task: u64,
        found: &Found,
    ) -> Result<(), Refusal> {
        let history = copy.history;
        let (content, now_ms) = (&found.content, self.base.now_ms());
        let properties = PropertiesRef::new(&content.properties);
        let ttl_ms = properties
            .expiration()
            .and_then(|text| SessionChannel::expiration(text).ok());
        if ttl_ms.is_some_and(|ms| ms <= found.age_ms) {
            return Ok(());
        }
        let (exchange, keys) = match &copy.bind.destination {
            Destination::Queue(name) => ("", vec![name.as_bytes().to_vec()]),
            Destination::Exchange(name) => (
                name.as_str(),
                all_keys(&content.routing_key, &content.properties, ALL_DEATHS),
            ),
        };
        let keys = Vec::from_iter(keys.iter().map(Vec::as_slice));
        let own = OwnMessage {
            vhost: &history.vhost,
            exchange,
            keys: &keys,
            attributes: &Attributes::new(&properties),
        };
        let routed = own.route(&self.base);
        let (mut route, checks) = routed.ok_or_else(|| unavailable("the node is stopping"))?;
        let seq = found.seq;
        let checks =
            DuplicateChecks::with_receipt(checks.as_deref(), Receipt::History { task, seq });
        // Bindings between exchanges may lead back to the source.
        route.retain(|queue| queue.id != history.id);
        let message = NewMessage {
            exchange: &content.exchange,
            routing_key: &content.routing_key,
            properties: &content.properties,
            body: &[&content.body],
            persistent: properties.is_persistent(),
            expiration_ms: ttl_ms.map(|ms| ms - found.age_ms),
            priority: properties.priority().unwrap_or(0),
            time_ms: now_ms,
        };
        if let Some(delayed) = Delayed::split(&route, message.properties, false) {
            enqueue_route(
                entries,
                &delayed.queues,
                Some(&checks),
                &delayed.message(&message, now_ms),
            );
            route = delayed.others;
        }
        enqueue_route(entries, &route, Some(&checks), &message);
        Ok(())
    }
}
