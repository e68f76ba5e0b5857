//! The calls of [`BodyStore`] that keep reads from the disk out of a group's lock.

use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::QueueId;
use leveret_queue::{PEEK_BYTES_MAX, Run, Store};

use super::LocatorBuilder;
use super::piece::bytes_of;
use crate::BodyStore;

impl BodyStore {
    /// Starts the threads that read from the disk for the queues. From then on a queue's read can be
    /// deferred, so the groups' timers must run.
    ///
    /// # Errors
    /// Returns an error if a thread cannot be spawned.
    pub fn start_readers(&self, on_idle: fn()) -> std::io::Result<()> {
        self.reader.start(on_idle)
    }

    /// Adopts the locator files of an earlier run, and returns the builders of further ones: the
    /// journal's and the pager's. A node calls this once.
    pub fn locator_builders(&self) -> [LocatorBuilder; 2] {
        let locators = &self.reader.shared.locators;
        [0, 1].map(|at| LocatorBuilder::new(Arc::clone(&locators[at]), at == 1))
    }

    /// Removes all locator files to free their disk space. Reads then walk whole records.
    pub fn remove_locators(&self) {
        for locators in &self.reader.shared.locators {
            locators.remove_all();
        }
    }

    /// Blocks while a deferred read of the queue is in flight, for a second at most.
    pub fn wait_for_read(&self, queue: QueueId) {
        self.reader.wait_for(queue, Duration::from_secs(1));
    }

    /// Brings the messages of a peek into the page cache. Blocks, so the caller must hold no lock.
    pub fn load_for_peek(&self, queue: QueueId, runs: &[Run]) {
        /// Messages that are read at once.
        const STEP: u64 = 64;
        let mut bytes = 0;
        for run in runs {
            let (mut first, mut from) = (run.first, run.location);
            while first < run.end() && bytes < PEEK_BYTES_MAX {
                let (count, mut found) = ((run.end() - first).min(STEP), Vec::new());
                // The peek itself reports an error.
                let _ = self.read(queue, first, count as u32, from, count as usize, &mut found);
                let Some(last) = found.last() else { return };
                (first, from) = (last.seq + 1, last.location);
                bytes += bytes_of(&found) as u64;
            }
        }
    }
}
