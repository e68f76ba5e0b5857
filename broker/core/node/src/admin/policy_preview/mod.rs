//! Predicts what a change of a policy would do. Nothing here changes any state, and all of it blocks.
//!
//! The command runs on a copy of the metadata, so the prediction cannot differ from the real rules.
//! `moves` then runs the planners on that copy, and `drops` applies the new limits to the messages.

mod drops;
mod moves;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leveret_topology::setting::HA_PARAMS;
use leveret_topology::{
    Command, ExchangeInfo, Name, QueueInfo, Refusal, ReplicaClass, SetPolicy, Topology,
};
use serde::Serialize;
use serde_json::Value;

use super::Admin;
use crate::QueueReports;
use crate::queues::reports::contents::QueueCensus;

/// The most entries of each list.
const LISTED_MAX: usize = 1000;

/// The effects of setting or clearing a policy. The field names are those of the HTTP API.
#[derive(Debug, Default, Serialize)]
pub struct PolicyPreview {
    /// The queues to which the policy applies, before or afterwards.
    pub queues: Vec<PreviewedObject>,
    /// The same for exchanges.
    pub exchanges: Vec<PreviewedObject>,
    /// The names in `ha-params` that no member of the cluster has.
    pub unknown_nodes: Vec<Name>,
    /// The queues that would move to other replicas.
    pub moves: Vec<PreviewedMove>,
    /// The space that those moves need on each node. It is empty without moves.
    pub nodes: Vec<PreviewedNode>,
    /// The messages that would leave their queues.
    pub drops: Vec<PreviewedDrop>,
    /// The sums, which also count what the lists omit.
    pub totals: PreviewTotals,
}

#[derive(Debug, Serialize)]
pub struct PreviewedObject {
    pub name: Name,
    pub policy_before: Option<Name>,
    pub policy_after: Option<Name>,
}

#[derive(Debug, Serialize)]
pub struct PreviewedMove {
    pub queue: Name,
    pub from: Vec<Name>,
    pub to: Vec<Name>,
    /// The queue's part of the copy. Queues divide the messages that they share.
    pub bytes: u64,
    pub waits_for: Option<String>,
}

#[derive(Debug, Serialize)]
pub struct PreviewedNode {
    pub name: Name,
    pub bytes_needed: u64,
    /// It is 0 for a node that has an alarm or does not answer.
    pub bytes_available: u64,
    pub reachable: bool,
}

#[derive(Debug, Serialize)]
pub struct PreviewedDrop {
    pub queue: Name,
    pub messages: u64,
    /// The size of their bodies.
    pub bytes: u64,
    /// The policy key that removes them.
    pub reason: &'static str,
    /// They go to the queue's dead-letter exchange.
    pub dead_lettered: bool,
    /// The figures assume messages of the average size.
    pub estimated: bool,
}

#[derive(Debug, Default, Serialize)]
pub struct PreviewTotals {
    pub queues: usize,
    pub exchanges: usize,
    pub moves: usize,
    pub dropped_messages: u64,
    /// The queues whose messages are missing from the figures, because they have no leader, or are
    /// streams beyond the limit of reads.
    pub uncounted_queues: usize,
}

/// The class to which a queue is moving, if it is. The inner `None` stands for every node.
type Pending = Option<Option<ReplicaClass>>;
/// A queue before the change, and where it was moving then.
type Earlier = (Arc<QueueInfo>, Pending);

fn pending_destination(topology: &Topology, queue: &QueueInfo) -> Pending {
    let is_moving = topology.moves().wishes.contains_key(&queue.id);
    is_moving.then(|| topology.class_at(&topology.destination_of(queue)).cloned())
}

/// The nodes that a policy names and the cluster lacks. `own` is the name of this node.
fn unknown_nodes(topology: &Topology, own: &str, set: &SetPolicy) -> Vec<Name> {
    let listed = set.definition.get(HA_PARAMS.key).and_then(Value::as_array);
    let names = listed.into_iter().flatten().filter_map(Value::as_str);
    let is_known = |name: &str| name == own || topology.nodes().any(|node| &*node.name == name);
    let unknown = BTreeSet::from_iter(names.filter(|name| !is_known(name)));
    unknown.into_iter().map(Name::from).collect()
}

/// The exchanges that have the policy `name` before or after its change. `before` has all exchanges
/// of the virtual host.
fn affected_exchanges(
    before: &[Arc<ExchangeInfo>],
    topology: &Topology,
    name: &Name,
    is_operator: bool,
) -> Vec<PreviewedObject> {
    let policy_of = |exchange: &ExchangeInfo| {
        if is_operator {
            exchange.operator_policy.clone()
        } else {
            exchange.policy.clone()
        }
    };
    let affected = before.iter().filter_map(|exchange| {
        let policy_before = policy_of(exchange);
        let policy_after = policy_of(topology.exchange(&exchange.vhost, &exchange.name)?);
        let is_named = [policy_before.as_ref(), policy_after.as_ref()].contains(&Some(name));
        is_named.then(|| PreviewedObject {
            name: exchange.name.clone(),
            policy_before,
            policy_after,
        })
    });
    affected.collect()
}

impl PolicyPreview {
    /// Predicts the effects of a command that sets or deletes a policy.
    ///
    /// # Errors
    /// The command would be refused.
    pub fn of(admin: &Admin, command: &Command) -> Result<PolicyPreview, Refusal> {
        let (vhost, name, is_operator) = match command {
            Command::SetPolicy(set) => (&set.vhost, &set.name, set.operator),
            Command::DeletePolicy(delete) => (&delete.vhost, &delete.name, delete.operator),
            _ => return Err(Refusal::precondition("only a policy has a dry run")),
        };
        admin.metadata.check_proposal(command, 0)?;
        let _one_at_a_time = admin.preview_lock.lock();
        let (mut topology, index) = admin.base.topology.copy()?;
        let (queues, exchanges) = topology
            .vhost(vhost)
            .map(|vhost| (vhost.queues(), vhost.exchanges()))
            .unwrap_or_default();
        let earlier = queues.into_iter().map(|queue| {
            let destination = pending_destination(&topology, &queue);
            (queue.name.clone(), (queue, destination))
        });
        let earlier: BTreeMap<Name, Earlier> = earlier.collect();
        command.apply(&mut topology, index)?;

        let policy_of = |queue: &QueueInfo| queue.listed_policy(is_operator).cloned();
        let (mut preview, mut moving, mut limited) = (Self::default(), Vec::new(), Vec::new());
        preview.exchanges = affected_exchanges(&exchanges, &topology, name, is_operator);
        if let Command::SetPolicy(set) = command {
            preview.unknown_nodes = unknown_nodes(&topology, admin.base.name(), set);
        }
        for (before, destination) in earlier.into_values() {
            let Some(after) = topology.queue_by_id(before.id) else {
                continue;
            };
            let (policy_before, policy_after) = (policy_of(&before), policy_of(after));
            let is_named = [&policy_before, &policy_after]
                .iter()
                .any(|policy| policy.as_ref() == Some(name));
            if is_named || before.settings != after.settings {
                preview.queues.push(PreviewedObject {
                    name: after.name.clone(),
                    policy_before,
                    policy_after,
                });
            }
            let pending = pending_destination(&topology, after);
            if pending.is_some() && pending != destination {
                moving.push(Arc::clone(after));
            }
            if drops::may_drop(&before, after) {
                limited.push((before, Arc::clone(after)));
            }
        }
        if !moving.is_empty() || !limited.is_empty() {
            let census = QueueCensus::take(&QueueReports::new(&admin.base, &admin.queues));
            let affected = moving.iter().chain(limited.iter().map(|(_, after)| after));
            let uncounted = affected.filter(|queue| census.of(queue).is_none());
            let mut uncounted = BTreeSet::from_iter(uncounted.map(|queue| queue.id));
            preview.drops = drops::predict(admin, &census, &limited, &mut uncounted);
            preview.totals.uncounted_queues = uncounted.len();
            if let Some(mover) = (admin.queue_mover)().filter(|_| !moving.is_empty()) {
                (preview.moves, preview.nodes) =
                    moves::predict(&mover, &census, &topology, vhost, &moving);
            }
        }
        preview.summarize();
        Ok(preview)
    }

    /// Adds the lists up, and keeps their most important entries.
    fn summarize(&mut self) {
        self.totals.queues = self.queues.len();
        self.totals.exchanges = self.exchanges.len();
        self.totals.moves = self.moves.len();
        self.totals.dropped_messages = self.drops.iter().map(|dropped| dropped.messages).sum();
        let rank = |planned: &PreviewedMove| (planned.waits_for.is_none(), planned.queue.clone());
        self.moves.sort_by_cached_key(rank);
        self.drops
            .sort_by_key(|dropped| std::cmp::Reverse(dropped.messages));
        self.queues.truncate(LISTED_MAX);
        self.exchanges.truncate(LISTED_MAX);
        self.unknown_nodes.truncate(LISTED_MAX);
        self.moves.truncate(LISTED_MAX);
        self.drops.truncate(LISTED_MAX);
    }
}
