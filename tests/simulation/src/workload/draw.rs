//! Draws a topology from the enabled features.
//!
//! Features combine freely. `docs/internals/simulation.md` lists the exceptions, with their reasons.

use super::features::{Feature, Features};
use super::rules::{KeyRules, Overflow, Precedence, Rate, Rules, Strategy, Timeout};
use super::topology::{
    Chain, Entry, Inlet, Kind, LONG_MS, Outlet, Queue, QueueIndex, Route, Topology,
};
use crate::random::Random;

const CHAIN_LENGTH_MAX: usize = 4;
/// No further route is added to a topology with this many queues.
const QUEUES_ENOUGH: usize = 5;
/// The lowest rate after the faults. A backlog would take too long to drain at a lower one.
const DRAIN_RATE: Rate = Rate(200);
const EXCHANGE_TYPES: [&str; 7] = [
    "direct",
    "fanout",
    "topic",
    "headers",
    "x-consistent-hash",
    "x-modulus-hash",
    "x-random",
];

struct Draw<'a> {
    random: &'a mut Random,
    features: &'a Features,
    precedence: Precedence,
    used: Vec<Feature>,
    topology: Topology,
}

/// Returns a topology, and the features that it uses.
pub(super) fn topology(
    random: &mut Random,
    features: &Features,
    precedence: Precedence,
) -> (Topology, Vec<Feature>) {
    let mut draw = Draw {
        random,
        features,
        precedence,
        used: Vec::new(),
        topology: Topology::default(),
    };
    if draw.uses(Feature::DefaultReplicas, 2) {
        draw.topology.default_replicas = Some(draw.pick(&[1, 3, 3, 3]));
    }
    for _ in 0..draw.random.between(2, 3) {
        if draw.topology.queues.len() < QUEUES_ENOUGH {
            draw.route();
        }
    }
    (draw.topology, draw.used)
}

/// A standalone node forgets a non-durable queue. A link would then declare its upstream again like
/// its own queue, and without the bindings.
pub(super) fn make_upstreams_durable(topology: &mut Topology) {
    for id in 0..topology.queues.len() {
        let is_upstream = is_upstream(topology.fed_by(id), topology.queues[id].outlet);
        if is_upstream && topology.queues[id].kind == Kind::NonDurable {
            topology.queues[id].kind = Kind::Classic;
        }
    }
}

/// Gives each quorum queue priorities, as `rabbitmq-4.3` does.
pub(super) fn follow_rabbitmq_43(topology: &mut Topology) {
    for queue in &mut topology.queues {
        if queue.kind == Kind::Quorum {
            queue.has_built_in_priorities = !queue.has_priorities;
            (queue.has_priorities, queue.may_spare_nacks) = (true, true);
            queue.follows_delivery_times = true;
        }
    }
}

fn is_upstream(fed_by: Option<Outlet>, outlet: Option<Outlet>) -> bool {
    matches!(outlet, Some(Outlet::Federation { .. }))
        || fed_by == Some(Outlet::Federation { both_ways: true })
}

/// Ensures that each message fits into the queue under its last policy, which applies once the
/// faults have ended. A message that never fits would stay in its source for ever. Rates and
/// timeouts must let the backlog drain too.
fn add_last_policy(queue: &mut Queue, has_link_or_shovel: bool) {
    let make_room = |rules: &mut Rules| {
        rules.max_bytes = None;
        rules.max_length = rules.max_length.map(|max| max.max(1));
    };
    let mut last = queue.policies[0];
    for rules in [&mut queue.arguments, &mut last] {
        rules.rate = rules.rate.map(|it| it.max(DRAIN_RATE));
        if let Some(by_key) = &mut rules.by_key {
            by_key.rate = by_key.rate.map(|it| it.max(DRAIN_RATE));
        }
    }
    if has_link_or_shovel {
        // A shovel or link that waits for a full queue might never ack within the timeout.
        queue.policies[0].timeout = last.timeout.take().or(queue.arguments.timeout);
        queue.arguments.timeout = None;
    }
    if queue.may(|it| it.refuses()) {
        queue.policies[0].max_bytes = last.max_bytes.or(queue.arguments.max_bytes);
        make_room(&mut queue.arguments);
        make_room(&mut last);
    }
    if queue.policies.last() != Some(&last) {
        queue.policies.push(last);
    }
}

impl Draw<'_> {
    fn uses(&mut self, feature: Feature, of: u64) -> bool {
        let uses = self.features.uses(feature, self.random, of);
        self.used.extend(uses.then_some(feature));
        uses
    }

    fn pick<T: Copy>(&mut self, of: &[T]) -> T {
        *self.random.pick(of).expect("there are choices")
    }

    /// A number in the range, or sometimes 0.
    fn small(&mut self, low: u64, high: u64) -> u64 {
        if self.random.one_in(8) {
            0
        } else {
            self.random.skewed(low, high)
        }
    }

    fn route(&mut self) {
        let count = if self.uses(Feature::Fanout, 3) {
            self.random.between(2, 3)
        } else {
            1
        };
        let entry = match count {
            _ if self.uses(Feature::FederatedExchanges, 6) => Entry::Federated,
            1 => Entry::Inlet,
            _ => Entry::Fanout,
        };
        let chains = (0..count).map(|_| self.chain()).collect();
        self.topology.routes.push(Route { entry, chains });
    }

    fn chain(&mut self) -> Chain {
        let (start, mut fed_by) = (self.topology.queues.len(), None);
        for position in 1..=CHAIN_LENGTH_MAX {
            let is_federated = matches!(fed_by, Some(Outlet::Federation { .. }));
            let mut queue = Queue {
                kind: self.kind(is_federated),
                precedence: self.precedence,
                ..Queue::default()
            };
            if !is_federated {
                queue.inlet = self.inlet();
            }
            if position < CHAIN_LENGTH_MAX {
                queue.outlet = self.outlet(queue.kind, is_federated);
            }
            self.settings(&mut queue, fed_by);
            fed_by = queue.outlet;
            self.topology.queues.push(queue);
            if fed_by.is_none() {
                break;
            }
        }
        let end = self.topology.queues.len();
        for id in start..end - 1 {
            self.topology.queues[id].keeps_routing_keys =
                self.may_keep_routing_keys(id) && self.uses(Feature::KeptRoutingKeys, 1);
        }
        start..end
    }

    /// Whether the key that has led a message into the queue also leads through the next inlet.
    fn may_keep_routing_keys(&self, id: QueueIndex) -> bool {
        let (queue, next) = (&self.topology.queues[id], &self.topology.queues[id + 1]);
        matches!(queue.outlet, Some(Outlet::DeadLetters | Outlet::Job))
            && !matches!(queue.inlet, Inlet::DefaultExchange | Inlet::Shovel)
            && next.inlet != Inlet::DefaultExchange
    }

    fn kind(&mut self, is_federated: bool) -> Kind {
        if !is_federated && self.uses(Feature::Streams, 4) {
            Kind::Stream
        } else if self.uses(Feature::NonDurableQueues, 4) {
            Kind::NonDurable
        } else if self.uses(Feature::QuorumQueues, 2) {
            Kind::Quorum
        } else {
            Kind::Classic
        }
    }

    fn inlet(&mut self) -> Inlet {
        if self.uses(Feature::Delays, 4) {
            Inlet::Delayed
        } else if self.uses(Feature::DeduplicationExchanges, 8) {
            Inlet::Deduplicating
        } else if self.uses(Feature::ExchangeShovels, 8) {
            Inlet::Shovel
        } else if self.uses(Feature::Exchanges, 8) {
            Inlet::Alternate
        } else if self.uses(Feature::Exchanges, 2) {
            Inlet::Exchange(self.pick(&EXCHANGE_TYPES))
        } else {
            Inlet::DefaultExchange
        }
    }

    fn outlet(&mut self, kind: Kind, is_federated: bool) -> Option<Outlet> {
        if self.uses(Feature::Shovels, if kind == Kind::Stream { 2 } else { 4 }) {
            Some(Outlet::Shovel {
                from_first: self.random.one_in(2),
            })
        } else if kind == Kind::Stream {
            None
        } else if self.uses(Feature::DeadLetters, 2) {
            Some(Outlet::DeadLetters)
        } else if !is_federated && self.uses(Feature::FederatedQueues, 4) {
            Some(Outlet::Federation {
                both_ways: self.random.one_in(2),
            })
        } else if self.uses(Feature::MessageMoves, 5) {
            Some(Outlet::Job)
        } else {
            self.uses(Feature::Workers, 4).then_some(Outlet::Worker)
        }
    }

    fn settings(&mut self, queue: &mut Queue, fed_by: Option<Outlet>) {
        // A link would declare a missing upstream again like its own queue, and without bindings.
        let may_end = !is_upstream(fed_by, queue.outlet);
        let is_fed = fed_by.is_some() || queue.inlet == Inlet::Delayed;
        let first = self.rules(queue, is_fed, may_end);
        let mut versions = vec![first];
        if self.uses(Feature::PolicyChanges, 2) {
            for _ in 0..self.random.between(1, 2) {
                let mut rules = self.rules(queue, is_fed, may_end);
                rules.has_dead_letters &= !self.random.one_in(6);
                versions.push(rules);
            }
        }
        self.split(queue, versions);
        let has_shovel = matches!(queue.outlet, Some(Outlet::Shovel { .. }));
        let has_link = is_upstream(fed_by, queue.outlet);
        add_last_policy(queue, has_link || has_shovel);
        if self.uses(Feature::ReplicaCounts, 2) {
            queue.replicas = Some(self.pick(&[1, 1, 2, 3, 3, 3, 4, 5, 7]));
        }
        queue.has_window = self.uses(Feature::DeduplicationWindows, 2);
        queue.mover_prefetch = self.random.skewed(8, 200);
        let is_unattended = match queue.outlet {
            Some(Outlet::Shovel { .. } | Outlet::Job) => !self.random.one_in(4),
            Some(Outlet::DeadLetters) if first.has_short_ttl() => !self.random.one_in(3),
            // Consumers would keep the queue below its limit.
            _ => (first.has_limit() && self.random.one_in(3)) || self.uses(Feature::Backlogs, 2),
        };
        queue.consumers = if is_unattended {
            0
        } else if self.uses(Feature::CompetingConsumers, 3) {
            5
        } else {
            self.pick(&[1, 1, 2, 2, 3])
        };
        queue.is_deleted = may_end && self.uses(Feature::QueueDeletes, 6);
        if queue.is_stream() {
            return;
        }
        queue.is_auto_delete =
            may_end && queue.kind != Kind::Quorum && self.uses(Feature::AutoDelete, 5);
        queue.has_foreign_policy = self.uses(Feature::ForeignPolicies, 4);
        queue.has_priorities = self.uses(Feature::Priorities, 4);
        queue.has_unique_headers = self.uses(Feature::DeduplicationHeaders, 5);
        // An active link would keep the messages from the queue's own consumers.
        queue.has_single_active_consumer = !matches!(queue.outlet, Some(Outlet::Federation { .. }))
            && self.uses(Feature::SingleActiveConsumer, 4);
    }

    /// Draws one version of a queue's rules.
    fn rules(&mut self, queue: &mut Queue, is_fed: bool, may_end: bool) -> Rules {
        let mut rules = Rules {
            has_dead_letters: queue.outlet == Some(Outlet::DeadLetters),
            ..Rules::default()
        };
        // A message that a queue discards tests none of the later queues.
        let discards = if rules.has_dead_letters { 2 } else { 5 };
        if self.uses(Feature::Ttl, discards) {
            rules.ttl_ms = Some(if queue.is_stream() {
                self.pick(&[1000, 2000, 4000])
            } else if self.uses(Feature::TightRules, 2) {
                self.small(1, 30)
            } else {
                self.small(10, 2500)
            });
        } else if self.uses(Feature::LongTimers, 2) {
            rules.ttl_ms = Some(LONG_MS);
            rules.expires_ms = (!queue.is_stream()).then_some(LONG_MS);
        }
        // A full queue matters most where the broker itself hands messages on.
        if self.uses(Feature::LengthLimits, if is_fed { 2 } else { 3 }) {
            let kind = self.random.below(6);
            if queue.is_stream() || kind < 2 {
                rules.max_bytes = Some(self.random.skewed(500, 50_000));
            }
            if !queue.is_stream() && kind > 0 {
                rules.max_length = Some(if self.uses(Feature::TightRules, 2) {
                    self.random.between(1, 3)
                } else {
                    self.small(2, 40)
                });
            }
        }
        if queue.is_stream() {
            return rules;
        }
        rules.overflow = self.pick(&[
            None,
            Some(Overflow::DropHead),
            Some(Overflow::Reject),
            Some(Overflow::Reject),
            Some(Overflow::RejectToDeadLetters),
        ]);
        if is_fed && rules.has_dead_letters && self.uses(Feature::SecondHops, 2) {
            rules.max_length = Some(self.random.between(0, 3));
            rules.overflow = Some(Overflow::RejectToDeadLetters);
        }
        if rules.has_dead_letters && self.uses(Feature::DeadLetterStrategies, 2) {
            rules.strategy = Some(self.pick(&[Strategy::AtMostOnce, Strategy::AtLeastOnce]));
        }
        if queue.kind != Kind::NonDurable && self.uses(Feature::DeliveryLimits, discards) {
            queue.kind = Kind::Quorum;
            rules.delivery_limit = Some(self.random.between(0, 3));
        }
        if self.uses(Feature::DelayedRetry, 4) {
            rules.retry_ms = Some(self.random.skewed(50, 1500));
            rules.is_exponential = self.uses(Feature::ExponentialBackoff, 2);
        }
        if may_end && self.uses(Feature::QueueExpiry, 5) {
            rules.expires_ms = Some(self.random.skewed(800, 5000));
        }
        rules.by_key = self.uses(Feature::MessageKeys, 2).then(|| self.key_rules());
        rules.rate = self.uses(Feature::DeliveryRates, 6).then(|| self.rate());
        rules.timeout = self.uses(Feature::ConsumerTimeouts, 5).then(|| Timeout {
            ms: self.random.skewed(500, 2500),
            cancels: self.random.one_in(3),
        });
        rules
    }

    fn key_rules(&mut self) -> KeyRules {
        let has_limit = !self.random.one_in(4) && self.uses(Feature::KeyConcurrency, 1);
        KeyRules {
            header: self.pick(&[0, 0, 0, 1]),
            concurrency: has_limit.then(|| self.pick(&[1, 1, 1, 2, 3])),
            is_fair: self
                .uses(Feature::KeyOrder, 2)
                .then(|| !self.random.one_in(4)),
            rate: self.uses(Feature::KeyRates, 4).then(|| self.rate()),
        }
    }

    fn rate(&mut self) -> Rate {
        Rate(self.pick(&[5, 10, 25, 50, 100, 200, 333, 1000]))
    }

    /// Makes each setting of the first version an argument, a policy key or both.
    fn split(&mut self, queue: &mut Queue, mut versions: Vec<Rules>) {
        let has_policy = versions.len() > 1 || self.uses(Feature::Policies, 2);
        let is_quorum = queue.kind == Kind::Quorum;
        let (arguments, policy) = (&mut queue.arguments, &mut versions[0]);
        macro_rules! split {
            ($($key:ident),*) => {$(
                match if has_policy { self.random.below(5) } else { 0 } {
                    0 => arguments.$key = std::mem::take(&mut policy.$key),
                    1 => arguments.$key = policy.$key,
                    _ => {}
                }
            )*};
        }
        split!(ttl_ms, max_length, max_bytes, overflow, has_dead_letters);
        split!(strategy, delivery_limit, retry_ms, expires_ms);
        split!(is_exponential, by_key, rate, timeout);
        // In the RabbitMQ 4 modes, that key does not fit the policy of a classic queue.
        let fits_policy = is_quorum || queue.precedence == Precedence::Arguments;
        for policy in versions.iter_mut().filter(|_| !fits_policy) {
            queue.arguments.strategy = policy.strategy.take().or(queue.arguments.strategy);
        }
        queue.policies = versions;
    }
}
