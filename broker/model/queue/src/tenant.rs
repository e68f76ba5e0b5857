//! Counts each virtual host's use of the budgets that a node's queues share.
//!
//! Any queue may use a budget until it is full. Beyond that, half of the limit again is reserved in
//! equal shares for the virtual hosts that have queues. A virtual host that uses less than its share
//! is therefore never restricted by what the others hold.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use leveret_bytes::QueueId;

use crate::Store;

/// A node's budgets and tenants. A store offers them through [`crate::UnderWay::with_budgets`].
pub trait Budgets: Send + Sync {
    /// The account of a queue's virtual host. A queue without one has no share of a full budget.
    fn tenant(&self, queue: QueueId) -> Option<Arc<Tenant>>;

    /// The bytes at which [`Store::key_indexes_are_full`] holds.
    fn key_indexes_limit(&self) -> u64 {
        u64::MAX
    }

    /// The bytes at which [`Store::keys_are_full`] holds.
    fn deduplication_limit(&self) -> u64 {
        u64::MAX
    }
}

impl std::fmt::Debug for dyn Budgets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Budgets")
    }
}

/// A store without [`Budgets`] has no tenants and no limits.
impl dyn Store + '_ {
    fn budgets(&self) -> Option<&dyn Budgets> {
        self.under_way()?.budgets.0.as_deref()
    }

    pub(crate) fn tenant(&self, queue: QueueId) -> Option<Arc<Tenant>> {
        self.budgets()?.tenant(queue)
    }

    pub(crate) fn key_indexes_limit(&self) -> u64 {
        self.budgets().map_or(u64::MAX, Budgets::key_indexes_limit)
    }

    pub(crate) fn deduplication_limit(&self) -> u64 {
        self.budgets()
            .map_or(u64::MAX, Budgets::deduplication_limit)
    }
}

/// A node-wide budget of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Budget {
    /// The indexes of message keys.
    KeyIndexes,
    /// Deduplication keys.
    Deduplication,
    /// Dead letters and due messages in flight.
    DeadLetters,
}

/// The use of each budget by the queues of one virtual host that this node leads.
#[derive(Debug)]
pub struct Tenant {
    bytes: [AtomicU64; 3],
    /// The number of the node's tenants.
    tenants: Arc<AtomicU64>,
}

impl Tenant {
    /// Creates a tenant, which counts in `tenants` until it is dropped.
    pub fn new(tenants: &Arc<AtomicU64>) -> Tenant {
        tenants.fetch_add(1, Relaxed);
        Tenant {
            bytes: Default::default(),
            tenants: Arc::clone(tenants),
        }
    }

    pub(crate) fn bytes(&self, budget: Budget) -> u64 {
        self.bytes[budget as usize].load(Relaxed)
    }

    /// Whether the tenant may grow although `budget` has reached `limit`.
    pub(crate) fn is_within_share(&self, budget: Budget, limit: u64) -> bool {
        let tenants = self.tenants.load(Relaxed);
        tenants > 1 && self.bytes(budget) < limit.div_ceil(2 * tenants)
    }
}

impl Drop for Tenant {
    fn drop(&mut self) {
        self.tenants.fetch_sub(1, Relaxed);
    }
}

/// Counts bytes against a tenant until it is dropped.
#[derive(Debug)]
pub(crate) struct TenantCharge {
    pub tenant: Arc<Tenant>,
    budget: Budget,
    bytes: u64,
}

impl TenantCharge {
    pub fn new(tenant: Arc<Tenant>, budget: Budget, bytes: u64) -> TenantCharge {
        let mut charge = TenantCharge {
            tenant,
            budget,
            bytes: 0,
        };
        charge.set(bytes);
        charge
    }

    #[inline]
    pub fn set(&mut self, bytes: u64) {
        // Wrapping addition of the difference also subtracts.
        let change = bytes.wrapping_sub(std::mem::replace(&mut self.bytes, bytes));
        if change != 0 {
            self.tenant.bytes[self.budget as usize].fetch_add(change, Relaxed);
        }
    }
}

impl Drop for TenantCharge {
    fn drop(&mut self) {
        self.set(0);
    }
}
