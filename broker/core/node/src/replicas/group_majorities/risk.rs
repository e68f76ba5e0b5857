//! Explains to an operator why a node cannot stop, and which queues are affected.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leveret_bytes::{GroupId, NodeId};
use leveret_cluster::{METADATA_GROUP, is_placed};
use leveret_topology::{NodeState, QueueInfo, Topology};

use super::Majorities;
use super::view::{GroupView, Obstacle, Shortfall};

/// How long a check waits for replicas that are catching up.
pub(crate) const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The same for a listing of all nodes, which monitoring polls.
const LISTING_TIMEOUT: Duration = Duration::from_millis(500);
/// Limit on the queues that a text names.
const NAMED_QUEUES_MAX: usize = 20;

/// The queues that must stay available.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protect {
    All,
    /// A queue that asked for one replica may wait while its node is stopped.
    Replicated,
    /// A queue that cannot have more than two replicas may wait too: it never has one to spare.
    Redundant,
}

/// Why a node cannot stop.
pub(crate) struct Risk {
    pub(crate) reason: String,
    /// The groups that would lose their majority. `None` stands for all.
    pub(crate) groups: Option<BTreeSet<GroupId>>,
}

/// Lists the first of the selected queues. Each line starts with a line break.
pub fn name_queues(topology: &Topology, is_selected: impl Fn(&QueueInfo) -> bool) -> String {
    let selected = topology.queues().filter(|queue| is_selected(queue));
    let mut names = Vec::from_iter(selected.map(|queue| (&*queue.vhost, &*queue.name)));
    let more = names.len().saturating_sub(NAMED_QUEUES_MAX);
    if more > 0 {
        names.select_nth_unstable(NAMED_QUEUES_MAX);
        names.truncate(NAMED_QUEUES_MAX);
    }
    names.sort_unstable();
    let lines = names.into_iter().map(|(vhost, name)| {
        let (name, vhost) = (name.escape_debug(), vhost.escape_debug());
        format!("\nqueue '{name}' in vhost '{vhost}'")
    });
    let rest = (more > 0).then(|| format!("\nand {more} more"));
    lines.chain(rest).collect()
}

fn shortfalls(views: &[GroupView], node: NodeId, protect: Protect) -> Vec<Shortfall<'_>> {
    let is_protected = |view: &&GroupView| match protect {
        Protect::All => true,
        Protect::Replicated => !view.is_unreplicated,
        Protect::Redundant => view.wanted > 2 || view.configs.iter().any(|voters| voters.len() > 2),
    };
    let views = views.iter().filter(is_protected);
    Vec::from_iter(views.filter_map(|view| view.shortfall_without(node)))
}

impl Majorities {
    /// Explains why a group would lose its majority without this node; `None` if all would keep it.
    pub fn quorum_risk(&self) -> Option<String> {
        Some(self.known_risk()?.reason)
    }

    fn known_risk(&self) -> Option<Risk> {
        self.risk(&self.views(None), self.groups.id(), Protect::All)
    }

    /// Whether no other node votes or is joining, so that there is no majority to preserve.
    pub(crate) fn is_only_node(&self) -> bool {
        let own = self.groups.id();
        let votes_alone = self.groups.voters().iter().all(|id| *id == own);
        let topology = self.base.topology();
        let mut others = topology.nodes().filter(|node| node.id != own);
        votes_alone && others.all(|node| node.state == NodeState::Leaving)
    }

    /// Returns `None` if this node can stop. Waits up to `timeout` if that depends only on replicas
    /// that are catching up. Blocks: do not call on a runtime thread.
    pub(crate) fn stop_risk(&self, protect: Protect, timeout: Duration) -> Option<Risk> {
        let own = self.groups.id();
        let begun = leveret_host::now();
        let views = self.survey(timeout, |views| {
            let found = shortfalls(views, own, protect);
            // A refusal waits briefly too, so that it does not name queues with a moment's lag.
            let is_refused = found.iter().any(|shortfall| !shortfall.is_transient)
                && leveret_host::now() >= begun + CHECK_TIMEOUT;
            is_refused || found.iter().all(|shortfall| !shortfall.is_transient)
        });
        self.risk(&views, own, protect)
    }

    /// Surveys the peers, and returns the nodes that cannot stop, by name, with the reason. Blocks:
    /// do not call on a runtime thread.
    pub(crate) fn survey_needed_nodes(&self) -> BTreeMap<String, String> {
        let views = self.survey(LISTING_TIMEOUT, |views| {
            let are_current = |view: &GroupView| view.is_unused || view.behind.is_empty();
            views.iter().all(are_current)
        });
        self.needed_nodes(&views)
    }

    /// The nodes that cannot stop, by name, with the reason.
    pub(crate) fn needed_nodes(&self, views: &[GroupView]) -> BTreeMap<String, String> {
        let ids = Vec::from_iter(self.base.topology().nodes().map(|node| node.id));
        let needed = ids.into_iter().filter_map(|id| {
            let risk = self.risk(views, id, Protect::All)?;
            Some((self.rpc.name_of(id), risk.reason))
        });
        needed.collect()
    }

    /// Waits up to `timeout` until the selected groups are synchronised. Returns the groups that
    /// are not, and the views of all groups. Blocks: do not call on a runtime thread.
    pub(crate) fn await_synchronised(
        &self,
        is_selected: impl Fn(GroupId) -> bool,
        timeout: Duration,
    ) -> (BTreeSet<GroupId>, Vec<GroupView>) {
        let is_open =
            |view: &GroupView| is_selected(view.id) && !view.is_unused && !view.is_synchronised();
        let views = self.survey(timeout, |views| !views.iter().any(is_open));
        let open = views.iter().filter(|view| is_open(view));
        (open.map(|view| view.id).collect(), views)
    }

    /// Returns `None` if `node` can stop.
    pub(crate) fn risk(&self, views: &[GroupView], node: NodeId, protect: Protect) -> Option<Risk> {
        if let Some(reason) = self.detector.missing_majority() {
            let groups = None;
            return Some(Risk { reason, groups });
        }
        let found = shortfalls(views, node, protect);
        let reason = self.explain(found.iter().min_by_key(|short| short.is_transient)?);
        let groups = BTreeSet::from_iter(found.iter().map(|short| short.group.id));
        let groups = Some(groups).filter(|groups| !groups.contains(&METADATA_GROUP));
        Some(Risk { reason, groups })
    }

    fn explain(&self, shortfall: &Shortfall<'_>) -> String {
        let (group, missing) = (shortfall.group, &shortfall.missing);
        let first = missing.iter().map(|(obstacle, _)| *obstacle).min();
        let nodes = missing.iter().filter(|(why, _)| Some(*why) == first);
        let names = self.rpc.names_of(nodes.map(|(_, node)| *node));
        let advice = match first {
            Some(Obstacle::Unreachable) => format!("start {names} first"),
            Some(Obstacle::Alarm) => format!("end the resource alarm on {names} first"),
            Some(Obstacle::Drained) => {
                format!("{names} is drained too; revive {names} first, or start it again")
            }
            Some(Obstacle::Behind) => format!("wait until {names} has caught up"),
            None if group.wanted > 2 => "wait until the new replicas have caught up".to_owned(),
            None if is_placed(group.id) => "it has too few replicas".to_owned(),
            None => "there are too few nodes".to_owned(),
        };
        let is_target = self
            .base
            .topology()
            .moves()
            .of_group(group.id)
            .is_some_and(|open| open.target == group.id);
        let whole = if !is_placed(group.id) {
            format!("the cluster's {} nodes", shortfall.voters)
        } else if is_target {
            format!("group {}, to which queues are moving", group.id)
        } else {
            format!("group {}", group.id)
        };
        format!("without this node there would be no majority of {whole}: {advice}")
    }
}
