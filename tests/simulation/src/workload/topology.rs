//! The queues of a seed, and the ways between them.
//!
//! A publisher sends to a *route*, which copies each message into one or more *chains*. A chain is
//! a row of queues, in which each queue passes messages to the next through its [`Outlet`] and that
//! queue's [`Inlet`]. A message ends where a consumer takes it, at the latest in the last queue.

use std::ops::Range;

/// An index into [`Topology::queues`].
pub(crate) type QueueId = usize;
/// The queues of a chain, in order.
pub(crate) type Chain = Range<QueueId>;

/// A TTL, delay or window that no run outlasts, but that a step of the clock exceeds.
pub(crate) const LONG_MS: u64 = 30 * 60_000;
/// The virtual host of all queues.
pub(crate) const VHOST: &str = "/";
/// The virtual host in which federated exchanges have their upstreams.
pub(crate) const UPSTREAM_VHOST: &str = "upstream";
/// The routing key for all named exchanges. The hash exchange reads it as a weight.
pub(crate) const KEY: &str = "1";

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
    DeadLetters {
        at_least_once: bool,
    },
    Shovel {
        from_first: bool,
    },
    Federation {
        both_ways: bool,
    },
    /// Consumers publish each message and ack it in one transaction.
    Worker,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Overflow {
    #[default]
    DropHead,
    Reject,
    RejectToDeadLetters,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    Messages(u64),
    Bytes(u64),
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Queue {
    pub(crate) kind: Kind,
    pub(crate) inlet: Inlet,
    pub(crate) outlet: Option<Outlet>,
    pub(crate) replicas: Option<usize>,
    /// The shortest TTL or stream retention. A policy change may lengthen it.
    pub(crate) ttl_ms: Option<u64>,
    /// The lowest length limit. A policy change may raise it.
    pub(crate) limit: Option<Limit>,
    pub(crate) overflow: Overflow,
    pub(crate) delivery_limit: Option<u64>,
    pub(crate) retry_ms: Option<u64>,
    pub(crate) has_priorities: bool,
    pub(crate) has_single_active_consumer: bool,
    pub(crate) has_window: bool,
    pub(crate) has_unique_headers: bool,
    /// The queue has `x-expires` and `x-consumer-timeout`, both of [`LONG_MS`].
    pub(crate) has_long_timers: bool,
    /// The settings are in a policy instead of arguments.
    pub(crate) uses_policy: bool,
    /// The number of consumers during the faults.
    pub(crate) consumers: u64,
    /// The prefetch count of shovels and links that read the queue or its inlet.
    pub(crate) mover_prefetch: u64,
}

impl Queue {
    pub(crate) fn is_stream(&self) -> bool {
        self.kind == Kind::Stream
    }

    pub(crate) fn has_dead_letters(&self) -> bool {
        matches!(self.outlet, Some(Outlet::DeadLetters { .. }))
    }

    pub(crate) fn has_short_ttl(&self) -> bool {
        self.ttl_ms.is_some_and(|ms| ms < LONG_MS)
    }

    pub(crate) fn may_refuse(&self) -> bool {
        self.has_unique_headers || (self.limit.is_some() && self.overflow != Overflow::DropHead)
    }

    pub(crate) fn drops_duplicates(&self) -> bool {
        self.has_window || self.inlet == Inlet::Deduplicating
    }

    /// Whether the queue's own settings can discard any message.
    pub(crate) fn may_discard(&self) -> bool {
        let drops_head = self.limit.is_some() && self.overflow == Overflow::DropHead;
        let exhausts = self.delivery_limit.is_some() && self.consumers > 0;
        !self.has_dead_letters() && (self.has_short_ttl() || drops_head || exhausts)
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
    pub(crate) fn queues(&self) -> impl Iterator<Item = QueueId> {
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

pub(crate) fn queue_name(queue: QueueId) -> String {
    format!("q{queue}")
}

impl Topology {
    /// The route and the chain that contain `queue`.
    pub(crate) fn locate(&self, queue: QueueId) -> (usize, Chain) {
        let found = self.routes.iter().enumerate().find_map(|(index, route)| {
            let chain = route.chains.iter().find(|chain| chain.contains(&queue))?;
            Some((index, chain.clone()))
        });
        found.expect("each queue is in a chain")
    }

    /// The queues that a message passes up to `queue`, including that one.
    pub(crate) fn path_to(&self, queue: QueueId) -> &[Queue] {
        &self.queues[self.locate(queue).1.start..=queue]
    }

    /// The outlet that feeds `queue`, unless it is the first of its chain.
    pub(crate) fn fed_by(&self, queue: QueueId) -> Option<Outlet> {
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
    pub(crate) fn is_drained(&self, id: QueueId) -> bool {
        let queue = &self.queues[id];
        let empties = match queue.outlet {
            Some(Outlet::DeadLetters { .. }) => queue.has_short_ttl(),
            Some(Outlet::Shovel { .. } | Outlet::Federation { .. }) => !queue.is_stream(),
            Some(Outlet::Worker) | None => false,
        };
        !empties || matches!(self.fed_by(id), Some(Outlet::Federation { .. }))
    }

    pub(crate) fn inlet_address(&self, queue: QueueId) -> Address {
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
