//! Chooses the single active consumer of each of a stream's consumer groups.
//!
//! A member is a passive consumer whose [`MemberLink`] keeps its role. The log has
//! nothing of it: a new leader learns the groups when the sessions reattach their consumers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The state of a member of a consumer group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupRole {
    /// The member must not read.
    Waiting = 0,
    /// The member is the group's reader.
    Active = 1,
    /// The member must stop reading. No other becomes active until it reports that it has.
    Deactivating = 2,
}

/// A consumer's place in a consumer group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Membership {
    /// A digest of the group's name.
    pub group: [u64; 2],
    /// The stream's index in its super stream.
    pub partition: Option<u32>,
    /// The position in the order of arrival, from 1. It is 0 until a leader has assigned it.
    pub arrival: u64,
    /// The member's role.
    pub role: GroupRole,
}

/// The connection of a member, seen from its stream.
pub trait MemberLink: std::fmt::Debug + Send + Sync {
    /// The place with which the member attaches to a leader.
    fn membership(&self) -> Membership;

    /// Reports the member's new place.
    fn set_membership(&self, membership: Membership);
}

/// The consumer groups of one stream. A member is named by the index of its consumer.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    members: BTreeMap<u32, Membership>,
    links: BTreeMap<u32, Arc<dyn MemberLink>>,
    groups: BTreeMap<[u64; 2], Group>,
    /// The groups whose roles may be wrong.
    changed: BTreeSet<[u64; 2]>,
    /// The members whose links do not have their membership yet.
    unreported: Vec<u32>,
}

#[derive(Debug, Default)]
struct Group {
    /// The arrival and the index of each member, sorted.
    order: Vec<(u64, u32)>,
    /// The members that are not waiting, in the order in which this leader has learned of that. There
    /// are several only if a member has returned after it was replaced.
    holders: Vec<u32>,
}

impl Groups {
    /// Whether a member may join. A new one must have the partition of its group's oldest member.
    pub fn admits(&self, member: &Membership) -> bool {
        let group = self.groups.get(&member.group);
        let oldest = group.and_then(|group| self.members.get(&group.order.first()?.1));
        member.arrival > 0 || oldest.is_none_or(|oldest| oldest.partition == member.partition)
    }

    pub fn join(&mut self, index: u32, link: Arc<dyn MemberLink>) {
        let mut member = link.membership();
        self.links.insert(index, link);
        let group = self.groups.entry(member.group).or_default();
        if member.arrival == 0 {
            member.arrival = group
                .order
                .last()
                .map_or(1, |(last, _)| last.saturating_add(1));
            self.unreported.push(index);
        }
        let at = group
            .order
            .partition_point(|other| *other < (member.arrival, index));
        group.order.insert(at, (member.arrival, index));
        group
            .holders
            .extend((member.role != GroupRole::Waiting).then_some(index));
        self.members.insert(index, member);
        self.changed.insert(member.group);
    }

    pub fn has_member(&self, index: u32) -> bool {
        self.members.contains_key(&index)
    }

    pub fn leave(&mut self, index: u32) {
        self.links.remove(&index);
        if let Some(member) = self.members.remove(&index)
            && let Some(group) = self.groups.get_mut(&member.group)
        {
            if let Ok(at) = group.order.binary_search(&(member.arrival, index)) {
                group.order.remove(at);
            }
            group.holders.retain(|holder| *holder != index);
            if group.order.is_empty() {
                self.groups.remove(&member.group);
            }
            self.unreported.retain(|other| *other != index);
            self.changed.insert(member.group);
        }
    }

    /// Ends a member's deactivation. Returns `false` if it has none.
    pub fn end_deactivation(&mut self, index: u32) -> bool {
        let member = self.members.get_mut(&index);
        let Some(member) = member.filter(|member| member.role == GroupRole::Deactivating) else {
            return false;
        };
        member.role = GroupRole::Waiting;
        if let Some(group) = self.groups.get_mut(&member.group) {
            group.holders.retain(|holder| *holder != index);
        }
        self.changed.insert(member.group);
        true
    }

    /// Stops waiting for a group's deactivations. Returns whether the group exists.
    pub fn force_activation(&mut self, name: [u64; 2]) -> bool {
        let Some(group) = self.groups.get(&name) else {
            return false;
        };
        for index in group.holders.clone() {
            if self.end_deactivation(index) {
                self.unreported.push(index);
            }
        }
        true
    }

    /// Whether the active member of a group may be on a node that has not reattached.
    pub fn has_vacancy(&self) -> bool {
        self.groups.values().any(|group| group.holders.is_empty())
    }

    /// Assigns the roles in the groups that have changed, and tells the members.
    #[inline]
    pub fn assign_roles(&mut self) {
        while let Some(name) = self.changed.pop_first() {
            self.choose(name);
        }
        self.unreported.dedup();
        for index in self.unreported.drain(..) {
            if let Some((link, member)) = self.links.get(&index).zip(self.members.get(&index)) {
                link.set_membership(*member);
            }
        }
    }

    fn choose(&mut self, name: [u64; 2]) -> Option<()> {
        let group = self.groups.get_mut(&name)?;
        let (_, oldest) = *group.order.first()?;
        let is_active = |index: &u32| {
            self.members
                .get(index)
                .is_some_and(|member| member.role == GroupRole::Active)
        };
        let active = Vec::from_iter(group.holders.iter().copied().filter(is_active));
        let chosen = match self.members.get(&oldest)?.partition {
            Some(partition) => group.order.get(partition as usize % group.order.len())?.1,
            None => *active.first().unwrap_or(&oldest),
        };
        // A member that has returned must not continue from its old position, even if it is chosen.
        let keeps = group
            .holders
            .first()
            .copied()
            .filter(|first| *first == chosen);
        for index in active.into_iter().filter(|index| Some(*index) != keeps) {
            self.members.get_mut(&index)?.role = GroupRole::Deactivating;
            self.unreported.push(index);
        }
        if group.holders.is_empty() {
            self.members.get_mut(&chosen)?.role = GroupRole::Active;
            group.holders.push(chosen);
            self.unreported.push(chosen);
        }
        Some(())
    }
}
