//! Counts the messages that a request without a plan is about to drop, so that its reply can say so.
//!
//! A plan copies the metadata, which is too costly for every request. One is made only if a queue
//! has more than a policy of its virtual host allows.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_topology::setting::{MAX_AGE, MAX_LENGTH, MAX_LENGTH_BYTES, OVERFLOW};
use leveret_topology::{Command, Name, Pattern, QueueInfo, QueueType, Topology, VHost};
use serde_json::{Map, Value};

use super::Requester;
use crate::admin::Admin;
use crate::{QueueCensus, QueueCounts, QueueReports};

/// The lowest limits that a change of policies can bring into force.
#[derive(Clone, Copy)]
struct Floor {
    messages: u64,
    bytes: u64,
}

impl Floor {
    /// `None` if no definition can make a queue drop a message.
    fn of<'a>(definitions: impl Iterator<Item = &'a Map<String, Value>>) -> Option<Floor> {
        let keys = [
            MAX_LENGTH.key,
            MAX_LENGTH_BYTES.key,
            MAX_AGE.key,
            OVERFLOW.key,
        ];
        let limiting = definitions.filter(|all| all.keys().any(|key| keys.contains(&key.as_str())));
        let floors = limiting.map(|definition| {
            let limit = |key| {
                definition
                    .get(key)
                    .and_then(Value::as_u64)
                    .unwrap_or(u64::MAX)
            };
            Floor {
                messages: limit(MAX_LENGTH.key),
                bytes: limit(MAX_LENGTH_BYTES.key),
            }
        });
        floors.reduce(|a, b| Floor {
            messages: a.messages.min(b.messages),
            bytes: a.bytes.min(b.bytes),
        })
    }

    fn may_drop(self, queue: &QueueInfo, counts: &QueueCounts<'_>) -> bool {
        let settings = &queue.settings;
        let depth = &counts.view.depth;
        let lowest = |floor: u64, own: Option<u64>| floor.min(own.unwrap_or(u64::MAX));
        // A stream also drops by age, and counts more than the bodies.
        queue.kind == QueueType::Stream && counts.all > 0
            || depth.ready + counts.retrying > lowest(self.messages, settings.max_length)
            || depth.ready_bytes > lowest(self.bytes, settings.max_length_bytes)
    }
}

/// The queues of a virtual host that these changes of its policies may limit.
fn limited(
    topology: &Topology,
    vhost: &VHost,
    changes: &[&Command],
) -> Vec<(Arc<QueueInfo>, Floor)> {
    let mut new = Vec::new();
    let mut replaced = Vec::new();
    for change in changes {
        match change {
            Command::SetPolicy(set) => {
                new.push(set);
                replaced.extend(vhost.policy(&set.name, set.operator));
            }
            Command::DeletePolicy(delete) => {
                replaced.extend(vhost.policy(&delete.name, delete.operator))
            }
            _ => {}
        }
    }
    // A policy that is replaced may uncover any other.
    let others = (!replaced.is_empty()).then(|| vhost.policies().chain(vhost.operator_policies()));
    let others = others
        .into_iter()
        .flatten()
        .map(|policy| &policy.definition);
    let Some(floor) = Floor::of(new.iter().map(|set| &set.definition).chain(others)) else {
        return Vec::new();
    };
    if changes.len() > 1 {
        return Vec::from_iter(
            vhost
                .unsorted_queues()
                .map(|queue| (Arc::clone(queue), floor)),
        );
    }
    let pattern = new.first().and_then(|set| Pattern::new(&set.pattern).ok());
    let patterns = pattern
        .iter()
        .chain(replaced.iter().map(|policy| &policy.pattern));
    let names = patterns.flat_map(|pattern| vhost.names_to_match(pattern));
    let queues = names.filter_map(|name| topology.queue(vhost.name(), name));
    queues.map(|queue| (Arc::clone(queue), floor)).collect()
}

impl Admin {
    /// The number of messages that these commands would take from their queues at once. It leaves
    /// out the queues that have no leader.
    pub fn drops_of<'a>(&self, commands: impl IntoIterator<Item = &'a Command>) -> u64 {
        let mut deleted = Vec::new();
        let mut changes = BTreeMap::<&Name, Vec<&Command>>::new();
        let topology = self.base.topology();
        for command in commands {
            match command {
                Command::SetPolicy(set) => changes.entry(&set.vhost).or_default().push(command),
                Command::DeletePolicy(delete) => {
                    changes.entry(&delete.vhost).or_default().push(command)
                }
                Command::DeleteVhost(delete) => {
                    let vhost = topology.vhost(&delete.name);
                    deleted.extend(vhost.into_iter().flat_map(VHost::unsorted_queues).cloned());
                }
                Command::DeleteQueue(delete) => {
                    deleted.extend(topology.queue(&delete.vhost, &delete.name).cloned())
                }
                Command::DeleteExchange(delete) if !delete.if_unused => {
                    let exchange = topology.exchange(&delete.vhost, &delete.name);
                    let own = exchange.and_then(|exchange| exchange.delay_queue());
                    deleted
                        .extend(own.and_then(|name| topology.queue(&delete.vhost, &name).cloned()));
                }
                _ => {}
            }
        }
        changes.retain(|name, _| {
            topology
                .vhost(name)
                .is_some_and(|vhost| vhost.queue_count() > 0)
        });
        let vhosts = changes
            .iter()
            .filter_map(|(name, own)| Some((topology.vhost(name)?, own)));
        let limited =
            Vec::from_iter(vhosts.flat_map(|(vhost, own)| limited(&topology, vhost, own)));
        drop(topology);

        let queues = deleted.iter().chain(limited.iter().map(|(queue, _)| queue));
        let reports = QueueReports::new(&self.base, &self.queues);
        let census = QueueCensus::among(&reports, queues.map(|queue| &**queue));
        let counts = deleted.iter().filter_map(|queue| census.of(queue));
        let lost: u64 = counts.map(|counts| counts.all).sum();
        let may_drop = |(queue, floor): &(Arc<QueueInfo>, Floor)| {
            census
                .of(queue)
                .is_some_and(|counts| floor.may_drop(queue, &counts))
        };
        if !limited.iter().any(may_drop) {
            return lost;
        }
        let plan = self.plan(Requester::default(), |rehearsal| {
            let mut commands = changes.values().flatten();
            commands.try_for_each(|command| rehearsal.apply(command).map(drop))
        });
        lost + plan.map_or(0, |plan| plan.dropped_at_once())
    }
}
