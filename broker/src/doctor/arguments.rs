//! The facts about misspelled arguments of queues and exchanges.

use std::collections::BTreeMap;

use leveret_ctl::Declared;
use leveret_doctor::facts::{Facts, Scope, UnknownArgument};
use leveret_node::Node;
use leveret_topology::Arguments;

/// The most unknown names that are compared with the known ones.
const NAMES_MAX: usize = 1000;

pub(super) fn gather(node: &Node, scope: &Scope, facts: &mut Facts) {
    let topology = node.topology();
    let vhosts = topology.vhosts().filter(|vhost| scope.has(vhost.name()));
    let vhosts = Vec::from_iter(vhosts.map(|vhost| (vhost.queues(), vhost.exchanges())));
    drop(topology);
    let mut unknown = BTreeMap::<(String, Declared, String), Vec<String>>::new();
    let mut note = |kind: Declared, vhost: &str, object: &str, arguments: &Arguments| {
        for (name, _) in arguments.as_table().iter() {
            let name = name.to_string_lossy();
            if kind.has_argument(&name) {
                continue;
            }
            let key = (vhost.to_owned(), kind, name.into_owned());
            if unknown.len() < NAMES_MAX || unknown.contains_key(&key) {
                unknown.entry(key).or_default().push(object.to_owned());
            }
        }
    };
    for (queues, exchanges) in &vhosts {
        for queue in queues {
            note(Declared::Queue, &queue.vhost, &queue.name, &queue.arguments);
        }
        for exchange in exchanges {
            note(
                Declared::Exchange,
                &exchange.vhost,
                &exchange.name,
                &exchange.arguments,
            );
        }
    }
    for ((vhost, kind, name), objects) in unknown {
        if let Some(meant) = kind.nearest_argument(&name) {
            facts.unknown_arguments.push(UnknownArgument {
                vhost,
                name,
                meant,
                is_of_exchanges: kind == Declared::Exchange,
                objects,
            });
        }
    }
}
