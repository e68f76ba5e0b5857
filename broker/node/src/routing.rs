//! Finds queues for a client, by name or by routing a message, and checks its permissions.

use std::sync::Arc;

use leveret_topology::{
    Actor, Name, OwnerId, Permission, Publication, QueueInfo, Refusal, check_exclusive_access,
};

use crate::auth::Principal;
use crate::{Attributes, DuplicateChecks, Node};

/// The queues that a message is routed to.
pub type Route = Arc<[Arc<QueueInfo>]>;

impl Node {
    /// Looks up a queue to consume from. It must exist, be readable by the user, and not be
    /// exclusive to another connection.
    ///
    /// # Errors
    /// Refuses with 403, 404 or 405, as RabbitMQ does.
    pub fn queue_to_consume(
        &self,
        principal: &Principal,
        connection: OwnerId,
        name: &Name,
    ) -> Result<Arc<QueueInfo>, Refusal> {
        let topology = self.topology();
        let actor = Actor::new(&principal.user, connection);
        let resource = leveret_topology::Resource::queue(&principal.vhost, name);
        topology.check_permission(&actor, resource, Permission::Read)?;
        let queue = topology.expect_queue(&principal.vhost, name)?;
        check_exclusive_access(queue, Some(connection))?;
        queue.check_consumable()?;
        Ok(queue.clone())
    }

    /// Routes a publish. Returns the target queues and whether the route may be cached.
    ///
    /// # Errors
    /// Refuses with 403 or 404, as RabbitMQ does.
    pub fn route(
        &self,
        principal: &Principal,
        exchange: &[u8],
        routing_key: &[u8],
        extra_keys: &[&[u8]],
        attributes: &Attributes<'_>,
    ) -> Result<(Route, bool), Refusal> {
        let routed = self.route_checked(principal, exchange, routing_key, extra_keys, attributes);
        routed.map(|(route, _, stable)| (route, stable))
    }

    /// Like [`Node::route`], and also returns the checks for duplicates on the route, if it has any.
    ///
    /// # Errors
    /// As [`Node::route`].
    pub fn route_checked(
        &self,
        principal: &Principal,
        exchange: &[u8],
        routing_key: &[u8],
        extra_keys: &[&[u8]],
        attributes: &Attributes<'_>,
    ) -> Result<(Route, Option<Arc<DuplicateChecks>>, bool), Refusal> {
        let exchange = String::from_utf8_lossy(exchange);
        let variables: Vec<(&str, &str)> = principal
            .client_id
            .iter()
            .map(|id| ("client_id", id.as_str()))
            .collect();
        let actor = Actor {
            user: &principal.user,
            connection: None,
            variables: &variables,
        };
        let mut queues = Vec::new();
        let topology = self.topology();
        topology.check_publish(&actor, &principal.vhost, &exchange, routing_key)?;
        let mut keys = Vec::with_capacity(1 + extra_keys.len());
        keys.push(routing_key);
        keys.extend_from_slice(extra_keys);
        let publication = Publication {
            routing_keys: &keys,
            attributes,
        };
        let (vhost, mut rules) = (&principal.vhost, Vec::new());
        let stable =
            topology.route_with_rules(vhost, &exchange, &publication, &mut queues, &mut rules)?;
        drop(topology);
        let has_rules = !rules.is_empty();
        let checks = DuplicateChecks::of(&self.base, rules);
        // Rules without checks wait for the upgrade to be finalized, which empties no route cache.
        let stable = stable && has_rules == checks.is_some();
        Ok((queues.into(), checks, stable))
    }

    /// Routes a message that the broker itself publishes. A missing exchange yields no queues.
    pub fn route_own(
        &self,
        vhost: &str,
        exchange: &str,
        keys: &[&[u8]],
        attributes: &Attributes<'_>,
    ) -> Vec<Arc<QueueInfo>> {
        crate::queues::route_own_checked(&self.base, vhost, exchange, keys, attributes).0
    }
}
