//! The operations on local and replicated groups that the handling of damage needs.

use std::collections::BTreeSet;
use std::ops::Range;

use leveret_body_store::damage::{Unreadable, Unseen};
use leveret_bytes::{GroupId, Location, QueueId};
use leveret_queue::{Effects, EntryBuilder, Machine, Message, Run, Seq, Store};
use leveret_replication::leader::ReplicatedGroup;

use crate::recovery::local_damage::Scrubber;

/// Size at which an entry of rewritten messages is journaled.
const ENTRY_BYTES: usize = 256 << 10;

impl Scrubber {
    fn replicas(&self) -> impl Iterator<Item = &ReplicatedGroup> {
        let members = self
            .mode
            .member()
            .into_iter()
            .flat_map(|m| m.groups.all_groups());
        members.map(|member| &*member.group)
    }

    /// The segments that hold live messages, numbered as by [`Location::segment`].
    pub(super) fn live_segments(&self) -> BTreeSet<u32> {
        let mut live = BTreeSet::new();
        let mut add = |segment| {
            live.insert(segment);
        };
        for group in self.queues.groups() {
            group.lock_machine().visit_segments(&mut add);
        }
        for group in self.replicas() {
            group.inspect_replica(|replica| {
                let levels = replica.queues().flat_map(|(_, state)| &state.levels);
                let segments = levels.flat_map(|level| level.segments());
                segments.for_each(|(segment, _)| add(segment));
            });
        }
        live
    }

    /// The live messages of all groups in one segment.
    pub(super) fn live_in(&self, segment: u32) -> Unseen {
        let mut live = Unseen::default();
        for group in self.queues.groups() {
            let runs = group.lock_machine().runs_in(segment);
            live.add(group.id(), runs);
        }
        for group in self.replicas() {
            let runs: Vec<_> = group.inspect_replica(|replica| {
                let queues = replica.queues();
                let runs = queues.flat_map(|(id, state)| state_runs(id, state, segment));
                runs.collect()
            });
            live.add(group.id(), runs);
        }
        live
    }

    /// Lets the snapshots of a replicated group continue without the bodies of `lost`.
    pub(super) fn note_lost(&self, id: GroupId, segment: u32, lost: &[Unreadable]) {
        if let Some(group) = self.replicas().find(|group| group.id() == id) {
            group.note_lost(segment, lost);
        }
    }

    /// Calls `f` with a group's queue machine. Returns `None` if another node leads the group.
    pub(super) fn with_machine<R>(
        &self,
        id: GroupId,
        f: impl FnOnce(&mut Machine, &mut Effects) -> R,
    ) -> Option<R> {
        let Some(group) = self.queues.group(id) else {
            let group = self.replicas().find(|group| group.id() == id)?;
            return group.with_leading_machine(self.base.now_ms(), f);
        };
        let (result, follow_up) = group.with(|machine, _, effects| f(machine, effects));
        self.queues.run_follow_up(follow_up, self.base.now_ms());
        Some(result)
    }

    /// Writes the messages among `seqs` that are also in memory to disk again, and returns how many
    /// there were.
    pub(super) fn rewrite_from_memory(
        &self,
        group: GroupId,
        queue: QueueId,
        segment: u32,
        seqs: &[Range<Seq>],
    ) -> u64 {
        let copies = |machine: &mut Machine| machine.in_memory(queue, segment, seqs);
        let start = Location(u64::from(segment) << 32);
        if !start.is_journaled() {
            // The group stays locked, so that the pager's counts of live messages stay exact.
            let paged = self.with_machine(group, |machine, _| {
                let messages = copies(machine);
                let page = |(seq, message): (Seq, Message)| {
                    let to = self.base.bodies.page_out(queue, seq, &message).ok()?;
                    machine.relocated(&[(queue, seq)], to);
                    self.base.bodies.release(start, 1);
                    Some(())
                };
                messages.into_iter().filter_map(page).count() as u64
            });
            return paged.unwrap_or(0);
        }
        let messages = self.with_machine(group, |machine, _| copies(machine));
        let mut messages = messages.unwrap_or_default().into_iter().peekable();
        let mut written = 0;
        while messages.peek().is_some() {
            let (mut entry, mut places) = (EntryBuilder::default(), Vec::new());
            while (entry.weight() < ENTRY_BYTES || entry.is_inside_chunk())
                && let Some((seq, message)) = messages.next()
            {
                entry.relocated(&[(queue, seq)], &message);
                places.push((queue, seq));
            }
            if !self.store_copies(group, entry, &places) {
                break;
            }
            written += places.len() as u64;
        }
        written
    }

    /// Journals copies of messages. Returns `false` if the disk is full or the journal has failed.
    fn store_copies(&self, id: GroupId, entry: EntryBuilder, places: &[(QueueId, Seq)]) -> bool {
        let entry = entry.finish(None).to_bytes();
        if !self.base.store.journal().has_room(entry.len() as u64) {
            return false;
        }
        // Without the pin, a checkpoint round could remove the new record before it is live.
        let _pin = self.base.bodies.pins().pin_all();
        let replica = self.replicas().find(|group| group.id() == id);
        match (self.queues.group(id), replica) {
            (Some(group), _) => group.store_copies(entry, places).is_ok(),
            (None, Some(group)) => group.store_copies(entry, places).is_ok(),
            (None, None) => false,
        }
    }
}

/// The runs of a queue's state in one segment.
pub(super) fn state_runs(
    id: QueueId,
    state: &leveret_queue::QueueState,
    segment: u32,
) -> impl Iterator<Item = (QueueId, Run)> {
    let levels = state.levels.iter();
    let runs = levels.flat_map(move |level| level.iter_in(move |other| other == segment));
    let runs = runs.filter(move |run| run.location.segment() == segment);
    runs.map(move |run| (id, run))
}
