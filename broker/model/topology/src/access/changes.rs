//! Finds the users and policies that get less, or something else, than before an upgrade.
//!
//! `check-upgrade` names the changes of release 0.7.0 and of version 11, and `doctor` the latter.

use super::detours::{SHARED_EXCHANGES, TRACE_EXCHANGE};
use super::{Actor, Permission};
use crate::model::{Destination, Name, Resource};
use crate::pattern::{Pattern, Syntax};
use crate::state::{Topology, VHost};

/// The most changes that are listed for one virtual host.
const CHANGES_MAX: usize = 1000;

/// A user or a policy whose effect an upgrade changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessChange {
    /// The virtual host.
    pub vhost: Name,
    /// `user` or `policy`.
    pub kind: &'static str,
    /// The name of the user or the policy.
    pub name: Name,
    /// A sentence on what changes. It quotes users' names and patterns as they are.
    pub effect: String,
}

impl Topology {
    /// The changes in `vhost`. The list may name more than is affected, because it cannot know
    /// which names and keys the clients use.
    pub fn access_changes(&self, vhost: &VHost) -> Vec<AccessChange> {
        let change = |kind| {
            move |(name, effect): (&Name, String)| AccessChange {
                vhost: vhost.name.clone(),
                kind,
                name: name.clone(),
                effect,
            }
        };
        let users = changed_permissions(vhost)
            .chain(self.refused_readers(vhost))
            .chain(limited_forwarders(vhost));
        let policies = changed_policies(vhost).map(change("policy"));
        let all = users.map(change("user")).chain(policies);
        all.take(CHANGES_MAX).collect()
    }

    /// The users in `vhost` whose routes exceed their permissions.
    pub fn route_changes(&self, vhost: &VHost) -> Vec<AccessChange> {
        let suspects = self.suspect_routes(vhost).take(CHANGES_MAX);
        let mut changes = Vec::from_iter(suspects.map(|(user, effect)| AccessChange {
            vhost: vhost.name.clone(),
            kind: "user",
            name: user.clone(),
            effect,
        }));
        changes.sort_unstable_by(|a, b| (&a.name, &a.effect).cmp(&(&b.name, &b.effect)));
        changes.dedup();
        changes
    }

    /// The users who may read events, log lines or traces only with a tag that they lack.
    fn refused_readers<'a>(&self, vhost: &'a VHost) -> Vec<(&'a Name, String)> {
        let mut readers = Vec::new();
        let traces = vhost.tracing().then_some(TRACE_EXCHANGE);
        for name in SHARED_EXCHANGES.into_iter().chain(traces) {
            let source = Resource::exchange(&vhost.name, name);
            let bindings = vhost.bindings_from(name);
            for user in vhost.permissions.keys() {
                let actor = Actor::named(user, None);
                let is_granted = |resource| {
                    self.check_granted(&actor, resource, Permission::Read)
                        .is_ok()
                };
                let mut destinations = bindings.iter().map(|binding| &binding.id.destination);
                if self.check_broker_output(&actor, source).is_err()
                    && (is_granted(source)
                        || destinations.any(|bound| is_granted(bound.resource(&vhost.name))))
                {
                    let effect = format!(
                        "It needs the tag monitoring to read '{name}', or a queue that is bound to it."
                    );
                    readers.push((user, effect));
                }
            }
        }
        readers
    }
}

fn changed_permissions(vhost: &VHost) -> impl Iterator<Item = (&Name, String)> {
    let of_resources = vhost.permissions().flat_map(|(user, granted)| {
        [&granted.configure, &granted.write, &granted.read].map(|pattern| (user, pattern))
    });
    let of_topics = vhost.topic_permissions().flat_map(|(user, _, granted)| {
        [&granted.write, &granted.read].map(|topic| (user, topic.pattern()))
    });
    let mut changed: Vec<(&Name, &Pattern)> = of_resources.chain(of_topics).collect();
    changed.dedup();
    changed.retain(|(_, pattern)| pattern.has_two_meanings());
    changed.into_iter().map(|(user, pattern)| {
        let source = pattern.source();
        let effect =
            format!("Its permission '{source}' is read as in RabbitMQ, and may match other names.");
        (user, effect)
    })
}

fn changed_policies(vhost: &VHost) -> impl Iterator<Item = (&Name, String)> {
    let all = vhost.policies().chain(vhost.operator_policies());
    let changed = all.filter(|policy| {
        policy.pattern.syntax() != Syntax::Pcre && policy.pattern.has_two_meanings()
    });
    changed.map(|policy| {
        let source = policy.pattern.source();
        let effect = format!(
            "Once it is set again after the upgrade, its pattern '{source}' is read as in \
             RabbitMQ, and may match other names."
        );
        (&policy.name, effect)
    })
}

/// The users with restricted keys on an exchange that an exchange or a queue forwards to.
fn limited_forwarders(vhost: &VHost) -> impl Iterator<Item = (&Name, String)> {
    let of_exchanges = (vhost.exchanges.iter()).map(|entry| &entry.info.alternate_exchange);
    let of_queues = (vhost.queues.iter()).map(|queue| &queue.settings.dead_letter_exchange);
    let targets: rustc_hash::FxHashSet<&Name> = of_exchanges.chain(of_queues).flatten().collect();
    let limited = vhost
        .topic_permissions()
        .filter(move |(user, exchange, _)| {
            let destination = Destination::Exchange(Name::clone(exchange));
            vhost.limits_writes(user, exchange)
                && (targets.contains(exchange) || vhost.has_bindings_to(&destination))
        });
    limited.map(|(user, exchange, _)| {
        let effect = format!(
            "Its topic permission on '{exchange}' also applies to the messages that an exchange or \
             a queue forwards there."
        );
        (user, effect)
    })
}
