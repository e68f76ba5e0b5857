//! The changes that a command made. The caller uses them to create, update and delete queue state
//! machines, cancel consumers and close connections.

use std::sync::Arc;

use crate::model::{Binding, ExchangeInfo, Name, OwnerId, QueueInfo};

/// A queue before and after a change of its settings, policy or placement.
#[derive(Debug, Clone, PartialEq)]
pub struct QueueChange {
    /// The old record.
    pub before: Arc<QueueInfo>,
    /// The new record, with the same id.
    pub after: Arc<QueueInfo>,
}

/// A created or deleted binding, with its vhost.
#[derive(Debug, Clone, PartialEq)]
pub struct BindingChange {
    /// The vhost.
    pub vhost: Name,
    /// The binding.
    pub binding: Arc<Binding>,
}

/// All changes of a command, in a deterministic order. The outcome of a no-op is empty, except that
/// `queue` or `exchange` holds the existing object of a redeclaration.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Outcome {
    /// After a DeclareQueue: the queue, whether it is new or not.
    pub queue: Option<Arc<QueueInfo>>,
    /// After a DeclareExchange: the exchange, whether it is new or not.
    pub exchange: Option<Arc<ExchangeInfo>>,
    /// Queues that were created.
    pub queues_created: Vec<Arc<QueueInfo>>,
    /// Deleted queues, sorted by id. The caller must cancel their consumers and drop their
    /// messages.
    pub queues_deleted: Vec<Arc<QueueInfo>>,
    /// Queues whose settings, policy or placement changed, in the order of
    /// their ids.
    pub queues_changed: Vec<QueueChange>,
    /// Exchanges that were created.
    pub exchanges_created: Vec<Arc<ExchangeInfo>>,
    /// Exchanges whose policy or alternate exchange changed, as they are now.
    pub exchanges_changed: Vec<Arc<ExchangeInfo>>,
    /// Deleted exchanges, including auto-deleted ones.
    pub exchanges_deleted: Vec<Arc<ExchangeInfo>>,
    /// Bindings that were created.
    pub bindings_created: Vec<BindingChange>,
    /// Bindings that were unbound, or deleted with their queue or exchange.
    pub bindings_deleted: Vec<BindingChange>,
    /// The vhost that was created.
    pub vhost_created: Option<Name>,
    /// The deleted vhost. The caller must close its connections.
    pub vhost_deleted: Option<Name>,
    /// The deleted user. The caller must close its connections.
    pub user_deleted: Option<Name>,
    /// The connection whose exclusive queues were deleted.
    pub connection_closed: Option<OwnerId>,
    /// Whether users, permissions or limits changed, which invalidates cached access checks.
    pub access_changed: bool,
    /// Whether the state may have changed.
    pub changed: bool,
}

impl Outcome {
    /// Whether the changes may affect routing.
    pub fn may_change_routes(&self) -> bool {
        let Outcome {
            queues_created,
            queues_deleted,
            queues_changed,
            ..
        } = self;
        let Outcome {
            exchanges_created,
            exchanges_deleted,
            exchanges_changed,
            ..
        } = self;
        !(queues_created.is_empty()
            && queues_deleted.is_empty()
            && queues_changed.is_empty()
            && exchanges_created.is_empty()
            && exchanges_deleted.is_empty()
            && exchanges_changed.is_empty()
            && self.bindings_created.is_empty()
            && self.bindings_deleted.is_empty()
            && self.vhost_created.is_none()
            && self.vhost_deleted.is_none())
    }
}
