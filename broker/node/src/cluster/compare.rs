//! Whether all mirrors are equal at the same index: what `check_mirrors` asks.
//!
//! The node that is asked makes a check of the next number and asks every node for it. Each node proposes it in the groups that it leads,
//! waits until its own mirrors have applied it, and answers what they noted (`mirror::noted`). So all digests of a group are of one index, however
//! many entries are on their way, and nothing stands still for it. A group whose members have not all noted the same entry (a leader went, a
//! mirror was given a snapshot) is asked again with the next number, until the time is up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use leveret_cluster::raft::types::{Payload, node_of};
use leveret_cluster::{GroupId, METADATA_GROUP};
use leveret_replication::digests::{CheckId, Noted, Seen};
use leveret_replication::session::Leader;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Mirror;
use crate::cluster::rpc::Matter;

/// How long the first check is waited for; each later one twice as long as the one before.
const FIRST: Duration = Duration::from_secs(4);
/// Between two looks at what this node's mirrors have applied.
const LOOK: Duration = Duration::from_millis(10);
/// How much longer than a node waits its answer is waited for.
const ANSWER: Duration = Duration::from_secs(1);
/// A node waits no longer for its own mirrors, whatever it is asked.
const PATIENCE_MAX: Duration = Duration::from_secs(60);

/// See `mirror::noted`.
#[derive(Debug, Default)]
pub struct Compared {
    last: AtomicU64,
    metadata: Mutex<Noted>,
}

/// A question to a node.
#[derive(Debug, Serialize, Deserialize)]
struct Question {
    id: CheckId,
    groups: Vec<GroupId>,
    within_ms: u64,
}

/// What a node's mirrors noted, by group.
type Answer = BTreeMap<GroupId, Seen>;

/// What is known of one mirror.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mirrors {
    /// What it was.
    Seen(Seen),
    /// Its node has answered; the mirror has not applied the check in time.
    Behind,
    /// Its node has not answered, or is not there.
    Silent,
}

/// One group.
#[derive(Clone, Debug)]
pub struct GroupCheck {
    /// Its number.
    pub group: GroupId,
    /// Its members' nodes, and what is known of each.
    pub members: BTreeMap<u64, Mirrors>,
}

/// What came of a group's comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// All members were equal at one index.
    Equal,
    /// Two members differed at one index.
    Different,
    /// Not all members were seen at one index; those that were are equal.
    Unknown,
}

impl GroupCheck {
    fn of(group: GroupId, members: &BTreeSet<u64>, answers: &BTreeMap<u64, Answer>) -> GroupCheck {
        let seen = |node: &u64| match answers.get(node).map(|answer| answer.get(&group)) {
            Some(Some(seen)) => Mirrors::Seen(seen.clone()),
            Some(None) => Mirrors::Behind,
            None => Mirrors::Silent,
        };
        GroupCheck {
            group,
            members: members.iter().map(|node| (*node, seen(node))).collect(),
        }
    }

    fn seen(&self) -> impl Iterator<Item = &Seen> {
        self.members.values().filter_map(|member| match member {
            Mirrors::Seen(seen) => Some(seen),
            Mirrors::Behind | Mirrors::Silent => None,
        })
    }

    /// What came of it.
    pub fn verdict(&self) -> Verdict {
        let mut at: BTreeMap<u64, &str> = BTreeMap::new();
        for seen in self.seen() {
            if *at.entry(seen.index).or_insert(&seen.digest) != seen.digest {
                return Verdict::Different;
            }
        }
        match at.len() == 1 && self.seen().count() == self.members.len() {
            true => Verdict::Equal,
            false => Verdict::Unknown,
        }
    }
}

impl Mirror {
    /// This node's metadata come to a check.
    pub(crate) fn note(&self, id: CheckId, look: impl FnOnce() -> Seen) {
        self.compared.metadata.lock().note(id, look);
    }

    fn noted(&self, group: GroupId, id: CheckId) -> Option<Seen> {
        match self.mirrored(group) {
            Some(mirrored) => mirrored.group.noted(id),
            None if group == METADATA_GROUP => self.compared.metadata.lock().get(id).cloned(),
            None => None,
        }
    }

    /// Proposes a check to a group that this node leads, once in an era.
    fn propose_check(&self, group: GroupId, id: CheckId, before: Option<Leader>) -> Option<Leader> {
        let leader = self.own_leader(group).filter(|now| Some(*now) != before)?;
        if group != METADATA_GROUP {
            return self.mirrored(group)?.group.propose_check(id, self.now_ms());
        }
        let (raft, payload) = (self.metadata.get()?, Payload::new(id.encode())?);
        raft.propose(leader.term, payload, |_| {}).ok()?;
        Some(leader)
    }

    /// What this node's mirrors noted at a check, for those groups where they did so in time.
    fn answer_check(&self, question: &Question) -> Answer {
        let within = Duration::from_millis(question.within_ms).min(PATIENCE_MAX);
        let until = Instant::now() + within;
        let mut proposed: BTreeMap<GroupId, Leader> = BTreeMap::new();
        let mut answer = Answer::new();
        loop {
            for group in &question.groups {
                if answer.contains_key(group) {
                    continue;
                }
                if let Some(seen) = self.noted(*group, question.id) {
                    answer.insert(*group, seen);
                    continue;
                }
                let before = proposed.get(group).copied();
                if let Some(leader) = self.propose_check(*group, question.id, before) {
                    proposed.insert(*group, leader);
                }
            }
            let all = question.groups.iter().all(|g| answer.contains_key(g));
            if all || Instant::now() >= until {
                return answer;
            }
            std::thread::sleep(LOOK);
        }
    }

    /// Answers another node's question; `None`: it cannot be read.
    pub(crate) fn answer_question(&self, body: &[u8]) -> Option<Vec<u8>> {
        let question = serde_json::from_slice(body).ok()?;
        serde_json::to_vec(&self.answer_check(&question)).ok()
    }

    /// Who is in a group, as this node knows.
    fn members_of(&self, group: GroupId) -> BTreeSet<u64> {
        let raft = match self.mirrored(group) {
            Some(mirrored) => mirrored.raft.get(),
            None => self.metadata.get().cloned(),
        };
        raft.map_or_else(BTreeSet::new, |raft| {
            let membership = raft.membership();
            membership.nodes().map(|(id, ())| node_of(*id)).collect()
        })
    }

    /// Compares the mirrors of all groups, for about so long at most. Not to be called on a thread that serves connections.
    pub fn compare(&self, patience: Duration) -> Vec<GroupCheck> {
        let until = Instant::now() + patience;
        let queues = self.groups().iter().map(|m| m.group.id());
        let mut open: Vec<GroupId> = std::iter::once(METADATA_GROUP).chain(queues).collect();
        let mut known: BTreeMap<GroupId, GroupCheck> = BTreeMap::new();
        let mut turn = FIRST;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            let answers = self.ask_check(&open, turn.min(left));
            let up = self.up_nodes();
            open.retain(|group| {
                let members = self.members_of(*group);
                let check = GroupCheck::of(*group, &members, &answers);
                // Nobody waits for a node that is not there.
                let awaited = check.members.iter().any(|(node, member)| match member {
                    Mirrors::Seen(_) => false,
                    Mirrors::Behind => true,
                    Mirrors::Silent => up.contains(node),
                });
                let indexes: BTreeSet<u64> = check.seen().map(|seen| seen.index).collect();
                let verdict = check.verdict();
                known.insert(*group, check);
                verdict == Verdict::Unknown && (awaited || indexes.len() != 1)
            });
            if open.is_empty() || Instant::now() >= until {
                return known.into_values().collect();
            }
            turn *= 2;
        }
    }

    /// Asks all nodes for the next check, and this one.
    fn ask_check(&self, groups: &[GroupId], within: Duration) -> BTreeMap<u64, Answer> {
        let number = self.compared.last.fetch_add(1, Ordering::AcqRel) + 1;
        let question = Question {
            id: CheckId::of(self.session_id(), number),
            groups: groups.to_vec(),
            within_ms: u64::try_from(within.as_millis()).unwrap_or(u64::MAX),
        };
        let body = serde_json::to_vec(&question).unwrap_or_default();
        let asked = self.begin_to_ask(Matter::Check, &body);
        let own = self.answer_check(&question);
        let mut answers = BTreeMap::from([(self.id(), own)]);
        for (node, bytes) in asked.wait(within + ANSWER) {
            match serde_json::from_slice(&bytes) {
                Ok(answer) => {
                    answers.insert(node, answer);
                }
                Err(error) => {
                    tracing::warn!(node, %error, "a node answers what is not understood");
                }
            }
        }
        answers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(members: &[(u64, Option<(u64, &str)>)]) -> Verdict {
        let nodes = members.iter().map(|(node, _)| *node).collect();
        let answers = members.iter().map(|(node, seen)| {
            let seen = seen.map(|(index, digest)| Seen {
                index,
                digest: digest.to_owned(),
                took_us: node * 7,
            });
            (*node, seen.map(|seen| (256, seen)).into_iter().collect())
        });
        let mut answers: BTreeMap<u64, Answer> = answers.collect();
        // What is not of a member does not count.
        answers.insert(99, Answer::new());
        GroupCheck::of(256, &nodes, &answers).verdict()
    }

    #[test]
    fn equal_is_what_all_were_at_one_index() {
        let (a, b) = (Some((7, "a")), Some((7, "b")));
        assert_eq!(check(&[(1, a), (2, a), (3, a)]), Verdict::Equal);
        assert_eq!(check(&[(1, a), (2, a), (3, b)]), Verdict::Different);
        assert_eq!(check(&[(1, a), (2, b), (3, None)]), Verdict::Different);
        assert_eq!(check(&[(1, a), (2, a), (3, None)]), Verdict::Unknown);
        assert_eq!(check(&[]), Verdict::Unknown);
        // Two leaders proposed the check, and one mirror saw the second entry only.
        let later = Some((9, "c"));
        assert_eq!(check(&[(1, a), (2, a), (3, later)]), Verdict::Unknown);
        let differs = [(1, later), (2, a), (3, Some((9, "d")))];
        assert_eq!(check(&differs), Verdict::Different);
    }

    #[test]
    fn who_does_not_answer_and_who_is_behind_are_told_apart() {
        let members = BTreeSet::from([1, 2]);
        let answers = BTreeMap::from([(1, Answer::new())]);
        let check = GroupCheck::of(256, &members, &answers);
        assert_eq!(check.members[&1], Mirrors::Behind);
        assert_eq!(check.members[&2], Mirrors::Silent);
        assert_eq!(check.verdict(), Verdict::Unknown);
    }
}
