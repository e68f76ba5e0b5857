//! The limits on the dead letters in flight, for each queue and for the node.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_bytes::QueueId;

use crate::queue::Ctx;
use crate::ready::Hot;
use crate::tenant::{Budget, Budgets, Tenant, TenantCharge};
use crate::{Message, Store};

/// The default limit on the bytes of one queue's in-flight dead letters.
const BYTES_MAX: u64 = 8 << 20;
/// The default limit on their number.
const MESSAGES_MAX: usize = 8 * 1024;

/// Counts the bytes of a node's in-flight dead letters, and holds the limits on them.
#[derive(Debug)]
pub struct UnderWay {
    bytes: AtomicU64,
    bytes_max: u64,
    /// The most letters and bytes that one queue has in flight.
    queue_max: (usize, u64),
    /// The tenants that share this limit and the node's other budgets. The wrapper keeps this
    /// public type unwind safe.
    pub(crate) budgets: AssertUnwindSafe<Option<Arc<dyn Budgets>>>,
}

impl Default for UnderWay {
    fn default() -> Self {
        UnderWay::new(MESSAGES_MAX, BYTES_MAX, UnderWay::BYTES_MAX)
    }
}

impl UnderWay {
    /// Adds a node's tenants and budgets to these limits, for its [`Store::under_way`].
    pub fn with_budgets(self, budgets: Arc<dyn Budgets>) -> Arc<UnderWay> {
        let budgets = AssertUnwindSafe(Some(budgets));
        Arc::new(UnderWay { budgets, ..self })
    }

    /// The default node-wide limit on the bytes of in-flight dead letters.
    pub const BYTES_MAX: u64 = 32 << 20;

    /// Sets the limits for each queue and for the node. None may be zero. The letter that reaches a
    /// limit is still sent, whatever its size.
    pub fn new(queue_messages: usize, queue_bytes: u64, node_bytes: u64) -> UnderWay {
        UnderWay {
            bytes: AtomicU64::new(0),
            bytes_max: node_bytes,
            queue_max: (queue_messages, queue_bytes),
            budgets: AssertUnwindSafe(None),
        }
    }

    /// The bytes in flight.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Whether the node is at its limit, and the virtual host of `queue` has used its share.
    fn is_full(&self, queue: QueueId, store: &dyn Store) -> bool {
        let has_room = |own: Arc<Tenant>| own.is_within_share(Budget::DeadLetters, self.bytes_max);
        self.bytes() >= self.bytes_max && !store.tenant(queue).is_some_and(has_room)
    }
}

/// A dead letter's share of [`UnderWay`], until it is dropped.
#[derive(Debug, Default)]
pub struct Share(Option<(Arc<UnderWay>, u64, Option<TenantCharge>)>);

impl Share {
    pub(super) fn of(queue: QueueId, message: &Message, store: &dyn Store) -> Share {
        let bytes = message.encoded_len() as u64;
        Share(store.under_way().map(|under_way| {
            under_way.bytes.fetch_add(bytes, Ordering::Relaxed);
            let charge = |tenant| TenantCharge::new(tenant, Budget::DeadLetters, bytes);
            (
                Arc::clone(under_way),
                bytes,
                store.tenant(queue).map(charge),
            )
        }))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if let Some((under_way, bytes, _)) = self.0.take() {
            under_way.bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

/// A letter's size for the in-flight limit: its body plus estimated overhead.
pub(super) fn weight(hot: &Hot) -> u64 {
    u64::from(hot.size) + 256
}

/// The most letters and bytes that one queue has in flight.
pub(super) fn queue_max(store: &dyn Store) -> (usize, u64) {
    let all = store.under_way();
    all.map_or((MESSAGES_MAX, BYTES_MAX), |all| all.queue_max)
}

/// Whether `queue` must not send: the node is at its bound, or the leader hands over.
pub(super) fn is_paused(queue: QueueId, ctx: &Ctx<'_>) -> bool {
    ctx.effects.dead_letter_pause.strong_count() > 0
        || ctx.effects.notes.is_frozen
        || ctx
            .store
            .under_way()
            .is_some_and(|all| all.is_full(queue, ctx.store))
}
