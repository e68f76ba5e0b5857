//! Finds the live messages in a journal record, each once with all the queues that hold it.

use std::borrow::Cow;
use std::ops::Range;

use leveret_bytes::{GroupId, Location, QueueId};
use leveret_cluster::{MIRRORED_DURABLE, STAGED};
use leveret_queue::entry::{EntryReader, Op, batch};
use leveret_queue::{LastChunk, Message, QueueState, Run, Seq};
use leveret_storage::{Record, RecordKind};

/// A message in one queue.
pub type Reference = (QueueId, Seq);

/// The records in which a group's messages lie.
#[derive(Clone, Copy)]
pub enum Source {
    /// The journal, with the id of the group.
    Journal(GroupId),
    /// The pager.
    Pager,
}

impl Source {
    /// The location that runs have for a record, if the record may hold messages of the group.
    fn locate(self, record: &Record) -> Option<Location> {
        let (at, owner) = (record.location.0, record.header.group);
        let Source::Journal(group) = self else {
            return Some(Location(at | Location::PAGED));
        };
        // A replicated group also has messages in the records of local groups, if the node was
        // standalone before.
        let is_local = |group| (GroupId(1)..MIRRORED_DURABLE).contains(&group);
        let may_own = owner == group || (is_local(owner) && !is_local(group));
        let kind = record.header.kind;
        let has_messages = matches!(kind, RecordKind::Entry | RecordKind::Relocated);
        (may_own && has_messages).then_some(Location(at))
    }
}

/// The last lookup in a queue. Records come in journal order, so it often answers the next one.
#[derive(Clone, Default)]
struct Lookup {
    seqs: Range<Seq>,
    /// The run that holds all of `seqs`; `None` if none of them is live.
    run: Option<Run>,
}

impl Lookup {
    fn run_of(&mut self, state: &QueueState, seq: Seq) -> Option<Run> {
        if !self.seqs.contains(&seq) {
            let levels = state.levels.iter();
            let runs = levels.filter_map(|level| level.first_in(seq, Seq::MAX));
            let next = runs.min_by_key(|run| run.first);
            self.run = next.filter(|run| run.first == seq);
            let dead_end = next.map_or(Seq::MAX, |run| run.first);
            self.seqs = seq..self.run.map_or(dead_end, |run| run.end());
        }
        self.run
    }
}

/// The live messages of a group at one moment.
pub struct LiveMessages<'a> {
    source: Source,
    /// Sorted by id.
    queues: Cow<'a, [(QueueId, QueueState)]>,
    lookups: Vec<Lookup>,
}

impl<'a> LiveMessages<'a> {
    /// `queues` must be sorted by id.
    pub fn new(source: Source, queues: Cow<'a, [(QueueId, QueueState)]>) -> Self {
        LiveMessages {
            source,
            lookups: vec![Lookup::default(); queues.len()],
            queues,
        }
    }

    /// Calls `visit` for each live message of `record`, with its references.
    pub fn each(&mut self, record: &Record, mut visit: impl FnMut(&[Reference], Message)) {
        let location = self.source.locate(record);
        let Some(location) = location.filter(|_| !self.queues.is_empty()) else {
            return;
        };
        let staged = is_staged(record);
        // An older copy, or a truncated Raft entry, can have the same sequence number.
        let is_here = |run: Run| run.location == location || !staged && run.covers(location);
        for entry in batch::entries(&record.payload).unwrap_or_default() {
            if let Ok(reader) = EntryReader::new(&entry) {
                self.each_in_entry(&reader, &is_here, &mut visit);
            }
        }
    }

    fn each_in_entry(
        &mut self,
        reader: &EntryReader<'_>,
        is_here: &impl Fn(Run) -> bool,
        visit: &mut impl FnMut(&[Reference], Message),
    ) {
        let (queues, lookups) = (&*self.queues, &mut self.lookups);
        let index_of = |queue| queues.binary_search_by_key(&queue, |(id, _)| *id).ok();
        let table = reader.queues().map(|(id, next)| (index_of(id), next));
        let mut table: Vec<(Option<usize>, Seq)> = table.collect();
        if table.iter().all(|(index, _)| index.is_none()) {
            return;
        }
        let mut live = |index: Option<usize>, seq: Seq| {
            let (id, state) = queues.get(index?)?;
            let run = lookups.get_mut(index?)?.run_of(state, seq)?;
            is_here(run).then_some((*id, seq))
        };
        let (mut references, mut last_chunk) = (Vec::new(), LastChunk::default());
        for op in reader.ops().map_while(Result::ok) {
            references.clear();
            if op.op == Op::Enqueue {
                references.extend(op.slots().filter_map(|slot| {
                    let (index, next) = table.get_mut(usize::from(slot))?;
                    let seq = *next;
                    *next = seq.saturating_add(1);
                    live(*index, seq)
                }));
            } else {
                let index = |slot: u16| table.get(usize::from(slot))?.0;
                references.extend(op.places().filter_map(|(slot, seq)| live(index(slot), seq)));
            }
            if !references.is_empty() {
                visit(&references, reader.next_message(&op, &mut last_chunk));
            }
        }
    }
}

/// Whether a record was received in a snapshot transfer.
fn is_staged(record: &Record) -> bool {
    record.header.kind == RecordKind::Relocated && record.header.index == STAGED
}
