//! Draining a node before it is stopped: it sends its clients away and leads nothing, and all others know it.
//!
//! That it is drained is in the metadata, so nobody hands it a leadership, until it is started again or told to serve. It still has the
//! groups' logs and votes: what is drained counts for a majority.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::{MemberId, node_of};
use leveret_topology::{Command, OtherVoters, SetMaintenance};

use crate::cluster::Mirror;
use crate::membership::generations::member;
use crate::membership::leads_nothing;

/// How often it is looked whether everything is handed over.
const LOOK: Duration = Duration::from_millis(50);
/// After so long all know that a node which has just come back lacks much: leaders look every quarter of a second, and say it after the second look.
const TOLD: Duration = Duration::from_millis(800);

impl Mirror {
    /// Whether this node is drained.
    pub fn is_drained(&self) -> bool {
        self.membership.drained.load(Ordering::Acquire)
    }

    /// Whether a node is drained, as the metadata have it.
    pub fn is_drained_node(&self, id: u64) -> bool {
        let node = self.node();
        node.is_some_and(|n| n.topology().node(id).is_some_and(|info| info.maintenance))
    }

    /// See [`leads_nothing`].
    pub(crate) fn leads_nothing(&self, id: u64) -> bool {
        let node = self.node();
        node.is_some_and(|n| leads_nothing(&n.topology(), id))
    }

    /// Groups that this node leads.
    pub fn leaderships(&self) -> usize {
        let leads = |role| matches!(role, Role::Leading { .. } | Role::Elected { .. });
        self.rafts().filter(|raft| leads(raft.role())).count()
    }

    /// Why there would be no majority without this node; `None`: there would be one.
    pub fn critical(&self) -> Option<String> {
        self.critical_if(true)
    }

    /// As [`Mirror::critical`], after a moment in which it is heard of those who lack much. Not to be called on a thread of the runtime.
    pub fn critical_for_sure(&self) -> Option<String> {
        self.critical_within(TOLD)
    }

    fn critical_within(&self, time: Duration) -> Option<String> {
        let begun = Instant::now();
        loop {
            let reason = self.critical();
            if reason.is_some() || begun.elapsed() >= time {
                return reason;
            }
            std::thread::sleep(LOOK);
        }
    }

    /// `are_away`: members that lack much of a log do not count. A majority with them stands still until they have it.
    fn critical_if(&self, are_away: bool) -> Option<String> {
        if let Some(reason) = self.minority() {
            return Some(reason);
        }
        let node = self.node()?;
        let up = self.up_nodes();
        // One that lost a log with its power votes in the group when it has it again, as another member.
        let there = |raft: &NodeGroup| -> BTreeSet<MemberId> {
            let topology = node.topology();
            let others = topology
                .nodes()
                .filter(|info| info.id != self.id() && up.contains(&info.id));
            let is_away = |member: &MemberId| are_away && self.is_behind(raft.group(), *member);
            others
                .map(|info| member(&topology, raft.group(), info))
                .filter(|member| !is_away(member))
                .collect()
        };
        // Of a group whose members change, a majority of those before has to be there as well (Raft, section 6).
        let (voters, missing) = self.rafts().find_map(|raft| {
            let (membership, there) = (raft.membership(), there(&raft));
            let short = |voters: &&BTreeSet<MemberId>| {
                voters.intersection(&there).count() * 2 <= voters.len()
            };
            let voters = membership.get_joint_config().iter().find(short)?;
            let missing = voters.difference(&there).map(|id| node_of(*id));
            Some((voters.len(), missing.collect::<BTreeSet<u64>>()))
        })?;
        let others = missing.iter().filter(|id| **id != self.id());
        let (late, down): (Vec<u64>, Vec<u64>) = others.partition(|id| up.contains(id));
        let names = |ids: Vec<u64>| {
            let names: Vec<String> = ids.into_iter().map(|id| self.name_of(id)).collect();
            names.join(", ")
        };
        let missing = match (down.is_empty(), late.is_empty()) {
            (false, _) => format!("start {} first", names(down)),
            (true, false) => format!("wait until {} has all again", names(late)),
            (true, true) => "there are too few nodes".to_owned(),
        };
        Some(format!(
            "without this node there would be no majority of the cluster's {voters} nodes: {missing}"
        ))
    }

    /// Sends clients away, hands over what this node leads, and waits until that is done. Not to be called on a thread of the runtime.
    ///
    /// # Errors
    /// The text says why the node must not be stopped now.
    pub fn drain(&self, patience: Duration) -> Result<(), String> {
        // Nobody goes on without the only node, nor takes what it leads.
        let is_only = self.voters().len() == 1;
        let begun = Instant::now();
        let told = TOLD.min(patience / 4);
        while !is_only && let Some(reason) = self.critical_within(told) {
            // Who has just come back gets what it missed, and is waited for. Half of the time is for what follows.
            if self.critical_if(false).is_some() || begun.elapsed() >= patience / 2 {
                return Err(reason);
            }
            std::thread::sleep(LOOK);
        }
        let (voters, up) = (self.voters(), self.up_nodes());
        let heard = voters.intersection(&up).copied();
        // Those that are drained are going to be stopped too.
        let beside = OtherVoters {
            heard: heard.filter(|id| *id != self.id()).collect(),
            of: voters.len() as u64,
        };
        self.set_maintenance(true, Some(beside))?;
        self.stand_back(patience.saturating_sub(begun.elapsed()), is_only)
    }

    /// As [`Mirror::drain`], for a process that goes on and keeps its votes: whether the others are a majority without it does not matter,
    /// and what it leads stays with it if nobody can take it.
    ///
    /// # Errors
    /// The text says what is not done yet.
    pub fn stand_down(&self, patience: Duration) -> Result<(), String> {
        match self.minority() {
            // Its clients are gone already, and nobody could note that it is away.
            Some(_) => Ok(()),
            None => {
                self.set_maintenance(true, None)?;
                self.stand_back(patience, true)
            }
        }
    }

    /// Waits until this node, which is drained now, has no clients and has handed over what it leads.
    fn stand_back(&self, patience: Duration, may_lead: bool) -> Result<(), String> {
        let node = self.node().ok_or("the node stops")?;
        let until = Instant::now() + patience;
        loop {
            let (clients, leads) = (node.connections().len(), self.leaderships());
            let handed_over = leads == 0 || (may_lead && !self.has_takers());
            if self.is_drained() && clients == 0 && handed_over {
                return Ok(());
            }
            if Instant::now() >= until {
                return Err(format!(
                    "the node is drained, but {clients} clients are still there and {leads} groups not handed over yet"
                ));
            }
            std::thread::sleep(LOOK);
        }
    }

    /// Whether another node that is there and not drained has a vote.
    fn has_takers(&self) -> bool {
        let up = self.up_nodes();
        let voters = self.voters();
        let takes = |id: &&u64| **id != self.id() && !self.is_drained_node(**id);
        voters.intersection(&up).any(|id| takes(&id))
    }

    /// Serves clients again.
    ///
    /// # Errors
    /// The text says why not.
    pub fn revive(&self) -> Result<(), String> {
        match self.minority() {
            Some(reason) => Err(reason),
            None => self.set_maintenance(false, None),
        }
    }

    fn set_maintenance(&self, on: bool, beside: Option<OtherVoters>) -> Result<(), String> {
        let node = self.node().ok_or("the node stops")?;
        let set = Command::SetMaintenance(SetMaintenance {
            node: self.id(),
            on,
            beside,
        });
        let proposed = node.propose_and_wait(&set);
        proposed.map(drop).map_err(|refusal| refusal.text)
    }

    /// Who is to lead a group after this node: of those that can, the one that lacks the least. One that starts or ends, or is to lead nothing, as it would hand
    /// the group on, only if there is no other.
    pub(crate) fn successor(&self, raft: &NodeGroup, up: &BTreeSet<u64>) -> Option<MemberId> {
        let can = |member: &MemberId| {
            let node = node_of(*member);
            node != self.id() && up.contains(&node) && raft.is_near(*member)
        };
        let membership = raft.membership();
        membership.voter_ids().filter(can).min_by_key(|member| {
            let behind = raft.lag(*member).unwrap_or(u64::MAX);
            let node = node_of(*member);
            (!self.may_lead(node), self.leads_nothing(node), behind)
        })
    }

    /// Hands each group that this node leads to another one, if that is not drained as well.
    pub(crate) async fn give_away(self: &Arc<Self>) {
        let up = self.up_nodes();
        for raft in self.rafts() {
            if !matches!(raft.role(), Role::Leading { .. }) {
                continue;
            }
            let successor = self.successor(&raft, &up);
            if let Some(to) = successor.filter(|to| !self.leads_nothing(node_of(*to)))
                && let Err(error) = raft.transfer_leader(to).await
            {
                tracing::debug!(group = raft.group(), %error, "leadership stays");
            }
        }
    }
}
