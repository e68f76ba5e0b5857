//! Finds the groups that would lose their majority if this node stopped.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::{MemberId, node_of};
use leveret_cluster::{GroupId, METADATA_GROUP};
use leveret_host::Age;

use crate::replicas::group_majorities::Majorities;
use crate::replicas::groups::member_ids::member;

/// Poll interval while a check waits for reports.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time after which all nodes know that a returning node lags. Leaders check every 250 ms and
/// report after the second check.
pub(crate) const LAG_REPORT_DELAY: Duration = Duration::from_millis(800);

/// What decides whether a group needs this node.
#[derive(Clone, Copy)]
pub(crate) struct RiskRules {
    /// Lagging members do not count: a quorum that needs them stalls until they have caught up.
    pub(crate) exclude_lagging: bool,
    /// Groups whose queues asked for one replica are judged too. No other node can stand in there.
    pub(crate) include_unreplicated: bool,
}

/// The rules of the checks.
const SAFE_TO_STOP: RiskRules = RiskRules {
    exclude_lagging: true,
    include_unreplicated: true,
};

/// A group that would have no majority without this node.
struct Shortfall {
    group: GroupId,
    voters: usize,
    /// The nodes of the voters that would be unavailable, this one among them.
    missing: BTreeSet<u64>,
}

impl Majorities {
    /// Explains why a group would lose its majority without this node; `None` if all would keep it.
    pub fn quorum_risk(&self) -> Option<String> {
        self.assess_quorum_risk(SAFE_TO_STOP)
    }

    /// Like [`Self::quorum_risk`], but first waits for reports of lagging members. Blocks: do not
    /// call on a runtime thread.
    pub fn settled_quorum_risk(&self) -> Option<String> {
        self.quorum_risk_within(LAG_REPORT_DELAY, SAFE_TO_STOP)
    }

    /// The groups that would lose their majority without this node. `None` stands for all groups.
    pub fn critical_groups(&self) -> Option<BTreeSet<GroupId>> {
        let has_placed = self.base.topology().placed_groups().next().is_some();
        let shortfalls = self.shortfalls(SAFE_TO_STOP);
        let groups: BTreeSet<GroupId> = shortfalls.iter().map(|short| short.group).collect();
        let has_metadata =
            self.detector.missing_majority().is_none() && !groups.contains(&METADATA_GROUP);
        (has_placed && has_metadata).then_some(groups)
    }

    pub(crate) fn quorum_risk_within(&self, time: Duration, rules: RiskRules) -> Option<String> {
        let begun = leveret_host::now();
        loop {
            let reason = self.assess_quorum_risk(rules);
            if reason.is_some() || begun.age() >= time {
                return reason;
            }
            leveret_host::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The groups that need this node, the metadata group and the base groups first.
    fn shortfalls(&self, rules: RiskRules) -> Vec<Shortfall> {
        // A peer with an alarm may be far behind, and publishers are blocked once it is needed.
        let up = &self.detector.up_nodes() - &self.base.alarms().pausable_peers();
        let shortfall = |raft: Arc<NodeGroup>| {
            let (group, membership) = (raft.group(), raft.membership());
            let topology = self.base.topology();
            let votes = membership.voter_ids().any(|id| id == raft.member());
            let is_exempt = match topology.placed_group(group) {
                Some(placed) => {
                    let is_accepted = placed.class.count == 1 && !rules.include_unreplicated;
                    !votes || is_accepted || topology.queues_in(group) == 0
                }
                None => !votes && group == METADATA_GROUP && topology.has_placement(),
            };
            if is_exempt {
                return None;
            }
            // A node that lost a log in a power cut votes again only after it has resynced, under
            // a new member id.
            let others = topology.nodes().filter(|info| info.id != self.groups.id());
            let available: BTreeSet<MemberId> = others
                .filter(|info| up.contains(&info.id))
                .map(|info| member(&topology, group, info))
                .filter(|member| !(rules.exclude_lagging && self.is_lagging(group, *member)))
                .collect();
            // During a membership change, the old configuration needs a majority too (Raft paper,
            // section 6).
            let short = |voters: &&BTreeSet<MemberId>| {
                voters.intersection(&available).count() * 2 <= voters.len()
            };
            let voters = membership.get_joint_config().iter().find(short)?;
            let missing = voters.difference(&available).map(|id| node_of(*id));
            Some(Shortfall {
                group,
                voters: voters.len(),
                missing: missing.collect(),
            })
        };
        self.groups.rafts().filter_map(shortfall).collect()
    }

    pub(crate) fn assess_quorum_risk(&self, rules: RiskRules) -> Option<String> {
        if let Some(reason) = self.detector.missing_majority() {
            return Some(reason);
        }
        let Shortfall {
            group,
            voters,
            missing,
        } = self.shortfalls(rules).into_iter().next()?;
        let alarmed = self.base.alarms().pausable_peers();
        let up = &self.detector.up_nodes() - &alarmed;
        let others = missing.iter().filter(|id| **id != self.groups.id());
        let (late, down): (Vec<u64>, Vec<u64>) = others.partition(|id| up.contains(id));
        let (full, down): (Vec<u64>, Vec<u64>) = down.iter().partition(|id| alarmed.contains(id));
        let names = |ids: Vec<u64>| self.rpc.names_of(ids);
        let is_placed = leveret_cluster::is_placed(group);
        let missing = match (down.is_empty(), late.is_empty()) {
            (false, _) => format!("start {} first", names(down)),
            _ if !full.is_empty() => format!("end the resource alarm on {} first", names(full)),
            (true, false) => format!("wait until {} has caught up", names(late)),
            (true, true) if is_placed => "it has too few replicas".to_owned(),
            (true, true) => "there are too few nodes".to_owned(),
        };
        let whole = match is_placed {
            true => format!("group {group}"),
            false => format!("the cluster's {voters} nodes"),
        };
        Some(format!(
            "without this node there would be no majority of {whole}: {missing}"
        ))
    }
}
