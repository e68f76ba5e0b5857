//! Finds the queues that dead letters may reach.

use std::collections::{HashMap, HashSet};

use leveret_bytes::QueueId;
use leveret_topology::{Destination, ExchangeType, Topology, VHost};

/// The queues to which the dead-letter exchanges lead, also through other exchanges. It visits each
/// binding at most once, and therefore compares routing keys only at a first, direct exchange.
pub(super) fn dead_letter_targets(topology: &Topology) -> HashSet<QueueId> {
    let mut targets = HashSet::new();
    for vhost in topology.vhosts() {
        let mut add = |name: &str| {
            targets.extend(topology.queue(vhost.name(), name).map(|queue| queue.id));
        };
        let mut pending = Vec::new();
        let mut follow = |destination: &Destination, pending: &mut Vec<String>| match destination {
            Destination::Queue(name) => add(name),
            Destination::Exchange(name) => pending.push(name.to_string()),
        };
        let info = |exchange: &str| topology.exchange(vhost.name(), exchange);
        let alternate = |exchange: &str| {
            let name = info(exchange)?.alternate_exchange.as_ref()?;
            Some(name.to_string())
        };
        for (exchange, keys) in dead_letter_keys(vhost) {
            let is_direct = info(exchange).is_some_and(|info| info.kind == ExchangeType::Direct);
            if exchange.is_empty() {
                for name in keys.into_iter().flatten().flat_map(str::from_utf8) {
                    follow(&Destination::Queue(name.into()), &mut pending);
                }
            } else if is_direct && !keys.contains(&None) {
                for binding in vhost.bindings_from(exchange) {
                    if keys.contains(&Some(binding.id.routing_key.as_bytes())) {
                        follow(&binding.id.destination, &mut pending);
                    }
                }
                pending.extend(alternate(exchange));
            } else {
                pending.push(exchange.to_owned());
            }
        }
        let mut visited = HashSet::new();
        while let Some(exchange) = pending.pop() {
            if visited.insert(exchange.clone()) {
                for binding in vhost.bindings_from(&exchange) {
                    follow(&binding.id.destination, &mut pending);
                }
                pending.extend(alternate(&exchange));
            }
        }
    }
    targets
}

/// The routing keys with which each dead-letter exchange gets messages. `None` stands for the
/// messages' own keys.
fn dead_letter_keys(vhost: &VHost) -> HashMap<&str, HashSet<Option<&[u8]>>> {
    let mut keys: HashMap<_, HashSet<_>> = HashMap::new();
    for settings in vhost.unsorted_queues().map(|queue| &queue.settings) {
        if let Some(exchange) = &settings.dead_letter_exchange {
            let key = settings.dead_letter_routing_key.as_ref();
            keys.entry(exchange.as_str())
                .or_default()
                .insert(key.map(|key| key.as_bytes()));
        }
    }
    keys
}
