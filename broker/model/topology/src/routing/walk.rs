//! Follows exchange-to-exchange bindings and alternate exchanges, visiting each exchange once.

use std::sync::Arc;

use rustc_hash::FxHashSet;

use super::{Publication, Target};
use crate::model::QueueInfo;
use crate::registry::{Registry, Slot};
use crate::state::ExchangeEntry;

pub(crate) type Queues = Registry<Arc<QueueInfo>>;
pub(crate) type Exchanges = Registry<ExchangeEntry>;

/// The length up to which a linear search is faster than a hash set.
const LINEAR_SEARCH_MAX: usize = 16;

/// The visited exchanges, followed by the pending ones. It does not allocate for a message that
/// passes through only one exchange.
#[derive(Default)]
struct Itinerary {
    slots: Vec<Slot>,
    known: FxHashSet<Slot>,
}

impl Itinerary {
    fn add(&mut self, slot: Slot) {
        if self.slots.len() < LINEAR_SEARCH_MAX {
            if !self.slots.contains(&slot) {
                self.slots.push(slot);
            }
            return;
        }
        if self.known.is_empty() {
            self.known.extend(&self.slots);
        }
        if self.known.insert(slot) {
            self.slots.push(slot);
        }
    }
}

/// Appends the target queues of a message published to the exchange at `start`, sorted by id and
/// without duplicates. Returns whether the route depends only on the routing keys, and so may be
/// cached.
pub(crate) fn walk(
    exchanges: &Exchanges,
    queues: &Queues,
    start: Slot,
    message: &Publication<'_>,
    out: &mut Vec<Arc<QueueInfo>>,
) -> bool {
    walk_edges(exchanges, queues, start, message, out, |_, _| {})
}

/// Like [`walk`], and passes each step to `edge`: an exchange, and where it sends the message.
pub(crate) fn walk_edges(
    exchanges: &Exchanges,
    queues: &Queues,
    start: Slot,
    message: &Publication<'_>,
    out: &mut Vec<Arc<QueueInfo>>,
    mut edge: impl FnMut(Slot, Target),
) -> bool {
    let mut stable = true;
    let mut itinerary = Itinerary::default();
    let mut next = 0;
    let mut current = start;
    loop {
        let exchange = &exchanges[current];
        let mut matched = false;
        stable &= exchange.matcher.goes_by_key();
        if let Some(name) = &exchange.delay_queue {
            stable = false;
            matched = message.attributes.delay_ms().is_some();
            if let Some(slot) = queues.slot(name).filter(|_| matched) {
                edge(current, Target::Queue(slot));
                out.push(queues[slot].clone());
            }
        }
        if let Some(name) = &exchange.history_queue {
            stable = false;
            if let Some(slot) = queues
                .slot(name)
                .filter(|_| crate::history::keeps(message.attributes))
            {
                edge(current, Target::Queue(slot));
                out.push(queues[slot].clone());
            }
        }
        if !matched {
            exchange.matcher.route(message, |target| {
                matched = true;
                edge(current, target);
                match target {
                    Target::Queue(slot) => out.push(queues[slot].clone()),
                    Target::Exchange(slot) if slot != start => itinerary.add(slot),
                    Target::Exchange(_) => {}
                }
            });
        }
        if !matched && let Some(name) = &exchange.info.alternate_exchange {
            // A missing alternate exchange is ignored.
            if let Some(slot) = exchanges.slot(name).filter(|slot| *slot != start) {
                edge(current, Target::Exchange(slot));
                itinerary.add(slot);
            }
        }
        match itinerary.slots.get(next) {
            Some(slot) => current = *slot,
            None => break,
        }
        next += 1;
    }
    if out.len() > 1 {
        out.sort_unstable_by_key(|queue| queue.id);
        out.dedup_by_key(|queue| queue.id);
    }
    stable
}
