//! Keeps a user from gaining by a route that it has built while it was allowed to.
//!
//! A *route* is a binding, an `alternate-exchange` argument or an `x-dead-letter-exchange` argument.
//! Its *author* is the user who has made it. To send through its own route, a user needs write on
//! the route's destination. To receive through it, the user needs read on the source.
//!
//! The checks refuse a request of the author. They never change where a message goes, so the route
//! keeps working for all other users. A policy's routes have no author.

mod index;
mod receiving;
mod sending;
#[cfg(test)]
mod tests;

use std::fmt;

use leveret_bytes::ClusterFeature;

pub(crate) use self::index::RouteIndex;
use super::{Actor, INTERNAL_USER, Permission};
use crate::model::{Binding, Destination, ExchangeInfo, Key, Name, QueueInfo};
use crate::refusal::Refusal;
use crate::setting;
use crate::state::{Topology, VHost};

/// The most routes that are listed for one user.
const LISTED_MAX: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Binding,
    Alternate,
    DeadLetter,
}

/// One step on which messages pass from a queue or an exchange to another.
#[derive(Debug)]
pub(crate) struct Route<'a> {
    kind: Kind,
    author: Option<&'a str>,
    from: Destination,
    to: Destination,
    /// The binding key, or the routing key that all dead letters get.
    key: Option<&'a Key>,
}

impl<'a> Route<'a> {
    fn of_binding(binding: &'a Binding) -> Route<'a> {
        Route {
            kind: Kind::Binding,
            author: binding.author.as_ref().map(|author| author.user.as_str()),
            from: Destination::Exchange(binding.id.source.clone()),
            to: binding.id.destination.clone(),
            key: Some(&binding.id.routing_key),
        }
    }

    pub(crate) fn of_exchange(exchange: &'a ExchangeInfo) -> Option<Route<'a>> {
        let alternate = exchange.alternate_exchange.clone()?;
        let is_argument = (exchange.arguments).contains(setting::ALTERNATE_EXCHANGE.argument);
        Some(Route {
            kind: Kind::Alternate,
            author: exchange.declared_by.as_deref().filter(|_| is_argument),
            from: Destination::Exchange(exchange.name.clone()),
            to: Destination::Exchange(alternate),
            key: None,
        })
    }

    pub(crate) fn of_queue(queue: &'a QueueInfo) -> Option<Route<'a>> {
        let exchange = queue.settings.dead_letter_exchange.clone()?;
        Some(Route {
            kind: Kind::DeadLetter,
            author: queue.dead_letter_author(),
            from: Destination::Queue(queue.name.clone()),
            to: Destination::Exchange(exchange),
            key: queue.settings.dead_letter_routing_key.as_ref(),
        })
    }

    /// The route on which a queue or an exchange passes on the messages that it cannot deliver.
    fn leaving(vhost: &'a VHost, from: &Destination) -> Option<Route<'a>> {
        match from {
            Destination::Queue(name) => Route::of_queue(vhost.queues.get(name)?),
            Destination::Exchange(name) => Route::of_exchange(&vhost.exchanges.get(name)?.info),
        }
    }

    fn is_by(&self, actor: &Actor<'_>) -> bool {
        self.author == Some(actor.user)
    }

    /// Adds the route to the text of a refusal.
    fn named_in(&self, refusal: Refusal) -> Refusal {
        Refusal::access(format!("{}, through its {self}", refusal.text))
    }
}

impl fmt::Display for Route<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            Kind::Binding => "binding",
            Kind::Alternate => "alternate-exchange route",
            Kind::DeadLetter => "dead-letter route",
        };
        let [from, to] = [&self.from, &self.to].map(|end| end.resource(""));
        write!(
            f,
            "{kind} from {} '{}' to {} '{}'",
            from.kind, from.name, to.kind, to.name
        )
    }
}

impl VHost {
    fn all_routes(&self) -> impl Iterator<Item = Route<'_>> {
        let bindings = self.exchanges.iter().flat_map(|entry| &entry.bindings);
        let exchanges = self.exchanges.iter();
        let queues = self.queues.iter();
        (bindings.map(|binding| Route::of_binding(&binding.0)))
            .chain(exchanges.filter_map(|entry| Route::of_exchange(&entry.info)))
            .chain(queues.filter_map(|queue| Route::of_queue(queue)))
    }

    /// The user who has declared a queue or an exchange.
    fn declarer(&self, end: &Destination) -> Option<&str> {
        match end {
            Destination::Queue(name) => self.queues.get(name)?.declared_by.as_deref(),
            Destination::Exchange(name) => self.exchanges.get(name)?.info.declared_by.as_deref(),
        }
    }

    /// Whether the actor may have a route on which it lacks `permission`. Most users have no route
    /// or no restriction, and their requests need no search.
    fn may_refuse_routes(&self, actor: &Actor<'_>, permission: Permission) -> bool {
        if !ClusterFeature::RouteAuthors.is_in(self.version)
            || actor.user == INTERNAL_USER
            || !self.routes.has_author(actor.user)
        {
            return false;
        }
        let granted = self.permissions.get(actor.user);
        let Some(granted) = granted.filter(|_| actor.external.is_none()) else {
            return true;
        };
        let pattern = if permission == Permission::Read {
            &granted.read
        } else {
            &granted.write
        };
        !pattern.matches_everything() || self.topic_permissions_of(actor.user).next().is_some()
    }
}

impl Topology {
    /// Checks a permission on an end of a route, and on `key` if that end is a topic exchange.
    fn check_end(
        &self,
        vhost: &VHost,
        actor: &Actor<'_>,
        end: &Destination,
        key: Option<&Key>,
        permission: Permission,
    ) -> Result<(), Refusal> {
        self.check_granted(actor, end.resource(&vhost.name), permission)?;
        match (end, key) {
            (Destination::Exchange(name), Some(key))
                if let Some(entry) = vhost.exchanges.get(name) =>
            {
                self.check_topic_permission(actor, &entry.info, key.as_bytes(), permission)
            }
            _ => Ok(()),
        }
    }

    fn check_source(
        &self,
        vhost: &VHost,
        actor: &Actor<'_>,
        route: &Route<'_>,
    ) -> Result<(), Refusal> {
        self.check_end(vhost, actor, &route.from, route.key, Permission::Read)
            .map_err(|refusal| route.named_in(refusal))
    }

    fn check_destination(
        &self,
        vhost: &VHost,
        actor: &Actor<'_>,
        route: &Route<'_>,
    ) -> Result<(), Refusal> {
        let key = route.key.filter(|_| route.kind == Kind::DeadLetter);
        self.check_end(vhost, actor, &route.to, key, Permission::Write)
            .map_err(|refusal| route.named_in(refusal))
    }

    /// Describes what the stored permissions of `user` lack for `route`.
    fn lack(&self, vhost: &VHost, user: &str, route: &Route<'_>) -> Option<String> {
        let actor = Actor::named(user, None);
        // Only an MQTT connection has a value for this variable.
        let needs_client_id = vhost
            .topic_permissions_of(user)
            .any(|(_, granted)| granted.read.source().contains("{client_id}"));
        let key = route.key.filter(|_| !needs_client_id);
        let read = self.check_end(vhost, &actor, &route.from, key, Permission::Read);
        let has_some_keys = matches!(&route.to, Destination::Exchange(name)
            if route.kind != Kind::DeadLetter && vhost.limits_writes(user, name));
        let lacked = if self.check_destination(vhost, &actor, route).is_err() {
            "may not write to its destination"
        } else if read.is_err() {
            "may not read from its source"
        } else if has_some_keys {
            "may write only some keys to its destination"
        } else {
            return None;
        };
        Some(format!("{route}: the user {lacked}"))
    }

    /// Describes the routes of a stored user that exceed its permissions, at most 100.
    pub fn withdrawn_routes(&self, vhost: &str, user: &str) -> Vec<String> {
        let actor = Actor::named(user, None);
        let Some(vhost) = self.vhost(vhost).filter(|vhost| {
            vhost.may_refuse_routes(&actor, Permission::Read)
                || vhost.may_refuse_routes(&actor, Permission::Write)
        }) else {
            return Vec::new();
        };
        let own = vhost.all_routes().filter(|route| route.is_by(&actor));
        let lacks = own.filter_map(|route| self.lack(vhost, user, &route));
        let mut listed = Vec::from_iter(lacks.take(LISTED_MAX));
        listed.sort_unstable();
        listed.dedup();
        listed
    }

    /// Describes the routes that exceed the permissions of a stored user who may have built them.
    /// For a binding without an author, those are the users who have declared its ends.
    pub(super) fn suspect_routes<'a>(
        &'a self,
        vhost: &'a VHost,
    ) -> impl Iterator<Item = (&'a Name, String)> {
        vhost.all_routes().flat_map(move |route| {
            let is_unknown = route.kind == Kind::Binding && route.author.is_none();
            let mut users = vec![route.author];
            if is_unknown {
                users = vec![vhost.declarer(&route.from), vhost.declarer(&route.to)];
                users.dedup();
            }
            users.into_iter().flatten().filter_map(move |user| {
                let (user, _) = vhost.permissions.get_key_value(user)?;
                let lack = self.lack(vhost, user, &route)?;
                let effect = if is_unknown {
                    format!(
                        "It may have built the {lack}. The binding has no recorded author, so it \
                         stays open to the user. Delete it unless that is intended."
                    )
                } else {
                    format!(
                        "It has built the {lack}. After the finalize, the user's requests that \
                         need this route are refused."
                    )
                };
                Some((user, effect))
            })
        })
    }

    /// Whether the actor becomes the author of an existing binding by making it again: if the binding
    /// has no author, or if an administrator confirms that of another user.
    pub fn takes_binding_over(&self, actor: &Actor<'_>, bind: &crate::ChangeBinding) -> bool {
        let vhost = self.vhost(&bind.vhost);
        let vhost = vhost.filter(|vhost| ClusterFeature::RouteAuthors.is_in(vhost.version));
        let Some((vhost, binding)) =
            vhost.and_then(|vhost| Some((vhost, vhost.binding(&bind.id())?)))
        else {
            return false;
        };
        let route = Route::of_binding(binding);
        let Some(author) = route.author else {
            return true;
        };
        let is_administrator = |actor: &Actor<'_>| self.has_tag(actor, "administrator");
        // Administrators who all may make a binding do not take it from each other in turns.
        let is_settled = || {
            is_administrator(&Actor::named(author, None))
                && self.lack(vhost, author, &route).is_none()
        };
        author != actor.user && author != INTERNAL_USER && is_administrator(actor) && !is_settled()
    }
}
