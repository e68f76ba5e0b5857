//! Copies the messages of a standalone node's queue to the journal, after it has become durable.
//!
//! The copies are relocations, which a replay does not enqueue. They survive a restart once a
//! checkpoint names them.

use leveret_bytes::{Location, QueueId};

use super::Machine;
use super::export::{Append, in_memory, read_run};
use crate::queue::Queue;
use crate::{EntryBuilder, Run, Seq, Store, StoreError, Stored};

/// The size at which a slice takes no further message.
const SLICE_BYTES: usize = 256 << 10;

impl Machine {
    /// Journals the next slice of a queue's messages below `end` that are only in memory or in the
    /// pager. Returns `false` if there is none left, or the queue is gone.
    ///
    /// # Errors
    /// A message cannot be read, or `append` fails. The queue has not changed then.
    pub fn journal_slice(
        &mut self,
        id: QueueId,
        end: Seq,
        store: &dyn Store,
        append: Append<'_>,
    ) -> Result<bool, StoreError> {
        let Some(queue) = self.queues.get_mut(&id) else {
            return Ok(false);
        };
        let mut slice = unjournaled_slice(queue, end, store)?;
        if slice.is_empty() {
            return Ok(false);
        }
        slice.sort_unstable_by_key(|stored| stored.seq);
        let mut entry = EntryBuilder::default();
        for stored in &slice {
            entry.relocated(&[(id, stored.seq)], &stored.message);
        }
        let at = append(entry.finish(None).to_bytes())?;
        for stored in &slice {
            queue.journaled_messages += 1;
            queue.journaled_bytes += u64::from(stored.message.body_len());
            let mut overhead = 0;
            if queue.overhead.includes(stored.seq) {
                overhead = stored.message.overhead();
                queue.overhead.remove_transient(overhead.into());
                queue.overhead.add(stored.seq, overhead, true, false);
            }
            if let Some(dead) = &mut queue.dead {
                dead.note_journaled(stored.seq, &stored.message, overhead.into());
            }
            if stored.location.is_some() {
                store.release(stored.location, 1);
            }
        }
        self.relocated(
            &Vec::from_iter(slice.iter().map(|stored| (id, stored.seq))),
            at,
        );
        Ok(true)
    }
}

/// About [`SLICE_BYTES`] of the live messages below `end` that are not in the journal.
fn unjournaled_slice(
    queue: &Queue,
    end: Seq,
    store: &dyn Store,
) -> Result<Vec<Stored>, StoreError> {
    let (mut slice, mut bytes) = (Vec::new(), 0);
    let mut paged = Vec::new();
    for hot in in_memory(queue).filter(|hot| hot.seq < end && !hot.location.is_journaled()) {
        match &hot.message {
            Some(_) if bytes >= SLICE_BYTES => return Ok(slice),
            Some(message) => {
                bytes += message.encoded_len();
                slice.push(Stored {
                    seq: hot.seq,
                    message: message.clone(),
                    location: hot.location,
                });
            }
            None if hot.location.is_some() => paged.push(Run {
                first: hot.seq,
                location: hot.location,
                count: 1,
                span: 0,
            }),
            None => {}
        }
    }
    let is_of_pager = |segment: u32| !Location(u64::from(segment) << 32).is_journaled();
    let tails = queue.runs().flat_map(|runs| runs.iter_in(is_of_pager));
    let tails = tails.filter(|run| run.first < end);
    for run in paged.into_iter().chain(tails) {
        if bytes >= SLICE_BYTES {
            break;
        }
        read_run(queue.id, run, store, &mut |stored| {
            bytes += stored.message.encoded_len();
            slice.push(stored.clone());
            Ok(bytes < SLICE_BYTES)
        })?;
    }
    Ok(slice)
}
