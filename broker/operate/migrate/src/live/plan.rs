//! Decides which objects to declare or remove, and which queues to forward. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::link::Forwarded;
use super::listing::{Listing, Object};
use super::{NEW, OLD};
use crate::state::{Binding, Created};

/// For each bridged queue, whether clients consume it on each side.
pub type Served = BTreeMap<String, [bool; 2]>;

/// A change to one side.
pub enum Change {
    Exchange(Object),
    Queue(Object),
    Bind(Binding),
    Unbind(Binding),
    Delete(String),
}

impl std::fmt::Display for Change {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Change::Exchange(it) => write!(f, "declare exchange {}", it.name()),
            Change::Queue(it) => write!(f, "declare queue {}", it.name()),
            Change::Bind(it) => write!(
                f,
                "bind {} to {} ({} {})",
                it.destination, it.source, it.key, it.arguments
            ),
            Change::Unbind(it) => write!(
                f,
                "unbind {} from {} ({} {})",
                it.destination, it.source, it.key, it.arguments
            ),
            Change::Delete(name) => write!(f, "delete queue {name}"),
        }
    }
}

/// The objects that were seen on both sides. If one side lacks such an object, it was deleted there.
#[derive(Default)]
pub struct Paired {
    queues: BTreeSet<String>,
    exchanges: BTreeSet<String>,
    bindings: BTreeSet<Binding>,
}

/// The facts of one round.
pub struct View<'a> {
    pub sides: &'a [Listing; 2],
    pub served: &'a Served,
    /// The streams that need no tap.
    pub copied: &'a BTreeSet<String>,
    /// Every queue of the source needs a twin, to take its backlog.
    pub finishes: bool,
}

impl View<'_> {
    /// Notes the objects that both sides have, and forgets those that neither has.
    pub fn update(&self, paired: &mut Paired, created: &mut Created) {
        let [old, new] = self.sides;
        paired.queues.extend(
            old.queues
                .keys()
                .filter(|it| new.queues.contains_key(*it))
                .cloned(),
        );
        paired.exchanges.extend(
            old.exchanges
                .keys()
                .filter(|it| new.exchanges.contains_key(*it))
                .cloned(),
        );
        paired
            .bindings
            .extend(old.bindings.intersection(&new.bindings).cloned());
        for queues in created.queues.iter_mut().chain([&mut paired.queues]) {
            queues.retain(|it| old.queues.contains_key(it) || new.queues.contains_key(it));
        }
        for exchanges in [&mut created.exchanges, &mut paired.exchanges] {
            exchanges.retain(|it| old.exchanges.contains_key(it) || new.exchanges.contains_key(it));
        }
        for bindings in [&mut created.bindings, &mut paired.bindings] {
            bindings.retain(|it| old.bindings.contains(it) || new.bindings.contains(it));
        }
    }

    fn is_served_only_at(&self, side: usize, queue: &str) -> bool {
        self.served
            .get(queue)
            .is_some_and(|it| it[side] && !it[1 - side])
    }

    /// The queues whose messages go from `side` to the other side.
    pub fn forwarded(&self, side: usize) -> Forwarded {
        let (here, there) = (&self.sides[side], &self.sides[1 - side]);
        let source = |name: &String| {
            if there.queues.get(name)?.is_stream() {
                Some(Object::tap(name).name().to_owned())
            } else {
                self.is_served_only_at(1 - side, name).then(|| name.clone())
            }
        };
        let (polled, consumed) = self
            .served
            .keys()
            .filter_map(source)
            .filter(|it| here.queues.contains_key(it))
            .partition(|it: &String| here.queues[it].flag("auto_delete"));
        Forwarded { consumed, polled }
    }

    /// The changes that `side` needs, in the order in which they can be made.
    pub fn changes(&self, side: usize, paired: &Paired, created: &Created) -> Vec<Change> {
        let (here, there) = (&self.sides[side], &self.sides[1 - side]);
        let mut changes = Vec::new();
        // The bridged queues that this side has after the changes.
        let mut queues = BTreeMap::new();
        for (name, served) in self.served {
            let queue = match (here.queues.get(name), there.queues.get(name)) {
                (Some(twin), None)
                    if !served[side]
                        && (twin.flag("auto_delete") || twin.is_per_process())
                        && created.queues[side].contains(name) =>
                {
                    changes.push(Change::Delete(name.clone()));
                    continue;
                }
                (Some(queue), _) => queue,
                (None, Some(queue)) => {
                    let is_twin = created.queues[1 - side].contains(name);
                    let is_new = !is_twin && !paired.queues.contains(name);
                    let takes_backlog =
                        self.finishes && side == NEW && !(is_twin && queue.is_temporary());
                    if !(is_new || takes_backlog || served[1 - side] || queue.is_stream()) {
                        continue;
                    }
                    changes.push(Change::Queue(queue.clone()));
                    queue
                }
                (None, None) => continue,
            };
            let tap = (queue.is_stream() && !self.copied.contains(name)).then(|| Object::tap(name));
            changes.extend(
                tap.clone()
                    .filter(|it| !here.queues.contains_key(it.name()))
                    .map(Change::Queue),
            );
            queues.insert(name, tap);
        }
        let mut missing = Vec::new();
        for binding in here.bindings.union(&there.bindings) {
            let name = &binding.destination;
            match queues.get(name) {
                _ if !binding.to_queue => {}
                Some(Some(tap)) => missing.push(Binding {
                    destination: tap.name().to_owned(),
                    ..binding.clone()
                }),
                Some(None) => {}
                None => continue,
            }
            // Only the side of a queue's consumers can take a binding away.
            let is_unbound_at = |side: usize| {
                binding.to_queue
                    && paired.bindings.contains(binding)
                    && !self.sides[side].bindings.contains(binding)
                    && self.is_served_only_at(side, name)
            };
            if is_unbound_at(1 - side) {
                changes.push(Change::Unbind(binding.clone()));
            } else if !is_unbound_at(side) && !here.bindings.contains(binding) {
                missing.push(binding.clone());
            }
        }
        missing.retain(|it| !here.bindings.contains(it));
        let ends = missing
            .iter()
            .filter(|it| !it.to_queue)
            .map(|it| &it.destination);
        let ends: BTreeSet<_> = ends.chain(missing.iter().map(|it| &it.source)).collect();
        for (name, exchange) in &there.exchanges {
            let is_new = !paired.exchanges.contains(name) && !exchange.flag("auto_delete");
            let is_built_in = name.is_empty() || name.starts_with("amq.");
            if !here.exchanges.contains_key(name) && !is_built_in && (is_new || ends.contains(name))
            {
                changes.push(Change::Exchange(exchange.clone()));
            }
        }
        changes.extend(missing.into_iter().map(Change::Bind));
        changes
    }
}

/// Adds the objects that `changes` create on `side` to the record.
pub fn record(side: usize, changes: &[Change], created: &mut Created) {
    for change in changes {
        match change {
            Change::Queue(it) => created.queues[side].insert(it.name().to_owned()),
            Change::Exchange(it) if side == OLD => created.exchanges.insert(it.name().to_owned()),
            Change::Bind(it) if side == OLD => created.bindings.insert(it.clone()),
            _ => continue,
        };
    }
}
