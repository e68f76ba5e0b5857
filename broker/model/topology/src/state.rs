//! The metadata state, and the primitive updates that keep it consistent.
//!
//! `ops` decides what a command changes. The methods here make the change and record it in the
//! outcome. Tests check these invariants with `Topology::check_invariants`:
//! - Both ends of every binding exist in the binding's vhost.
//! - The routing tables hold exactly the stored bindings.
//! - Every queue is indexed by id, and every exclusive queue by owner.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use leveret_bytes::{GroupId, NodeId, QueueId};
use rustc_hash::{FxHashMap, FxHashSet};
use serde_json::Value;

use crate::access::{Route, RouteIndex, TopicPermissions, User, UserPermissions};
use crate::incoming::Incoming;
use crate::limits::VhostLimits;
use crate::model::{
    Author, Binding, BindingId, Destination, EffectiveQueueSettings, ExchangeInfo, ForgottenNode,
    Formed, Name, NodeInfo, OwnerId, QueueInfo, QueueType,
};
use crate::outcome::{BindingChange, Outcome};
use crate::policy::PolicySet;
use crate::routing::{Exchanges, Matcher, Queues, Target, Targets};

/// The metadata state machine. See the [crate documentation](crate).
#[derive(Debug, Default)]
pub struct Topology {
    pub(crate) vhosts: BTreeMap<Name, VHost>,
    pub(crate) users: BTreeMap<Name, User>,
    pub(crate) global_parameters: BTreeMap<Name, Value>,
    /// The cluster's nodes, by id. Empty on a standalone node.
    pub(crate) nodes: BTreeMap<NodeId, NodeInfo>,
    /// Removed nodes, by id.
    pub(crate) forgotten: BTreeMap<NodeId, ForgottenNode>,
    /// Recreated groups, by id.
    pub(crate) formed: BTreeMap<GroupId, Formed>,
    /// The groups that have their own members.
    pub(crate) table: crate::placement::GroupTable,
    /// The queues of all vhosts, by id.
    pub(crate) queues_by_id: FxHashMap<QueueId, Arc<QueueInfo>>,
    /// The exclusive queues of each connection, in ascending order.
    pub(crate) queues_by_owner: FxHashMap<OwnerId, Vec<QueueId>>,
    pub(crate) stored: crate::stored::StoredTotals,
    /// Set only while a command is applied.
    pub(crate) unfinished: Option<crate::ops::unfinished::Unfinished>,
    pub(crate) version: u64,
    pub(crate) access_version: u64,
}

/// A vhost with everything in it.
#[derive(Debug)]
pub struct VHost {
    pub(crate) name: Name,
    /// A copy of [`Topology::rules_version`].
    pub(crate) version: u16,
    pub(crate) description: String,
    pub(crate) tags: Vec<Name>,
    pub(crate) default_queue_type: Option<QueueType>,
    pub(crate) tracing: bool,
    pub(crate) call_view: bool,
    pub(crate) protected_from_deletion: bool,
    pub(crate) limits: VhostLimits,
    /// By user.
    pub(crate) permissions: BTreeMap<Name, UserPermissions>,
    /// By user and exchange.
    pub(crate) topic_permissions: BTreeMap<(Name, Name), TopicPermissions>,
    pub(crate) policies: PolicySet,
    pub(crate) operator_policies: PolicySet,
    /// By component and name.
    pub(crate) parameters: BTreeMap<(Name, Name), Value>,
    pub(crate) exchanges: Exchanges,
    pub(crate) queues: Queues,
    /// The names of the queues `amq.ending.*`.
    pub(crate) ownerless: FxHashSet<Name>,
    /// The bindings that lead to a queue or exchange.
    pub(crate) incoming: FxHashMap<Destination, Incoming>,
    /// The most recently computed settings, kept for sharing. Consecutive queues are usually alike.
    pub(crate) recent_settings: Arc<EffectiveQueueSettings>,
    /// No binding has a higher index of creation, and each later one will.
    pub(crate) newest_binding: u64,
    pub(crate) routes: RouteIndex,
    pub(crate) dedup: crate::dedup::DedupIndex,
    pub(crate) stored: crate::stored::StoredState,
}

/// An exchange with its bindings.
#[derive(Debug)]
pub(crate) struct ExchangeEntry {
    pub info: Arc<ExchangeInfo>,
    pub matcher: Matcher,
    pub bindings: FxHashSet<ById>,
    /// No binding has a higher index of creation.
    pub newest_binding: u64,
    /// The destinations of each user's bindings.
    pub targets_by_author: FxHashMap<Name, Targets>,
    /// The name of the delay queue of a delayed exchange.
    pub delay_queue: Option<Name>,
    /// The name of the history queue of a recent-history exchange.
    pub history_queue: Option<Name>,
}

/// A binding in a set, found by its [`BindingId`].
#[derive(Debug, Clone)]
pub(crate) struct ById(pub Arc<Binding>);

impl PartialEq for ById {
    fn eq(&self, other: &Self) -> bool {
        self.0.id == other.0.id
    }
}

impl Eq for ById {}

impl Hash for ById {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.id.hash(state);
    }
}

impl Borrow<BindingId> for ById {
    fn borrow(&self) -> &BindingId {
        &self.0.id
    }
}

impl VHost {
    /// Creates an empty vhost, without the predeclared exchanges.
    pub(crate) fn new(name: Name, version: u16) -> VHost {
        VHost {
            name,
            version,
            description: String::new(),
            tags: Vec::new(),
            default_queue_type: None,
            tracing: false,
            call_view: false,
            protected_from_deletion: false,
            limits: VhostLimits::default(),
            permissions: BTreeMap::new(),
            topic_permissions: BTreeMap::new(),
            policies: PolicySet::default(),
            operator_policies: PolicySet::default(),
            parameters: BTreeMap::new(),
            exchanges: Exchanges::default(),
            queues: Queues::default(),
            ownerless: FxHashSet::default(),
            incoming: FxHashMap::default(),
            recent_settings: Arc::default(),
            newest_binding: 0,
            routes: RouteIndex::default(),
            dedup: Default::default(),
            stored: Default::default(),
        }
    }

    pub(crate) fn destination(&self, target: Target) -> Destination {
        match target {
            Target::Queue(slot) => Destination::Queue(self.queues[slot].name.clone()),
            Target::Exchange(slot) => Destination::Exchange(self.exchanges[slot].info.name.clone()),
        }
    }

    pub(crate) fn target(&self, destination: &Destination) -> Option<Target> {
        match destination {
            Destination::Queue(name) => self.queues.slot(name).map(Target::Queue),
            Destination::Exchange(name) => self.exchanges.slot(name).map(Target::Exchange),
        }
    }

    /// Adds an exchange, which must not exist yet.
    pub(crate) fn insert_exchange(&mut self, info: Arc<ExchangeInfo>, outcome: &mut Outcome) {
        let matcher = Matcher::new(&info);
        let entry = ExchangeEntry {
            info: info.clone(),
            matcher,
            bindings: FxHashSet::default(),
            newest_binding: 0,
            targets_by_author: FxHashMap::default(),
            delay_queue: info.delay_queue(),
            history_queue: info.history_queue(),
        };
        self.exchanges.insert(info.name.clone(), entry);
        self.routes.replace(None, Route::of_exchange(&info));
        self.dedup.add_exchange(&info);
        outcome.exchanges_created.push(info);
        outcome.changed = true;
    }

    /// Removes an exchange with its incoming and outgoing bindings. Cascades to auto-delete
    /// exchanges that lose their last binding.
    pub(crate) fn remove_exchange(&mut self, name: &str, outcome: &mut Outcome) {
        let mut emptied = Vec::new();
        self.take_exchange(name, &mut emptied, outcome);
        self.auto_delete(emptied, outcome);
    }

    fn take_exchange(&mut self, name: &str, emptied: &mut Vec<Name>, outcome: &mut Outcome) {
        let Some(entry) = self.exchanges.get(name) else {
            return;
        };
        let info = entry.info.clone();
        for binding in in_order(entry.bindings.iter().map(|binding| binding.0.clone())) {
            self.detach(&binding, outcome);
        }
        self.detach_incoming(Destination::Exchange(info.name.clone()), emptied, outcome);
        self.exchanges.remove(name);
        if let Some(queue) = info.own_queue() {
            self.take_queue(&queue, emptied, outcome);
        }
        self.routes.replace(Route::of_exchange(&info), None);
        self.dedup.remove_exchange(&info);
        outcome.exchanges_deleted.push(info);
        outcome.changed = true;
    }

    /// Removes the bindings to `destination`, and appends their source exchanges to `emptied`.
    fn detach_incoming(
        &mut self,
        destination: Destination,
        emptied: &mut Vec<Name>,
        outcome: &mut Outcome,
    ) {
        let incoming = self.incoming.remove(&destination).unwrap_or_default();
        if self.incoming.capacity() > 4 * self.incoming.len().max(32) {
            self.incoming.shrink_to(2 * self.incoming.len());
        }
        for binding in in_order(incoming.iter().cloned()) {
            self.detach(&binding, outcome);
            emptied.push(binding.id.source.clone());
        }
    }

    /// Deletes the auto-delete exchanges in `emptied` that have no bindings left. A delayed one
    /// first waits for its messages.
    fn auto_delete(&mut self, mut emptied: Vec<Name>, outcome: &mut Outcome) {
        let mut next = 0;
        while let Some(name) = emptied.get(next).cloned() {
            next += 1;
            let gone = |entry: &ExchangeEntry| entry.info.auto_delete && entry.bindings.is_empty();
            if self.exchanges.get(&name).is_some_and(gone)
                && !self.set_exchange_ending(&name, true, outcome)
            {
                self.take_exchange(&name, &mut emptied, outcome);
            }
        }
    }

    /// Adds a queue, which must not exist yet.
    pub(crate) fn insert_queue(&mut self, info: Arc<QueueInfo>, outcome: &mut Outcome) {
        if crate::ops::ending::is_ownerless(&info.name) {
            self.ownerless.insert(info.name.clone());
        }
        self.queues.insert(info.name.clone(), info.clone());
        self.routes.replace(None, Route::of_queue(&info));
        self.index_dedup(&info);
        outcome.queues_created.push(info);
        outcome.changed = true;
    }

    /// Removes a queue with its bindings. Cascades to auto-delete exchanges that lose their last
    /// binding.
    pub(crate) fn remove_queue(&mut self, name: &str, outcome: &mut Outcome) {
        let mut emptied = Vec::new();
        self.take_queue(name, &mut emptied, outcome);
        self.auto_delete(emptied, outcome);
    }

    fn take_queue(&mut self, name: &str, emptied: &mut Vec<Name>, outcome: &mut Outcome) {
        let Some(info) = self.queues.get(name).cloned() else {
            return;
        };
        self.detach_incoming(Destination::Queue(info.name.clone()), emptied, outcome);
        self.queues.remove(name);
        self.ownerless.remove(name);
        self.routes.replace(Route::of_queue(&info), None);
        self.dedup.remove_queue(info.id);
        outcome.queues_deleted.push(info);
        outcome.changed = true;
    }

    /// Removes an exchange with its bindings, without triggering auto-deletion.
    pub(crate) fn drop_exchange(&mut self, name: &str, outcome: &mut Outcome) {
        self.take_exchange(name, &mut Vec::new(), outcome);
    }

    /// Removes a queue with its bindings, without triggering auto-deletion.
    pub(crate) fn drop_queue(&mut self, name: &str, outcome: &mut Outcome) {
        self.take_queue(name, &mut Vec::new(), outcome);
    }

    /// Looks up a binding.
    pub(crate) fn binding(&self, id: &BindingId) -> Option<&Arc<Binding>> {
        Some(&self.exchanges.get(&id.source)?.bindings.get(id)?.0)
    }

    /// Makes `id` share the name strings of its source and destination, so that thousands of
    /// bindings do not each hold a copy.
    fn with_own_names(&self, id: BindingId) -> BindingId {
        let exchange = |name: Name| match self.exchanges.get(&name) {
            Some(entry) => entry.info.name.clone(),
            None => name,
        };
        let destination = match id.destination {
            Destination::Queue(name) => Destination::Queue(match self.queues.get(&name) {
                Some(queue) => queue.name.clone(),
                None => name,
            }),
            Destination::Exchange(name) => Destination::Exchange(exchange(name)),
        };
        BindingId {
            source: exchange(id.source),
            destination,
            ..id
        }
    }

    /// Adds a new binding. Its source and destination must exist.
    pub(crate) fn insert_binding(&mut self, mut binding: Binding, outcome: &mut Outcome) {
        binding.id = self.with_own_names(binding.id);
        if let Some(author) = &mut binding.author {
            author.user = self.routes.shared_name(&author.user);
        }
        let binding = Arc::new(binding);
        let Some(target) = self.target(&binding.id.destination) else {
            return;
        };
        let Some(entry) = self.exchanges.get_mut(&binding.id.source) else {
            return;
        };
        entry.matcher.add(&binding, target);
        entry.bindings.insert(ById(binding.clone()));
        entry.newest_binding = entry.newest_binding.max(binding.created);
        self.newest_binding = self.newest_binding.max(binding.created);
        if let Some(author) = &binding.author {
            let targets = entry.targets_by_author.entry(author.user.clone());
            targets.or_default().add(target);
            self.routes.add_author(author.user.clone());
        }
        if entry.delay_queue.is_some() {
            self.set_exchange_ending(&binding.id.source, false, outcome);
        }
        self.incoming
            .entry(binding.id.destination.clone())
            .or_default()
            .insert(binding.clone());
        outcome.bindings_created.push(BindingChange {
            vhost: self.name.clone(),
            binding,
        });
        outcome.changed = true;
    }

    /// Removes a binding, and auto-deletes its source exchange if applicable.
    pub(crate) fn remove_binding(&mut self, binding: &Arc<Binding>, outcome: &mut Outcome) {
        self.detach(binding, outcome);
        self.auto_delete(vec![binding.id.source.clone()], outcome);
    }

    /// Gives a binding another author. No route changes, so `outcome` lists no binding.
    pub(crate) fn replace_author(
        &mut self,
        binding: &Arc<Binding>,
        author: Option<Author>,
        outcome: &mut Outcome,
    ) {
        let replacement = Binding {
            author,
            ..Binding::clone(binding)
        };
        self.detach(binding, &mut Outcome::default());
        self.insert_binding(replacement, &mut Outcome::default());
        outcome.access_changed = true;
        outcome.changed = true;
    }

    fn detach(&mut self, binding: &Arc<Binding>, outcome: &mut Outcome) {
        let destination = &binding.id.destination;
        let target = self.target(destination);
        let source = self.exchanges.get_mut(&binding.id.source);
        if let (Some(target), Some(entry)) = (target, source)
            && entry.bindings.remove(&binding.id)
        {
            entry.matcher.remove(binding, target);
            if let Some(author) = &binding.author
                && let Some(targets) = entry.targets_by_author.get_mut(&author.user)
            {
                targets.remove(target);
                if targets.is_empty() {
                    entry.targets_by_author.remove(&author.user);
                }
                self.routes.remove_author(&author.user);
            }
        }
        if let Some(incoming) = self.incoming.get_mut(destination) {
            incoming.remove(binding);
            if incoming.is_empty() {
                self.incoming.remove(destination);
            }
        }
        let change = BindingChange {
            vhost: self.name.clone(),
            binding: binding.clone(),
        };
        outcome.bindings_deleted.push(change);
        outcome.changed = true;
    }

    /// Whether the view of calls is on.
    pub fn has_call_view(&self) -> bool {
        self.call_view
    }
}

/// Bindings in the order of their creation. One command creates all bindings of a super stream, so
/// their destinations and keys decide, and every replica has the same order.
pub(crate) fn in_order(bindings: impl Iterator<Item = Arc<Binding>>) -> Vec<Arc<Binding>> {
    fn rank(Binding { id, created, .. }: &Binding) -> impl Ord {
        (*created, &id.destination, &id.routing_key)
    }
    let mut bindings: Vec<_> = bindings.collect();
    bindings.sort_unstable_by(|a, b| rank(a).cmp(&rank(b)));
    bindings
}

impl Topology {
    /// Updates the cross-vhost indexes and the version counters from a command's outcome. Commands
    /// change them only here.
    pub(crate) fn note(&mut self, outcome: &mut Outcome) {
        outcome.queues_deleted.sort_by_key(|queue| queue.id);
        outcome.queues_changed.sort_by_key(|change| change.after.id);
        for queue in &outcome.queues_created {
            self.queues_by_id.insert(queue.id, queue.clone());
            self.table.count_queue(queue.group, 1);
            if let Some(owner) = queue.exclusive_owner {
                let owned = self.queues_by_owner.entry(owner).or_default();
                owned.insert(owned.partition_point(|id| *id < queue.id), queue.id);
            }
        }
        for change in &outcome.queues_changed {
            self.queues_by_id
                .insert(change.after.id, change.after.clone());
        }
        // In descending order, a connection's queues leave from the end of its list.
        for queue in outcome.queues_deleted.iter().rev() {
            self.queues_by_id.remove(&queue.id);
            self.table.count_queue(queue.group, -1);
            self.table.moves.forget_queue(queue.id, queue.group);
            self.forget_owned(queue);
        }
        if outcome.may_change_routes() {
            self.version += 1;
        }
        if outcome.access_changed {
            self.access_version += 1;
        }
    }

    fn forget_owned(&mut self, queue: &QueueInfo) {
        let Some(owner) = queue.exclusive_owner else {
            return;
        };
        if let Some(owned) = self.queues_by_owner.get_mut(&owner) {
            if let Ok(at) = owned.binary_search(&queue.id) {
                owned.remove(at);
            }
            if owned.is_empty() {
                self.queues_by_owner.remove(&owner);
            }
        }
    }

    /// Checks this module's invariants, and panics if one is violated.
    #[cfg(test)]
    pub(crate) fn check_invariants(&self) {
        let mut stored = crate::stored::StoredTotals::default();
        self.vhosts().for_each(|vhost| stored.add(vhost));
        assert_eq!(stored, self.stored);
        let mut queues = 0;
        for (name, vhost) in &self.vhosts {
            assert_eq!(name, &vhost.name);
            assert_eq!(vhost.routes, RouteIndex::of(vhost));
            queues += vhost.queues.len();
            let mut bindings = 0;
            for entry in vhost.exchanges.iter() {
                bindings += entry.bindings.len();
                for ById(binding) in &entry.bindings {
                    assert_eq!(binding.id.source, entry.info.name);
                    let incoming = vhost.incoming.get(&binding.id.destination);
                    let known = |all: &Incoming| all.iter().any(|b| Arc::ptr_eq(b, binding));
                    assert!(
                        incoming.is_some_and(known),
                        "{binding:?} is known at one end"
                    );
                    assert!(
                        vhost.target(&binding.id.destination).is_some(),
                        "{binding:?} leads nowhere"
                    );
                }
            }
            let incoming = vhost.incoming.values().flat_map(Incoming::iter).count();
            assert_eq!(bindings, incoming);
            for queue in vhost.queues.iter() {
                let by_id = self.queues_by_id.get(&queue.id);
                assert!(
                    by_id.is_some_and(|other| Arc::ptr_eq(other, queue)),
                    "{queue:?}"
                );
                if let Some(owner) = queue.exclusive_owner {
                    assert!(
                        self.queues_by_owner[&owner].contains(&queue.id),
                        "{queue:?}"
                    );
                }
            }
        }
        assert_eq!(queues, self.queues_by_id.len());
        let owned: usize = self.queues_by_owner.values().map(Vec::len).sum();
        assert_eq!(
            owned,
            self.queues_by_id
                .values()
                .filter(|q| q.is_exclusive())
                .count()
        );
    }
}
