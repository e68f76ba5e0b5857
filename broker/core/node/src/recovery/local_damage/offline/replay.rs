//! Replays a damaged standalone node in memory, to find out which queues are affected.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use leveret_body_store::damage::{Unseen, visit_messages};
use leveret_bytes::{GroupId, Location, QueueId};
use leveret_cluster::{METADATA_GROUP, Replica};
use leveret_queue::{QueueState, Seq};
use leveret_stats::Loss;
use leveret_storage::disk::HostDisk;
use leveret_storage::offline::Survey;
use leveret_storage::{Damage, DamagedRange, Record, RecordKind, record};

use super::{Checkpoints, Error};
use crate::recovery::journal_replay::Recovery;
use crate::recovery::local_damage::groups::state_runs;
use crate::recovery::local_damage::ledger::{general_loss, queue_loss};
use crate::recovery::local_damage::resolve::cause;

/// What damage does to a node's data.
#[derive(Default)]
pub(super) struct Effects {
    /// Live messages whose records are damaged. The node's state is certain despite them.
    pub set_aside: Vec<Loss>,
    /// What may have been in the records and checkpoints that replay needs.
    pub given_up: Vec<Loss>,
}

/// A place from which on records of a group are missing.
struct Hole {
    /// `None` stands for any group.
    group: Option<GroupId>,
    end: Location,
    cause: String,
}

#[derive(Default)]
struct Replay {
    recovery: Recovery,
    /// The location that each group's checkpoint covers.
    covers: HashMap<GroupId, Location>,
    holes: Vec<Hole>,
    /// Each queue's last publish in the journal, and the number after it.
    last: HashMap<QueueId, (Location, Seq)>,
    /// The numbers that each queue skips across a hole, and the cause of the first such hole.
    gaps: BTreeMap<QueueId, (Vec<Range<Seq>>, String)>,
    /// The number of messages for queues that do not exist, after a hole in the metadata.
    orphans: u64,
    /// Intact records that cannot be applied without the missing ones.
    refused: Vec<(Range<Location>, String)>,
}

impl Replay {
    fn covered(&self, group: GroupId) -> Location {
        self.covers.get(&group).copied().unwrap_or_default()
    }

    fn state(&self, group: GroupId, queue: QueueId) -> Option<&QueueState> {
        self.recovery.machines.get(&group)?.replayed(queue)
    }

    /// The first hole of a group that ends after `after` and by `until`.
    fn hole(&self, group: GroupId, after: Location, until: Location) -> Option<&Hole> {
        let mut holes = self.holes.iter();
        holes.find(|h| h.group.is_none_or(|g| g == group) && after < h.end && h.end <= until)
    }

    /// Notes the numbers below `seq` that a queue lacks, if a hole before `at` explains them.
    fn note_gap(&mut self, group: GroupId, queue: QueueId, seq: Seq, at: Location) {
        let restored = self.state(group, queue).map_or(1, |state| state.next_seq);
        let known = self.last.get(&queue).copied();
        let (after, next) = known.unwrap_or((self.covered(group), restored));
        if let Some(hole) = self.hole(group, after, at).filter(|_| next < seq) {
            let first = (Vec::new(), hole.cause.clone());
            self.gaps.entry(queue).or_insert(first).0.push(next..seq);
        }
        self.last.insert(queue, (at, seq.saturating_add(1)));
    }

    fn apply(&mut self, record: Record) {
        let (group, at) = (record.header.group, record.location);
        if record.header.kind != RecordKind::Entry || at < self.covered(group) {
            return;
        }
        let metadata = self.covered(METADATA_GROUP);
        let follows_hole = self.hole(METADATA_GROUP, metadata, at).is_some();
        visit_messages(&record, &mut |queue, seq, is_publish| {
            let machine = self.recovery.machines.get(&group);
            match machine.and_then(|machine| machine.queue(queue)) {
                Some(_) if is_publish => self.note_gap(group, queue, seq, at),
                None => self.orphans += u64::from(is_publish && follows_hole),
                Some(_) => {}
            }
        });
        let end = at.offset() + record::stored_bytes(record.payload.len()) as u32;
        if let Err(error) = self.recovery.replay(group, record) {
            let range = at..Location::new(at.segment(), end);
            self.refused.push((range, error.to_string()));
        }
    }

    fn given_up(&mut self) -> Vec<Loss> {
        let mut losses = Vec::new();
        let metadata = self.covered(METADATA_GROUP);
        let topology = &self.recovery.metadata.topology;
        let queues: Vec<_> = topology.queues().filter(|q| q.durable).cloned().collect();
        for queue in &queues {
            self.note_gap(queue.group, queue.id, Seq::MAX, Location::NONE);
            if let Some((seqs, cause)) = self.gaps.get(&queue.id) {
                let mut loss = queue_loss(&queue.vhost, &queue.name, seqs, cause);
                // Transient and acknowledged messages have numbers too.
                loss.messages = 0;
                losses.push(loss);
            }
        }
        for hole in &self.holes {
            let mut parts = Vec::new();
            if hole.group != Some(METADATA_GROUP) {
                parts.push("acknowledgements, so messages may be delivered again");
            }
            if hole.group.is_none_or(|g| g == METADATA_GROUP) && metadata < hole.end {
                parts.push("changes to queues, exchanges, bindings, users or policies");
            }
            let parts = parts.iter();
            losses.extend(parts.map(|what| general_loss(format!("any {what}: {}", hole.cause))));
        }
        if let orphans @ 1.. = self.orphans {
            let text = format!("up to {orphans} messages of queues whose declaration is lost");
            losses.push(general_loss(text));
        }
        for (_, error) in &self.refused {
            let error = error.escape_debug();
            losses.push(general_loss(format!(
                "a record that depends on lost ones: {error}"
            )));
        }
        losses
    }

    /// The live messages in segments that are damaged or missing.
    fn set_aside(&self, survey: &Survey<'_>) -> Result<Vec<Loss>, Error> {
        let topology = &self.recovery.metadata.topology;
        let states = topology.queues().filter(|queue| queue.durable);
        let states = states.filter_map(|q| Some((q, self.state(q.group, q.id)?)));
        let states: Vec<_> = states.collect();
        let levels = states.iter().flat_map(|(_, state)| &state.levels);
        let live: BTreeSet<u32> = levels.flat_map(|l| l.segments()).map(|s| s.0).collect();
        let mut losses = Vec::new();
        for segment in live {
            let ranges = survey.damage.iter();
            let ranges = ranges.filter(|range| range.start.segment() == segment);
            let ranges: Vec<DamagedRange> = ranges.cloned().collect();
            if ranges.is_empty() && survey.segments.contains(&segment) {
                continue;
            }
            let cause = cause(&ranges);
            let mut unseen = Unseen::default();
            for (queue, state) in &states {
                unseen.add(queue.group, state_runs(queue.id, state, segment));
            }
            survey.records(segment, &mut |record| unseen.see(&record))?;
            let groups = unseen.finish(0);
            for lost in groups
                .values()
                .flat_map(|g| g.chunk_by(|a, b| a.queue == b.queue))
            {
                let seqs: Vec<_> = lost.iter().map(|part| part.seqs.clone()).collect();
                let queue = topology.queue_by_id(lost[0].queue);
                losses.extend(queue.map(|q| queue_loss(&q.vhost, &q.name, &seqs, &cause)));
            }
        }
        Ok(losses)
    }
}

/// Replays the journal from `from`. Records that cannot be applied are added to the survey's
/// damage.
pub(super) fn run(
    data_dir: &Path,
    checkpoints: &Checkpoints,
    survey: &mut Survey<'_>,
    from: Location,
) -> Result<Effects, Error> {
    let mut replay = Replay {
        recovery: Recovery::new(Arc::new(HostDisk), data_dir),
        ..Replay::default()
    };
    for found in &checkpoints.intact {
        replay.recovery.restore(found.covers.group, &found.data)?;
        replay
            .covers
            .insert(found.covers.group, found.covers.location);
    }
    // A journal that reaches back to its first segment has all that a checkpoint had.
    for (group, error) in checkpoints.damaged.iter().filter(|_| from.segment() > 1) {
        replay.holes.push(Hole {
            group: Some(*group),
            end: from,
            cause: error.clone(),
        });
    }
    for range in survey.damage.iter().filter(|r| survey.blocks_replay(r)) {
        let end = Location::new(range.start.segment(), range.end);
        let is_covered = range.group.is_some_and(|g| end <= replay.covered(g));
        if !range.is_segment_header() && !is_covered {
            let (group, cause) = (range.group, range.damage.to_string());
            replay.holes.push(Hole { group, end, cause });
        }
    }
    for &segment in survey.segments.range(from.segment()..) {
        survey.records(segment, &mut |record| {
            if record.location >= from {
                replay.apply(record);
            }
        })?;
    }
    let effects = Effects {
        set_aside: replay.set_aside(survey)?,
        given_up: replay.given_up(),
    };
    for (range, reason) in replay.refused {
        let name = format!("journal/{:010}.journal", range.start.segment());
        survey.damage.push(DamagedRange {
            start: range.start,
            end: range.end.offset(),
            group: None,
            is_io_error: false,
            damage: Damage {
                path: data_dir.join(name),
                offset: range.start.offset().into(),
                reason,
            },
        });
    }
    Ok(effects)
}
