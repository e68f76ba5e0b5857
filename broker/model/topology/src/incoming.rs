//! The bindings that lead to one queue or exchange.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;

use crate::model::{Arguments, Binding, BindingId, Destination, Key, Name};

/// The bindings of one destination, ordered by routing key and then by creation.
#[derive(Debug, Default)]
pub(crate) struct Incoming(BTreeSet<ByKey>);

#[derive(Debug)]
struct ByKey(Arc<Binding>);

impl ByKey {
    fn rank(&self) -> (&Key, u64, &Name, *const Binding) {
        let Binding { id, created, .. } = &*self.0;
        (&id.routing_key, *created, &id.source, Arc::as_ptr(&self.0))
    }
}

impl Ord for ByKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.rank().cmp(&other.rank())
    }
}

impl PartialOrd for ByKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ByKey {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for ByKey {}

impl Incoming {
    pub fn insert(&mut self, binding: Arc<Binding>) {
        self.0.insert(ByKey(binding));
    }

    pub fn remove(&mut self, binding: &Arc<Binding>) {
        self.0.remove(&ByKey(binding.clone()));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<Binding>> {
        self.0.iter().map(|entry| &entry.0)
    }

    /// The bindings with this routing key, oldest first.
    pub fn with_key(&self, key: &Key) -> Vec<Arc<Binding>> {
        // No binding has the default exchange as its source, so this one precedes all with its key.
        let id = BindingId {
            source: Name::default(),
            destination: Destination::Queue(Name::default()),
            routing_key: key.clone(),
            arguments: Arguments::new(),
        };
        let first = Binding {
            id,
            created: 0,
            author: None,
        };
        let from = self.0.range(ByKey(Arc::new(first))..);
        let found = from.take_while(|entry| entry.0.id.routing_key == *key);
        found.map(|entry| entry.0.clone()).collect()
    }
}
