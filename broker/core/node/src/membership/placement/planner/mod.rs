//! Decides which replica moves next. It is a pure function of the metadata and of [`Conditions`],
//! so a new metadata leader continues where the last one stopped.
//!
//! A move is two changes: an addition, which leaves the group with a surplus, and then the removal
//! of the group's worst member. Both use the same cost, and an optional move starts
//! only if it lowers that cost, so moves come to an end.

#[cfg(test)]
mod tests;
mod view;

use std::collections::BTreeSet;

use leveret_bytes::{GroupId, NodeId};
use leveret_topology::{Outlook, PlacementChange, ReplicaState, Topology};

use self::view::{Group, Host, groups, hosts};

/// The most changes that [`balanced`] tries out.
const REHEARSED_CHANGES_MAX: usize = 2000;

/// What the planner needs to know beyond the metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    /// The nodes that the caller reaches, including itself.
    pub reachable: BTreeSet<NodeId>,
    /// The nodes that have no room for another replica.
    pub full: BTreeSet<NodeId>,
}

/// Why a group's members change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The node that is being added cannot finish its copy, or is not to keep it.
    Cancel,
    /// The group has more replicas than it is to have.
    Surplus,
    /// The node must give up its replica, and no other node can take it.
    NoReplacement,
    /// The group lacks a replica, or will once a node has given up its own.
    Rebuild,
    /// A policy or an operator names the node.
    Named,
    /// The move spreads the group over more zones.
    Zones,
    /// The move evens out the nodes' replica counts.
    Balance,
}

impl Reason {
    /// Whether the group already has all its replicas, so that the move may wait.
    pub(crate) fn is_optional(self) -> bool {
        matches!(self, Reason::Zones | Reason::Balance)
    }
}

/// One change of a group's members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Move {
    /// The group's id.
    pub group: GroupId,
    /// The node that gets or loses a replica.
    pub node: NodeId,
    /// Why it does.
    pub reason: Reason,
    change: PlacementChange,
}

impl Move {
    fn new(of: &Group, host: &Host, reason: Reason) -> Move {
        let (group, revision, node) = (of.id, of.placed.revision, host.id);
        let change = match reason {
            Reason::Cancel | Reason::Surplus | Reason::NoReplacement => PlacementChange::Remove {
                group,
                revision,
                node,
            },
            _ => PlacementChange::Add {
                group,
                revision,
                node,
            },
        };
        Move {
            group,
            node,
            reason,
            change,
        }
    }

    /// Whether the node gets a replica.
    pub(super) fn is_addition(&self) -> bool {
        matches!(self.change, PlacementChange::Add { .. })
    }

    /// The change to propose.
    pub fn change(&self) -> PlacementChange {
        self.change.clone()
    }
}

/// The next change, or `None` if there is nothing to do until the inputs change.
///
/// A node receives one replica at a time, and the group with the fewest live replicas goes first.
/// An optional move starts only when no other is in flight. A group without a majority neither
/// moves nor holds up the others.
pub(crate) fn next_move(topology: &Topology, conditions: &Conditions) -> Option<Move> {
    next_fitting_move(topology, conditions, &[])
}

/// Like [`next_move`], but adds none of the `too_large` groups to the node that it is listed with.
pub(super) fn next_fitting_move(
    topology: &Topology,
    conditions: &Conditions,
    too_large: &[(GroupId, NodeId)],
) -> Option<Move> {
    let mut hosts = hosts(topology, conditions);
    for (group, node) in too_large {
        if let Some(host) = hosts.get_mut(node) {
            host.too_large.push(*group);
        }
    }
    let all = groups(topology, &hosts);
    if let Some(cancellation) = all.iter().find_map(cancellation) {
        return Some(cancellation);
    }
    let available = all.iter().filter(|group| group.has_majority());
    let (mut settled, moving): (Vec<&Group>, Vec<&Group>) =
        available.partition(|group| group.placed.is_settled());
    if let Some(removal) = settled.iter().copied().find_map(removal) {
        return Some(removal);
    }
    let adding = moving.iter().flat_map(|g| g.hosts_in(ReplicaState::Adding));
    let receiving: BTreeSet<NodeId> = adding.map(|host| host.id).collect();
    settled.sort_by_key(|group| group.voters.iter().filter(|host| host.is_live).count());
    let mut additions = settled.iter().copied().filter_map(addition);
    let due = additions.find(|planned| !receiving.contains(&planned.node));
    // The groups that those queues will get change the balance.
    let awaits_groups = || topology.undirected_queues().next().is_some();
    if due.is_some() || !moving.is_empty() || awaits_groups() {
        return due;
    }
    let improvements = settled.iter().copied().filter_map(improvement);
    let best = improvements.max_by_key(|(gain, _)| *gain);
    best.map(|(_, best)| best)
}

/// The placement in which the planner's changes end.
pub(crate) fn balanced(mut outlook: Outlook, conditions: &Conditions) -> Outlook {
    for _ in 0..REHEARSED_CHANGES_MAX {
        let topology = outlook.topology();
        let unsettled = topology
            .placed_groups()
            .find(|(_, placed)| !placed.is_settled());
        let settlement = unsettled.map(|(group, placed)| PlacementChange::Settle {
            group,
            revision: placed.revision,
        });
        let next = settlement.or_else(|| Some(next_move(topology, conditions)?.change));
        if !next.is_some_and(|change| outlook.apply(change)) {
            break;
        }
    }
    outlook
}

/// The nodes on which a group would start again empty. There are none if no node can take it.
pub(super) fn new_members(
    topology: &Topology,
    conditions: &Conditions,
    id: GroupId,
) -> Vec<NodeId> {
    let hosts = hosts(topology, conditions);
    let all = groups(topology, &hosts);
    let group = all.iter().filter(|group| group.id == id);
    group.flat_map(Group::new_members).map(|h| h.id).collect()
}

/// Cancels an addition that cannot finish, which would block all other changes of its group.
fn cancellation(group: &Group) -> Option<Move> {
    let mut adding = group.hosts_in(ReplicaState::Adding);
    let is_unwanted = |host: &Host| {
        if group.needs_refuge() {
            host.is_leaving()
        } else {
            group.must_go(host)
        }
    };
    let host = adding.find(|host| host.is_down || host.is_full || is_unwanted(host))?;
    Some(Move::new(group, host, Reason::Cancel))
}

/// Removes a settled group's worst member, if it is surplus or cannot be replaced.
fn removal(group: &Group) -> Option<Move> {
    let voters = group.voters.iter().copied();
    let worst = voters.max_by_key(|host| {
        (
            group.must_go(host),
            group.must_go(host) && !host.is_only_absent(),
            !group.is_named(host),
            host.is_leaving(),
            !host.is_live,
            group.cost(host, &group.voters),
            host.total_load(),
        )
    })?;
    let reason = if group.voters.len() > group.wanted() {
        Reason::Surplus
    } else {
        // An absent node may return, and a live one can wait for a replacement that is away.
        let waits = worst.is_only_absent() || (worst.is_live && group.awaits_a_node());
        if !group.must_go(worst) || waits || group.candidates().next().is_some() {
            return None;
        }
        Reason::NoReplacement
    };
    let rest = group.voters.iter().filter(|host| host.id != worst.id);
    let keeps_majority = rest.filter(|host| host.is_live).count() * 2 >= group.voters.len();
    keeps_majority.then(|| Move::new(group, worst, reason))
}

/// Adds a replica that a settled group must have.
fn addition(group: &Group) -> Option<Move> {
    if group.voters.len() > group.wanted() {
        return None;
    }
    let mut staying = group.voters.clone();
    staying.retain(|host| !group.must_go(host));
    let best = group.best_of(group.candidates(), &staying);
    let best = best.or_else(|| group.refuge())?;
    if staying.len() < group.wanted() {
        Some(Move::new(group, best, Reason::Rebuild))
    } else if group.is_named(best) {
        Some(Move::new(group, best, Reason::Named))
    } else {
        None
    }
}

/// The best optional move of a settled group, and by how much it lowers each part of the cost.
fn improvement(group: &Group) -> Option<((isize, isize), Move)> {
    let is_steady = |host: &&Host| host.is_live && !host.is_drained && !group.must_go(host);
    if group.voters.len() != group.wanted() || !group.voters.iter().all(is_steady) {
        return None;
    }
    let gain_of = |to: &Host| {
        let mut members = group.voters.clone();
        members.push(to);
        let sources = group.voters.iter().filter(|host| !group.is_named(host));
        let from = sources.map(|host| group.cost(host, &members)).max()?;
        let to = group.cost(to, &members);
        // The target's load does not include this replica yet.
        Some((from.zone - to.zone, from.load - (to.load + 1)))
    };
    let gains = group.candidates().filter_map(|to| Some((gain_of(to)?, to)));
    let (gain, to) = gains.max_by_key(|(gain, to)| (*gain, -to.total_load()))?;
    let reason = match gain.0 {
        0 => Reason::Balance,
        _ => Reason::Zones,
    };
    (gain > (0, 0)).then(|| (gain, Move::new(group, to, reason)))
}
