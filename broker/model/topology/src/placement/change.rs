//! The commands that change the group table.

use std::collections::BTreeSet;

use leveret_bytes::{GroupId, MemberId, NodeId};
use serde::{Deserialize, Serialize};

use super::{ADMISSIONS_MAX, PlacedGroup, PlacedReplica, ReplicaState};
use crate::command::FormGroup;
use crate::model::{Name, NodeInfo, NodeState};
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::state::Topology;

/// A change of the group table. One that names a `revision` is refused unless the group still has
/// it, so a late or repeated proposal does nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlacementChange {
    /// Records a node's configuration.
    Describe {
        /// The node's id.
        node: NodeId,
        /// Its zone, or the empty name.
        zone: Name,
        /// Its default replica count.
        default_replicas: Option<u8>,
    },
    /// Sets whether a node is to hold no placed replica.
    Vacate {
        /// The node's id.
        node: NodeId,
        /// The new value.
        vacated: bool,
    },
    /// Marks a node that is down as absent, until it announces itself again.
    MarkAbsent {
        /// The node's id.
        node: NodeId,
    },
    /// Asks for a replica of a group on a node. See [`MemberRules`](super::MemberRules).
    Pin {
        /// The group's id.
        group: GroupId,
        /// The node's id.
        node: NodeId,
    },
    /// Asks that a node hold no replica of a group. See [`MemberRules`](super::MemberRules).
    Exclude {
        /// The group's id.
        group: GroupId,
        /// The node's id.
        node: NodeId,
    },
    /// Adds a member of the cluster to a group, under a new admission.
    Add {
        /// The group's id.
        group: GroupId,
        /// The group's revision.
        revision: u64,
        /// The node's id.
        node: NodeId,
    },
    /// Removes a node from a group, or cancels its addition. It cannot be undone.
    Remove {
        /// The group's id.
        group: GroupId,
        /// The group's revision.
        revision: u64,
        /// The node's id.
        node: NodeId,
    },
    /// The group's leader reports that its committed members are the group's targets.
    Settle {
        /// The group's id.
        group: GroupId,
        /// The group's revision.
        revision: u64,
    },
    /// A node reports that its replica has a durable log.
    Started {
        /// The group's id.
        group: GroupId,
        /// The node's id.
        node: NodeId,
        /// The admission that the log belongs to.
        admission: u16,
    },
    /// Starts the group's next generation, empty, on `nodes`. Its messages are lost.
    Recreate {
        /// The group's id.
        group: GroupId,
        /// The group's revision.
        revision: u64,
        /// The new voters, the first leader first.
        nodes: Vec<NodeId>,
    },
    /// Starts the group's next generation on one of its holders, with all that is in its log.
    Inherit {
        /// The group's id.
        group: GroupId,
        /// The group's revision.
        revision: u64,
        /// The holder's id.
        node: NodeId,
    },
}

impl Topology {
    pub(crate) fn apply_placement_change(
        &mut self,
        index: u64,
        change: PlacementChange,
    ) -> Result<Outcome, Refusal> {
        match change {
            PlacementChange::Describe {
                node,
                zone,
                default_replicas,
            } => {
                self.check_known(node)?;
                let settings = self.table.nodes.entry(node).or_default();
                (settings.zone, settings.default_replicas) = (zone, default_replicas);
            }
            PlacementChange::Vacate { node, vacated } => {
                self.check_known(node)?;
                if vacated && self.eligible_nodes().all(|other| other.id == node) {
                    return Err(Refusal::precondition("no other node can hold replicas"));
                }
                self.table.set_vacated(node, vacated);
            }
            PlacementChange::MarkAbsent { node } => {
                if self.node(node).is_none_or(|node| node.up) {
                    return Err(Refusal::precondition(format!("node {node} is not down")));
                }
                self.table.nodes.entry(node).or_default().absent = true;
            }
            PlacementChange::Pin { group, node } => {
                self.check_known(node)?;
                self.placed_mut(group)?.pin(node);
            }
            PlacementChange::Exclude { group, node } => {
                self.check_known(node)?;
                self.placed_mut(group)?.exclude(node);
            }
            PlacementChange::Started {
                group,
                node,
                admission,
            } => {
                if let Some(replica) = self.placed_mut(group)?.replicas.get_mut(&node) {
                    replica.started |= replica.admission == admission;
                }
            }
            PlacementChange::Add {
                group,
                revision,
                node,
            } => self.revise(index, (group, revision), |topology, placed| {
                topology.add_replica(placed, node)
            })?,
            PlacementChange::Remove {
                group,
                revision,
                node,
            } => self.revise(index, (group, revision), |_, placed| placed.remove(node))?,
            PlacementChange::Settle { group, revision } => {
                self.revise(index, (group, revision), |topology, placed| {
                    placed.settle(topology);
                    Ok(())
                })?;
            }
            PlacementChange::Recreate {
                group,
                revision,
                nodes,
            } => {
                self.revise(index, (group, revision), |topology, placed| {
                    topology.recreate(placed, &nodes)
                })?;
                self.raise_generation(index, group, nodes)?;
            }
            PlacementChange::Inherit {
                group,
                revision,
                node,
            } => {
                self.revise(index, (group, revision), |topology, placed| {
                    let is_holder = placed.replica(node).is_some();
                    topology.recreate(placed, &[node])?;
                    placed.is_inherited = is_holder;
                    Ok(())
                })?;
                self.raise_generation(index, group, vec![node])?;
            }
        }
        Ok(Outcome {
            changed: true,
            ..Outcome::default()
        })
    }

    fn raise_generation(
        &mut self,
        index: u64,
        group: GroupId,
        nodes: Vec<NodeId>,
    ) -> Result<(), Refusal> {
        let form = FormGroup {
            group,
            generation: self.formed(group).map_or(0, |f| f.generation) + 1,
            // Every release has stored node ids here. A placed group reads only its replicas.
            members: nodes.into_iter().map(|node| MemberId(node.0)).collect(),
        };
        self.apply_form_group(index, &form).map(drop)
    }

    fn check_known(&self, node: NodeId) -> Result<(), Refusal> {
        if self.nodes.contains_key(&node) {
            Ok(())
        } else {
            Err(Refusal::precondition(format!("node {node} is no member")))
        }
    }

    fn placed_mut(&mut self, group: GroupId) -> Result<&mut PlacedGroup, Refusal> {
        let placed = self.table.groups.get_mut(&group);
        placed.ok_or_else(|| Refusal::precondition(format!("group {group} is not a placed group")))
    }

    /// Changes a copy of a group that has `revision`, and stores it unless `change` refuses.
    fn revise(
        &mut self,
        index: u64,
        (group, revision): (GroupId, u64),
        change: impl FnOnce(&Topology, &mut PlacedGroup) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        let mut placed = self.placed_mut(group)?.clone();
        if placed.revision != revision {
            return Err(Refusal::precondition(format!(
                "the members of group {group} have changed meanwhile"
            )));
        }
        change(self, &mut placed)?;
        placed.revision = index;
        self.table.groups.insert(group, placed);
        Ok(())
    }

    /// The next admission of a node that may be added to a group: a full member, or a holder.
    fn next_admission(&self, placed: &PlacedGroup, node: NodeId) -> Result<u16, Refusal> {
        let is_fit = |n: &&NodeInfo| n.state == NodeState::Member || placed.replica(node).is_some();
        let Some(info) = self.node(node).filter(is_fit) else {
            return Err(Refusal::precondition(format!(
                "node {node} is not a full member of the cluster"
            )));
        };
        match placed.replicas.get(&node).map_or(0, |r| r.admission) {
            last if last < ADMISSIONS_MAX => Ok(last + 1),
            _ => Err(Refusal::precondition(format!(
                "{} was added to this group {ADMISSIONS_MAX} times, which is the limit",
                info.name
            ))),
        }
    }

    fn add_replica(&self, placed: &mut PlacedGroup, node: NodeId) -> Result<(), Refusal> {
        if placed.replica(node).is_some() {
            return Err(Refusal::precondition("the node has a replica already"));
        }
        let replica = PlacedReplica {
            admission: self.next_admission(placed, node)?,
            state: ReplicaState::Adding,
            started: false,
            epoch: self.epoch_of(node),
        };
        placed.replicas.insert(node, replica);
        Ok(())
    }

    fn recreate(&self, placed: &mut PlacedGroup, nodes: &[NodeId]) -> Result<(), Refusal> {
        if nodes.is_empty() || nodes.iter().collect::<BTreeSet<_>>().len() < nodes.len() {
            return Err(Refusal::precondition("a group needs distinct nodes"));
        }
        for node in nodes {
            self.next_admission(placed, *node)?;
        }
        self.begin_generation(placed, nodes);
        Ok(())
    }
}

impl PlacedGroup {
    fn remove(&mut self, node: NodeId) -> Result<(), Refusal> {
        if self.voters().all(|voter| voter == node) {
            return Err(Refusal::precondition("the node has the only replica"));
        }
        match self.replicas.get_mut(&node) {
            Some(replica) if replica.state != ReplicaState::Removed => {
                replica.state = ReplicaState::Removing;
                Ok(())
            }
            _ => Err(Refusal::precondition("the node has no replica")),
        }
    }

    fn settle(&mut self, topology: &Topology) {
        for (node, replica) in &mut self.replicas {
            replica.epoch = topology.epoch_of(*node);
            replica.state = match replica.state {
                ReplicaState::Adding | ReplicaState::Voter => ReplicaState::Voter,
                ReplicaState::Removing | ReplicaState::Removed => ReplicaState::Removed,
            };
        }
    }
}
