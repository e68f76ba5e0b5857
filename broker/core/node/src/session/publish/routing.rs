//! Routes a client's message, and checks its permissions.

use std::sync::Arc;

use leveret_topology::{Budget, Permission, Publication, Refusal, Resource, Routing};

use crate::session::ClientSession;
use crate::{Attributes, DuplicateChecks, Route};

/// For how long a route stays valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Validity {
    /// It depends on more than the routing keys, and may not be cached.
    OneMessage,
    /// Its permission depends on the routes of dead letters, whose changes are not recorded.
    UntilAnyChange,
    /// It stays until one of its exchanges or queues changes.
    UntilOwnChange,
}

/// Routes a publish. Returns the target queues, their checks for duplicates, and the route's
/// validity.
///
/// # Errors
/// Refuses with 403 or 404, as RabbitMQ does, and with 406 if the work exceeds `budget`.
pub(crate) fn route(
    client: &ClientSession,
    exchange: &[u8],
    routing_key: &[u8],
    extra_keys: &[&[u8]],
    attributes: &Attributes<'_>,
    budget: &mut Budget,
) -> Result<(Route, Option<Arc<DuplicateChecks>>, Validity), Refusal> {
    let exchange = String::from_utf8_lossy(exchange);
    let base = &client.base;
    let variables = client.variables();
    let actor = client.actor(&variables);
    let mut keys = Vec::with_capacity(1 + extra_keys.len());
    keys.push(routing_key);
    keys.extend_from_slice(extra_keys);
    let publication = Publication {
        routing_keys: &keys,
        attributes,
    };
    let vhost = client.principal.vhost.as_str();
    let mut routing = Routing::new(vhost, &exchange, publication);
    routing.sender = Some(actor);
    let mut unchecked = extra_keys;
    let mut checked = Ok(());
    let finished = base.long_work.run(budget, |budget| {
        let topology = base.topology();
        let info = match topology.check_publish(&actor, vhost, &exchange, routing_key) {
            Ok(info) => info,
            Err(refusal) => {
                checked = Err(refusal);
                return Ok(());
            }
        };
        // An external backend learns of every undecided key in one run, so no refusal ends the loop.
        while let [key, rest @ ..] = unchecked {
            budget.begin_unit(topology.key_check_steps(actor.user, info, key))?;
            let result = topology.check_topic_permission(&actor, info, key, Permission::Write);
            if checked.is_ok() {
                checked = result;
            }
            unchecked = rest;
        }
        if checked.is_ok() {
            routing.resume(&topology, budget)?;
        }
        Ok(())
    });
    checked?;
    finished.ok_or_else(|| Budget::refusal(vhost, &exchange))?;
    let entry = Resource::exchange(vhost, &exchange);
    let allowed = base.long_work.run(budget, |budget| {
        (base.topology()).check_routes_of_message(&actor, entry, publication, budget)
    });
    let depends_on_dead_letters = allowed.ok_or_else(|| Budget::refusal(vhost, &exchange))??;
    // Another user has made the refused binding, so it fails no message that has a queue.
    if let Some(refusal) = routing.refusal.filter(|_| routing.queues.is_empty()) {
        return Err(refusal);
    }
    let checks = DuplicateChecks::of(routing.rules);
    let validity = if !routing.is_stable {
        Validity::OneMessage
    } else if depends_on_dead_letters {
        Validity::UntilAnyChange
    } else {
        Validity::UntilOwnChange
    };
    Ok((routing.queues.into(), checks, validity))
}
