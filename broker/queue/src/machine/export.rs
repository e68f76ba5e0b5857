//! Exports the queues of a standalone node as the state of a replicated group.
//!
//! A replica refers to the journal for every message. Messages that are already journaled stay
//! where they are, and the others are copied there from memory and from the pager.

use bytes::Bytes;

use super::Machine;
use super::recovery::snapshot_queue;
use crate::queue::Queue;
use crate::ready::Hot;
use crate::{
    EntryBuilder, Location, Message, QueueId, QueueState, Run, RunSet, Seq, Store, StoreError,
    Stored,
};

/// Size at which an entry of copied messages is written.
const ENTRY_BYTES: usize = 64 << 10;
/// Limit on messages per read.
const READ_MAX: u32 = 256;
/// Estimated journal bytes per message besides its body.
const OVERHEAD_BYTES: u64 = 128;

/// Appends an entry to the journal and returns its location.
type Append<'a> = &'a mut dyn FnMut(Bytes) -> Result<Location, StoreError>;

impl Machine {
    /// Returns the state of a queue with all its live messages, including transient and
    /// unacknowledged ones. `append` journals those that are not journaled yet. The machine does
    /// not change.
    ///
    /// # Errors
    /// The queue does not exist, a message cannot be read, or `append` fails.
    pub fn export(
        &self,
        id: QueueId,
        store: &dyn Store,
        append: Append<'_>,
    ) -> Result<QueueState, StoreError> {
        let missing = || StoreError(format!("queue {id} is not in its group"));
        let queue = self.queues.get(&id).ok_or_else(missing)?;
        let mut state = snapshot_queue(queue);
        let sources = unjournaled(queue);
        for level in sources.chunk_by(|a, b| a.0 == b.0) {
            let mut copier = Copier::new(id, &mut *append);
            for (_, source) in level {
                match source {
                    Source::Memory(hot, message) => {
                        copier.add(hot.seq, message)?;
                        if hot.returns > 0 {
                            state.returns.insert(hot.seq, hot.returns);
                        }
                    }
                    Source::Pager(run) => read_run(id, *run, store, &mut |stored| {
                        copier.add(stored.seq, &stored.message).map(|()| true)
                    })?,
                }
            }
            copier.flush()?;
            state.bytes += copier.body_bytes;
            let runs = state.levels.get_mut(level[0].0).ok_or_else(missing)?;
            runs.merge(copier.runs);
        }
        Ok(state)
    }

    /// An estimate of the bytes that [`Machine::export`] appends for all queues.
    pub fn unjournaled_bytes(&self) -> u64 {
        let bytes = self.queues.values().map(|queue| {
            let depth = queue.depth();
            let messages = (depth.ready + depth.unacked).saturating_sub(queue.journaled_messages);
            let bodies = depth.ready_bytes + depth.unacked_bytes;
            bodies.saturating_sub(queue.journaled_bytes) + messages * OVERHEAD_BYTES
        });
        bytes.sum()
    }

    /// Finds a queue with a message whose body exceeds `limit` bytes. A run is read only as far as
    /// `may_hold` allows such a message at or after a location of its segment.
    ///
    /// # Errors
    /// A message cannot be read.
    pub fn find_body_over(
        &self,
        limit: u64,
        store: &dyn Store,
        may_hold: &dyn Fn(Location) -> bool,
    ) -> Result<Option<QueueId>, StoreError> {
        for queue in self.queues.values() {
            let mut found = in_memory(queue).any(|hot| u64::from(hot.size) > limit);
            let runs = queue.ready.parts().flat_map(|(_, _, tail)| tail.iter());
            for run in runs.filter(|run| queue.ready.bytes() > limit && may_hold(run.location)) {
                read_run(queue.id, run, store, &mut |stored| {
                    found |= u64::from(stored.message.body_len()) > limit;
                    Ok(!found && may_hold(stored.location))
                })?;
            }
            if found {
                return Ok(Some(queue.id));
            }
        }
        Ok(None)
    }
}

/// Where messages that are not in the journal are copied from.
enum Source<'a> {
    Memory(&'a Hot, &'a Message),
    Pager(Run),
}

/// The live messages that are tracked one by one instead of in runs.
fn in_memory(queue: &Queue) -> impl Iterator<Item = &Hot> {
    let held = queue.consumers.iter().flat_map(|(_, c)| c.held());
    let dead = queue.dead.iter().flat_map(|dead| dead.hot());
    let waiting = queue.ready.parts().flat_map(|(_, hot, _)| hot);
    // Number 0 is a dead letter that the queue refused and never held.
    held.chain(dead).chain(waiting).filter(|hot| hot.seq > 0)
}

/// The live messages that are not in the journal, ordered by priority level and number.
fn unjournaled(queue: &Queue) -> Vec<(usize, Source<'_>)> {
    let mut sources = Vec::new();
    for hot in in_memory(queue).filter(|hot| !hot.location.is_journaled()) {
        let source = match &hot.message {
            Some(message) => Source::Memory(hot, message),
            None if hot.location.is_some() => Source::Pager(Run {
                first: hot.seq,
                location: hot.location,
                count: 1,
                span: 0,
            }),
            // A stream's consumer holds only the number of a journaled message.
            None => continue,
        };
        sources.push((usize::from(hot.level), source));
    }
    for (level, _, tail) in queue.ready.parts() {
        let paged = tail.iter_in(|id| !Location(u64::from(id) << 32).is_journaled());
        sources.extend(paged.map(|run| (level, Source::Pager(run))));
    }
    sources.sort_unstable_by_key(|(level, source)| match source {
        Source::Memory(hot, _) => (*level, hot.seq),
        Source::Pager(run) => (*level, run.first),
    });
    sources
}

/// Passes the messages of a run to `visit` until it returns `false`.
fn read_run(
    queue: QueueId,
    run: Run,
    store: &dyn Store,
    visit: &mut dyn FnMut(&Stored) -> Result<bool, StoreError>,
) -> Result<(), StoreError> {
    let (mut next, mut from) = (run.first, run.location);
    while next < run.end() {
        let count = ((run.end() - next) as u32).min(READ_MAX);
        let mut read = Vec::with_capacity(count as usize);
        store.read(queue, next, count, from, count as usize, &mut read)?;
        if read.is_empty() || read.iter().zip(next..).any(|(s, seq)| s.seq != seq) {
            return Err(StoreError(format!(
                "message {next} of queue {queue} is missing from its recorded location"
            )));
        }
        for stored in &read {
            if !visit(stored)? {
                return Ok(());
            }
            (next, from) = (stored.seq + 1, stored.location);
        }
    }
    Ok(())
}

/// Copies the messages of one priority level, in ascending order, into journal entries.
struct Copier<'a> {
    queue: QueueId,
    append: Append<'a>,
    entry: EntryBuilder,
    /// The numbers of the messages in `entry`.
    pending: Vec<Seq>,
    runs: RunSet,
    body_bytes: u64,
}

impl<'a> Copier<'a> {
    fn new(queue: QueueId, append: Append<'a>) -> Self {
        Copier {
            queue,
            append,
            entry: EntryBuilder::default(),
            pending: Vec::new(),
            runs: RunSet::default(),
            body_bytes: 0,
        }
    }

    fn add(&mut self, seq: Seq, message: &Message) -> Result<(), StoreError> {
        self.entry.relocated(&[(self.queue, seq)], message);
        self.pending.push(seq);
        self.body_bytes += u64::from(message.body_len());
        match self.entry.len() >= ENTRY_BYTES {
            true => self.flush(),
            false => Ok(()),
        }
    }

    fn flush(&mut self) -> Result<(), StoreError> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let at = (self.append)(std::mem::take(&mut self.entry).finish(None).to_bytes())?;
        for seq in self.pending.drain(..) {
            self.runs.insert_behind(seq, at, at);
        }
        Ok(())
    }
}
