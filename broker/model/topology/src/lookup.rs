//! Read-only queries: lookups, listings and routing.

use std::sync::Arc;

use leveret_bytes::QueueId;
use serde_json::{Map, Value};

use crate::access::{TopicPermissions, User, UserPermissions};
use crate::limits::VhostLimits;
use crate::model::{
    Binding, Destination, ExchangeInfo, Name, OwnerId, QueueInfo, QueueType, Resource,
};
use crate::policy::{Policy, merged_definition};
use crate::refusal::Refusal;
use crate::state::{ById, Topology, VHost, in_order};

impl Topology {
    /// Creates an empty state, without vhosts or users.
    pub fn new() -> Topology {
        Topology::default()
    }

    /// A node-local counter that rises with each change to routing or to a queue's record. A cached
    /// route is valid while it is unchanged.
    #[inline]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// A counter that rises with each change to users, permissions or limits. A cached access check
    /// is valid while it is unchanged.
    #[inline]
    pub fn access_version(&self) -> u64 {
        self.access_version
    }

    /// A vhost.
    pub fn vhost(&self, name: &str) -> Option<&VHost> {
        self.vhosts.get(name)
    }

    /// The vhosts in the order of their names.
    pub fn vhosts(&self) -> impl Iterator<Item = &VHost> {
        self.vhosts.values()
    }

    /// A user.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    /// The users in the order of their names.
    pub fn users(&self) -> impl Iterator<Item = &User> {
        self.users.values()
    }

    /// A queue.
    #[inline]
    pub fn queue(&self, vhost: &str, name: &str) -> Option<&Arc<QueueInfo>> {
        self.vhosts.get(vhost)?.queues.get(name)
    }

    /// The queue of this id.
    #[inline]
    pub fn queue_by_id(&self, id: QueueId) -> Option<&Arc<QueueInfo>> {
        self.queues_by_id.get(&id)
    }

    /// All queues, in no particular order.
    pub fn queues(&self) -> impl Iterator<Item = &Arc<QueueInfo>> {
        self.queues_by_id.values()
    }

    /// The ids of the exclusive queues of a connection, oldest first.
    pub fn queues_of_owner(&self, owner: OwnerId) -> &[QueueId] {
        self.queues_by_owner
            .get(&owner)
            .map(Vec::as_slice)
            .unwrap_or_default()
    }

    /// An exchange.
    #[inline]
    pub fn exchange(&self, vhost: &str, name: &str) -> Option<&Arc<ExchangeInfo>> {
        Some(&self.vhosts.get(vhost)?.exchanges.get(name)?.info)
    }

    /// Looks up a vhost that must exist.
    ///
    /// # Errors
    /// 530 NOT_ALLOWED.
    pub fn expect_vhost(&self, name: &str) -> Result<&VHost, Refusal> {
        self.vhosts.get(name).ok_or_else(|| Refusal::no_vhost(name))
    }

    pub(crate) fn expect_vhost_mut(&mut self, name: &str) -> Result<&mut VHost, Refusal> {
        self.vhosts
            .get_mut(name)
            .ok_or_else(|| Refusal::no_vhost(name))
    }

    /// Looks up a queue that must exist.
    ///
    /// # Errors
    /// 404 NOT_FOUND.
    pub fn expect_queue(&self, vhost: &str, name: &str) -> Result<&Arc<QueueInfo>, Refusal> {
        self.queue(vhost, name)
            .ok_or_else(|| Refusal::not_found(Resource::queue(vhost, name)))
    }

    /// Looks up an exchange that must exist.
    ///
    /// # Errors
    /// 404 NOT_FOUND.
    pub fn expect_exchange(&self, vhost: &str, name: &str) -> Result<&Arc<ExchangeInfo>, Refusal> {
        self.exchange(vhost, name)
            .ok_or_else(|| Refusal::not_found(Resource::exchange(vhost, name)))
    }
}

impl VHost {
    /// The name.
    pub fn name(&self) -> &Name {
        &self.name
    }

    /// The vhost's description.
    pub fn description(&self) -> &str {
        &self.description
    }

    /// Its tags.
    pub fn tags(&self) -> &[Name] {
        &self.tags
    }

    /// The type of queues that are declared without one.
    pub fn default_queue_type(&self) -> Option<QueueType> {
        self.default_queue_type
    }

    /// Whether the firehose tracer is on.
    pub fn tracing(&self) -> bool {
        self.tracing
    }

    /// Whether deletion protection is on.
    pub fn protected_from_deletion(&self) -> bool {
        self.protected_from_deletion
    }

    /// Its limits.
    pub fn limits(&self) -> VhostLimits {
        self.limits
    }

    /// Number of queues.
    pub fn queue_count(&self) -> usize {
        self.queues.len()
    }

    /// The queues in the order of their names.
    pub fn queues(&self) -> Vec<Arc<QueueInfo>> {
        let mut queues: Vec<_> = self.queues.iter().cloned().collect();
        queues.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        queues
    }

    /// The queues in no particular order.
    pub fn unsorted_queues(&self) -> impl Iterator<Item = &Arc<QueueInfo>> {
        self.queues.iter()
    }

    /// The exchanges in the order of their names.
    pub fn exchanges(&self) -> Vec<Arc<ExchangeInfo>> {
        let mut exchanges: Vec<_> = self
            .exchanges
            .iter()
            .map(|entry| entry.info.clone())
            .collect();
        exchanges.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        exchanges
    }

    /// The bindings in creation order, without the default exchange's implicit bindings.
    pub fn bindings(&self) -> Vec<Arc<Binding>> {
        let all = self.exchanges.iter().flat_map(|entry| &entry.bindings);
        in_order(all.map(|ById(binding)| binding.clone()))
    }

    /// The bindings of an exchange, in the order of their creation.
    pub fn bindings_from(&self, source: &str) -> Vec<Arc<Binding>> {
        let entry = self.exchanges.get(source);
        let all = entry.into_iter().flat_map(|entry| &entry.bindings);
        in_order(all.map(|ById(binding)| binding.clone()))
    }

    /// The number of an exchange's bindings, without the default exchange's implicit bindings.
    pub fn binding_count(&self, source: &str) -> usize {
        let entry = self.exchanges.get(source);
        entry.map_or(0, |entry| entry.bindings.len())
    }

    /// Whether any binding leads to a queue or exchange.
    pub fn has_bindings_to(&self, destination: &Destination) -> bool {
        self.incoming
            .get(destination)
            .is_some_and(|all| !all.is_empty())
    }

    /// The bindings that lead to a queue or exchange, in the order of their
    /// creation.
    pub fn bindings_to(&self, destination: &Destination) -> Vec<Arc<Binding>> {
        let incoming = self.incoming.get(destination).into_iter();
        in_order(incoming.flat_map(|bindings| bindings.iter()).cloned())
    }

    /// Like [`VHost::bindings_to`], for one routing key.
    pub fn bindings_with_key(
        &self,
        destination: &Destination,
        key: impl Into<crate::Key>,
    ) -> Vec<Arc<Binding>> {
        let incoming = self.incoming.get(destination);
        incoming.map_or_else(Vec::new, |bindings| bindings.with_key(&key.into()))
    }

    /// The permissions in this vhost, sorted by user name.
    pub fn permissions(&self) -> impl Iterator<Item = (&Name, &UserPermissions)> {
        self.permissions.iter()
    }

    /// The topic permissions in this vhost, as (user, exchange, permissions).
    pub fn topic_permissions(&self) -> impl Iterator<Item = (&Name, &Name, &TopicPermissions)> {
        self.topic_permissions
            .iter()
            .map(|((user, exchange), entry)| (user, exchange, entry))
    }

    /// A policy, or an operator policy.
    pub fn policy(&self, name: &str, operator: bool) -> Option<&Policy> {
        if operator {
            self.operator_policies.get(name)
        } else {
            self.policies.get(name)
        }
    }

    /// The policies in the order of their names.
    pub fn policies(&self) -> impl Iterator<Item = &Policy> {
        self.policies.values()
    }

    /// The operator policies in the order of their names.
    pub fn operator_policies(&self) -> impl Iterator<Item = &Policy> {
        self.operator_policies.values()
    }

    /// The runtime parameters as (component, name, value), without the vhost's limits.
    pub fn parameters(&self) -> impl Iterator<Item = (&Name, &Name, &Value)> {
        self.parameters
            .iter()
            .map(|((component, name), value)| (component, name, value))
    }

    /// The runtime parameters of a component: name, value.
    pub fn parameters_of(&self, component: &str) -> impl Iterator<Item = (&Name, &Value)> {
        let first = (Name::from(component), Name::default());
        let component = first.0.clone();
        self.parameters
            .range(first..)
            .take_while(move |((of, _), _)| *of == component)
            .map(|((_, name), value)| (name, value))
    }

    /// A runtime parameter.
    pub fn parameter(&self, component: &str, name: &str) -> Option<&Value> {
        let key = (Name::from(component), Name::from(name));
        self.parameters.get(&key)
    }

    /// The merged definition of a queue's policy and operator policy.
    pub fn queue_policy_definition(&self, queue: &QueueInfo) -> Map<String, Value> {
        merged_definition(self.policies_of_queue(queue))
    }
}
