//! Dead-lettering (a RabbitMQ extension). A message that was rejected, expired, dropped or
//! redelivered too often is published to its queue's dead-letter exchange, with its history in the
//! `x-death` header.

pub(super) mod attempt;
mod cause;
mod cycles;
mod in_flight;
mod pacer;
mod replies;
pub(crate) mod stuck;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use leveret_amqp_codec::PropertiesRef;
use leveret_amqp10_codec::without_hidden_keys;
use leveret_queue::{DeadLetter, DeadReason, HandOn, NewMessage, Obstacle};
use leveret_topology::{QueueInfo, QueueType};
use leveret_trace::event::{EventKind, QUEUES_MAX};
use parking_lot::{RwLock, RwLockWriteGuard};

use self::attempt::Attempt;
use self::cycles::Cycles;
use self::pacer::{Letter, Pacer};
use super::amended::amended_properties;
use super::delayed::Delayed;
use super::routing_keys::all_keys;
use super::x_death::{Dying, add_death, is_cycle, letter_properties};
use crate::replicas::groups::Groups;
use crate::{Attributes, Base, Counts, FollowUp, Queues, Submission};

/// The longest time for which a stopping cluster member waits for the pacer.
const MEMBER_FINISH_TIMEOUT: Duration = Duration::from_secs(15);

impl Queues {
    /// Prepares a clean stop: routes the dead letters and due messages that have left their queues.
    /// The queues keep all further ones until the result is dropped. [`Queues::run_timers`] must
    /// run.
    pub async fn finish_dead_letters(&self) -> Vec<Arc<()>> {
        let now_ms = self.base.now_ms();
        let pauses: Vec<_> = self
            .group_handles()
            .filter_map(|group| group.change(now_ms, |_, effects| effects.pause_dead_letters()))
            .collect();
        // A standalone node depends on no peer, and the limits on letters in flight bound its work.
        let timeout = if self.mode.is_standalone() {
            Duration::MAX
        } else {
            MEMBER_FINISH_TIMEOUT
        };
        if !self.dead_letters.pacer.finish(timeout).await {
            tracing::info!("stopping with dead letters in flight; they may arrive twice");
        }
        pauses
    }
}

/// Moves dead letters and due messages into their target queues.
pub(crate) struct DeadLetters {
    pub(super) base: Arc<Base>,
    pub(crate) cycles: Cycles,
    pub(super) in_flight: in_flight::InFlight,
    pacer: Arc<Pacer>,
    pub(crate) stuck: stuck::StuckQueues,
    pub(crate) dropped: cause::DroppedLetters,
    /// Moving a local dead letter holds a read lock.
    moving: RwLock<()>,
    unroutable: AtomicU64,
}

impl DeadLetters {
    pub(super) fn new(base: &Arc<Base>) -> DeadLetters {
        let limits = base.config.queues.dead_letters;
        DeadLetters {
            base: Arc::clone(base),
            cycles: Cycles::default(),
            in_flight: in_flight::InFlight::new(limits.node_bytes as usize),
            pacer: Arc::new(Pacer::new(limits.targets as usize)),
            stuck: Default::default(),
            dropped: Default::default(),
            moving: RwLock::default(),
            unroutable: AtomicU64::new(0),
        }
    }

    /// Stops local dead letters, so that a backup finds none in both its source and its target.
    pub(crate) fn pause(&self) -> RwLockWriteGuard<'_, ()> {
        self.moving.write()
    }

    /// The dead letters that were dropped for lack of a route. RabbitMQ's counters of unroutable
    /// messages leave them out.
    pub(crate) fn unroutable(&self) -> u64 {
        self.unroutable.load(Ordering::Relaxed)
    }

    /// Returns the letter with its source. A deleted source has nothing to settle, and
    /// RabbitMQ does not dead-letter its messages.
    fn with_source(&self, dead: DeadLetter) -> Option<Letter> {
        let source = self.base.topology().queue_by_id(dead.queue).cloned()?;
        Some(Letter {
            source,
            dead,
            leader: None,
            is_admitted: false,
            handover_token: None,
        })
    }

    /// Publishes a local queue's dead letter to its targets, then settles it at its source.
    pub(super) fn dead_letter(&self, groups: &Queues, dead: DeadLetter, now_ms: u64) -> FollowUp {
        let moved = self
            .with_source(dead)
            .and_then(|letter| self.pacer.admit(letter, |_| ()))
            .map(|letter| self.move_local(groups, letter, now_ms));
        moved.unwrap_or_default()
    }

    /// Publishes a replicated queue's dead letter. The source settles it once every target has
    /// committed it.
    pub(super) fn dead_letter_replicated(&self, groups: &Arc<Queues>, dead: DeadLetter) {
        let before_wait = |letter: &mut Letter| {
            if let Some(cluster) = groups.cluster() {
                letter.leader = cluster.groups.own_leader(letter.source.group);
                let member = cluster.groups.hosted(letter.source.group);
                letter.handover_token = member.map(|member| member.group.count_unrouted_letter());
                letter.is_admitted =
                    !self.in_flight.has_stalled() && cluster.groups.knows_all_leaders();
            }
        };
        let letter = self.with_source(dead);
        if let Some(letter) = letter.and_then(|letter| self.pacer.admit(letter, before_wait)) {
            self.move_replicated(groups, letter, self.has_lease(groups));
        }
    }

    /// Without the metadata lease, a binding may be missing here.
    fn has_lease(&self, groups: &Queues) -> bool {
        groups
            .mode
            .is_standalone_or(|cluster| cluster.leases.has_metadata_lease(self.base.now_ms()))
    }

    /// Moves the letters that the pacer has kept, and watches the stuck ones. It never returns.
    pub(super) async fn run(&self, groups: &Arc<Queues>) {
        let route = |letter: Letter| match groups.cluster() {
            Some(cluster) => self.resume_replicated(groups, &cluster.groups, letter),
            None => {
                let now_ms = self.base.now_ms();
                groups.run_follow_up(self.move_local(groups, letter, now_ms), now_ms);
            }
        };
        tokio::join!(
            self.pacer.run(|| self.has_lease(groups), route),
            self.stuck.watch(groups)
        );
    }

    /// Moves a letter that has waited, unless a later leader of its source has the message.
    fn resume_replicated(&self, queues: &Arc<Queues>, groups: &Groups, mut letter: Letter) {
        leveret_host::reached("a replicated dead letter waits for a fanout");
        let is_deleted = self.base.topology().queue_by_id(letter.source.id).is_none();
        let led = groups
            .hosted(letter.source.group)
            .filter(|member| letter.leader.is_some() && member.group.leader() == letter.leader);
        if led.is_some() || is_deleted {
            // A deleted source cannot retry it.
            letter.is_admitted |= is_deleted;
            letter.dead.again |= !led.is_some_and(|member| groups.has_leader_lease(member));
            let _token = letter.handover_token.take();
            self.move_replicated(queues, letter, true);
        }
    }

    fn move_replicated(&self, groups: &Arc<Queues>, mut letter: Letter, has_lease: bool) {
        let attempt = self.begin_attempt(groups, &mut letter, has_lease, self.base.now_ms());
        self.in_flight.submit(groups, attempt, letter.dead.share);
    }

    fn move_local(&self, groups: &Queues, mut letter: Letter, now_ms: u64) -> FollowUp {
        let _moving = self.moving.read();
        let mut follow_up = FollowUp::default();
        let (message, journal) = (&letter.dead.message, self.base.store.journal());
        let fits =
            !message.is_persistent() || journal.has_room_in_burst(message.encoded_len() as u64);
        let mut attempt = self.begin_attempt(groups, &mut letter, fits, now_ms);
        let dead = letter.dead;
        for (target, entry) in attempt.take_entries() {
            let group = groups
                .group(target.group)
                .filter(|group| group.has_room(&entry));
            let submission = Submission::unawaited(entry);
            match group.map(|group| group.publish_and_settle(submission, now_ms)) {
                Some(Ok((receipt, more))) => {
                    follow_up.merge(more);
                    attempt.answered(&target, &receipt.refused);
                }
                // The disk is full, or the journal has failed and stops the node.
                None | Some(Err(_)) => attempt.failed(&target),
            }
        }
        if let Some(group) = groups.group(attempt.source.group) {
            follow_up.merge(match attempt.finish(groups) {
                Some(stuck) => {
                    group
                        .with(|m, store, effects| stuck.apply(groups, m, now_ms, store, effects))
                        .1
                }
                None => group.dead_lettered(dead.queue, dead.seq, dead.reason, now_ms),
            });
        }
        follow_up
    }

    /// Routes a dead letter or a due message. It stays in its source unless the node `is_ready`.
    fn begin_attempt(
        &self,
        groups: &Queues,
        letter: &mut Letter,
        is_ready: bool,
        now_ms: u64,
    ) -> Attempt {
        let (source, dead) = (&letter.source, &mut letter.dead);
        let mut attempt = Attempt::new(groups, Arc::clone(source), dead);
        attempt.is_admitted = letter.is_admitted;
        if !is_ready || attempt.is_behind(Obstacle::Node) {
            attempt.postpone(Obstacle::Node, &[]);
        }
        match source.delayed_exchange() {
            Some(exchange) => {
                self.route_due(groups, (source, exchange), dead, &mut attempt, now_ms)
            }
            None => self.route_dead(groups, source, dead, &mut attempt, now_ms),
        }
        self.pacer.count_steps(attempt.steps);
        attempt.charge = self.pacer.charge(attempt.routed);
        attempt
    }

    /// Adds a dead letter's targets to `attempt`.
    fn route_dead(
        &self,
        groups: &Queues,
        source: &Arc<QueueInfo>,
        dead: &DeadLetter,
        attempt: &mut Attempt,
        now_ms: u64,
    ) {
        let Some(exchange) = source.settings.dead_letter_exchange.clone() else {
            if dead.sure && !attempt.is_postponed() {
                attempt.postpone(Obstacle::Unroutable, &[]);
            }
            return self.count_dead(source, dead, false);
        };
        let (_, routing_key, _, body) = dead.message.content();
        let stored = &*amended_properties(&dead.message);
        let (keys, rekeyed) = match &source.settings.dead_letter_routing_key {
            Some(key) => (vec![key.as_bytes().to_vec()], without_hidden_keys(stored)),
            None => (all_keys(routing_key, stored, dead.message.deaths()), None),
        };
        let raw = rekeyed.as_deref().unwrap_or(stored);
        let mut headers = PropertiesRef::new(raw).decode_headers().unwrap_or_default();
        let mode = self.base.compatibility();
        if mode.replaces_invalid_x_death
            && headers
                .get("x-death")
                .is_some_and(|header| header.as_array().is_none())
        {
            headers.remove("x-death");
        }
        let wall_ms = crate::wall_ms();
        let dying = Dying::of(source.declared_name(), dead.reason, &dead.message);
        let deaths = add_death(&mut headers, dying, wall_ms);
        // The message is routed by the new key only. RabbitMQ 4 keeps the header, which is safe if
        // `visible_keys` can tell from the keys that it has ceased to apply.
        if let Some(key) = &source.settings.dead_letter_routing_key
            && (!mode.keeps_cc_of_dead_letters || key.as_bytes() == routing_key)
        {
            headers.remove("CC");
        }
        let properties = letter_properties(raw, &headers, wall_ms);
        let key_refs: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
        // As in RabbitMQ, routing sees the updated headers, including `x-death`.
        let properties_ref = PropertiesRef::new(&properties);
        let attributes = Attributes::new(&properties_ref);
        let (mut queues, checks) = attempt.route(groups, &exchange, &key_refs, &attributes);
        let has_exchange = !queues.is_empty() || {
            let topology = self.base.topology();
            topology.expect_exchange(&source.vhost, &exchange).is_ok()
        };
        self.count_dead(source, dead, has_exchange);
        if dead.reason != DeadReason::Rejected {
            let cyclic: Vec<_> = queues
                .extract_if(.., |queue| {
                    is_cycle(&headers, deaths, queue.name.as_bytes())
                })
                .collect();
            attempt.is_cycle = !cyclic.is_empty();
            if !dead.refused {
                self.cycles.report(source, &cyclic, now_ms);
            }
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
        let has_replied = !dead.refused && replies::send(groups, &key_refs, &message);
        if queues.is_empty() && !attempt.is_postponed() {
            // A direct reply is not stored, so it is no target if the owner has asked for at-least-once.
            let is_asked = source.settings.dead_letter_strategy.is_some();
            if attempt.hand_on == HandOn::AtLeastOnce && (is_asked || !has_replied) {
                attempt.postpone(Obstacle::Unroutable, &[]);
            } else if !has_replied {
                self.unroutable.fetch_add(1, Ordering::Relaxed);
                attempt.note_drop(groups, message.routing_key);
            }
        }
        if self.base.tracing().has_watches() && !dead.refused {
            self.trace_dead(attempt, dead, exchange.as_str(), &queues, now_ms);
        }
        let checks = checks.as_deref();
        let is_kept = attempt.hand_on == HandOn::AtLeastOnce;
        match Delayed::split(&queues, &properties, is_kept) {
            None => attempt.add(groups, queues, checks, &message, deaths),
            Some(delayed) => {
                let waiting = delayed.message(&message, self.base.now_ms());
                attempt.add(groups, delayed.queues.clone(), checks, &waiting, deaths);
                attempt.add(groups, delayed.others.clone(), checks, &message, deaths);
            }
        }
        attempt.routing_key = keys.into_iter().next();
    }

    /// Counts the first attempt of a dead letter. Without its exchange, an at-most-once one is lost.
    fn count_dead(&self, source: &QueueInfo, dead: &DeadLetter, has_exchange: bool) {
        if dead.refused {
            return;
        }
        if !dead.sure {
            let is_quorum = source.kind == QueueType::Quorum;
            let bodies = self.base.bodies();
            bodies.count_at_most_once(is_quorum, dead.reason, has_exchange);
            if !has_exchange {
                return;
            }
        }
        let mut counts = Counts::default();
        match dead.reason {
            DeadReason::Rejected => counts.dead_lettered_rejected = 1,
            DeadReason::Expired => counts.dead_lettered_expired = 1,
            DeadReason::MaxLen => counts.dead_lettered_maxlen = 1,
            DeadReason::DeliveryLimit => counts.dead_lettered_delivery_limit = 1,
        }
        self.base.counters().add(&mut counts);
    }

    /// Records the dead letter's targets for message tracing.
    pub(super) fn trace_dead(
        &self,
        attempt: &Attempt,
        dead: &DeadLetter,
        exchange: &str,
        queues: &[Arc<QueueInfo>],
        now_ms: u64,
    ) {
        let source = &attempt.source;
        let properties = dead.message.properties();
        let involves = |name: &str| {
            source.name.as_str() == name || queues.iter().any(|q| q.name.as_str() == name)
        };
        let tracing = self.base.tracing();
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
            stuck: attempt.is_postponed(),
        };
        tracing.record(now_ms, tracing.ids_of(properties), what);
    }
}
