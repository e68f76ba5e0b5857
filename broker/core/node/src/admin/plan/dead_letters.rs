//! Finds the dead letters and the unroutable messages that lose their way when a request deletes a
//! queue, an exchange or a binding, and the messages that its dead letters displace.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leveret_stats::plan::{Level, Plan, counted, some_of};
use leveret_topology::{
    Destination, ExchangeType, Key, Name, NoAttributes, Overflow, Publication, Topology, VHost,
};
use parking_lot::RwLockReadGuard;

use super::draft::Record;
use crate::{QueueCensus, QueueReports};

/// The queue at the end of each way from an exchange, for one routing key if that is given. `None`
/// if the exchange does not exist.
fn targets(
    topology: &Topology,
    vhost: &Name,
    exchange: &Name,
    key: Option<&Key>,
) -> Option<Vec<Name>> {
    let info = topology.exchange(vhost, exchange)?;
    if let Some(key) = key.filter(|_| info.kind != ExchangeType::Headers) {
        let message = Publication {
            routing_keys: &[key.as_bytes()],
            attributes: &NoAttributes,
        };
        let mut queues = Vec::new();
        topology
            .route(vhost, exchange, &message, &mut queues)
            .ok()?;
        return Some(queues.iter().map(|queue| queue.name.clone()).collect());
    }
    let mut seen = BTreeSet::new();
    let mut open = vec![exchange.clone()];
    let mut queues = Vec::new();
    while let Some(name) = open.pop() {
        let Some(info) = topology
            .exchange(vhost, &name)
            .filter(|_| seen.insert(name.clone()))
        else {
            continue;
        };
        open.extend(info.alternate_exchange.clone());
        for binding in topology.vhost(vhost)?.bindings_from(&name) {
            match &binding.id.destination {
                Destination::Queue(queue) => queues.push(queue.clone()),
                Destination::Exchange(next) => open.push(next.clone()),
            }
        }
    }
    Some(queues)
}

/// The number of [`targets`].
fn ways(topology: &Topology, vhost: &Name, exchange: &Name, key: Option<&Key>) -> Option<usize> {
    if key.is_none() && topology.exchange(vhost, exchange)?.is_default() {
        // Each message names its own queue.
        return Some(usize::MAX);
    }
    Some(targets(topology, vhost, exchange, key)?.len())
}

/// Names the queues that may drop their own messages to make room for the planned dead letters.
pub(super) fn name_full_targets(reports: &QueueReports, topology: &Topology, plan: &mut Plan) {
    let mut by_route = BTreeMap::<_, (u64, u64)>::new();
    for dropped in plan.drops.iter().filter(|dropped| dropped.dead_lettered) {
        let source =
            (dropped.vhost.as_ref()).and_then(|vhost| topology.queue(vhost, &dropped.queue));
        if let Some(source) = source
            && let Some(exchange) = &source.settings.dead_letter_exchange
        {
            let key = source.settings.dead_letter_routing_key.as_ref();
            let sum = by_route.entry((&source.vhost, exchange, key)).or_default();
            *sum = (sum.0 + dropped.messages, sum.1 + dropped.bytes);
        }
    }
    let mut arrivals = BTreeMap::new();
    for ((vhost, exchange, key), (messages, bytes)) in by_route {
        let names =
            BTreeSet::from_iter(targets(topology, vhost, exchange, key).unwrap_or_default());
        let queues = names.iter().filter_map(|name| topology.queue(vhost, name));
        for queue in queues.filter(|queue| queue.settings.overflow == Overflow::DropHead) {
            let sum = arrivals
                .entry(queue.id)
                .or_insert((Arc::clone(queue), 0, 0));
            sum.1 += messages;
            sum.2 += bytes;
        }
    }
    let census = QueueCensus::among(reports, arrivals.values().map(|(queue, ..)| &**queue));
    for (queue, messages, bytes) in arrivals.into_values() {
        let Some(counts) = census.of(&queue) else {
            continue;
        };
        let depth = &counts.view.depth;
        let all = depth.ready + counts.retrying + messages;
        let bytes_max = queue.settings.max_length_bytes.unwrap_or(u64::MAX);
        let dropped = if depth.ready_bytes + bytes > bytes_max {
            all
        } else {
            all.saturating_sub(queue.settings.max_length.unwrap_or(u64::MAX))
        };
        if dropped > 0 {
            plan.harm.count(("displaced", queue.id.0), Some(dropped));
            let text = format!(
                "The dead letters can go to the queue {}, whose length limit then removes up to {}, \
                 oldest first.",
                queue.name,
                counted(dropped, "message")
            );
            plan.say(Level::Harm, text);
        }
    }
}

/// What the messages that go to an exchange lose.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cut {
    Exchange,
    AllQueues,
    SomeQueues,
}

type Before<'a> = &'a dyn Fn() -> RwLockReadGuard<'a, Topology>;

fn cut(
    before: Before<'_>,
    after: &Topology,
    vhost: &Name,
    exchange: &Name,
    key: Option<&Key>,
) -> Option<Cut> {
    let earlier = ways(&before(), vhost, exchange, key)?;
    let Some(later) = ways(after, vhost, exchange, key) else {
        return Some(Cut::Exchange);
    };
    if later >= earlier {
        return None;
    }
    if later == 0 {
        return Some(Cut::AllQueues);
    }
    let selects = after.exchange(vhost, exchange)?.kind != ExchangeType::Fanout;
    (selects && key.is_none()).then_some(Cut::SomeQueues)
}

/// Adds a sentence for each exchange whose messages lose their way.
pub(super) fn describe(record: &mut Record, before: Before<'_>, after: &Topology) {
    let pruned = std::mem::take(&mut record.pruned);
    for vhost in pruned.iter().filter_map(|name| after.vhost(name)) {
        let named = of_queues(record, before, after, vhost);
        of_exchanges(record, before, after, vhost);
        let unbound = record
            .unbound
            .iter()
            .filter(|(own, name)| own == vhost.name() && !named.contains(name));
        for exchange in unbound.filter_map(|(own, name)| after.exchange(own, name)) {
            let fate = match (&exchange.alternate_exchange, exchange.delay_queue()) {
                (Some(alternate), _) => format!("goes to its alternate exchange {alternate}"),
                (None, Some(_)) => "will be stuck once it is due".to_owned(),
                (None, None) => "will be dropped".to_owned(),
            };
            let name = &exchange.name;
            let text = format!("A publish to {name} that no other binding routes {fate}.");
            record.plan.say(Level::Harm, text);
        }
    }
}

/// Returns the dead-letter exchanges of the virtual host.
fn of_queues(
    record: &mut Record,
    before: Before<'_>,
    after: &Topology,
    vhost: &VHost,
) -> BTreeSet<Name> {
    let mut cuts = BTreeMap::new();
    let mut sources = BTreeMap::<_, BTreeSet<&str>>::new();
    for queue in vhost.unsorted_queues() {
        let Some(exchange) = &queue.settings.dead_letter_exchange else {
            continue;
        };
        let key = queue.settings.dead_letter_routing_key.as_ref();
        let found = cuts.entry((exchange, key));
        if let Some(cut) = *found.or_insert_with(|| cut(before, after, vhost.name(), exchange, key))
        {
            let group = (exchange, cut, queue.keeps_dead_letters());
            sources
                .entry(group)
                .or_default()
                .insert(queue.name.as_str());
        }
    }
    for ((exchange, cut, are_kept), queues) in sources {
        record
            .plan
            .harm
            .name((vhost.name(), exchange, cut as u8, are_kept));
        let queues = some_of(queues.into_iter());
        let fate = if are_kept {
            "stuck in their queue"
        } else {
            "dropped"
        };
        let text = match cut {
            Cut::Exchange => format!(
                "The exchange {exchange} goes. It is the dead-letter exchange of {queues}. Their dead \
                 letters will be {fate}."
            ),
            Cut::AllQueues => {
                format!("The dead letters of {queues} lose their target, and will be {fate}.")
            }
            Cut::SomeQueues => format!(
                "The dead letters of {queues} that no other binding of {exchange} routes will be {fate}."
            ),
        };
        record.plan.say(Level::Harm, text);
    }
    cuts.into_keys()
        .map(|(exchange, _)| exchange.clone())
        .collect()
}

fn of_exchanges(record: &mut Record, before: Before<'_>, after: &Topology, vhost: &VHost) {
    let exchanges = vhost.exchanges();
    let mut sources = BTreeMap::<&Name, Vec<&str>>::new();
    for exchange in &exchanges {
        if let Some(alternate) = &exchange.alternate_exchange {
            sources.entry(alternate).or_default().push(&exchange.name);
        }
    }
    for (alternate, names) in sources {
        let state = match cut(before, after, vhost.name(), alternate, None) {
            Some(Cut::Exchange) => "goes",
            Some(Cut::AllQueues) => "loses its last queue",
            Some(Cut::SomeQueues) | None => continue,
        };
        record.plan.warn(format!(
            "The exchange {alternate} {state}. It is the alternate exchange of {}. Their unroutable \
             messages will be dropped.",
            some_of(names.into_iter())
        ));
    }
}
