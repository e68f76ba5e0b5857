//! Routes the messages that the broker itself publishes.
//!
//! Nobody can be refused a will, an event or a copy from a history, so its route continues beyond
//! the budget. One key or selector can then take seconds. The route therefore runs on a copy of the
//! topology, where it holds up no change, and only one runs at a time.

use std::sync::Arc;

use leveret_host::blocking::{LONG_BYTES, run_blocking};
use leveret_topology::{Budget, Publication, QueueInfo, Routing};

use crate::{Attributes, Base, DuplicateChecks};

/// The queues of a message, and its checks for duplicates. A missing exchange has no queues.
pub(crate) type OwnRoute = (Vec<Arc<QueueInfo>>, Option<Arc<DuplicateChecks>>);

/// A message to route.
pub(crate) struct OwnMessage<'a, 'p> {
    pub vhost: &'a str,
    pub exchange: &'a str,
    pub keys: &'a [&'a [u8]],
    pub attributes: &'a Attributes<'p>,
}

impl OwnMessage<'_, '_> {
    fn routing(&self) -> Routing<'_> {
        let publication = Publication {
            routing_keys: self.keys,
            attributes: self.attributes,
        };
        Routing::new(self.vhost, self.exchange, publication)
    }

    /// The whole route. Returns `None` if the node stops before it is found.
    pub fn route(&self, base: &Base) -> Option<OwnRoute> {
        self.route_within_budget(base)
            .or_else(|| self.route_beyond_budget(base))
    }

    /// Returns `None` if the message is over budget.
    pub fn route_within_budget(&self, base: &Base) -> Option<OwnRoute> {
        let mut routing = self.routing();
        base.complete_routing(&mut routing, &mut Budget::default())
            .then(|| (routing.queues, DuplicateChecks::of(routing.rules)))
    }

    /// Blocks, off the worker. Returns `None` if the node stops.
    pub fn route_beyond_budget(&self, base: &Base) -> Option<OwnRoute> {
        if base.long_work.is_warning_due(base.now_ms()) {
            tracing::warn!(
                vhost = self.vhost,
                exchange = self.exchange,
                "routing an MQTT will, a broker event or a message of a recent-history exchange \
                 takes too much work; that message and those behind it arrive late. Use fewer \
                 selectors and wildcards in the bindings of this exchange"
            );
        }
        run_blocking(LONG_BYTES, || {
            let _one_at_a_time = base.long_work.beyond_budget.lock();
            let (copy, _) = base.topology.copy().ok()?;
            let mut routing = self.routing();
            while routing
                .resume(&copy, &mut Budget::unlimited_slice())
                .is_err()
            {
                if base.stop().is_requested() {
                    return None;
                }
            }
            let topology = base.topology();
            let current = |queue: &Arc<QueueInfo>| topology.queue_by_id(queue.id).cloned();
            let queues = routing.queues.iter().filter_map(current).collect();
            drop(topology);
            Some((queues, DuplicateChecks::of(routing.rules)))
        })
    }
}

/// Routes a message that a client's connection waits for, such as a trace. One that is over budget
/// goes to the queues that were found, and the log says so.
pub(crate) fn route_own_checked(
    base: &Base,
    vhost: &str,
    exchange: &str,
    keys: &[&[u8]],
    attributes: &Attributes<'_>,
) -> OwnRoute {
    let publication = Publication {
        routing_keys: keys,
        attributes,
    };
    let mut routing = Routing::new(vhost, exchange, publication);
    if !base.complete_routing(&mut routing, &mut Budget::default())
        && base.long_work.is_warning_due(base.now_ms())
    {
        tracing::warn!(
            vhost,
            exchange,
            "routing a trace takes too much work; some of the bound queues do not get this traced \
             copy, and the original message is not affected. Use fewer selectors and wildcards in \
             the bindings of this exchange"
        );
    }
    (routing.queues, DuplicateChecks::of(routing.rules))
}
