//! Bindings from an exchange to a queue or another exchange.

use std::hash::{Hash, Hasher};

use serde::{Deserialize, Serialize};

use super::{Arguments, Key, Name, Resource, ResourceKind};

/// The destination of a binding, by name within the vhost.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Destination {
    /// A queue.
    Queue(Name),
    /// An exchange (RabbitMQ extension: exchange to exchange bindings).
    Exchange(Name),
}

impl Destination {
    /// The name of the queue or exchange.
    pub fn name(&self) -> &Name {
        match self {
            Destination::Queue(name) | Destination::Exchange(name) => name,
        }
    }

    /// The destination as reply texts name it.
    pub fn resource<'a>(&'a self, vhost: &'a str) -> Resource<'a> {
        match self {
            Destination::Queue(name) => Resource::queue(vhost, name),
            Destination::Exchange(name) => Resource::exchange(vhost, name),
        }
    }
}

impl From<Resource<'_>> for Destination {
    fn from(resource: Resource<'_>) -> Destination {
        match resource.kind {
            ResourceKind::Queue => Destination::Queue(resource.name.into()),
            ResourceKind::Exchange => Destination::Exchange(resource.name.into()),
        }
    }
}

/// The user who has made a binding.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    /// The user's name.
    pub user: Name,
    /// The user could write only some keys to the destination. The binding then carries only the
    /// keys that the user may write, whoever has published them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub had_limited_keys: bool,
}

impl Author {
    /// A user who could write every key to the destination.
    pub fn named(user: Name) -> Author {
        Author {
            user,
            had_limited_keys: false,
        }
    }
}

/// The identity of a binding within a vhost. Bindings with the same source and destination are
/// distinct if their keys or arguments differ.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BindingId {
    /// Name of the exchange.
    pub source: Name,
    /// The destination queue or exchange.
    pub destination: Destination,
    /// The routing key of the binding.
    #[serde(default)]
    pub routing_key: Key,
    /// Arguments, in the order of their names.
    #[serde(default)]
    pub arguments: Arguments,
}

impl BindingId {
    /// A queue's implicit binding to the default exchange.
    pub fn implicit(queue: &Name) -> BindingId {
        BindingId {
            source: Name::default(),
            destination: Destination::Queue(queue.clone()),
            routing_key: Key::from(queue.as_str()),
            arguments: Arguments::new(),
        }
    }
}

impl Hash for BindingId {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.source.hash(state);
        self.destination.hash(state);
        self.routing_key.hash(state);
        self.arguments.len().hash(state);
        for (name, value) in self.arguments.iter() {
            name.hash(state);
            crate::routing::hash_value(value, state);
        }
    }
}

/// A stored binding.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    /// The source, destination, key and arguments.
    #[serde(flatten)]
    pub id: BindingId,
    /// The index of the command that created the binding, which gives the creation order.
    pub created: u64,
    /// The user who has made it. It is recorded from cluster version 11 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author: Option<Author>,
}
