//! Draws a topology from the enabled features.
//!
//! Features combine freely, except where the broker refuses the combination, or where it would
//! drop messages by design and so leave nothing to check.

use super::features::{Feature, Features};
use super::topology::{
    Chain, Entry, Inlet, Kind, LONG_MS, Limit, Outlet, Overflow, Queue, Route, Topology,
};
use crate::random::Random;

const CHAIN_LENGTH_MAX: usize = 4;
/// No further route is added to a topology with this many queues.
const QUEUES_ENOUGH: usize = 5;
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
    used: Vec<Feature>,
    topology: Topology,
}

/// Returns a topology, and the features that it uses.
pub(super) fn topology(random: &mut Random, features: &Features) -> (Topology, Vec<Feature>) {
    let mut draw = Draw {
        random,
        features,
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
        let is_upstream = matches!(topology.queues[id].outlet, Some(Outlet::Federation { .. }))
            || topology.fed_by(id) == Some(Outlet::Federation { both_ways: true });
        if is_upstream && topology.queues[id].kind == Kind::NonDurable {
            topology.queues[id].kind = Kind::Classic;
        }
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
        // A link retries a refused message through the exchange, with pauses of up to 32 s.
        let chains = (0..count)
            .map(|_| self.chain(entry != Entry::Federated))
            .collect();
        self.topology.routes.push(Route { entry, chains });
    }

    fn chain(&mut self, mut may_refuse: bool) -> Chain {
        let start = self.topology.queues.len();
        let (mut fed_by, mut is_delayed) = (None, false);
        for position in 1..=CHAIN_LENGTH_MAX {
            let is_federated = matches!(fed_by, Some(Outlet::Federation { .. }));
            let mut queue = Queue {
                kind: self.kind(is_federated),
                ..Queue::default()
            };
            if !is_federated {
                queue.inlet = self.inlet(is_delayed);
            }
            if position < CHAIN_LENGTH_MAX {
                queue.outlet = self.outlet(queue.kind, is_federated);
            }
            may_refuse |= matches!(queue.inlet, Inlet::Delayed | Inlet::Shovel);
            self.settings(&mut queue, may_refuse);
            is_delayed |= queue.inlet == Inlet::Delayed;
            fed_by = queue.outlet;
            self.topology.queues.push(queue);
            may_refuse = match fed_by {
                None => break,
                Some(Outlet::DeadLetters { at_least_once }) => at_least_once,
                Some(outlet) => outlet != Outlet::Worker,
            };
        }
        start..self.topology.queues.len()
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

    /// A chain has one delayed exchange at most, because the first one negates `x-delay`.
    fn inlet(&mut self, is_delayed: bool) -> Inlet {
        if !is_delayed && self.uses(Feature::Delays, 4) {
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
        } else if self.uses(Feature::DeadLettersAtLeastOnce, 4) {
            Some(Outlet::DeadLetters {
                at_least_once: true,
            })
        } else if self.uses(Feature::DeadLetters, 3) {
            Some(Outlet::DeadLetters {
                at_least_once: false,
            })
        } else if !is_federated && self.uses(Feature::FederatedQueues, 4) {
            Some(Outlet::Federation {
                both_ways: self.random.one_in(2),
            })
        } else {
            self.uses(Feature::Workers, 5).then_some(Outlet::Worker)
        }
    }

    fn settings(&mut self, queue: &mut Queue, may_refuse: bool) {
        // Without dead letters, these settings discard messages, which weakens the check for loss.
        let discards = if queue.has_dead_letters() {
            2
        } else if self.uses(Feature::Discards, 6) {
            4
        } else {
            u64::MAX
        };
        if self.uses(Feature::Ttl, discards) {
            queue.ttl_ms = Some(if queue.is_stream() {
                2000
            } else {
                self.random.skewed(10, 2500)
            });
        } else if self.uses(Feature::LongTimers, 2) {
            queue.ttl_ms = Some(LONG_MS);
            queue.has_long_timers = !queue.is_stream();
        }
        if self.uses(Feature::ReplicaCounts, 2) {
            queue.replicas = Some(self.pick(&[1, 1, 2, 3, 3, 3, 4, 5, 7]));
        }
        queue.has_window = self.uses(Feature::DeduplicationWindows, 2);
        queue.uses_policy = self.uses(Feature::Policies, 2);
        queue.mover_prefetch = self.random.skewed(8, 200);
        let is_unattended = match queue.outlet {
            Some(Outlet::Shovel { .. }) => !self.random.one_in(4),
            Some(Outlet::DeadLetters { .. }) => queue.has_short_ttl() && !self.random.one_in(3),
            _ => self.uses(Feature::Backlogs, 2),
        };
        queue.consumers = if is_unattended {
            0
        } else if self.uses(Feature::CompetingConsumers, 3) {
            5
        } else {
            self.pick(&[1, 1, 2, 2, 3])
        };
        self.length_limit(queue, may_refuse, discards);
        if queue.is_stream() {
            return;
        }
        let is_shovelled = is_unattended && matches!(queue.outlet, Some(Outlet::Shovel { .. }));
        let limited = if is_shovelled { 1 } else { discards };
        if queue.kind != Kind::NonDurable && self.uses(Feature::DeliveryLimits, limited) {
            queue.kind = Kind::Quorum;
            queue.delivery_limit = Some(self.random.between(1, 3));
        }
        if self.uses(Feature::DelayedRetry, 4) {
            queue.retry_ms = Some(self.random.skewed(50, 1500));
        }
        queue.has_priorities = self.uses(Feature::Priorities, 4);
        queue.has_unique_headers = may_refuse && self.uses(Feature::DeduplicationHeaders, 5);
        // An active link would keep the messages from the queue's own consumers.
        queue.has_single_active_consumer = !matches!(queue.outlet, Some(Outlet::Federation { .. }))
            && self.uses(Feature::SingleActiveConsumer, 4);
    }

    fn length_limit(&mut self, queue: &mut Queue, may_refuse: bool, discards: u64) {
        let at_least_once = queue.outlet
            == Some(Outlet::DeadLetters {
                at_least_once: true,
            });
        if at_least_once {
            queue.overflow = Overflow::Reject;
        }
        // A full queue matters most where the broker itself has to retry.
        let is_fed = self
            .topology
            .queues
            .last()
            .is_some_and(|it| it.outlet.is_some());
        let full = if is_fed || queue.inlet == Inlet::Delayed {
            2
        } else {
            4
        };
        if may_refuse && !queue.is_stream() && self.uses(Feature::LengthLimits, full) {
            queue.limit = Some(Limit::Messages(self.random.skewed(3, 20)));
            // Consumers would keep the queue below its limit.
            if queue.outlet.is_none() && self.random.one_in(2) {
                queue.consumers = 0;
            }
            let forwards = queue.has_dead_letters() && !at_least_once && self.random.one_in(2);
            queue.overflow = if forwards {
                Overflow::RejectToDeadLetters
            } else {
                Overflow::Reject
            };
        } else if !at_least_once && self.uses(Feature::LengthLimits, discards) {
            queue.limit = Some(match queue.is_stream() || self.random.one_in(3) {
                true => Limit::Bytes(self.random.skewed(500, 50_000)),
                false => Limit::Messages(self.random.skewed(1, 40)),
            });
        }
    }
}
