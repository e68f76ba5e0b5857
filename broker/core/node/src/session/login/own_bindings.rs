//! The bindings through which a connection fills the queues that it reads.
//!
//! A consumer needs no permission for the bindings of other users, unless it has asked for them. The
//! metadata records one author of a binding, so a connection remembers its own requests. An MQTT
//! connection remembers none, because each binding from its exchange is one of its subscriptions.

use leveret_topology::{Actor, Destination, Key, Name, Refusal, Resource, Topology, VHost};
use rustc_hash::{FxHashMap, FxHashSet};

use super::LoginState;
use crate::session::Principal;

/// Deleted bindings are forgotten each time the count has doubled, but not below this one.
const PRUNED_MIN: usize = 64;

/// The source and the key of each binding, by destination.
#[derive(Debug, Default)]
pub(super) struct OwnBindings {
    by_destination: FxHashMap<Destination, FxHashSet<(Name, Key)>>,
    count: usize,
    /// The count after deleted bindings were last forgotten.
    pruned_count: usize,
    /// The user's permissions have changed since the login.
    is_suspect: bool,
}

fn exists(vhost: &VHost, destination: &Destination, (source, key): &(Name, Key)) -> bool {
    let bindings = vhost.bindings_with_key(destination, key.as_bytes());
    bindings.iter().any(|binding| binding.id.source == *source)
}

impl OwnBindings {
    /// Has each later consume and get check the bindings of its queue.
    pub fn suspect(&mut self) {
        self.is_suspect = true;
    }

    pub fn is_suspect(&self) -> bool {
        self.is_suspect
    }

    fn prune(&mut self, vhost: &VHost) {
        self.by_destination.retain(|destination, bindings| {
            bindings.retain(|binding| exists(vhost, destination, binding));
            !bindings.is_empty()
        });
        self.count = self.by_destination.values().map(FxHashSet::len).sum();
        self.pruned_count = self.count;
    }
}

impl LoginState {
    /// Remembers a binding that exists, and that the user is allowed.
    pub(in crate::session) fn remember_binding(
        &mut self,
        principal: &Principal,
        source: Name,
        destination: Destination,
        key: Key,
    ) {
        if principal.client_id.is_some() {
            return;
        }
        let own = &mut self.own_bindings;
        let of_destination = own.by_destination.entry(destination).or_default();
        own.count += usize::from(of_destination.insert((source, key)));
        if own.count >= PRUNED_MIN.max(2 * own.pruned_count)
            && let Some(vhost) = self.parts.base.topology().vhost(&principal.vhost)
        {
            own.prune(vhost);
        }
    }

    /// Checks that the user may still read from the sources of the connection's bindings that lead
    /// to `queue`, also through exchanges.
    pub(in crate::session) fn check_own_bindings(
        &self,
        principal: &Principal,
        topology: &Topology,
        actor: &Actor<'_>,
        queue: &str,
    ) -> Result<(), Refusal> {
        let Some(vhost) = topology.vhost(&principal.vhost) else {
            return Ok(());
        };
        // An external backend learns of every undecided key in one run.
        let mut checked = Ok(());
        let mut check = |source: &str, key: &Key| {
            let source = Resource::exchange(vhost.name(), source);
            let result = topology.check_binding_key(actor, source, key.as_bytes());
            if checked.is_ok() {
                checked = result;
            }
        };
        let queue = Destination::Queue(queue.into());
        if principal.client_id.is_some() {
            let exchange = self.parts.base.config.protocols.mqtt.exchange.as_str();
            for binding in vhost.bindings_to(&queue) {
                if binding.id.source.as_str() == exchange {
                    check(exchange, &binding.id.routing_key);
                }
            }
            return checked;
        }
        let mut visited = FxHashSet::default();
        let mut pending = vec![queue];
        while let Some(destination) = pending.pop() {
            let own = self.own_bindings.by_destination.get(&destination);
            for binding @ (source, key) in own.into_iter().flatten() {
                if exists(vhost, &destination, binding) {
                    check(source, key);
                    if visited.insert(source) {
                        pending.push(Destination::Exchange(source.clone()));
                    }
                }
            }
        }
        checked
    }
}
