//! Drains a node before it is stopped: the node disconnects its clients and transfers its
//! leaderships.
//!
//! The drained state is in the metadata, so no peer transfers a leadership to the node until it
//! restarts or is revived. A drained node keeps its logs and its votes, and counts towards a
//! majority.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::{MemberId, node_of};
use leveret_cluster::{GroupId, METADATA_GROUP};
use leveret_host::Age;
use leveret_topology::{Command, NodeInfo, OtherVoters, SetMaintenance};

use crate::cluster::ClusterNode;
use crate::cluster::handover;
use crate::cluster::member_ids::member;
use crate::cluster::member_ids::must_not_lead;

/// Poll interval while a drain is in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time after which all nodes know that a returning node lags. Leaders check every 250 ms and
/// report after the second check.
const LAG_REPORT_DELAY: Duration = Duration::from_millis(800);

/// What decides whether a group needs this node.
#[derive(Clone, Copy)]
struct Rules {
    /// Lagging members do not count: a quorum that needs them stalls until they have caught up.
    exclude_lagging: bool,
    /// Groups whose queues asked for one replica are judged too. No other node can stand in there.
    include_unreplicated: bool,
}

/// The rules of the checks.
const SAFE_TO_STOP: Rules = Rules {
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

impl ClusterNode {
    /// Whether this node is drained.
    pub fn is_drained(&self) -> bool {
        self.membership.drained.load(Ordering::Acquire)
    }

    /// Whether the metadata lists a node as drained.
    pub fn is_drained_node(&self, id: u64) -> bool {
        let node = self.node();
        node.is_some_and(|n| n.topology().node(id).is_some_and(|info| info.maintenance))
    }

    /// Whether a node must not lead, because it is drained, leaving or queued to join.
    pub(crate) fn must_not_lead(&self, id: u64) -> bool {
        let node = self.node();
        node.is_some_and(|n| must_not_lead(&n.topology(), id))
    }

    /// The number of groups that this node leads.
    pub fn leaderships(&self) -> usize {
        let leads = |role| matches!(role, Role::Leading { .. } | Role::Elected { .. });
        self.rafts().filter(|raft| leads(raft.role())).count()
    }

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
        let has_placed = self.node()?.topology().placed_groups().next().is_some();
        let shortfalls = self.shortfalls(SAFE_TO_STOP);
        let groups: BTreeSet<GroupId> = shortfalls.iter().map(|short| short.group).collect();
        let has_metadata = self.missing_majority().is_none() && !groups.contains(&METADATA_GROUP);
        (has_placed && has_metadata).then_some(groups)
    }

    fn quorum_risk_within(&self, time: Duration, rules: Rules) -> Option<String> {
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
    fn shortfalls(&self, rules: Rules) -> Vec<Shortfall> {
        let Some(node) = self.node() else {
            return Vec::new();
        };
        // A peer with an alarm may be far behind, and publishers are blocked once it is needed.
        let up = &self.up_nodes() - &node.alarms().pausable_peers();
        let shortfall = |raft: Arc<NodeGroup>| {
            let (group, membership) = (raft.group(), raft.membership());
            let topology = node.topology();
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
            let others = topology.nodes().filter(|info| info.id != self.id());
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
        self.rafts().filter_map(shortfall).collect()
    }

    fn assess_quorum_risk(&self, rules: Rules) -> Option<String> {
        if let Some(reason) = self.missing_majority() {
            return Some(reason);
        }
        let node = self.node()?;
        let Shortfall {
            group,
            voters,
            missing,
        } = self.shortfalls(rules).into_iter().next()?;
        let alarmed = node.alarms().pausable_peers();
        let up = &self.up_nodes() - &alarmed;
        let others = missing.iter().filter(|id| **id != self.id());
        let (late, down): (Vec<u64>, Vec<u64>) = others.partition(|id| up.contains(id));
        let (full, down): (Vec<u64>, Vec<u64>) = down.iter().partition(|id| alarmed.contains(id));
        let names = |ids: Vec<u64>| self.names_of(ids);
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

    /// Disconnects the clients, transfers this node's leaderships, and waits until both are done.
    /// Blocks: do not call on a runtime thread.
    ///
    /// # Errors
    /// Returns the reason why the node must not be stopped now.
    pub fn drain(&self, timeout: Duration) -> Result<(), String> {
        // A one-node cluster has no majority to preserve and no peer to take over.
        let is_only = self.voters().len() == 1;
        let begun = leveret_host::now();
        let report_wait = LAG_REPORT_DELAY.min(timeout / 4);
        // A queue with one replica has accepted that it waits while its node is stopped.
        let rules = |exclude_lagging| Rules {
            exclude_lagging,
            include_unreplicated: false,
        };
        while !is_only && let Some(reason) = self.quorum_risk_within(report_wait, rules(true)) {
            // Wait for a returning node to catch up, but leave half of the timeout for the drain
            // itself.
            if self.assess_quorum_risk(rules(false)).is_some() || begun.age() >= timeout / 2 {
                return Err(reason);
            }
            leveret_host::thread::sleep(POLL_INTERVAL);
        }
        let (voters, up) = (self.voters(), self.up_nodes());
        // The metadata group repeats this check, but knows only which nodes are marked down.
        let node = self.node().ok_or("the node is stopping")?;
        let is_up = |info: &NodeInfo| up.contains(&info.id);
        let checked = node.topology().check_drained_groups(self.id(), is_up);
        checked.map_err(|refusal| refusal.text)?;
        let heard = voters.intersection(&up).copied();
        // The metadata group discounts voters that are drained, because they will be stopped too.
        let beside = OtherVoters {
            heard: heard.filter(|id| *id != self.id()).collect(),
            of: voters.len() as u64,
        };
        self.set_maintenance(true, Some(beside))?;
        self.wait_until_drained(timeout.saturating_sub(begun.age()), is_only)
    }

    /// Like [`Self::drain`], for a process that keeps running and voting. It does not require a
    /// majority without this node, and keeps the leaderships that no peer can take.
    ///
    /// # Errors
    /// Returns a description of what is not done yet.
    pub fn drain_keeping_votes(&self, timeout: Duration) -> Result<(), String> {
        match self.missing_majority() {
            // The clients are already disconnected, and without a majority nothing can be
            // committed.
            Some(_) => Ok(()),
            None => {
                self.set_maintenance(true, None)?;
                self.wait_until_drained(timeout, true)
            }
        }
    }

    /// Waits until this drained node has no clients and has transferred its leaderships.
    fn wait_until_drained(&self, timeout: Duration, may_lead: bool) -> Result<(), String> {
        let node = self.node().ok_or("the node is stopping")?;
        let until = leveret_host::now() + timeout;
        loop {
            let (clients, leads) = (node.connections().len(), self.leaderships());
            let handed_over = self
                .rafts()
                .all(|raft| self.is_handed_over(&raft, may_lead));
            if self.is_drained() && clients == 0 && handed_over {
                return Ok(());
            }
            if leveret_host::now() >= until {
                return Err(format!(
                    "the node is marked as drained, but still has {clients} client connections \
                     and leads {leads} groups. Run drain again"
                ));
            }
            leveret_host::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Whether another node leads the group, or none could. With `may_lead`, a voter that is
    /// unreachable or drained could not.
    fn is_handed_over(&self, raft: &NodeGroup, may_lead: bool) -> bool {
        if !matches!(raft.role(), Role::Leading { .. } | Role::Elected { .. }) {
            return true;
        }
        let (up, membership) = (self.up_nodes(), raft.membership());
        let takes = |id: u64| !may_lead || (up.contains(&id) && !self.is_drained_node(id));
        let mut voters = membership.voter_ids().map(node_of);
        !voters.any(|id| id != self.id() && takes(id))
    }

    /// Clears the drained state, so that the node serves clients again.
    ///
    /// # Errors
    /// Returns an error if this node lacks a majority or the command is refused.
    pub fn revive(&self) -> Result<(), String> {
        match self.missing_majority() {
            Some(reason) => Err(reason),
            None => self.set_maintenance(false, None),
        }
    }

    fn set_maintenance(&self, on: bool, beside: Option<OtherVoters>) -> Result<(), String> {
        let node = self.node().ok_or("the node is stopping")?;
        let set = Command::SetMaintenance(SetMaintenance {
            node: self.id(),
            on,
            beside,
        });
        let proposed = node.propose_and_wait(&set);
        proposed.map(drop).map_err(|refusal| refusal.text)
    }

    /// Chooses the next leader of a group: the reachable, nearly current voter with the least lag.
    /// A node that is starting, stopping or must not lead would pass the group on, so it is the
    /// last choice.
    pub(crate) fn successor(&self, raft: &NodeGroup, up: &BTreeSet<u64>) -> Option<MemberId> {
        let can = |member: &MemberId| {
            let node = node_of(*member);
            node != self.id() && up.contains(&node) && raft.is_near(*member)
        };
        let membership = raft.membership();
        membership.voter_ids().filter(can).min_by_key(|member| {
            let behind = raft.lag(*member).unwrap_or(u64::MAX);
            let node = node_of(*member);
            (
                !self.accepts_leadership(node),
                self.must_not_lead(node),
                behind,
            )
        })
    }

    /// Transfers each group that this node leads, unless the best successor must not lead either.
    pub(crate) async fn transfer_all_leaderships(self: &Arc<Self>) {
        let up = self.up_nodes();
        for raft in self.rafts() {
            if !matches!(raft.role(), Role::Leading { .. }) {
                continue;
            }
            let successor = self.successor(&raft, &up);
            if let Some(to) = successor.filter(|to| !self.must_not_lead(node_of(*to)))
                && let Err(error) = handover::transfer(self.mirrored(raft.group()), &raft, to).await
            {
                tracing::debug!(group = raft.group(), %error, "leadership stays");
            }
        }
    }
}
