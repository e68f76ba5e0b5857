//! Checks a reader's own routes, from a queue or an exchange back to all sources of its messages.

use rustc_hash::FxHashSet;

use super::Route;
use crate::access::{Actor, Permission};
use crate::history::exchange_of_history;
use crate::model::{Destination, Name, Resource};
use crate::refusal::Refusal;
use crate::state::Topology;

impl Topology {
    /// Checks that the actor may read the source of each of its routes that leads to `resource`,
    /// also through the routes of others. Each route is visited once.
    pub(crate) fn check_routes_to(
        &self,
        actor: &Actor<'_>,
        resource: Resource<'_>,
    ) -> Result<(), Refusal> {
        let vhost = self.vhost(resource.vhost);
        let vhost = vhost.filter(|vhost| vhost.may_refuse_routes(actor, Permission::Read));
        let Some(vhost) = vhost else {
            return Ok(());
        };
        let mut pending = vec![Destination::from(resource)];
        let mut visited = FxHashSet::from_iter(pending.clone());
        let default_exchange = Destination::Exchange(Name::default());
        // An external backend learns of every undecided request in one run.
        let mut checked = Ok(());
        while let Some(end) = pending.pop() {
            if matches!(end, Destination::Queue(_)) && visited.insert(default_exchange.clone()) {
                pending.push(default_exchange.clone());
            }
            // The queue of a delayed or a recent-history exchange has that exchange's messages.
            if let Destination::Queue(name) = &end
                && let Some(queue) = vhost.queues.get(name)
                && let Some(exchange) = queue.delayed_exchange().or(exchange_of_history(name))
                && visited.insert(Destination::Exchange(exchange.into()))
            {
                pending.push(Destination::Exchange(exchange.into()));
            }
            let bindings = vhost.incoming.get(&end).into_iter();
            let bindings = bindings.flat_map(|incoming| incoming.iter());
            let forwarders = vhost.routes.forwarders_to(&end);
            let routes = bindings
                .map(|binding| Route::of_binding(binding))
                .chain(forwarders.filter_map(|from| Route::leaving(vhost, from)));
            for route in routes {
                if route.is_by(actor) {
                    checked = checked.and(self.check_source(vhost, actor, &route));
                }
                if visited.insert(route.from.clone()) {
                    pending.push(route.from);
                }
            }
        }
        checked
    }

    /// Checks the deletion of a queue or an exchange that passes messages on. It would hide that
    /// they have come through a route which the actor may no longer read.
    pub(crate) fn check_forwarder_deletion(
        &self,
        actor: &Actor<'_>,
        resource: Resource<'_>,
    ) -> Result<(), Refusal> {
        let end = Destination::from(resource);
        let passes_messages_on = self.vhost(resource.vhost).is_some_and(|vhost| {
            Route::leaving(vhost, &end).is_some()
                || matches!(&end, Destination::Exchange(name) if vhost.binding_count(name) > 0)
        });
        if passes_messages_on {
            self.check_routes_to(actor, resource)?;
        }
        Ok(())
    }
}
