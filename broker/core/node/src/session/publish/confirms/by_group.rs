//! Confirms that keep their order only within a replicated group, so that a group without a leader
//! delays no other.

use leveret_bytes::{GroupId, Location};

use super::{Confirms, Pending};
use crate::session::publish::{InSession, Mark};

/// The state of one pass over the unconfirmed batches.
#[derive(Default)]
pub(in crate::session) struct GroupScan {
    next: usize,
    /// The groups with an uncommitted batch before `next`. They may commit during the pass.
    waiting: Vec<GroupId>,
}

impl Confirms {
    /// Appends one group's part of a batch, as runs of consecutive tags. Each tag must have a mark.
    pub(in crate::session) fn push_part(
        &mut self,
        part: &InSession,
        mut bytes: usize,
        generation_of: impl Fn(u16) -> u32,
    ) {
        let mut push = |channel, generation, first, tag| {
            self.push(Pending {
                at: Location::ZERO,
                sessions: [part.clone()].into(),
                replies: Vec::new(),
                channel,
                generation,
                first,
                tag,
                nacks: Vec::new(),
                bytes: std::mem::take(&mut bytes),
            });
        };
        if part.marks.is_empty() {
            // No channel has this generation, so the part only counts as in flight.
            push(0, u32::MAX, 0, 0);
        }
        let continues = |one: &Mark, next: &Mark| {
            one.channel == next.channel && (one.tag..=one.tag + 1).contains(&next.tag)
        };
        for run in part.marks.chunk_by(continues) {
            if let Some((first, last)) = run.first().zip(run.last()) {
                push(
                    first.channel,
                    generation_of(first.channel),
                    first.tag,
                    last.tag,
                );
            }
        }
    }

    /// Like [`Confirms::pop`], for the batches of [`Confirms::push_part`].
    pub(in crate::session) fn pop_by_group(
        &mut self,
        scan: &mut GroupScan,
        committed: impl Fn(GroupId) -> u64,
    ) -> Option<Pending> {
        loop {
            match self.queue.get(scan.next)?.sessions.first() {
                Some(part) if scan.waiting.contains(&part.group) => {}
                Some(part) if committed(part.group) < part.number => scan.waiting.push(part.group),
                _ => return self.remove(scan.next),
            }
            scan.next += 1;
        }
    }

    /// The group and the number of the oldest batch.
    pub(in crate::session) fn oldest_part(&self) -> Option<(GroupId, u64)> {
        let part = self.queue.front()?.sessions.first()?;
        Some((part.group, part.number))
    }

    /// Rejects the publishes of the batches that `is_given_up` selects. They may still commit.
    pub(in crate::session) fn give_up(&mut self, mut is_given_up: impl FnMut(&InSession) -> bool) {
        for pending in &mut self.queue {
            if pending.sessions.first().is_some_and(&mut is_given_up) {
                pending.sessions.clear();
                pending.nacks = (pending.first..=pending.tag).collect();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Group 3 has the tags 1, 2 and 5, and group 4 has the tags 3, 4 and 6.
    fn interleaved() -> Confirms {
        let mut confirms = Confirms::default();
        for (group, tags) in [(3, [1, 2, 5]), (4, [3, 4, 6])] {
            let marks = (0..).zip(tags).map(|(op, tag)| Mark {
                op,
                channel: 1,
                tag,
            });
            let part = InSession {
                group: GroupId(group),
                number: 1,
                marks: marks.collect(),
                refused: Default::default(),
            };
            confirms.push_part(&part, 10, |_| 1);
        }
        confirms
    }

    fn popped(confirms: &mut Confirms, committed: impl Fn(GroupId) -> u64) -> Vec<(u64, usize)> {
        let mut scan = GroupScan::default();
        let all = std::iter::from_fn(|| confirms.pop_by_group(&mut scan, &committed));
        all.map(|run| (run.tag, run.nacks.len())).collect()
    }

    #[test]
    fn group_overtakes_one_that_does_not_commit() {
        let mut confirms = interleaved();
        let committed = |group| u64::from(group == GroupId(4));
        assert_eq!(popped(&mut confirms, committed), [(4, 0), (6, 0)]);
        assert_eq!(
            (confirms.oldest_part(), confirms.bytes),
            (Some((GroupId(3), 1)), 10)
        );
        confirms.give_up(|part| part.group == GroupId(3));
        assert_eq!(popped(&mut confirms, committed), [(2, 2), (5, 1)]);
        assert_eq!(confirms.bytes, 0);
    }

    #[test]
    fn commit_during_a_pass_does_not_reorder_a_group() {
        let calls = std::cell::Cell::new(0);
        let from_the_second_call = |_| calls.replace(1);
        assert_eq!(
            popped(&mut interleaved(), from_the_second_call),
            [(4, 0), (6, 0)]
        );
    }
}
