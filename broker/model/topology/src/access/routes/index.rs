//! Finds the authors of a virtual host's routes, and the routes that no binding shows.

use rustc_hash::{FxHashMap, FxHashSet};

use super::Route;
use crate::model::{Destination, Name};

/// Derived from the bindings, queues and exchanges of one virtual host.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct RouteIndex {
    /// The number of routes of each author.
    counts: FxHashMap<Name, usize>,
    /// For each receiver, the queues that dead-letter to it and the exchanges whose alternate it is.
    forwarders: FxHashMap<Destination, FxHashSet<Destination>>,
}

impl Route<'_> {
    /// The destination, or the one queue that it leads to if it is the default exchange.
    fn receiver(&self) -> Destination {
        match self.key.filter(|_| self.to.name().is_empty()) {
            Some(key) => Destination::Queue(Name::from(&*key.to_string_lossy())),
            None => self.to.clone(),
        }
    }
}

impl RouteIndex {
    pub(super) fn has_author(&self, user: &str) -> bool {
        self.counts.contains_key(user)
    }

    /// A copy of `user` that shares its text with the user's other routes.
    pub fn shared_name(&self, user: &Name) -> Name {
        let known = self.counts.get_key_value(user);
        known.map_or(user, |(name, _)| name).clone()
    }

    pub(super) fn forwarders_to(&self, to: &Destination) -> impl Iterator<Item = &Destination> {
        self.forwarders.get(to).into_iter().flatten()
    }

    pub fn add_author(&mut self, user: Name) {
        *self.counts.entry(user).or_default() += 1;
    }

    pub fn remove_author(&mut self, user: &str) {
        match self.counts.get_mut(user) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(self.counts.remove(user)),
        }
    }

    /// Replaces the dead-letter route of a queue, or the alternate route of an exchange.
    pub fn replace(&mut self, before: Option<Route<'_>>, after: Option<Route<'_>>) {
        if let Some(route) = before {
            if let Some(user) = route.author {
                self.remove_author(user);
            }
            let receiver = route.receiver();
            if let Some(forwarders) = self.forwarders.get_mut(&receiver) {
                forwarders.remove(&route.from);
                if forwarders.is_empty() {
                    self.forwarders.remove(&receiver);
                }
            }
        }
        if let Some(route) = after {
            if let Some(user) = route.author {
                self.add_author(user.into());
            }
            let forwarders = self.forwarders.entry(route.receiver()).or_default();
            forwarders.insert(route.from);
        }
    }

    /// Rebuilds the index of `vhost`.
    #[cfg(test)]
    pub fn of(vhost: &crate::VHost) -> RouteIndex {
        let mut index = RouteIndex::default();
        for route in vhost.all_routes() {
            if route.kind != super::Kind::Binding {
                index.replace(None, Some(route));
            } else if let Some(user) = route.author {
                index.add_author(user.into());
            }
        }
        index
    }
}
