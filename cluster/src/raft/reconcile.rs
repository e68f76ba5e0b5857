//! Moves a group towards its desired membership, one safe step at a time.
//!
//! The leader repeatedly calls [`next`] and executes the result. The function is stateless, so a
//! new leader resumes where the previous one stopped. The desired membership comes from the
//! metadata, which adds or removes one node at a time.
//!
//! A node that lost its log returns under a new member id. That id replaces the old one in a single
//! change, which keeps the number of voters constant.
//!
//! Otherwise additions precede removals: a member joins as a learner and is promoted when nearly
//! caught up, and only then is another removed. A departing leader first transfers its leadership.
//!
//! A removal waits until a majority of the remaining voters has replied to this leader. The new
//! voters count as soon as the change is appended, so the leader would otherwise lose its lease.

use std::collections::{BTreeMap, BTreeSet};

use leveret_bytes::MemberId;

use super::types::{Membership, node_of};

/// A learner is promoted when it lags by fewer entries than this. A busy group has more in flight.
pub(super) const NEAR_ENTRIES: u64 = 512;

/// A group's desired membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    /// The desired voters.
    pub voters: BTreeSet<MemberId>,
    /// The members to remove.
    pub gone: BTreeSet<MemberId>,
}

/// The group as its leader sees it.
#[derive(Clone, Debug)]
pub struct Present<'a> {
    /// The leader.
    pub me: MemberId,
    /// The latest membership in the log.
    pub membership: &'a Membership,
    /// Whether `membership` is committed.
    pub committed: bool,
    /// How far each member is behind, in entries. It omits the members without a recent reply.
    pub lag: &'a BTreeMap<MemberId, u64>,
}

/// The leader's next action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The membership is as desired.
    Done,
    /// Wait for a change to commit or a member to catch up.
    Wait,
    /// Complete a joint-consensus change that an earlier leader left unfinished.
    Flatten,
    /// Add the member as a learner.
    Add(MemberId),
    /// Promote the learner to voter.
    Promote(MemberId),
    /// Replace the first member, whose log was lost, with the same node's new member id.
    Replace(MemberId, MemberId),
    /// Transfer leadership to the member, because the leader is to be removed.
    HandOver(MemberId),
    /// Remove the member.
    Remove(MemberId),
}

/// The next step of the leader.
pub fn next(present: &Present<'_>, wanted: &Wanted) -> Step {
    let membership = present.membership;
    if !present.committed {
        return Step::Wait;
    }
    if membership.get_joint_config().len() > 1 {
        return Step::Flatten;
    }
    let voters: BTreeSet<MemberId> = membership.voter_ids().collect();
    let near = |member: &MemberId| {
        present
            .lag
            .get(member)
            .is_some_and(|lag| *lag < NEAR_ENTRIES)
    };
    let take_in = |member: &MemberId| {
        // If the group has a later member id of that node, this leader's metadata is stale and
        // names a dead member.
        let later = |other: &MemberId| node_of(*other) == node_of(*member) && other > member;
        if membership.nodes().any(|(other, ())| later(other)) {
            return Step::Wait;
        }
        if membership.get_node(member).is_none() {
            return Step::Add(*member);
        }
        let same = |old: &&MemberId| {
            node_of(**old) == node_of(*member) && voters.contains(*old) && **old != present.me
        };
        match (near(member), wanted.gone.iter().find(same)) {
            (true, Some(old)) => Step::Replace(*old, *member),
            (true, None) => Step::Promote(*member),
            (false, _) => Step::Wait,
        }
    };
    // A stalled or dead learner must not block the promotion of others.
    let mut steps = wanted.voters.difference(&voters).map(take_in).peekable();
    if steps.peek().is_some() {
        return steps.find(|step| *step != Step::Wait).unwrap_or(Step::Wait);
    }
    // Remove the leader last, so that it can make the other changes.
    let there = |member: &&MemberId| membership.get_node(member).is_some();
    let going = || wanted.gone.iter().filter(there);
    let has_replied =
        |member: &&MemberId| **member == present.me || present.lag.contains_key(member);
    let is_spare = |member: &&MemberId| {
        let remaining = || voters.iter().filter(|voter| voter != member);
        remaining().filter(has_replied).count() * 2 > remaining().count()
    };
    let mut others = going().filter(|member| **member != present.me).peekable();
    if others.peek().is_some() {
        let spare = others.find(is_spare);
        return spare.map_or(Step::Wait, |member| Step::Remove(*member));
    }
    if going().next().is_none() {
        return Step::Done;
    }
    let stay = voters.iter().filter(|member| !wanted.gone.contains(member));
    let nearest = stay
        .filter(|member| near(member))
        .min_by_key(|member| present.lag.get(member));
    nearest.map_or(Step::Wait, |member| Step::HandOver(*member))
}

#[cfg(test)]
mod tests {
    use leveret_bytes::NodeId;

    use super::super::types::member_id;
    use super::*;

    const M1: MemberId = MemberId(1);
    const M2: MemberId = MemberId(2);
    const M3: MemberId = MemberId(3);
    const M4: MemberId = MemberId(4);
    const M5: MemberId = MemberId(5);

    fn membership(configs: &[&[MemberId]], learners: &[MemberId]) -> Membership {
        let configs = configs.iter().map(|c| c.iter().copied().collect());
        Membership::new_with_defaults(configs.collect(), learners.iter().copied())
    }

    fn step(
        membership: &Membership,
        lag: &[(MemberId, u64)],
        voters: &[MemberId],
        gone: &[MemberId],
    ) -> Step {
        step_of(M1, membership, lag, voters, gone)
    }

    fn step_of(
        me: MemberId,
        membership: &Membership,
        lag: &[(MemberId, u64)],
        voters: &[MemberId],
        gone: &[MemberId],
    ) -> Step {
        let lag = lag.iter().copied().collect();
        let present = Present {
            me,
            membership,
            committed: true,
            lag: &lag,
        };
        let wanted = Wanted {
            voters: voters.iter().copied().collect(),
            gone: gone.iter().copied().collect(),
        };
        next(&present, &wanted)
    }

    const LAG: &[(MemberId, u64)] = &[(M1, 0), (M2, 3), (M3, 1)];

    #[test]
    fn learner_is_promoted_when_caught_up() {
        let three = membership(&[&[M1, M2, M3]], &[]);
        assert_eq!(step(&three, LAG, &[M1, M2, M3], &[]), Step::Done);
        assert_eq!(step(&three, LAG, &[M1, M2, M3, M4], &[]), Step::Add(M4));
        let learns = membership(&[&[M1, M2, M3]], &[M4]);
        assert_eq!(step(&learns, LAG, &[M1, M2, M3, M4], &[]), Step::Wait);
        assert_eq!(step(&learns, &[(M4, NEAR_ENTRIES)], &[M4], &[]), Step::Wait);
        assert_eq!(step(&learns, &[(M4, 5)], &[M4], &[]), Step::Promote(M4));
    }

    #[test]
    fn removals_follow_additions_with_leader_last() {
        let four = membership(&[&[M1, M2, M3]], &[M4]);
        assert_eq!(step(&four, LAG, &[M1, M3, M4], &[M2]), Step::Wait);
        let four = membership(&[&[M1, M2, M3, M4]], &[]);
        assert_eq!(step(&four, LAG, &[M1, M3, M4], &[M2]), Step::Remove(M2));
        assert_eq!(step(&four, LAG, &[M3, M4], &[M1, M2]), Step::Remove(M2));
        let three = membership(&[&[M1, M2, M3]], &[]);
        assert_eq!(step(&three, LAG, &[M2, M3], &[M1]), Step::HandOver(M3));
        assert_eq!(step(&three, &[(M2, 9000)], &[M2, M3], &[M1]), Step::Wait);
        let learns = membership(&[&[M1, M2, M3]], &[M5]);
        assert_eq!(step(&learns, LAG, &[M1, M2, M3], &[M5]), Step::Remove(M5));
    }

    #[test]
    fn node_with_lost_log_replaces_its_old_member_id() {
        let (one, two, old, new) = (
            member_id(NodeId(1), 0),
            member_id(NodeId(2), 0),
            member_id(NodeId(3), 0),
            member_id(NodeId(3), 1),
        );
        let near = &[(one, 0), (two, 1), (new, 2)];
        let step = |now: &Membership| step_of(one, now, near, &[one, two, new], &[old]);
        let before = membership(&[&[one, two, old]], &[]);
        assert_eq!(step(&before), Step::Add(new));
        let learns = membership(&[&[one, two, old]], &[new]);
        assert_eq!(step(&learns), Step::Replace(old, new));
        let after = membership(&[&[one, two, new]], &[]);
        assert_eq!(step(&after), Step::Done);
    }

    #[test]
    fn dead_learner_does_not_block_other_promotions() {
        let [one, four, five] = [1, 4, 5].map(|node| member_id(NodeId(node), 0));
        let [(two, dead), (three, again)] =
            [2, 3].map(|n| (member_id(NodeId(n), 0), member_id(NodeId(n), 1)));
        let near = &[(one, 0), (again, 1), (four, 0), (five, 0)];
        let wanted = [one, dead, again, four, five];
        let step = |now: &Membership| step_of(one, now, near, &wanted, &[two, three]);
        let voters = &[one, two, three, four, five][..];
        assert_eq!(step(&membership(&[voters], &[dead])), Step::Add(again));
        let learn = membership(&[voters], &[dead, again]);
        assert_eq!(step(&learn), Step::Replace(three, again));
        // No member is removed until all desired voters are promoted.
        let votes = membership(&[&[one, two, again, four, five]], &[dead]);
        assert_eq!(step(&votes), Step::Wait);
    }

    /// Regression from simulation seed 3958: a dead fourth voter cost the majority permanently.
    #[test]
    fn leader_with_stale_metadata_adds_no_dead_member() {
        let (one, three) = (member_id(NodeId(1), 0), member_id(NodeId(3), 0));
        let [oldest, older, newer] = [0, 3, 4].map(|epoch| member_id(NodeId(2), epoch));
        let near = &[(one, 0), (older, 1), (newer, 1), (three, 2)];
        let step = |now: &Membership| step_of(one, now, near, &[one, older, three], &[oldest]);
        let votes = membership(&[&[one, newer, three]], &[]);
        assert_eq!(step(&votes), Step::Wait);
        let learns = membership(&[&[one, oldest, three]], &[older, newer]);
        assert_eq!(step(&learns), Step::Wait);
    }

    #[test]
    fn unfinished_joint_change_is_completed_first() {
        let joint = membership(&[&[M1, M2, M3], &[M1, M2, M3, M4]], &[]);
        assert_eq!(step(&joint, LAG, &[M1, M2, M3], &[M4]), Step::Flatten);
        let lag = BTreeMap::new();
        let present = Present {
            me: M1,
            membership: &joint,
            committed: false,
            lag: &lag,
        };
        assert_eq!(next(&present, &Wanted::default()), Step::Wait);
    }

    #[test]
    fn removal_needs_replies_from_a_majority_of_the_remaining_voters() {
        let three = membership(&[&[M1, M2, M3]], &[]);
        assert_eq!(step(&three, &[(M2, 0)], &[M1, M3], &[M2]), Step::Wait);
        assert_eq!(
            step(&three, &[(M3, 9000)], &[M1, M3], &[M2]),
            Step::Remove(M2)
        );
        // The dead voter goes first, because the group needs the other one until then.
        assert_eq!(step(&three, &[(M2, 0)], &[M1], &[M2, M3]), Step::Remove(M3));
        let two = membership(&[&[M1, M2]], &[]);
        assert_eq!(step(&two, &[], &[M1], &[M2]), Step::Remove(M2));
    }

    #[test]
    fn last_voter_is_not_removed() {
        let one = membership(&[&[M1]], &[M2]);
        assert_eq!(step(&one, LAG, &[], &[M1]), Step::Wait);
    }
}
