//! The facts in the metadata that refuse or hold clients, and the policies that advice must keep.

use std::collections::HashMap;

use leveret_doctor::facts::Facts;
use leveret_doctor::service::{Limit, Limited, Policy, Tier};
use leveret_node::Node;
use leveret_stats::ConnectionReport;
use leveret_topology::{Overflow, Topology};

pub(super) fn gather(node: &Node, connections: &[ConnectionReport], facts: &mut Facts) {
    let topology: &Topology = &node.topology();
    let mut used: HashMap<(Limited, &str), u64> = HashMap::new();
    for connection in connections {
        *used
            .entry((Limited::VhostConnections, &connection.vhost))
            .or_default() += 1;
        *used
            .entry((Limited::UserConnections, &connection.user))
            .or_default() += 1;
        *used
            .entry((Limited::UserChannels, &connection.user))
            .or_default() += connection.channels as u64;
    }
    for vhost in topology.vhosts() {
        used.insert(
            (Limited::VhostQueues, vhost.name()),
            vhost.declared_queue_count() as u64,
        );
        let bytes = node.vhost_bytes().used(vhost.name());
        used.extend(bytes.map(|bytes| ((Limited::VhostBytes, vhost.name().as_str()), bytes)));
    }
    let mut add_limit = |what, owner: &str, max: Option<i64>| {
        if let Some(max) = max.and_then(|max| u64::try_from(max).ok()) {
            let used = used.get(&(what, owner)).copied().unwrap_or(0);
            facts.limits.push(Limit {
                what,
                owner: owner.to_owned(),
                used,
                max,
            });
        }
    };
    for user in topology.users() {
        add_limit(
            Limited::UserConnections,
            &user.name,
            user.limits.max_connections,
        );
        add_limit(Limited::UserChannels, &user.name, user.limits.max_channels);
    }
    for vhost in topology.vhosts() {
        let (name, limits) = (vhost.name(), vhost.limits());
        add_limit(Limited::VhostConnections, name, limits.max_connections);
        add_limit(Limited::VhostQueues, name, limits.max_queues);
        let max_bytes = limits.max_bytes().map(u64::cast_signed);
        add_limit(Limited::VhostBytes, name, max_bytes);
        if leveret_node::backup::is_held(vhost) {
            facts.held_vhosts.push(name.to_string());
        }
        let regular = vhost.policies().map(|policy| (Tier::Regular, policy));
        for (tier, stored) in regular.chain(
            vhost
                .operator_policies()
                .map(|stored| (Tier::Operator, stored)),
        ) {
            let policy = Policy {
                priority: stored.priority,
                definition: stored
                    .definition
                    .iter()
                    .map(|(key, value)| (key.clone(), value.to_string()))
                    .collect(),
            };
            facts
                .policies
                .insert((tier, name.to_string(), stored.name.to_string()), policy);
        }
    }
    for queue in topology.queues() {
        if queue.is_paused() {
            facts.paused_queues.insert(queue.id);
        }
        if queue.settings.overflow != Overflow::DropHead {
            let policy = queue.listed_policy(false).map(ToString::to_string);
            facts.rejecting_queues.insert(queue.id, policy);
        }
    }
}
