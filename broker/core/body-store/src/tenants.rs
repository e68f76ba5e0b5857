//! The [`Tenant`] and the name of each queue. The node keeps these equal to the metadata.

use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};

use leveret_bytes::QueueId;
use leveret_queue::{Budgets, Tenant};
use leveret_topology::{Name, Outcome, QueueInfo, Topology};
use parking_lot::RwLock;
use rustc_hash::FxHashMap;

use crate::{BodyStore, MemoryBudget};

/// The virtual hosts that have queues. No other lock is taken while its lock is held.
#[derive(Debug)]
pub struct Tenants {
    tables: RwLock<Tables>,
    budget: Arc<MemoryBudget>,
}

#[derive(Debug, Default)]
struct Tables {
    by_queue: FxHashMap<QueueId, (Arc<Tenant>, Name)>,
    by_vhost: HashMap<Name, Weak<Tenant>>,
    count: Arc<AtomicU64>,
}

impl Tables {
    fn add(&mut self, queue: &QueueInfo) {
        let known = self.by_vhost.entry(queue.vhost.clone()).or_default();
        let tenant = known
            .upgrade()
            .unwrap_or_else(|| Arc::new(Tenant::new(&self.count)));
        *known = Arc::downgrade(&tenant);
        self.by_queue.insert(queue.id, (tenant, queue.name.clone()));
    }
}

impl Budgets for Tenants {
    fn tenant(&self, queue: QueueId) -> Option<Arc<Tenant>> {
        Some(Arc::clone(&self.tables.read().by_queue.get(&queue)?.0))
    }

    fn key_indexes_limit(&self) -> u64 {
        self.budget.key_indexes_limit()
    }

    fn deduplication_limit(&self) -> u64 {
        self.budget.deduplication_limit()
    }
}

impl Tenants {
    pub(crate) fn new(budget: Arc<MemoryBudget>) -> Tenants {
        let tables = RwLock::default();
        Tenants { tables, budget }
    }

    /// The tenants that share the budgets of a store.
    pub fn of(store: &BodyStore) -> &Arc<Tenants> {
        &store.tenants
    }

    /// The virtual host and the name of a queue, for a log line. Unlike the topology, this may be
    /// read under a group's lock. It searches the virtual hosts.
    pub fn names(&self, queue: QueueId) -> Option<(Name, Name)> {
        let tables = self.tables.read();
        let (tenant, name) = tables.by_queue.get(&queue)?;
        let mut vhosts = tables.by_vhost.iter();
        let (vhost, _) = vhosts.find(|(_, known)| std::ptr::eq(known.as_ptr(), &**tenant))?;
        Some((vhost.clone(), name.clone()))
    }

    /// Takes the queues of a topology that replaces the previous one.
    pub fn load(&self, topology: &Topology) {
        let mut tables = self.tables.write();
        tables.by_queue.clear();
        tables
            .by_vhost
            .retain(|name, _| topology.vhost(name).is_some());
        topology.queues().for_each(|queue| tables.add(queue));
    }

    /// Follows an applied command.
    pub fn update(&self, outcome: &Outcome) {
        let mut tables = self.tables.write();
        for queue in &outcome.queues_created {
            tables.add(queue);
        }
        for queue in &outcome.queues_deleted {
            tables.by_queue.remove(&queue.id);
        }
        if let Some(vhost) = &outcome.vhost_deleted {
            tables.by_vhost.remove(vhost);
        }
    }
}
