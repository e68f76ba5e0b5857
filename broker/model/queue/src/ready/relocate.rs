//! Points ready messages to their new copies.

use super::keyed::short_run_barrier;
use super::{Hot, REFILL_MESSAGES, Ready};
use crate::{Location, QueueId, Run, Seq, Store};

impl Ready {
    /// Sets the location of a message. Returns `false` if the message is not ready.
    pub fn relocate(&mut self, seq: Seq, to: Location) -> bool {
        let barrier = match self.key_index() {
            Some(_) => short_run_barrier(self.barrier, to),
            None => self.barrier,
        };
        if let Some(hot) = self.tracked_mut(seq) {
            hot.moved(to);
            return true;
        }
        self.levels
            .iter_mut()
            .any(|level| level.tail.relocate(seq, to, barrier))
    }

    /// A ready message that is not in a run.
    pub fn tracked_mut(&mut self, seq: Seq) -> Option<&mut Hot> {
        self.levels.iter_mut().find_map(|level| {
            let mut lists = [&mut level.head, &mut level.late].into_iter();
            let listed = lists.find_map(|list| {
                let at = list.binary_search_by_key(&seq, |hot| hot.seq).ok()?;
                list.get_mut(at)
            });
            listed.or(level.beside.get_mut(seq))
        })
    }

    /// Pages out again the ready messages whose location `leaves` selects, up to about `bytes_max`
    /// bytes. Returns the bytes written.
    pub fn page_anew(
        &mut self,
        queue: QueueId,
        leaves: &dyn Fn(Location) -> bool,
        bytes_max: usize,
        store: &dyn Store,
    ) -> usize {
        /// Runs per call. The next call continues with the others.
        const RUNS_MAX: usize = 16 * 1024;
        let is_left = |segment: u32| leaves(Location(u64::from(segment) << 32));
        let runs = self.levels.iter().flat_map(|l| l.tail.iter_in(is_left));
        let runs: Vec<Run> = runs.take(RUNS_MAX).collect();
        let mut written = 0;
        for run in runs {
            // The next call moves the rest of a longer run.
            let count = run.count.min(REFILL_MESSAGES);
            let mut stored = Vec::with_capacity(count as usize);
            let read = store.read(
                queue,
                run.first,
                count,
                run.location,
                count as usize,
                &mut stored,
            );
            if read.is_err() {
                // The queue reports the error when it reads these messages for delivery.
                continue;
            }
            for message in stored {
                if written >= bytes_max {
                    return written;
                }
                let Ok(to) = store.page_out(queue, message.seq, &message.message) else {
                    return written;
                };
                written += message.message.encoded_len();
                self.relocate(message.seq, to);
                store.release(run.location, 1);
            }
        }
        written
    }
}
