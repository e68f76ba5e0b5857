//! The queues of a seed, and the ways between them.
//!
//! A publisher sends to a *route*, which copies each message into one or more *chains*. A chain is
//! a row of queues, in which each queue passes messages to the next through its [`Outlet`] and that
//! queue's [`Inlet`]. A message ends where a consumer takes it, at the latest in the last queue.

use std::ops::Range;

use super::rules::{Precedence, Rules};

/// An index into [`Topology::queues`].
pub(crate) type QueueIndex = usize;
/// The queues of a chain, in order.
pub(crate) type Chain = Range<QueueIndex>;

/// A TTL, delay or window that no run outlasts, but that a step of the clock exceeds.
pub(crate) const LONG_MS: u64 = 30 * 60_000;
/// The virtual host of all queues.
pub(crate) const VHOST: &str = "/";
/// The virtual host in which federated exchanges have their upstreams.
pub(crate) const UPSTREAM_VHOST: &str = "upstream";
/// The routing key for all named exchanges. The hash exchange reads it as a weight.
pub(crate) const KEY: &str = "1";
/// The routing key of a message that is routed by `CC` or `BCC`. No binding has it.
pub(crate) const UNBOUND_KEY: &str = "unbound";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    #[default]
    Classic,
    NonDurable,
    Quorum,
    Stream,
}

/// How messages enter a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Inlet {
    #[default]
    DefaultExchange,
    /// An exchange of this type.
    Exchange(&'static str),
    /// The alternate exchange of an exchange without bindings.
    Alternate,
    Delayed,
    Deduplicating,
    /// A shovel whose source is an exchange.
    Shovel,
}

/// How a queue passes messages to the next one of its chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outlet {
    DeadLetters,
    Shovel {
        from_first: bool,
    },
    Federation {
        both_ways: bool,
    },
    /// Consumers publish each message and ack it in one transaction.
    Worker,
    /// An operator moves the messages with `leveret messages move`.
    Job,
}

/// A queue on the broker that holds the messages of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// The queue of a federated route on its upstream.
    Link(usize),
    /// The delay queue, or the queue of the shovel, through which messages enter a queue.
    Inlet(QueueIndex),
    Queue(QueueIndex),
}

impl Stage {
    pub(crate) fn of(vhost: &str, name: &str) -> Option<Stage> {
        let number = |prefix| name.strip_prefix(prefix)?.split(' ').next()?.parse().ok();
        match vhost {
            // The link's temporary queue has a further word.
            UPSTREAM_VHOST if name.split(' ').count() == 4 => {
                number("federation: route").map(Stage::Link)
            }
            VHOST => (number("amq.delayed.x").or(number("shovel: x")))
                .map(Stage::Inlet)
                .or(number("q").map(Stage::Queue)),
            _ => None,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Queue {
    pub(crate) kind: Kind,
    pub(crate) inlet: Inlet,
    pub(crate) outlet: Option<Outlet>,
    /// The outlet sets no routing key, so the message's own keys lead to the next inlet.
    pub(crate) keeps_routing_keys: bool,
    pub(crate) replicas: Option<usize>,
    pub(crate) arguments: Rules,
    /// The policies that take turns. The first applies at the start, and the last after the faults.
    pub(crate) policies: Vec<Rules>,
    pub(crate) precedence: Precedence,
    /// A policy for streams matches the queue's name too, with a higher priority.
    pub(crate) has_foreign_policy: bool,
    pub(crate) is_auto_delete: bool,
    /// A client deletes the queue from time to time.
    pub(crate) is_deleted: bool,
    pub(crate) has_priorities: bool,
    /// The priorities are those of RabbitMQ 4.3, and the queue has no `x-max-priority`.
    pub(crate) has_built_in_priorities: bool,
    /// The queue may have the rules of RabbitMQ 4.3, by which a nack uses up no delivery limit.
    pub(crate) may_spare_nacks: bool,
    /// The queue certainly has those rules, and so follows `x-opt-delivery-time`.
    pub(crate) follows_delivery_times: bool,
    pub(crate) has_single_active_consumer: bool,
    pub(crate) has_window: bool,
    pub(crate) has_unique_headers: bool,
    /// The number of consumers during the faults.
    pub(crate) consumers: u64,
    /// The prefetch count of shovels and links that read the queue or its inlet.
    pub(crate) mover_prefetch: u64,
}

impl Queue {
    pub(crate) fn is_stream(&self) -> bool {
        self.kind == Kind::Stream
    }

    /// The rules under the policy with this index.
    pub(crate) fn rules(&self, policy: usize) -> Rules {
        let policy = self.policies.get(policy).copied().unwrap_or_default();
        self.arguments
            .with_policy(&policy, self.kind, self.precedence)
    }

    /// The rules under each policy.
    pub(crate) fn all_rules(&self) -> impl Iterator<Item = Rules> {
        (0..self.policies.len().max(1)).map(|policy| self.rules(policy))
    }

    /// Whether the rules meet `condition` under any policy.
    pub(crate) fn may(&self, condition: impl Fn(Rules) -> bool) -> bool {
        self.all_rules().any(condition)
    }

    pub(crate) fn has_dead_letters(&self) -> bool {
        self.outlet == Some(Outlet::DeadLetters)
    }

    pub(crate) fn may_refuse(&self) -> bool {
        self.has_unique_headers || self.may(|it| it.refuses())
    }

    /// Whether the queue may be deleted while messages flow. A client then declares it again.
    pub(crate) fn may_end(&self) -> bool {
        self.is_deleted
            || self.is_auto_delete
            || self.may(|it| it.expires_ms.is_some_and(|ms| ms < LONG_MS))
    }

    pub(crate) fn drops_duplicates(&self) -> bool {
        self.has_window || self.inlet == Inlet::Deduplicating
    }
}

/// Where the publishers of a route send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    /// To the inlet of the only chain.
    Inlet,
    /// To an exchange that is bound to each chain.
    Fanout,
    /// To the upstream of such an exchange.
    Federated,
}

#[derive(Clone, Debug)]
pub(crate) struct Route {
    pub(crate) entry: Entry,
    pub(crate) chains: Vec<Chain>,
}

impl Route {
    pub(crate) fn queues(&self) -> impl Iterator<Item = QueueIndex> {
        self.chains.iter().cloned().flatten()
    }

    pub(crate) fn vhost(&self) -> &'static str {
        match self.entry {
            Entry::Federated => UPSTREAM_VHOST,
            _ => VHOST,
        }
    }
}

/// The destination of a publish.
pub(crate) struct Address {
    pub(crate) exchange: String,
    pub(crate) key: String,
}

impl Address {
    pub(crate) fn exchange(exchange: String) -> Address {
        Address {
            exchange,
            key: KEY.to_owned(),
        }
    }

    pub(crate) fn queue(key: String) -> Address {
        Address {
            exchange: String::new(),
            key,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Topology {
    pub(crate) queues: Vec<Queue>,
    pub(crate) routes: Vec<Route>,
    pub(crate) default_replicas: Option<usize>,
}

pub(crate) fn queue_name(queue: QueueIndex) -> String {
    format!("q{queue}")
}

impl Topology {
    /// The route and the chain that contain `queue`.
    pub(crate) fn locate(&self, queue: QueueIndex) -> (usize, Chain) {
        let found = self.routes.iter().enumerate().find_map(|(index, route)| {
            let chain = route.chains.iter().find(|chain| chain.contains(&queue))?;
            Some((index, chain.clone()))
        });
        found.expect("each queue is in a chain")
    }

    /// The queues that a message passes up to `queue`, including that one.
    pub(crate) fn path_to(&self, queue: QueueIndex) -> &[Queue] {
        &self.queues[self.locate(queue).1.start..=queue]
    }

    /// The outlet that feeds `queue`, unless it is the first of its chain.
    pub(crate) fn fed_by(&self, queue: QueueIndex) -> Option<Outlet> {
        self.queues[queue.checked_sub(1)?].outlet
    }

    /// The first queue of each chain of `route`.
    pub(crate) fn heads(&self, route: usize) -> impl Iterator<Item = &Queue> {
        self.routes[route]
            .chains
            .iter()
            .map(|chain| &self.queues[chain.start])
    }

    /// Whether `queue` gets a consumer after the faults. The other queues must empty by themselves.
    pub(crate) fn is_drained(&self, id: QueueIndex) -> bool {
        let queue = &self.queues[id];
        let empties = match queue.outlet {
            Some(Outlet::DeadLetters) => !queue.may(|it| !it.has_short_ttl()),
            Some(Outlet::Shovel { .. } | Outlet::Federation { .. }) => !queue.is_stream(),
            Some(Outlet::Worker | Outlet::Job) | None => false,
        };
        !empties || queue.may_end() || matches!(self.fed_by(id), Some(Outlet::Federation { .. }))
    }

    /// Whether a shovel, a link or a job takes messages from `queue`.
    pub(crate) fn has_mover(&self, queue: QueueIndex) -> bool {
        let outlet = self.queues[queue].outlet;
        !matches!(outlet, None | Some(Outlet::DeadLetters | Outlet::Worker))
            || self.fed_by(queue) == Some(Outlet::Federation { both_ways: true })
    }

    /// Whether a message can expire by its own `expiration` in `stage`. Dead-lettering and the
    /// workers remove that property, and streams ignore it.
    pub(crate) fn keeps_expiration(&self, stage: Stage) -> bool {
        let (last, before) = (self.path_to(self.queue_of(stage)).split_last()).expect("a queue");
        let removes = |it: &Queue| matches!(it.outlet, Some(Outlet::DeadLetters | Outlet::Worker));
        let is_stream = last.is_stream() && matches!(stage, Stage::Queue(_));
        !is_stream && !before.iter().any(removes)
    }

    /// The queue that `stage` is or leads to.
    pub(crate) fn queue_of(&self, stage: Stage) -> QueueIndex {
        match stage {
            Stage::Link(route) => self.routes[route].chains[0].start,
            Stage::Inlet(queue) | Stage::Queue(queue) => queue,
        }
    }

    pub(crate) fn route_of(&self, stage: Stage) -> usize {
        self.locate(self.queue_of(stage)).0
    }

    pub(crate) fn delay_queue_name(&self, queue: QueueIndex) -> String {
        format!("amq.delayed.{}", self.inlet_address(queue).exchange)
    }

    /// Where `queue` passes its messages. The last queue of a chain passes on none.
    pub(crate) fn next_address(&self, queue: QueueIndex) -> Address {
        self.inlet_address(queue + usize::from(self.queues[queue].outlet.is_some()))
    }

    pub(crate) fn inlet_address(&self, queue: QueueIndex) -> Address {
        match self.queues[queue].inlet {
            Inlet::DefaultExchange => Address::queue(queue_name(queue)),
            _ => Address::exchange(format!("x{queue}")),
        }
    }

    pub(crate) fn route_address(&self, route: usize) -> Address {
        match self.routes[route].entry {
            Entry::Inlet => self.inlet_address(self.routes[route].chains[0].start),
            _ => Address::exchange(format!("route{route}")),
        }
    }
}
