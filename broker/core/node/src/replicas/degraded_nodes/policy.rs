//! Decisions about nodes that have a resource alarm, and about who takes over from a sick node.
//! All functions are pure.

use std::collections::BTreeSet;

use leveret_bytes::MemberId;

pub(crate) use crate::base::alarms::is_majority;

/// A paused replica is refreshed only if that frees at least this many bytes.
const REFRESH_GAIN_BYTES_MIN: u64 = 256 << 10;
/// A refresh must also free at least one in this many of the replica's bytes.
const REFRESH_GAIN_DIVISOR: u64 = 8;
/// A refresh may use one in this many of the node's free bytes.
const REFRESH_SPACE_DIVISOR: u64 = 8;
/// The bounds of the limit on what one refresh sends. A node without any free space writes the
/// messages into its preallocated segment, and the checkpoint into its disk reserve.
const REFRESH_BYTES_MIN: u64 = 128 << 10;
const REFRESH_BYTES_MAX: u64 = 64 << 20;

/// Chooses the members of a group to which its leader pauses replication: as many of `alarmed` as
/// leave a majority among the `available` members. The others keep taking entries, so that
/// acknowledgements commit and can end their alarms.
///
/// `alarmed` does not contain the leader, and lists the member that lags most first.
pub fn members_to_pause(
    voter_sets: &[BTreeSet<MemberId>],
    available: &BTreeSet<MemberId>,
    alarmed: &[MemberId],
) -> BTreeSet<MemberId> {
    let mut paused = BTreeSet::new();
    for member in alarmed {
        paused.insert(*member);
        if !is_majority(voter_sets, &(available - &paused)) {
            paused.remove(member);
        }
    }
    paused
}

/// The live messages of one replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Content {
    /// The number of messages.
    pub messages: u64,
    /// An estimate of their bytes in the journal.
    pub bytes: u64,
}

/// The size limit of a snapshot that *refreshes* a paused replica, or `None` if no refresh is due.
///
/// A paused replica applies no acknowledgements, so it keeps messages that were consumed long ago,
/// and they may be the cause of its alarm. A snapshot removes them. Each refresh shrinks the
/// replica, so their number is bounded.
pub fn refresh_limit(paused: Content, leader: Content, free_bytes: u64) -> Option<u64> {
    let gain = paused.bytes.saturating_sub(leader.bytes);
    let is_due = leader.messages < paused.messages
        && gain >= REFRESH_GAIN_BYTES_MIN.max(paused.bytes / REFRESH_GAIN_DIVISOR);
    let bytes_max = free_bytes / REFRESH_SPACE_DIVISOR;
    is_due.then_some(bytes_max.clamp(REFRESH_BYTES_MIN, REFRESH_BYTES_MAX))
}

/// Why a node gives its leaderships away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The node has a resource alarm, and must stop writing.
    Alarm,
    /// The node's disk or link is slow.
    Slow,
}

/// A reachable voter without an alarm that has nearly all of a group's log.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    /// The voter's member id.
    pub member: MemberId,
    /// The node accepts leaderships: it is not drained, starting, stopping or slow.
    pub is_willing: bool,
    /// The groups that the node leads: those of the same durability class, and all.
    pub leads: (usize, usize),
}

/// Chooses a group's next leader: the willing candidate that leads the fewest groups. Only an alarm
/// justifies a transfer to an unwilling one.
pub fn successor(
    cause: Cause,
    candidates: impl IntoIterator<Item = Candidate>,
) -> Option<MemberId> {
    let eligible = |c: &Candidate| c.is_willing || cause == Cause::Alarm;
    let candidates = candidates.into_iter().filter(eligible);
    let best = candidates.min_by_key(|c| (!c.is_willing, c.leads, c.member));
    best.map(|c| c.member)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pause(voter_sets: &[&[u64]], available: &[u64], alarmed: &[u64]) -> Vec<u64> {
        let set = |ids: &[u64]| BTreeSet::from_iter(ids.iter().copied().map(MemberId));
        let sets: Vec<_> = voter_sets.iter().map(|voters| set(voters)).collect();
        let alarmed = Vec::from_iter(alarmed.iter().copied().map(MemberId));
        let paused = members_to_pause(&sets, &set(available), &alarmed);
        Vec::from_iter(paused.iter().map(|member| member.0))
    }

    #[test]
    fn alarmed_members_are_paused_while_a_majority_remains() {
        let (three, five): (&[u64], &[u64]) = (&[1, 2, 3], &[1, 2, 3, 4, 5]);
        assert_eq!(pause(&[three], three, &[3]), [3]);
        assert_eq!(pause(&[three], &[1, 2], &[3]), [3], "it is down");
        assert!(pause(&[three], &[1, 3], &[3]).is_empty(), "node 2 is down");
        assert_eq!(pause(&[three], three, &[3, 2]), [3], "3 lags more");
        assert_eq!(pause(&[five], five, &[5, 4, 3]), [4, 5]);
        assert!(pause(&[&[1, 2]], &[1, 2], &[2]).is_empty());
        assert_eq!(pause(&[three], &[1, 2, 3, 4], &[4, 3]), [3, 4], "a learner");
        assert!(pause(&[], three, &[3]).is_empty());
    }

    #[test]
    fn member_that_a_membership_change_needs_is_not_paused() {
        assert!(pause(&[&[1, 2, 3], &[1, 3]], &[1, 2, 3], &[3]).is_empty());
        assert_eq!(pause(&[&[1, 2, 3], &[1, 2]], &[1, 2, 3], &[3]), [3]);
    }

    #[test]
    fn replica_is_refreshed_only_if_that_shrinks_it() {
        let kib = |messages: u64| Content {
            messages,
            bytes: messages << 10,
        };
        assert_eq!(refresh_limit(kib(8000), kib(0), 40 << 20), Some(5 << 20));
        assert_eq!(refresh_limit(kib(8000), kib(7000), 1 << 40), Some(64 << 20));
        assert_eq!(refresh_limit(kib(8000), kib(7001), 1 << 40), None);
        assert_eq!(refresh_limit(kib(8000), kib(9000), 1 << 40), None);
        assert_eq!(refresh_limit(kib(255), kib(0), 1 << 40), None);
        assert_eq!(refresh_limit(kib(8000), kib(0), 0), Some(128 << 10));
        let other_estimate = Content {
            bytes: 1 << 20,
            ..kib(8000)
        };
        assert_eq!(refresh_limit(kib(8000), other_estimate, 1 << 40), None);
    }

    #[test]
    fn successor_is_willing_and_leads_least() {
        let candidate = |member, is_willing, leads| Candidate {
            member: MemberId(member),
            is_willing,
            leads,
        };
        let unwilling = candidate(1, false, (0, 0));
        let all = [
            unwilling,
            candidate(2, true, (3, 5)),
            candidate(3, true, (2, 6)),
        ];
        assert_eq!(successor(Cause::Alarm, all), Some(MemberId(3)));
        assert_eq!(successor(Cause::Slow, all), Some(MemberId(3)));
        assert_eq!(successor(Cause::Alarm, [unwilling]), Some(MemberId(1)));
        assert_eq!(successor(Cause::Slow, [unwilling]), None);
    }
}
