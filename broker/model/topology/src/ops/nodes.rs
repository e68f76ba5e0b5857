//! Cluster membership commands. A node that restarts, is marked down or is removed loses its
//! exclusive queues.

use std::collections::BTreeMap;

use leveret_bytes::{GroupId, NodeId};

use crate::command::{
    AdmitNode, ChangeNode, FormGroup, NodeDown, NodeUp, OtherVoters, SetMaintenance,
};
use crate::model::{ForgottenNode, Formed, Name, NodeInfo, NodeState, OwnerId};
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::state::Topology;

/// How many removed nodes are remembered. An older one that returns is refused as unknown.
pub const FORGOTTEN_MAX: usize = 1024;

fn changed(changed: bool) -> Outcome {
    Outcome {
        changed,
        ..Outcome::default()
    }
}

fn forgotten(name: &str) -> Refusal {
    Refusal::precondition(format!(
        "{name} was removed from this cluster (forget_cluster_node): it may join again with an empty data folder"
    ))
}

fn other_disk(name: &str) -> String {
    format!(
        "{name} is a member with another disk: leveret ctl forget_cluster_node {name} on a member first"
    )
}

/// A node that has not come up yet.
pub(crate) fn unseen(id: NodeId, name: &Name, state: NodeState) -> NodeInfo {
    NodeInfo {
        id,
        name: name.clone(),
        boot: 0,
        up: false,
        disk: 0,
        address: "".into(),
        state,
        maintenance: false,
        epoch: 0,
    }
}

impl Topology {
    /// The nodes that are members, joining or leaving, sorted by id.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeInfo> {
        self.nodes.values()
    }

    /// A node.
    pub fn node(&self, id: NodeId) -> Option<&NodeInfo> {
        self.nodes.get(&id)
    }

    /// The last 1,024 removed nodes at most, sorted by id.
    pub fn forgotten_nodes(&self) -> impl Iterator<Item = &ForgottenNode> {
        self.forgotten.values()
    }

    /// Looks up a removed node.
    pub fn forgotten_node(&self, id: NodeId) -> Option<&ForgottenNode> {
        self.forgotten.get(&id)
    }

    /// The largest id of any current or removed node in the metadata.
    pub fn last_node(&self) -> NodeId {
        let last = |ids: Option<&NodeId>| ids.copied().unwrap_or(NodeId(0));
        last(self.nodes.keys().next_back()).max(last(self.forgotten.keys().next_back()))
    }

    pub(super) fn apply_node_up(&mut self, up: &NodeUp) -> Result<Outcome, Refusal> {
        if self.forgotten.contains_key(&up.node) {
            return Err(forgotten(&up.name));
        }
        self.found(&up.founders);
        let known = self.nodes.get(&up.node);
        let (disk, state) = known.map_or((0, NodeState::Member), |n| (n.disk, n.state));
        if disk != 0 && up.disk != 0 && disk != up.disk {
            return Err(Refusal::precondition(other_disk(&up.name)));
        }
        let address = match known {
            Some(known) if up.address.is_empty() => known.address.clone(),
            _ => up.address.clone(),
        };
        let info = NodeInfo {
            id: up.node,
            name: up.name.clone(),
            boot: up.boot,
            up: true,
            disk: if up.disk == 0 { disk } else { up.disk },
            address,
            state,
            // A restart ends maintenance.
            maintenance: known.is_some_and(|n| n.maintenance && n.boot == up.boot),
            epoch: up.epoch.max(known.map_or(0, |n| n.epoch)),
        };
        let mut outcome = Outcome::default();
        let known = self.nodes.get(&up.node);
        if known.is_some_and(|known| known.boot > up.boot) {
            // Boot numbers only rise, so this is a late command from an earlier boot.
            return Ok(outcome);
        }
        if known != Some(&info) {
            self.nodes.insert(up.node, info);
            self.table.mark_present(up.node);
            outcome.changed = true;
        }
        // Connections of earlier boots are closed, even if the node was never marked down.
        self.close_connections_where(
            |owner| owner.node() == up.node && owner.boot() != up.boot,
            &mut outcome,
        )?;
        Ok(outcome)
    }

    /// Registers the initial members at bootstrap. They all vote from the start, so even one that
    /// never starts must be recorded to be removable.
    fn found(&mut self, founders: &BTreeMap<NodeId, Name>) {
        if self.nodes.is_empty() && self.forgotten.is_empty() {
            let members = founders
                .iter()
                .map(|(id, name)| (*id, unseen(*id, name, NodeState::Member)));
            self.nodes.extend(members);
        }
    }

    pub(super) fn apply_node_down(&mut self, down: &NodeDown) -> Result<Outcome, Refusal> {
        let mut outcome = Outcome::default();
        if let Some(info) = self.nodes.get_mut(&down.node)
            && info.boot == down.boot
            && info.up
        {
            info.up = false;
            outcome.changed = true;
        }
        self.close_connections_where(
            |owner| owner.node() == down.node && owner.boot() == down.boot,
            &mut outcome,
        )?;
        Ok(outcome)
    }

    /// Whether a connection's node has restarted or is marked down. No `CloseConnection` will
    /// follow for it.
    pub(crate) fn has_gone(&self, owner: OwnerId) -> bool {
        let node = self.nodes.get(&owner.node());
        node.is_some_and(|node| !node.up || node.boot != owner.boot())
    }

    pub(super) fn apply_admit_node(&mut self, admit: &AdmitNode) -> Result<Outcome, Refusal> {
        if let Some(known) = self.nodes.values().find(|n| n.name == admit.name) {
            return match known.state {
                NodeState::Leaving => Err(Refusal::precondition(format!(
                    "{} is being removed from the cluster",
                    admit.name
                ))),
                // A repeated request: the node is already admitted.
                _ if known.disk == admit.disk => Ok(Outcome::default()),
                _ => Err(Refusal::precondition(other_disk(&admit.name))),
            };
        }
        if self.forgotten.values().any(|n| n.disk == admit.disk) {
            return Err(forgotten(&admit.name));
        }
        if admit.node <= self.last_node() {
            return Err(Refusal::precondition(format!(
                "the id {} was given to another node",
                admit.node
            )));
        }
        let info = NodeInfo {
            disk: admit.disk,
            address: admit.address.clone(),
            ..unseen(admit.node, &admit.name, NodeState::Joining)
        };
        self.nodes.insert(admit.node, info);
        Ok(changed(true))
    }

    pub(super) fn apply_node_joined(&mut self, joined: &ChangeNode) -> Result<Outcome, Refusal> {
        match self.nodes.get_mut(&joined.node) {
            Some(info) if info.state == NodeState::Joining => {
                info.state = NodeState::Member;
                Ok(changed(true))
            }
            _ => Ok(changed(false)),
        }
    }

    pub(super) fn apply_forget_node(&mut self, forget: &ChangeNode) -> Result<Outcome, Refusal> {
        let stay = |n: &&NodeInfo| n.id != forget.node && n.state == NodeState::Member;
        if self.nodes.values().find(stay).is_none() {
            return Err(Refusal::precondition(
                "the cluster's only node cannot be removed",
            ));
        }
        match self.nodes.get_mut(&forget.node) {
            Some(info) => {
                let first = info.state != NodeState::Leaving;
                info.state = NodeState::Leaving;
                Ok(changed(first))
            }
            None => Err(Refusal::precondition(
                "the node is not a member of the cluster",
            )),
        }
    }

    /// Returns a leaving node to `Joining`, so that groups that already removed it add it again.
    pub(super) fn apply_keep_node(&mut self, keep: &ChangeNode) -> Result<Outcome, Refusal> {
        match self.nodes.get_mut(&keep.node) {
            Some(info) => {
                let leaves = info.state == NodeState::Leaving;
                if leaves {
                    info.state = NodeState::Joining;
                }
                Ok(changed(leaves))
            }
            None => Err(Refusal::precondition(
                "the node is not a member of the cluster",
            )),
        }
    }

    pub(super) fn apply_node_removed(&mut self, removed: &ChangeNode) -> Result<Outcome, Refusal> {
        let leaving = |n: &NodeInfo| n.state == NodeState::Leaving;
        if !self.nodes.get(&removed.node).is_some_and(leaving) {
            return Ok(changed(false));
        }
        let mut outcome = changed(true);
        self.close_connections_where(|owner| owner.node() == removed.node, &mut outcome)?;
        if let Some(info) = self.nodes.remove(&removed.node) {
            let node = ForgottenNode {
                id: info.id,
                name: info.name,
                disk: info.disk,
            };
            self.forgotten.insert(info.id, node);
            self.table.forget(info.id);
        }
        while self.forgotten.len() > FORGOTTEN_MAX {
            self.forgotten.pop_first();
        }
        Ok(outcome)
    }

    pub(super) fn apply_set_maintenance(
        &mut self,
        set: &SetMaintenance,
    ) -> Result<Outcome, Refusal> {
        if let Some(others) = &set.beside {
            self.check_drained(others)?;
            self.check_drained_groups(set.node, |node| node.up)?;
        }
        match self.nodes.get_mut(&set.node) {
            Some(info) => {
                let differs = info.maintenance != set.on;
                info.maintenance = set.on;
                Ok(changed(differs))
            }
            None => Err(Refusal::precondition(
                "the node is not a member of the cluster",
            )),
        }
    }

    /// Serialises concurrent drains: a further one succeeds only if a majority stays undrained.
    fn check_drained(&self, others: &OtherVoters) -> Result<(), Refusal> {
        let known = others.heard.iter().filter_map(|id| self.nodes.get(id));
        let (drained, stay): (Vec<_>, Vec<_>) = known.partition(|info| info.maintenance);
        if drained.is_empty() || stay.len() as u64 * 2 > others.of {
            return Ok(());
        }
        let names: Vec<&str> = drained.iter().map(|info| &*info.name).collect();
        let names = names.join(", ");
        Err(Refusal::precondition(format!(
            "{names} is drained too, and without both there would be no majority of the cluster's {} nodes: revive {names} first, or start it again",
            others.of
        )))
    }

    /// The last recreation of a group, or `None` if the group is in its first generation.
    pub fn formed(&self, group: GroupId) -> Option<&Formed> {
        self.formed.get(&group)
    }

    pub(crate) fn apply_form_group(
        &mut self,
        index: u64,
        form: &FormGroup,
    ) -> Result<Outcome, Refusal> {
        let before = self.formed.get(&form.group).map_or(0, |f| f.generation);
        if before.checked_add(1) != Some(form.generation) || form.members.is_empty() {
            return Ok(changed(false));
        }
        let formed = Formed {
            generation: form.generation,
            members: form.members.clone(),
            index,
        };
        self.formed.insert(form.group, formed);
        self.table.moves.group_recreated(form.group);
        Ok(changed(true))
    }

    fn close_connections_where(
        &mut self,
        gone: impl Fn(OwnerId) -> bool,
        outcome: &mut Outcome,
    ) -> Result<(), Refusal> {
        let mut owners: Vec<OwnerId> = self.queues_by_owner.keys().copied().collect();
        owners.retain(|owner| gone(*owner));
        owners.sort_unstable();
        for owner in owners {
            self.end_queues_of(owner, outcome)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use leveret_bytes::{GroupId, MemberId, NodeId};

    use crate::command::{
        AdmitNode, ChangeNode, Command, DeclareQueue, NodeDown, NodeUp, OtherVoters, SetMaintenance,
    };
    use crate::model::{NodeState, OwnerId};
    use crate::state::Topology;

    fn up(node: NodeId, boot: u64) -> Command {
        Command::NodeUp(NodeUp {
            node,
            name: "leveret@host".into(),
            boot,
            disk: 0,
            address: "".into(),
            epoch: 0,
            founders: BTreeMap::new(),
        })
    }

    fn with_queues() -> Topology {
        let mut topology = Topology::new();
        let vhost = crate::command::PutVhost {
            name: "/".into(),
            description: String::new(),
            tags: Vec::new(),
            default_queue_type: None,
            tracing: None,
            protected_from_deletion: None,
            user: None,
            ..Default::default()
        };
        Command::PutVhost(vhost).apply(&mut topology, 1).unwrap();
        let owners = [(1, 7, 1), (1, 7, 2), (1, 8, 1), (2, 7, 1)];
        for (index, (node, boot, number)) in (2..).zip(owners) {
            let declare = DeclareQueue {
                exclusive_owner: Some(OwnerId::of_node(NodeId(node), boot, number)),
                ..DeclareQueue::new("/", &format!("q{index}"))
            };
            Command::from(declare).apply(&mut topology, index).unwrap();
        }
        topology
    }

    fn names(topology: &Topology) -> Vec<String> {
        let mut names: Vec<String> = topology.queues().map(|q| q.name.to_string()).collect();
        names.sort();
        names
    }

    #[test]
    fn node_down_deletes_its_exclusive_queues() {
        let mut topology = with_queues();
        let down = Command::NodeDown(NodeDown {
            node: NodeId(1),
            boot: 7,
        });
        let outcome = down.apply(&mut topology, 10).unwrap();
        assert_eq!(outcome.queues_deleted.len(), 2);
        assert_eq!(names(&topology), ["q4", "q5"]);
        topology.check_invariants();
    }

    #[test]
    fn late_exclusive_declare_from_a_down_or_restarted_node_is_refused() {
        let mut topology = with_queues();
        let mut late = |index, boot, command: Option<Command>| {
            if let Some(command) = command {
                command.apply(&mut topology, index).unwrap();
            }
            let declare = DeclareQueue {
                exclusive_owner: Some(OwnerId::of_node(NodeId(1), boot, 9)),
                ..DeclareQueue::new("/", &format!("late{index}"))
            };
            let command = Command::from(declare);
            command.apply(&mut topology, index + 1).is_ok()
        };
        let down = NodeDown {
            node: NodeId(1),
            boot: 8,
        };
        assert!(late(10, 8, Some(up(NodeId(1), 8))));
        assert!(!late(12, 7, None));
        assert!(!late(14, 8, Some(Command::NodeDown(down))));
        // The node was still running, and announces itself again.
        assert!(late(16, 8, Some(up(NodeId(1), 8))));
        assert_eq!(names(&topology), ["late16", "q5"]);
    }

    #[test]
    fn restart_deletes_exclusive_queues_of_earlier_boots() {
        let mut topology = with_queues();
        up(NodeId(1), 8).apply(&mut topology, 10).unwrap();
        assert_eq!(names(&topology), ["q4", "q5"]);
        assert!(topology.node(NodeId(1)).is_some_and(|n| n.up));
        // A late `NodeUp` of an earlier boot is ignored.
        assert!(!up(NodeId(1), 7).apply(&mut topology, 11).unwrap().changed);
        assert_eq!(topology.node(NodeId(1)).map(|n| n.boot), Some(8));
        // A late `NodeDown` of an earlier boot is ignored.
        let late = Command::NodeDown(NodeDown {
            node: NodeId(1),
            boot: 7,
        });
        assert!(!late.apply(&mut topology, 11).unwrap().changed);
        assert!(topology.node(NodeId(1)).is_some_and(|n| n.up));
        assert!(!up(NodeId(1), 8).apply(&mut topology, 12).unwrap().changed);
    }

    #[test]
    fn initial_members_are_registered_before_they_start() {
        let mut topology = Topology::new();
        let said = |node, founders: &[NodeId]| {
            let name = |id: &NodeId| (*id, format!("n{id}@h").as_str().into());
            Command::NodeUp(NodeUp {
                node,
                name: format!("n{node}@h").as_str().into(),
                boot: 7,
                disk: node.0,
                address: "".into(),
                epoch: 0,
                founders: founders.iter().map(name).collect(),
            })
        };
        said(NodeId(2), &[NodeId(1), NodeId(2), NodeId(3)])
            .apply(&mut topology, 1)
            .unwrap();
        said(NodeId(1), &[NodeId(1), NodeId(2), NodeId(3), NodeId(4)])
            .apply(&mut topology, 2)
            .unwrap();
        let nodes = topology.nodes().map(|n| (n.id, n.up, n.state));
        let members = [(1, true), (2, true), (3, false)];
        let members = members.map(|(id, up)| (id, up, NodeState::Member));
        let members = members.map(|(id, up, state)| (NodeId(id), up, state));
        assert_eq!(nodes.collect::<Vec<_>>(), members);
        // Node 3 lost its disk before it announced itself, so it must join as a new node.
        assert!(
            admit(NodeId(4), "n3@h", 33)
                .apply(&mut topology, 3)
                .is_err()
        );
        let lost = ChangeNode { node: NodeId(3) };
        Command::ForgetNode(lost.clone())
            .apply(&mut topology, 4)
            .unwrap();
        Command::NodeRemoved(lost).apply(&mut topology, 5).unwrap();
        assert!(
            said(NodeId(3), &[NodeId(1), NodeId(2), NodeId(3)])
                .apply(&mut topology, 6)
                .is_err()
        );
        admit(NodeId(4), "n3@h", 33)
            .apply(&mut topology, 7)
            .unwrap();
    }

    #[test]
    fn nodes_are_in_the_snapshot() {
        let mut topology = with_queues();
        up(NodeId(3), 9).apply(&mut topology, 10).unwrap();
        let again = Topology::restore(&topology.snapshot()).unwrap();
        assert_eq!(again.node(NodeId(3)), topology.node(NodeId(3)));
        assert_eq!(again.snapshot(), topology.snapshot());
    }

    fn admit(node: NodeId, name: &str, disk: u64) -> Command {
        Command::AdmitNode(AdmitNode {
            node,
            name: name.into(),
            address: format!("{name}:1").as_str().into(),
            disk,
        })
    }

    #[test]
    fn removed_node_cannot_rejoin_with_its_id_or_disk() {
        let mut topology = with_queues();
        up(NodeId(1), 7).apply(&mut topology, 10).unwrap();
        assert!(
            admit(NodeId(4), "d@h", 40)
                .apply(&mut topology, 11)
                .unwrap()
                .changed
        );
        assert!(
            !admit(NodeId(5), "d@h", 40)
                .apply(&mut topology, 12)
                .unwrap()
                .changed
        );
        let other = admit(NodeId(5), "d@h", 41)
            .apply(&mut topology, 13)
            .unwrap_err();
        assert!(other.text.contains("forget_cluster_node d@h"), "{other}");
        assert!(
            admit(NodeId(4), "e@h", 50)
                .apply(&mut topology, 14)
                .is_err()
        );
        let node = ChangeNode { node: NodeId(4) };
        Command::NodeJoined(node.clone())
            .apply(&mut topology, 15)
            .unwrap();
        assert_eq!(topology.node(NodeId(4)).unwrap().state, NodeState::Member);
        // Only a leaving node can be removed.
        let removed = Command::NodeRemoved(node.clone());
        assert!(!removed.apply(&mut topology, 16).unwrap().changed);
        Command::ForgetNode(node).apply(&mut topology, 17).unwrap();
        assert!(
            admit(NodeId(5), "d@h", 41)
                .apply(&mut topology, 18)
                .is_err()
        );
        assert!(removed.apply(&mut topology, 19).unwrap().changed);
        assert!(topology.node(NodeId(4)).is_none());
        let again = Topology::restore(&topology.snapshot()).unwrap();
        assert_eq!(again.snapshot(), topology.snapshot());
        assert_eq!(again.last_node(), NodeId(4));
        // The name can be reused, but neither the node id nor the disk id.
        assert!(up(NodeId(4), 9).apply(&mut topology, 20).is_err());
        assert!(
            admit(NodeId(5), "d@h", 40)
                .apply(&mut topology, 21)
                .is_err()
        );
        assert!(
            admit(NodeId(4), "d@h", 41)
                .apply(&mut topology, 22)
                .is_err()
        );
        assert!(
            admit(NodeId(5), "d@h", 41)
                .apply(&mut topology, 23)
                .unwrap()
                .changed
        );
        let last = Command::ForgetNode(ChangeNode { node: NodeId(1) });
        assert!(last.apply(&mut topology, 24).is_err());
    }

    #[test]
    fn removal_can_be_cancelled_until_it_completes() {
        let mut topology = Topology::new();
        let state = |topology: &Topology| topology.node(NodeId(2)).map(|node| node.state);
        up(NodeId(1), 7).apply(&mut topology, 1).unwrap();
        up(NodeId(2), 7).apply(&mut topology, 2).unwrap();
        let node = ChangeNode { node: NodeId(2) };
        let (forget, keep) = (
            Command::ForgetNode(node.clone()),
            Command::KeepNode(node.clone()),
        );
        // `KeepNode` has no effect on a node that is not leaving.
        assert!(!keep.apply(&mut topology, 3).unwrap().changed);
        assert_eq!(state(&topology), Some(NodeState::Member));
        forget.apply(&mut topology, 4).unwrap();
        assert!(keep.apply(&mut topology, 5).unwrap().changed);
        assert_eq!(state(&topology), Some(NodeState::Joining));
        // A `NodeRemoved` that was proposed before the cancellation arrives late.
        let removed = Command::NodeRemoved(node.clone());
        assert!(!removed.apply(&mut topology, 6).unwrap().changed);
        Command::NodeJoined(node).apply(&mut topology, 7).unwrap();
        assert_eq!(state(&topology), Some(NodeState::Member));
        forget.apply(&mut topology, 8).unwrap();
        removed.apply(&mut topology, 9).unwrap();
        assert!(keep.apply(&mut topology, 10).is_err());
    }

    #[test]
    fn concurrent_drains_leave_a_majority() {
        let mut topology = Topology::new();
        for node in (1..=3).map(NodeId) {
            up(node, 7).apply(&mut topology, node.0).unwrap();
        }
        // Each drain was proposed without knowledge of the others.
        let drain = |node| {
            let heard = (1..=3).map(NodeId).filter(|other| *other != node).collect();
            Command::SetMaintenance(SetMaintenance {
                node,
                on: true,
                beside: Some(OtherVoters { heard, of: 3 }),
            })
        };
        drain(NodeId(2)).apply(&mut topology, 4).unwrap();
        for node in [1, 3].map(NodeId) {
            let refused = drain(node).apply(&mut topology, 5).unwrap_err();
            assert!(refused.text.contains("is drained too"), "{refused}");
            assert!(topology.node(node).is_some_and(|info| !info.maintenance));
        }
        let stop = Command::SetMaintenance(SetMaintenance {
            node: NodeId(1),
            on: true,
            beside: None,
        });
        assert!(stop.apply(&mut topology, 6).unwrap().changed);
    }

    #[test]
    fn log_epoch_never_decreases() {
        let mut topology = Topology::new();
        let said = |boot, epoch| match up(NodeId(1), boot) {
            Command::NodeUp(up) => Command::NodeUp(NodeUp { epoch, ..up }),
            other => other,
        };
        for (index, (boot, epoch)) in (1..).zip([(7, 0), (8, 2), (8, 0), (9, 1)]) {
            said(boot, epoch).apply(&mut topology, index).unwrap();
        }
        assert_eq!(topology.node(NodeId(1)).map(|n| n.epoch), Some(2));
        let restored = Topology::restore(&topology.snapshot()).unwrap();
        assert_eq!(restored.node(NodeId(1)).map(|n| n.epoch), Some(2));
    }

    #[test]
    fn first_proposal_for_the_next_generation_wins() {
        let mut topology = Topology::new();
        let form = |generation, members: &[u64]| {
            Command::FormGroup(crate::command::FormGroup {
                group: GroupId(512),
                generation,
                members: members.iter().copied().map(MemberId).collect(),
            })
        };
        let mut changed =
            |index, command: Command| command.apply(&mut topology, index).unwrap().changed;
        assert!(!changed(1, form(2, &[1, 2])));
        assert!(!changed(1, form(1, &[])));
        assert!(changed(2, form(1, &[1, 2])));
        assert!(!changed(3, form(1, &[3, 4])));
        assert!(changed(4, form(2, &[3])));
        let restored = Topology::restore(&topology.snapshot()).unwrap();
        for topology in [&topology, &restored] {
            let formed = topology.formed(GroupId(512)).expect("formed");
            assert_eq!(
                (formed.generation, &formed.members[..]),
                (2, &[MemberId(3)][..])
            );
            assert!(topology.formed(GroupId(513)).is_none());
        }
    }
}
