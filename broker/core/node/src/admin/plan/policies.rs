//! Compares the queues and exchanges before and after all of a request's changes of policies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leveret_bytes::QueueId;
use leveret_stats::plan::{Level, Plan, PolicyChange, some_of};
use leveret_topology::setting::HA_PARAMS;
use leveret_topology::{
    Command, ExchangeInfo, Name, Outcome, QueueInfo, ReplicaClass, ReplicaRequest, Topology,
};
use rustc_hash::FxHashMap;
use serde_json::Value;

use super::drops::{self, Limited, Limits};
use super::moves;
use crate::admin::Admin;
use crate::{QueueCensus, QueueReports};

/// The class to which a queue is moving, if it is. The inner `None` stands for every node.
type Pending = Option<Option<ReplicaClass>>;

fn pending_destination(topology: &Topology, queue: &QueueInfo) -> Pending {
    let is_moving = topology.moves().wishes.contains_key(&queue.id);
    is_moving.then(|| topology.class_at(&topology.destination_of(queue)).cloned())
}

/// A virtual host before the first change of its policies.
struct Earlier {
    /// Each queue, and where it was moving.
    queues: Vec<(Arc<QueueInfo>, Pending)>,
    exchanges: Vec<Arc<ExchangeInfo>>,
    /// The changed policies, and whether each is an operator's.
    changed: BTreeSet<(bool, Name)>,
}

impl Earlier {
    fn of(topology: &Topology, vhost: &str) -> Earlier {
        let (queues, exchanges) = (topology.vhost(vhost))
            .map(|vhost| (vhost.queues(), vhost.exchanges()))
            .unwrap_or_default();
        let with_destination = |queue: Arc<QueueInfo>| {
            let destination = pending_destination(topology, &queue);
            (queue, destination)
        };
        Earlier {
            queues: queues.into_iter().map(with_destination).collect(),
            exchanges,
            changed: BTreeSet::new(),
        }
    }

    /// An object's policy before and after, of the kind that the request changes, and whether one
    /// of its policies is among the changed ones. `policies` has both for a kind.
    fn compare(&self, policies: impl Fn(bool) -> [Option<Name>; 2]) -> ([Option<Name>; 2], bool) {
        let is_named = |is_operator: &bool| {
            let mut names = policies(*is_operator).into_iter().flatten();
            names.any(|name| self.changed.contains(&(*is_operator, name)))
        };
        let named = [false, true].into_iter().find(is_named);
        let has_only_operators = self
            .changed
            .first()
            .is_some_and(|(is_operator, _)| *is_operator);
        (
            policies(named.unwrap_or(has_only_operators)),
            named.is_some(),
        )
    }
}

/// The changes of policies in a rehearsal.
#[derive(Default)]
pub(super) struct PolicyChanges {
    vhosts: BTreeMap<Name, Earlier>,
    /// The lowest limits that each queue has had. Each policy takes effect at once, so a later one
    /// cannot undo the drops of an earlier one.
    lowest: FxHashMap<QueueId, Limits>,
}

impl PolicyChanges {
    pub fn is_empty(&self) -> bool {
        self.vhosts.is_empty()
    }

    /// Notes a command that is about to be applied.
    pub fn prepare(&mut self, topology: &Topology, command: &Command) {
        let (vhost, name, is_operator) = match command {
            Command::SetPolicy(set) => (&set.vhost, &set.name, set.operator),
            Command::DeletePolicy(delete) => (&delete.vhost, &delete.name, delete.operator),
            Command::SetParameter(set) if set.component == "operator_policy" => {
                (&set.vhost, &set.name, true)
            }
            _ => return,
        };
        let earlier = self.vhosts.entry(vhost.clone());
        let earlier = earlier.or_insert_with(|| Earlier::of(topology, vhost));
        earlier.changed.insert((is_operator, name.clone()));
    }

    /// Notes the outcome of a command.
    pub fn follow(&mut self, outcome: &Outcome) {
        for change in &outcome.queues_changed {
            let limits = Limits::of(&change.after);
            let lowest = self.lowest.entry(change.after.id).or_insert(limits);
            *lowest = lowest.then(limits);
        }
    }

    /// Adds the affected objects, the drops and the moves to `plan`. Returns the queues that expire
    /// unless a client uses them.
    pub fn predict(
        self,
        admin: &Admin,
        topology: &Topology,
        plan: &mut Plan,
    ) -> Vec<Arc<QueueInfo>> {
        let mut moving = Vec::new();
        let mut limited = Vec::new();
        let names_vhosts = self.vhosts.len() > 1;
        for (vhost, earlier) in &self.vhosts {
            let change =
                |name: &Name, [policy_before, policy_after]: [Option<Name>; 2]| PolicyChange {
                    vhost: names_vhosts.then(|| vhost.clone()),
                    name: name.clone(),
                    policy_before,
                    policy_after,
                };
            for before in &earlier.exchanges {
                let Some(after) = topology.exchange(vhost, &before.name) else {
                    continue;
                };
                let (policies, is_named) = earlier.compare(|is_operator| {
                    [before, after].map(|exchange| {
                        let policy = if is_operator {
                            &exchange.operator_policy
                        } else {
                            &exchange.policy
                        };
                        policy.clone()
                    })
                });
                plan.exchanges
                    .extend(is_named.then(|| change(&after.name, policies)));
            }
            for (before, destination) in &earlier.queues {
                let Some(after) = topology.queue_by_id(before.id) else {
                    continue;
                };
                let (policies, is_named) = earlier.compare(|is_operator| {
                    [before, after].map(|queue| queue.listed_policy(is_operator).cloned())
                });
                if is_named || before.settings != after.settings {
                    plan.queues.push(change(&after.name, policies));
                }
                let pending = pending_destination(topology, after);
                if pending.is_some() && pending != *destination {
                    moving.push(Arc::clone(after));
                }
                let lowest = self.lowest.get(&after.id);
                limited.extend(
                    lowest.and_then(|lowest| Limited::new(topology, before, after, *lowest)),
                );
            }
            describe_definitions(admin, topology, vhost, earlier, plan);
        }
        let affected = || moving.iter().chain(limited.iter().map(|one| &one.queue));
        let reports = QueueReports::new(&admin.base, &admin.queues);
        let census = QueueCensus::among(&reports, affected().map(|queue| &**queue));
        let uncounted = affected().filter(|queue| census.of(queue).is_none());
        let mut uncounted = BTreeSet::from_iter(uncounted.map(|queue| queue.id));
        let expiring = drops::predict(admin, &census, &limited, &mut uncounted, plan);
        plan.totals.uncounted_queues += uncounted.len();
        super::dead_letters::name_full_targets(&reports, topology, plan);
        if let Some(mover) = (admin.queue_mover)().filter(|_| !moving.is_empty()) {
            let vhosts = BTreeSet::from_iter(self.vhosts.keys());
            (plan.moves, plan.nodes) = moves::predict(&mover, &census, topology, &vhosts, &moving);
            name_replicas(topology, &moving, plan);
        }
        if !names_vhosts {
            plan.drops
                .iter_mut()
                .for_each(|dropped| dropped.vhost = None);
            plan.moves
                .iter_mut()
                .for_each(|planned| planned.vhost = None);
        }
        expiring
    }
}

/// Adds the moves to the harm, and explains a count of replicas that differs from the request.
fn name_replicas(topology: &Topology, moving: &[Arc<QueueInfo>], plan: &mut Plan) {
    let mut asks_for_two = false;
    for queue in moving {
        let request = topology.requested_replicas(queue);
        let asked = request
            .as_ref()
            .map(|request| request.to_json().to_string());
        plan.harm.count(("move", queue.id.0, asked), Some(0));
        asks_for_two |= match request {
            Some(ReplicaRequest::Count(count)) => count == 2,
            Some(ReplicaRequest::Nodes(names)) => names.len() == 2,
            Some(ReplicaRequest::All) | None => false,
        };
    }
    if asks_for_two {
        let text = "A queue that asks for two replicas gets three, because a Raft group of two \
                    survives no failure.";
        plan.say(Level::Info, text);
    }
}

/// Names the nodes that the changed policies list and the cluster lacks, and the links that they start.
fn describe_definitions(
    admin: &Admin,
    topology: &Topology,
    vhost: &Name,
    earlier: &Earlier,
    plan: &mut Plan,
) {
    let changed = earlier.changed.iter();
    let policies =
        changed.filter_map(|(is_operator, name)| topology.vhost(vhost)?.policy(name, *is_operator));
    let is_known =
        |name: &str| name == admin.base.name() || topology.nodes().any(|node| &*node.name == name);
    let mut federating = Vec::new();
    for policy in policies {
        let listed = policy
            .definition
            .get(HA_PARAMS.key)
            .and_then(Value::as_array);
        let names = listed.into_iter().flatten().filter_map(Value::as_str);
        plan.unknown_nodes
            .extend(names.filter(|name| !is_known(name)).map(Name::from));
        if policy
            .definition
            .keys()
            .any(|key| key.starts_with("federation-upstream"))
        {
            federating.push(policy.name.as_str());
        }
    }
    plan.unknown_nodes.sort_unstable();
    plan.unknown_nodes.dedup();
    if !federating.is_empty() {
        let names = some_of(federating.into_iter());
        let text = format!("This starts federation links for what these policies match: {names}.");
        plan.say(Level::Info, text);
    }
}
