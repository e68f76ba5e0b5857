//! Counts each virtual host's use of the budgets that a node's queues share.
//!
//! Any queue may use a budget until it is full. Beyond that, half of the limit again is reserved in
//! equal shares for the virtual hosts that have queues. A virtual host that uses less than its share
//! is therefore never restricted by what the others hold.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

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
