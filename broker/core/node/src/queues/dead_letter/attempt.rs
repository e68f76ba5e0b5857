//! One attempt to move a dead letter or a due message into its targets: which of them get it now,
//! and whether it leaves its source afterwards.

use std::sync::Arc;

use leveret_bytes::{GroupId, QueueId};
use leveret_queue::{
    DeadLetter, DeadReason, Effects, EntryBuilder, HandOn, Machine, NewMessage, Obstacle, Progress,
    Seq, Store, TargetFilter,
};
use leveret_replication::session::OUTCOME_UNKNOWN;
use leveret_topology::{Budget, Overflow, Publication, QueueInfo, RestoreHold, Routing};

use super::cause::Miss;
use crate::queues::history_gates::{Entry, Passes};
use crate::queues::route_entries::SeparateEntries;
use crate::{Attributes, DuplicateChecks, Queues, enqueue_route, groups_of};

/// The bytes that one attempt copies for targets that need an entry of their own.
const COPIES_BYTES_MAX: usize = 32 << 20;

pub(crate) struct Attempt {
    pub(super) source: Arc<QueueInfo>,
    pub(super) seq: Seq,
    pub(super) reason: DeadReason,
    /// The message does not wait for a group that has stalled or has no leader.
    pub(super) is_admitted: bool,
    pub(super) hand_on: HandOn,
    may_be_repeat: bool,
    /// The obstacles at which older letters of the source wait, sorted.
    ahead: Vec<Obstacle>,
    /// Its `done` is sorted until the entries are submitted.
    progress: Progress,
    /// The targets that have not got it, and why.
    missed: Vec<QueueId>,
    obstacles: Vec<Obstacle>,
    entries: Vec<(Target, EntryBuilder)>,
    /// The number of queues that routing has found.
    pub(super) routed: usize,
    /// The steps that routing has taken.
    pub(super) steps: usize,
    pub(super) charge: Option<super::pacer::Charge>,
    /// They are needed until the entries are submitted.
    pub(super) passes: Passes,
    /// The message waits for a bind to a recent-history exchange, which is no cause for a report.
    waits_for_bind: bool,
    /// The version of the topology before the message was routed.
    topology_version: u64,
    /// See [`Miss`], which gets these two.
    pub(in crate::queues) routing_key: Option<Vec<u8>>,
    pub(super) is_cycle: bool,
}

/// The queues of one entry.
pub(super) struct Target {
    pub group: GroupId,
    queues: Vec<QueueId>,
    pub on_refusal: OnRefusal,
}

/// What becomes of a message whose entry is refused.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnRefusal {
    End,
    Wait,
}

/// The result of an attempt after which the message stays in its source.
pub(super) struct Stuck(Attempt);

impl Stuck {
    /// Returns the message to its source queue, which retries it.
    pub fn apply(
        self,
        groups: &Queues,
        machine: &mut Machine,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        let Attempt {
            source,
            seq,
            progress,
            obstacles,
            waits_for_bind,
            topology_version,
            missed,
            routing_key,
            is_cycle,
            ..
        } = self.0;
        let cause = obstacles.first().copied().filter(|_| !waits_for_bind);
        let is_unroutable = obstacles.contains(&Obstacle::Unroutable);
        let letter = (source.id, seq);
        let is_unswept = machine.dead_stuck(letter, progress, obstacles, now_ms, store, effects);
        if let Some(obstacle) = cause {
            let miss = Miss {
                obstacle,
                routing_key,
                target: missed.first().copied(),
                is_cycle,
            };
            let unroutable_in = is_unroutable.then_some(topology_version);
            (groups.dead_letters.stuck).note(&source, miss, unroutable_in, is_unswept);
        }
    }
}

/// Whether the queue dead-letters the messages that it refuses for its length limit.
fn passes_on(queue: &QueueInfo) -> bool {
    let settings = &queue.settings;
    settings.overflow == Overflow::RejectPublishDlx && settings.dead_letter_exchange.is_some()
}

/// Whether the queue refuses messages at a length limit.
pub(in crate::queues) fn refuses_at_limit(queue: &QueueInfo) -> bool {
    let target = &queue.settings;
    let has_limit = target.max_length.is_some() || target.max_length_bytes.is_some();
    let is_held = RestoreHold::of_queue(queue) == Some(RestoreHold::Held);
    has_limit && target.overflow != Overflow::DropHead || is_held
}

/// How long `source` keeps a letter. One that it passes on is kept as its previous queue kept it:
/// admission leaves the mark only on such a message.
fn hand_on(source: &QueueInfo, dead: &DeadLetter) -> HandOn {
    if dead.sure {
        HandOn::AtLeastOnce
    } else if source.delayed_exchange().is_some() {
        HandOn::WhenRoom
    } else if dead.reason == DeadReason::MaxLen {
        dead.message.hand_on().unwrap_or(HandOn::AtMostOnce)
    } else {
        HandOn::AtMostOnce
    }
}

impl Attempt {
    pub(super) fn new(groups: &Queues, source: Arc<QueueInfo>, dead: &mut DeadLetter) -> Attempt {
        let ask = |machine: &mut Machine| machine.obstacles_ahead(dead.queue, dead.seq);
        let group = groups.group_handle(source.group);
        let ahead = group.and_then(|group| group.with_machine(ask));
        Attempt {
            hand_on: hand_on(&source, dead),
            source,
            seq: dead.seq,
            reason: dead.reason,
            is_admitted: false,
            may_be_repeat: dead.again || dead.progress.may_repeat,
            ahead: ahead.unwrap_or_default(),
            progress: std::mem::take(&mut dead.progress),
            missed: Vec::new(),
            obstacles: Vec::new(),
            entries: Vec::new(),
            routed: 0,
            steps: 0,
            charge: None,
            passes: Passes::default(),
            waits_for_bind: false,
            topology_version: groups.base.topology.version(),
            routing_key: None,
            is_cycle: false,
        }
    }

    /// Finds the message's queues. The message is postponed if that is over budget, and while a bind
    /// copies a history among them.
    pub fn route(
        &mut self,
        groups: &Queues,
        exchange: &str,
        routing_keys: &[&[u8]],
        attributes: &Attributes<'_>,
    ) -> (Vec<Arc<QueueInfo>>, Option<Arc<DuplicateChecks>>) {
        let publication = Publication {
            routing_keys,
            attributes,
        };
        let source = Arc::clone(&self.source);
        loop {
            let mut routing = Routing::new(&source.vhost, exchange, publication);
            routing.author = source.dead_letter_author();
            let mut budget = Budget::default();
            let is_complete = groups.base.complete_routing(&mut routing, &mut budget);
            self.steps += budget.used();
            if !is_complete {
                self.postpone(Obstacle::OverBudget, &[]);
                return (Vec::new(), None);
            }
            if !self.must_route_again(groups, &routing.queues) {
                let checks = DuplicateChecks::of(routing.rules);
                return (routing.queues, checks);
            }
        }
    }

    fn must_route_again(&mut self, groups: &Queues, route: &[Arc<QueueInfo>]) -> bool {
        let gates = &groups.history_gates;
        match gates.enter(&mut self.passes, route, true) {
            Entry::Allowed => false,
            Entry::RouteAgain => true,
            Entry::Closed(_) if self.may_lose_source(groups) => {
                gates.enter(&mut self.passes, route, false) == Entry::RouteAgain
            }
            Entry::Closed(history) => {
                let is_open = gates.poll(history);
                if !is_open {
                    self.waits_for_bind = true;
                    if !self.is_postponed() {
                        self.postpone(Obstacle::Node, &[]);
                    }
                }
                is_open
            }
        }
    }

    /// Whether the source is deleted, or may delete itself, with a message that waits in it.
    fn may_lose_source(&self, groups: &Queues) -> bool {
        let source = &self.source;
        let is_temporary = source.auto_delete
            || source.exclusive_owner.is_some()
            || source.settings.expires_ms.is_some();
        is_temporary && self.hand_on == HandOn::AtMostOnce
            || groups.base.topology().queue_by_id(source.id).is_none()
    }

    /// Whether older letters wait at `obstacle`.
    pub(super) fn is_behind(&self, obstacle: Obstacle) -> bool {
        self.ahead.binary_search(&obstacle).is_ok()
    }

    /// Keeps the message in its source for `queues`, or for all targets if they are not known.
    pub(in crate::queues) fn postpone(&mut self, obstacle: Obstacle, queues: &[QueueId]) {
        self.obstacles.push(obstacle);
        self.missed.extend(queues);
    }

    /// Notes that the message is dropped, because `routing_key` leads it to no queue.
    pub(in crate::queues) fn note_drop(&self, groups: &Queues, routing_key: &[u8]) {
        let miss = Miss {
            obstacle: Obstacle::Unroutable,
            routing_key: Some(routing_key.to_vec()),
            target: None,
            is_cycle: self.is_cycle,
        };
        groups.dead_letters.dropped.note(self.source.id, miss);
    }

    /// Whether the message stays in its source.
    pub fn is_postponed(&self) -> bool {
        !self.obstacles.is_empty()
    }

    /// Whether any target has the message, also from an earlier leader.
    pub fn has_reached_a_target(&self) -> bool {
        let progress = &self.progress;
        !progress.done.is_empty() || progress.has_unnamed || progress.may_repeat
    }

    /// Whether the message waits if `queue` refuses it, and the queue may do so.
    fn waits_for(&self, queue: &QueueInfo, checks: Option<&DuplicateChecks>) -> bool {
        let refuses = || refuses_at_limit(queue);
        match self.hand_on {
            HandOn::AtLeastOnce => {
                refuses() || checks.is_some_and(|checks| checks.may_refuse(queue.id))
            }
            // Such a queue refuses a message only while it cannot pass it on.
            _ if passes_on(queue) => refuses(),
            HandOn::WhenRoom => refuses(),
            HandOn::AtMostOnce => false,
        }
    }

    /// Whether `queue` takes over the message if it has no room for it.
    fn is_passed_on_by(&self, queue: &QueueInfo) -> bool {
        let is_strong_enough = queue.durable || self.hand_on == HandOn::AtMostOnce;
        passes_on(queue) && is_strong_enough
    }

    /// Builds the entries for the queues of `route` that lack the message and can get it now.
    pub fn add(
        &mut self,
        groups: &Queues,
        mut route: Vec<Arc<QueueInfo>>,
        checks: Option<&DuplicateChecks>,
        message: &NewMessage<'_>,
        deaths: u8,
    ) {
        self.routed += route.len();
        if self.obstacles.first() == Some(&Obstacle::Node) {
            return;
        }
        // A delayed message without a death is checked like the publish that it is.
        let of_dead_letter = checks
            .filter(|_| deaths > 0)
            .map(DuplicateChecks::for_dead_letter);
        let checks = of_dead_letter.as_ref().or(checks);
        route.retain(|queue| {
            let progress = &self.progress;
            let is_done = progress.done.binary_search(&queue.id).is_ok();
            !is_done && (!progress.has_unnamed || progress.lacking.matches(&queue.name))
        });
        if groups.is_replicated() {
            self.postpone_unavailable(groups, &mut route);
        }
        // A refusal names only the entry, so each queue that may refuse gets its own.
        let mut limited: Vec<_> = route
            .extract_if(.., |queue| self.waits_for(queue, checks))
            .collect();
        // Any queue can get a length limit while the entry is in flight.
        let on_refusal = match self.hand_on {
            HandOn::AtMostOnce => OnRefusal::End,
            HandOn::WhenRoom | HandOn::AtLeastOnce => OnRefusal::Wait,
        };
        self.build(&route, checks, message, deaths, on_refusal);
        let body_bytes: usize = message.body.iter().map(|part| part.len()).sum();
        let mut copies = 1 + COPIES_BYTES_MAX / (1 + body_bytes + message.properties.len());
        if limited.len() > copies {
            // Each attempt starts elsewhere, so that full queues do not use up all copies.
            let start = message.time_ms as usize % limited.len();
            limited.rotate_left(start);
        }
        for queue in limited {
            let (id, bytes_max) = (queue.id, queue.settings.max_length_bytes);
            // A `drop-head` queue refuses only duplicates. It accepts a message of any size.
            if bytes_max.is_some_and(|max| body_bytes as u64 > max)
                && queue.settings.overflow != Overflow::DropHead
                && !self.is_passed_on_by(&queue)
            {
                // The message never fits, and must not hold back those that do.
                self.postpone(Obstacle::Unroutable, &[id]);
            } else if copies == 0 || self.is_behind(Obstacle::Refused(id)) {
                self.postpone(Obstacle::Refused(id), &[id]);
            } else {
                copies -= 1;
                self.build(&[queue], checks, message, deaths, OnRefusal::Wait);
            }
        }
    }

    /// Removes the queues of unavailable groups from `route`.
    fn postpone_unavailable(&mut self, groups: &Queues, route: &mut Vec<Arc<QueueInfo>>) {
        if let Some(cluster) = groups.cluster() {
            // Older letters for a moved queue may wait at its earlier group.
            for at in 0..self.ahead.len() {
                let obstacle @ Obstacle::Unavailable(group) = self.ahead[at] else {
                    continue;
                };
                for queue in route.extract_if(.., |queue| {
                    cluster.groups.forwarding.has_left(queue.id, group)
                }) {
                    self.postpone(obstacle, &[queue.id]);
                }
            }
        }
        for group in groups_of(route) {
            let obstacle = Obstacle::Unavailable(group);
            let in_flight = &groups.dead_letters.in_flight;
            let session = groups.session(group).filter(|_| !self.is_behind(obstacle));
            let can_wait = !self.is_admitted;
            if !session.is_some_and(|session| in_flight.admits(group, session, can_wait)) {
                for queue in route.extract_if(.., |queue| queue.group == group) {
                    self.postpone(obstacle, &[queue.id]);
                }
            }
        }
    }

    fn build(
        &mut self,
        route: &[Arc<QueueInfo>],
        checks: Option<&DuplicateChecks>,
        message: &NewMessage<'_>,
        deaths: u8,
        on_refusal: OnRefusal,
    ) {
        let mut entries = SeparateEntries::default();
        enqueue_route(&mut entries, route, checks, message);
        for (group, queues, mut entry) in entries.0 {
            entry.set_deaths(deaths);
            entry.set_hand_on(self.hand_on);
            if self.may_be_repeat {
                entry.may_be_again();
            }
            self.entries.push((
                Target {
                    group,
                    queues,
                    on_refusal,
                },
                entry,
            ));
        }
    }

    pub(super) fn take_entries(&mut self) -> Vec<(Target, EntryBuilder)> {
        std::mem::take(&mut self.entries)
    }

    /// Records that an entry was applied or committed.
    pub(super) fn answered(&mut self, target: &Target, refused: &[u32]) {
        let waits = !refused.is_empty() && target.on_refusal == OnRefusal::Wait;
        match target.queues.first().filter(|_| waits) {
            Some(queue) => {
                self.postpone(Obstacle::Refused(*queue), &target.queues);
                // A refusal does not say which queues of its entry have taken the message.
                self.progress.may_repeat |=
                    target.queues.len() > 1 || refused.contains(&OUTCOME_UNKNOWN);
            }
            None => self.progress.done.extend(&target.queues),
        }
    }

    /// Records that this node could not submit an entry.
    pub(super) fn failed(&mut self, target: &Target) {
        self.postpone(Obstacle::Node, &target.queues);
    }

    /// Ends the attempt. Returns `None` if the source is to settle it.
    pub(super) fn finish(mut self, groups: &Queues) -> Option<Stuck> {
        if !self.is_postponed() {
            return None;
        }
        // Releasing these takes other locks, so it must not wait until the source's group is locked.
        self.charge = None;
        self.passes = Passes::default();
        let mut lacking = TargetFilter::default();
        if self.has_reached_a_target() {
            let topology = groups.base.topology();
            let queue = |id: &QueueId| topology.queue_by_id(*id);
            for queue in self.missed.iter().filter_map(queue) {
                lacking.add(&queue.name);
            }
        }
        // An attempt that ends before it knows its targets says nothing about them.
        if lacking.is_set() {
            self.progress.lacking = lacking;
        }
        self.progress.done.sort_unstable();
        self.progress.done.dedup();
        Some(Stuck(self))
    }
}
