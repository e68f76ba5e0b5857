//! A group member: its journal, which retains truncated entries, its log and its replica.

use std::collections::BTreeMap;

use bytes::Bytes;
use leveret_bytes::{Location, QueueId};
use leveret_queue::{Applied, EntryBuilder, Replica, Seq, Store};

use crate::common::FakeStore;
use crate::common::barriers::Barriers;
use crate::common::rng::Rng;

/// A log entry. The first entry of a term has no payload.
#[derive(Clone)]
pub struct Entry {
    pub term: u64,
    pub payload: Option<Bytes>,
    pub location: Location,
}

#[derive(Default)]
pub struct Mirror {
    pub store: FakeStore,
    pub log: Vec<Entry>,
    pub applied: usize,
    pub replica: Replica,
    barriers: Barriers,
    truncations: Vec<Location>,
}

impl Mirror {
    pub fn append(&mut self, term: u64, payload: Option<Bytes>, rng: &mut Rng) {
        if rng.once_in(4) {
            // Interleave a record of another group.
            let mut foreign = EntryBuilder::default();
            foreign.settle(QueueId(999), 0, 1, 1);
            self.store.append(&foreign.finish(None));
        }
        let blank = [2u8; 8];
        let bytes = payload.as_deref().unwrap_or(&blank);
        let location = self.store.append(bytes).0;
        self.log.push(Entry {
            term,
            payload,
            location,
        });
    }

    pub fn last(&self) -> (u64, usize) {
        (self.log.last().map_or(0, |e| e.term), self.log.len())
    }

    /// The length of the log prefix shared with `other`.
    pub fn common(&self, other: &Mirror) -> usize {
        let pairs = self.log.iter().zip(&other.log);
        pairs.take_while(|(a, b)| a.term == b.term).count()
    }

    pub fn truncate(&mut self, len: usize) {
        assert!(len >= self.applied, "what is committed is never truncated");
        if len < self.log.len() {
            self.log.truncate(len);
            self.barriers.set(self.store.end());
            self.truncations.push(self.store.end());
        }
    }

    /// Applies the next entry.
    pub fn apply_next(&mut self) -> Result<Option<(Applied, Location)>, String> {
        let entry = self.log[self.applied].clone();
        self.applied += 1;
        let Some(payload) = entry.payload else {
            return Ok(None);
        };
        let barrier = self.barriers.before(entry.location);
        let applied = self.replica.apply(&payload, entry.location, barrier);
        let applied = applied.map_err(|e| e.to_string())?;
        if applied.has_gap() {
            return Err(format!("a gap: {applied:?}"));
        }
        Ok(Some((applied, entry.location)))
    }

    /// Restarts from a checkpoint. Only truncations after the first replayed entry are remembered.
    pub fn restart(&mut self) -> Result<(), String> {
        self.replica = leveret_queue::fuzzing::reloaded(&self.replica);
        let from = match self.log.get(self.applied) {
            Some(entry) => entry.location,
            None => self.store.end(),
        };
        self.barriers = Barriers::default();
        for at in self.truncations.iter().filter(|at| **at > from) {
            self.barriers.set(*at);
        }
        Ok(())
    }

    /// Relocates some live messages to the journal's head, and returns their new locations.
    pub fn relocate(
        &mut self,
        rng: &mut Rng,
    ) -> Result<BTreeMap<(QueueId, Seq), Location>, String> {
        let mut moved = BTreeMap::new();
        for (id, seq) in self.live() {
            if !rng.once_in(4) {
                continue;
            }
            let run = self
                .replica
                .queue(id)
                .and_then(|q| q.get(seq))
                .ok_or("gone")?;
            let mut found = Vec::new();
            let read = self.store.read(id, seq, 1, run.location, 1, &mut found);
            read.map_err(|e| e.0)?;
            let mut entry = EntryBuilder::default();
            entry.relocated(&[(id, seq)], &found[0].message);
            let at = self.store.append(&entry.finish(None)).0;
            self.replica
                .relocated(id, seq, at, self.barriers.before(at));
            moved.insert((id, seq), at);
        }
        Ok(moved)
    }

    pub fn live(&self) -> Vec<(QueueId, Seq)> {
        let mut live = Vec::new();
        for (id, state) in self.replica.queues() {
            for run in state.levels.iter().flat_map(|level| level.iter()) {
                live.extend((run.first..run.end()).map(|seq| (id, seq)));
            }
        }
        live.sort_unstable();
        live
    }
}
