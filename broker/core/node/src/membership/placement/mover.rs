//! Proposes what the planner decides. Every node keeps the timers, and the metadata leader acts.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use leveret_bytes::{GroupId, NodeId};
use leveret_config::PlacementSettings;
use leveret_topology::{PlacementChange, Topology};
use litemap::LiteMap;

use super::planner::{Conditions, Move, Reason, next_fitting_move};
use crate::membership::placement::Placement;

/// How long a node gets no replica after an alarm ended a copy to it. The copy may have caused the
/// alarm, and would cause it again.
const FULL_BACKOFF: Duration = Duration::from_secs(300);
/// The time after which a group that did not fit on a node is measured again.
const TOO_LARGE_BACKOFF: Duration = Duration::from_secs(10);
/// How long a starting node delays its first clients until its settings are in the metadata.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The mover's state between two calls of [`Placement::move_replicas`].
pub(super) struct Mover {
    settings: PlacementSettings,
    /// Since when this process has seen each node marked down.
    down_since: LiteMap<NodeId, Instant>,
    /// When an alarm last ended a copy to each node.
    overflowed_at: LiteMap<NodeId, Instant>,
    /// When each group was found not to fit on a node.
    too_large: LiteMap<(GroupId, NodeId), Instant>,
    /// The addition whose space is being checked, and whether it fits.
    space_check: Option<(Move, Arc<OnceLock<bool>>)>,
    /// The metadata index and the conditions of `planned`. An idle cluster is not planned again.
    inputs: Option<(u64, Conditions)>,
    planned: Option<Move>,
    /// Since when the planner has had only optional moves.
    optional_since: Option<Instant>,
    /// The last proposals that were logged. Retries are not.
    logged: Option<Move>,
    logged_absent: Option<NodeId>,
}

impl Mover {
    pub(super) fn new(settings: PlacementSettings) -> Mover {
        Mover {
            settings,
            down_since: LiteMap::new(),
            overflowed_at: LiteMap::new(),
            too_large: LiteMap::new(),
            space_check: None,
            inputs: None,
            planned: None,
            optional_since: None,
            logged: None,
            logged_absent: None,
        }
    }

    /// Updates the timers. Returns a node that is due to be marked absent.
    fn overdue_node(&mut self, topology: &Topology, now: Instant) -> Option<NodeId> {
        let limit = Duration::from_millis(self.settings.replace_after_ms?);
        let down = topology.nodes().filter(|node| !node.up);
        let since = |id: NodeId| (id, self.down_since.get(&id).copied().unwrap_or(now));
        self.down_since = down.map(|node| since(node.id)).collect();
        let is_overdue = |(node, since): &(&NodeId, &Instant)| {
            now.duration_since(**since) >= limit && !topology.node_placement(**node).absent
        };
        self.down_since.iter().find(is_overdue).map(|(id, _)| *id)
    }

    /// The move that is due now. `index` is that of the last command that `topology` includes.
    pub(super) fn due_move(
        &mut self,
        topology: &Topology,
        (index, mut conditions): (u64, Conditions),
        now: Instant,
    ) -> Option<Move> {
        self.overflowed_at
            .retain(|_, at| now.duration_since(*at) < FULL_BACKOFF);
        conditions.full.extend(self.overflowed_at.keys());
        let inputs = (index, conditions);
        let known = self.too_large.len();
        self.too_large
            .retain(|_, at| now.duration_since(*at) < TOO_LARGE_BACKOFF);
        if self.inputs.as_ref() != Some(&inputs) || self.too_large.len() < known {
            let too_large = Vec::from_iter(self.too_large.keys().copied());
            self.planned = next_fitting_move(topology, &inputs.1, &too_large);
            let cancelled = self.planned.iter().find(|m| m.reason == Reason::Cancel);
            if let Some(cancelled) = cancelled.filter(|m| inputs.1.full.contains(&m.node)) {
                self.overflowed_at.insert(cancelled.node, now);
            }
            self.inputs = Some(inputs);
        }
        if !self.planned.iter().any(|m| m.reason.is_optional()) {
            self.optional_since = None;
            return self.planned.clone();
        }
        let waited = now.duration_since(*self.optional_since.get_or_insert(now));
        let is_due = waited >= Duration::from_millis(self.settings.move_interval_ms);
        self.planned.clone().filter(|_| is_due)
    }
}

/// The change that records a node's settings, unless the table has them.
fn description(
    topology: &Topology,
    node: NodeId,
    own: &PlacementSettings,
) -> Option<PlacementChange> {
    let known = topology.node_placement(node);
    let differs = *known.zone != *own.zone || known.default_replicas != own.default_replicas;
    (differs && topology.has_placement()).then(|| PlacementChange::Describe {
        node,
        zone: own.zone.as_str().into(),
        default_replicas: own.default_replicas,
    })
}

impl Placement {
    /// Records this node's settings, so that they apply to its clients' first queues.
    pub(crate) async fn describe_self(&self) {
        let change = description(
            &self.base.topology(),
            self.groups.id(),
            &self.base.config.cluster.placement,
        );
        if let Some(change) = change {
            // `move_replicas` retries after a failure.
            let _ = self.groups.submit(&change.into(), DESCRIBE_TIMEOUT).await;
        }
    }

    /// The planner's conditions as this node sees them.
    pub(crate) fn placement_conditions(&self) -> Conditions {
        let alarms = self.base.alarms();
        let own = (self.groups.id(), alarms.memory(), alarms.disk());
        let all = alarms.others().into_iter().chain([own]);
        let full = all.filter_map(|(id, memory, disk)| (memory || disk).then_some(id));
        Conditions {
            reachable: self.detector.up_nodes(),
            full: full.collect(),
        }
    }

    /// Whether the node of an addition is known to have the space. The check runs in the background.
    fn fits(&self, mover: &mut Mover, due: &Move) -> bool {
        let group = due.group;
        let node = due.node;
        let topology = self.base.topology();
        if topology.queue_count(group) == 0 && topology.moves().of_group(group).is_none() {
            return true;
        }
        drop(topology);
        match &mover.space_check {
            Some((_, answer)) if answer.get().is_none() => return false,
            Some((checked, answer)) if checked == due && answer.get() == Some(&true) => {
                return true;
            }
            Some((checked, _)) if checked == due => {
                leveret_host::reached("a replica waits for disk space");
                tracing::debug!(
                    group = group.0,
                    node = node.0,
                    "a replica does not fit on its node"
                );
                mover.too_large.insert((group, node), leveret_host::now());
                (mover.space_check, mover.inputs) = (None, None);
                return false;
            }
            Some(_) | None => {}
        }
        let (answer, queue_mover) = (Arc::new(OnceLock::new()), Arc::clone(&self.queue_mover));
        mover.space_check = Some((due.clone(), Arc::clone(&answer)));
        leveret_host::spawn_blocking(move || {
            answer.get_or_init(|| queue_mover.has_room_for_replica(group, node));
        });
        false
    }

    /// Keeps this node's settings in the table and, on the metadata leader, proposes the next move.
    pub(crate) fn move_replicas(&self) {
        if !self.groups.is_ready() || !self.base.topology().has_placement() {
            return;
        }
        let now = leveret_host::now();
        let mover = &mut *self.mover.lock();
        let (own, overdue) = {
            let topology = self.base.topology();
            let own = description(&topology, self.groups.id(), &mover.settings);
            (own, mover.overdue_node(&topology, now))
        };
        if let Some(own) = own {
            self.holders.report_placement(own);
        }
        if self.groups.metadata_leader().is_none()
            || !self.leases.has_metadata_lease(self.base.now_ms())
        {
            mover.optional_since = None;
            return;
        }
        if let Some(id) = overdue {
            self.holders
                .report_placement(PlacementChange::MarkAbsent { node: id });
        }
        if let Some(id) = overdue.filter(|_| overdue != mover.logged_absent) {
            tracing::warn!(
                peer = %self.rpc.name_of(id),
                "node has been down for cluster.replace_after; its replicas are rebuilt on other \
                 nodes. Start it again, or remove it with forget_cluster_node"
            );
        }
        mover.logged_absent = overdue;
        if self.base.topology().placed_groups().next().is_none() {
            return;
        }
        // The index is read first, so the metadata are at least as new.
        let inputs = (
            self.base.topology.latest_command(),
            self.placement_conditions(),
        );
        let Some(due) = mover.due_move(&self.base.topology(), inputs, now) else {
            return;
        };
        if due.is_addition() && !self.fits(mover, &due) {
            return;
        }
        self.holders.report_placement(due.change());
        if mover.logged.as_ref() != Some(&due) {
            tracing::info!(
                group = due.group.0,
                peer = %self.rpc.name_of(due.node),
                reason = ?due.reason,
                "moving a replica"
            );
            mover.logged = Some(due);
        }
    }
}

#[cfg(test)]
mod tests {
    use leveret_topology::{Command, NodeDown};

    use super::*;
    use crate::replicas::groups::node_up;

    #[test]
    fn absence_counts_from_the_last_time_that_the_node_went_down() {
        let settings = PlacementSettings {
            replace_after_ms: Some(60_000),
            ..PlacementSettings::default()
        };
        let (mut mover, mut topology) = (Mover::new(settings), Topology::new());
        let (node, boot) = (2, 1);
        let down = Command::NodeDown(NodeDown {
            node: NodeId(node),
            boot,
        });
        let absent = Command::from(PlacementChange::MarkAbsent { node: NodeId(node) });
        let idle = Command::SetClusterVersion(4);
        let start = Instant::now();
        let steps = [
            (0, node_up(NodeId(2), 0), None),
            (0, idle, None),
            (1, down.clone(), None),
            (50, node_up(NodeId(2), 0), None),
            (51, down.clone(), None),
            (110, down.clone(), None),
            (111, down, Some(2)),
            (112, absent, None),
        ];
        for (index, (seconds, command, expected)) in (1..).zip(steps) {
            command.apply(&mut topology, index).expect("applied");
            let now = start + Duration::from_secs(seconds);
            assert_eq!(
                mover.overdue_node(&topology, now),
                expected.map(NodeId),
                "{seconds} s"
            );
        }
    }
}
