//! Raft's safety: votes last, a term has one leader, and all nodes apply the same entry at an index.
//! A metadata command that was resent is applied once.
//!
//! Clients notice a violation only if it happens to hit one of their messages. These checks
//! therefore read the trace events that the nodes emit when they store a vote or apply an entry.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use leveret_bytes::{GroupId, MemberId};
use leveret_cluster::is_durable;
use leveret_cluster::raft::types::generation_of;
use tracing::Event;
use tracing::field::{Field, Visit};

use super::{Check, Checked, Violation};
use crate::world::NodeIndex;

/// The target of those events.
pub(crate) const TARGET: &str = "leveret_raft_history";

thread_local! {
    static FACTS: RefCell<Facts> = RefCell::default();
    /// The metadata index of the latest change of nodes, and the stale sessions after it.
    static STALE_SESSIONS: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
    static LONE_COPY: Cell<Option<NodeIndex>> = const { Cell::new(None) };
}

/// Names the node that runs on a copy from when it was the only member. Such a node elects itself
/// before a peer reaches it, and then sets that history aside.
pub(crate) fn set_lone_copy(node: Option<NodeIndex>) {
    LONE_COPY.set(node);
}

pub(super) fn is_lone_copy(node: NodeIndex) -> bool {
    LONE_COPY.get() == Some(node)
}

pub(crate) fn observe(node: NodeIndex, event: &Event<'_>) -> Checked {
    if is_lone_copy(node) {
        return Ok(());
    }
    let mut report = Report::default();
    event.record(&mut report);
    if let Some(stale) = report.index.zip(report.stale_sessions) {
        STALE_SESSIONS.set(stale.max(STALE_SESSIONS.get()));
        return Ok(());
    }
    if report.is_read == Some(false) {
        crate::trace::reached("branch: a node saves a vote");
    }
    FACTS.with_borrow_mut(|facts| facts.add(node, &report))
}

/// Once all members run, the metadata keeps the command numbers of their current boots only.
pub(crate) fn check_sessions() -> Checked {
    let (index, count) = STALE_SESSIONS.get();
    require(Check::SessionsEnd, count == 0, || {
        format!("{count} after command {index}")
    })
}

fn require(check: Check, holds: bool, detail: impl FnOnce() -> String) -> Checked {
    check.judge(holds).map_err(|check| Violation {
        check: check.text(),
        detail: detail(),
    })
}

/// Records that `node` may have lost its logs of non-durable groups.
pub(crate) fn note_power_cut(node: NodeIndex) {
    FACTS.with_borrow_mut(|facts| facts.note_power_cut(node));
}

/// Drops the facts that no other node is sure to have, because `node` has lost data.
pub(crate) fn forget(node: NodeIndex) {
    FACTS.with_borrow_mut(|facts| facts.forget(node));
}

/// Drops all facts, because no disk belongs to the cluster any more.
pub(crate) fn forget_all() {
    FACTS.take();
}

/// Records that `node` has left the cluster, so that no member can get its entries any more.
pub(crate) fn note_removal(node: NodeIndex) {
    FACTS.with_borrow_mut(|facts| facts.note_removal(node));
}

/// Records that a fault has destroyed the record of a vote. The node reports a vote some time
/// after its fsync, so that report may still come.
pub(crate) fn note_destroyed_vote(node: NodeIndex, group: u64, term: u64) {
    FACTS.with_borrow_mut(|facts| facts.destroyed_votes.insert((node, group, term)));
}

/// An entry that `member` applied or, without an index, the term in which `member` leads.
#[derive(Debug, Default)]
struct Report {
    group: u64,
    member: MemberId,
    term: u64,
    index: Option<u64>,
    checksum: u64,
    /// Set if the report is of a vote for `member`, which the node has saved or read.
    is_read: Option<bool>,
    /// Set if the report is of a metadata command in the entry at `index`.
    command: Option<CommandId>,
    /// Set if the report is of a change of nodes, by the metadata command at `index`.
    stale_sessions: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct CommandId {
    proposer: u64,
    boot: u64,
    number: u64,
}

impl Visit for Report {
    fn record_u64(&mut self, field: &Field, value: u64) {
        match field.name() {
            "group" => self.group = value,
            "member" => self.member = MemberId(value),
            "term" => self.term = value,
            "index" => self.index = Some(value),
            "checksum" => self.checksum = value,
            "proposer" => self.command.get_or_insert_default().proposer = value,
            "boot" => self.command.get_or_insert_default().boot = value,
            "number" => self.command.get_or_insert_default().number = value,
            "stale_sessions" => self.stale_sessions = Some(value),
            name => panic!("unknown field {name}"),
        }
    }

    fn record_bool(&mut self, _: &Field, value: bool) {
        self.is_read = Some(value);
    }

    fn record_debug(&mut self, _: &Field, _: &dyn fmt::Debug) {}
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    LeaderOfTerm(u64),
    EntryAtIndex(u64),
    VoteOf(NodeIndex),
    IndexOf(CommandId),
}

#[derive(Debug)]
struct Fact {
    term: u64,
    /// The leader, the entry's checksum, or the command's index.
    value: u64,
    /// The nodes that are sure to have the fact.
    witnesses: BTreeSet<NodeIndex>,
    /// The holders that lost data after the fact arose.
    damaged: BTreeSet<NodeIndex>,
}

/// The facts of each group and generation.
#[derive(Default)]
struct Facts {
    known: BTreeMap<(u64, u32, Subject), Fact>,
    /// The term and index of the last entry that each holder of a group and generation has applied
    /// since it lost data.
    applied: BTreeMap<(NodeIndex, u64, u32), Option<(u64, u64)>>,
    /// The node, group and term of each vote that a fault has destroyed since the node's start.
    destroyed_votes: BTreeSet<(NodeIndex, u64, u64)>,
}

impl Facts {
    fn add(&mut self, node: NodeIndex, report: &Report) -> Checked {
        let holder = (node, report.group, generation_of(report.member));
        self.applied.entry(holder).or_default();
        if let Some(is_read) = report.is_read {
            return self.add_vote(node, report, is_read);
        }
        let term = report.term;
        let (subject, value, check) = match (report.index, report.command) {
            (Some(index), Some(command)) => (Subject::IndexOf(command), index, Check::CommandOnce),
            (Some(index), None) => (
                Subject::EntryAtIndex(index),
                report.checksum,
                Check::EntryAtIndex,
            ),
            (None, _) => (
                Subject::LeaderOfTerm(term),
                report.member.0,
                Check::LeaderOfTerm,
            ),
        };
        let key = (report.group, generation_of(report.member), subject);
        if let Subject::EntryAtIndex(index) = key.2 {
            self.applied.insert(holder, Some((term, index)));
        }
        let fact = self.known.entry(key).or_insert(Fact {
            term,
            value,
            witnesses: BTreeSet::new(),
            damaged: BTreeSet::new(),
        });
        require(check, (fact.term, fact.value) == (term, value), || {
            format!("{report:?} on n{node} contradicts {fact:?}")
        })?;
        fact.witnesses.insert(node);
        Ok(())
    }

    fn add_vote(&mut self, node: NodeIndex, report: &Report, is_read: bool) -> Checked {
        let key = (
            report.group,
            generation_of(report.member),
            Subject::VoteOf(node),
        );
        if is_read {
            self.destroyed_votes
                .retain(|it| (it.0, it.1) != (node, report.group));
        } else if self
            .destroyed_votes
            .remove(&(node, report.group, report.term))
        {
            return Ok(());
        }
        if !is_read && is_durable(GroupId(report.group as u32)) {
            let vote = Fact {
                term: report.term,
                value: report.member.0,
                witnesses: [node].into(),
                damaged: BTreeSet::new(),
            };
            self.known.insert(key, vote);
        } else if let Some(saved) = self.known.get(&key) {
            require(Check::VoteKept, saved.term <= report.term, || {
                format!("{report:?} on n{node} follows {saved:?}")
            })?;
        }
        Ok(())
    }

    /// Power cuts alone never change a fact. An entry or election without witnesses is gone only if
    /// a node also loses data: later, or earlier without having caught up since.
    fn note_power_cut(&mut self, node: NodeIndex) {
        self.known.retain(|(group, generation, subject), fact| {
            let (term, index) = match subject {
                _ if is_durable(GroupId(*group as u32)) => return true,
                Subject::EntryAtIndex(index) => (0, *index),
                Subject::LeaderOfTerm(term) => (*term, 0),
                _ => return true,
            };
            let has_caught_up = |holder: &NodeIndex| {
                let applied = self.applied[&(*holder, *group, *generation)];
                applied.is_some_and(|it| it.0 >= term && it.1 >= index)
            };
            fact.witnesses.remove(&node);
            !fact.witnesses.is_empty() || fact.damaged.iter().all(has_caught_up)
        });
    }

    /// A removal alone never changes a fact.
    fn note_removal(&mut self, node: NodeIndex) {
        for fact in self.known.values_mut() {
            fact.witnesses.remove(&node);
        }
    }

    fn forget(&mut self, node: NodeIndex) {
        self.known.retain(|(group, generation, _), fact| {
            fact.witnesses.remove(&node);
            if let Some(applied) = self.applied.get_mut(&(node, *group, *generation)) {
                *applied = None;
                fact.damaged.insert(node);
            }
            !fact.witnesses.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use leveret_bytes::NodeId;
    use leveret_cluster::raft::types::member_of;

    use super::*;

    #[test]
    fn term_has_one_leader_in_each_generation() {
        let leader = |generation, node| Report {
            member: member_of(generation, node, 0),
            ..Report::default()
        };
        let mut facts = Facts::default();
        facts.add(1, &leader(0, NodeId(1))).unwrap();
        facts.add(2, &leader(0, NodeId(1))).unwrap();
        facts.add(3, &leader(0, NodeId(3))).unwrap_err();
        facts.add(3, &leader(1, NodeId(3))).unwrap();
    }

    #[test]
    fn node_may_forget_only_the_vote_that_was_destroyed() {
        let vote = |term, is_read| Report {
            term,
            is_read: Some(is_read),
            ..Report::default()
        };
        for (saved, may_forget) in [(&[4][..], true), (&[4, 4], false), (&[5], false)] {
            let mut facts = Facts::default();
            facts.destroyed_votes.insert((1, 0, 4));
            for term in saved {
                facts.add(1, &vote(*term, false)).unwrap();
            }
            assert_eq!(
                facts.add(1, &vote(3, true)).is_ok(),
                may_forget,
                "{saved:?}"
            );
        }
    }

    #[test]
    fn metadata_command_is_applied_at_one_index() {
        let command = |boot, index| Report {
            index: Some(index),
            command: Some(CommandId {
                boot,
                ..CommandId::default()
            }),
            ..Report::default()
        };
        let mut facts = Facts::default();
        facts.add(1, &command(1, 5)).unwrap();
        facts.add(2, &command(1, 5)).unwrap();
        facts.add(1, &command(1, 6)).unwrap_err();
        facts.add(1, &command(2, 6)).unwrap();
    }

    #[test]
    fn only_a_non_durable_entry_is_lost_by_a_power_cut_and_damage() {
        for (group, is_lost) in [(0, false), (288, false), (544, true)] {
            let entry = |checksum| Report {
                group,
                index: Some(5),
                checksum,
                ..Report::default()
            };
            let mut facts = Facts::default();
            facts.add(1, &entry(7)).unwrap();
            facts.note_power_cut(1);
            facts.add(2, &entry(8)).unwrap_err();
            facts.forget(2);
            assert_eq!(facts.add(2, &entry(8)).is_ok(), is_lost, "{group}");
        }
    }

    #[test]
    fn power_cut_after_damage_loses_an_entry_unless_the_damaged_node_has_caught_up() {
        for (group, applied, is_lost) in [(544, 4, true), (544, 6, false), (288, 4, false)] {
            let entry = |index, checksum| Report {
                group,
                index: Some(index),
                checksum,
                ..Report::default()
            };
            let mut facts = Facts::default();
            facts.add(1, &entry(5, 7)).unwrap();
            facts.add(2, &entry(5, 7)).unwrap();
            facts.forget(2);
            // Node 4 has never held the group.
            facts.forget(4);
            facts.add(2, &entry(applied, 7)).unwrap();
            facts.note_power_cut(1);
            let is_replaced = facts.add(3, &entry(5, 8)).is_ok();
            assert_eq!(is_replaced, is_lost, "{group} {applied}");
        }
    }

    #[test]
    fn election_is_lost_only_if_the_leader_and_another_holder_lose_their_logs() {
        for (group, is_damaged, is_lost) in
            [(544, true, true), (544, false, false), (288, true, false)]
        {
            let leader = |term, node| Report {
                group,
                term,
                member: member_of(0, node, 0),
                ..Report::default()
            };
            let mut facts = Facts::default();
            facts.add(1, &leader(5, NodeId(1))).unwrap();
            facts.add(2, &leader(6, NodeId(2))).unwrap();
            if is_damaged {
                facts.forget(1);
            }
            facts.note_power_cut(2);
            assert_eq!(
                facts.add(3, &leader(6, NodeId(3))).is_ok(),
                is_lost,
                "{group}"
            );
        }
    }

    #[test]
    fn removed_node_does_not_keep_an_entry_that_the_last_member_loses() {
        let entry = |checksum| Report {
            index: Some(5),
            checksum,
            ..Report::default()
        };
        let mut facts = Facts::default();
        facts.add(1, &entry(7)).unwrap();
        facts.note_removal(1);
        facts.add(2, &entry(8)).unwrap_err();
        facts.add(2, &entry(7)).unwrap();
        facts.forget(2);
        facts.add(2, &entry(8)).unwrap();
    }

    #[test]
    fn applied_entry_stays_while_a_node_has_it() {
        let entry = |checksum| Report {
            index: Some(5),
            checksum,
            ..Report::default()
        };
        let mut facts = Facts::default();
        facts.add(1, &entry(7)).unwrap();
        facts.add(2, &entry(7)).unwrap();
        facts.forget(1);
        facts.add(1, &entry(8)).unwrap_err();
        facts.forget(2);
        facts.add(1, &entry(8)).unwrap();
    }
}
