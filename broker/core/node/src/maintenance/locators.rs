//! Decides when locator files are written: only for a backlog, and without competing for the disk.

use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_body_store::LocatorBuilder;
use leveret_host::Age;

use crate::Storage;

/// The journal gets locator files while its messages have at least this many bytes.
const BACKLOG_BYTES_MIN: u64 = 32 << 20;
/// The poll interval while the journal or the pager grows, and otherwise.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// A backlog that was too small is measured again after this many bytes of traffic.
const RECHECK_BYTES: u64 = 16 << 20;
/// The interval between the stretches that are read from the disk.
const COLD_INTERVAL: Duration = Duration::from_secs(10);

/// The state of the `locator` thread.
pub(super) struct LocatorWriter {
    storage: Arc<Storage>,
    journal: LocatorBuilder,
    pager: LocatorBuilder,
    /// The bytes that the journal and the pager had been given at the last poll.
    appended: u64,
    /// The value of `appended` from which the backlog is measured again.
    recheck_at: u64,
    last_cold: Instant,
    last_sweep: Instant,
}

impl LocatorWriter {
    pub(super) fn new(storage: &Arc<Storage>) -> LocatorWriter {
        let [journal, pager] = storage.base.bodies().locator_builders();
        LocatorWriter {
            storage: Arc::clone(storage),
            journal,
            pager,
            appended: 0,
            recheck_at: 0,
            last_cold: leveret_host::now(),
            last_sweep: leveret_host::now(),
        }
    }

    /// Writes the files that are due. Returns the time until the next call.
    pub(super) fn run(&mut self, is_stopped: &dyn Fn() -> bool) -> Duration {
        let base = Arc::clone(&self.storage.base);
        let store = base.store();
        let appended = store.journal().stats().append_bytes + store.pager().stats().append_bytes;
        let is_busy =
            std::mem::replace(&mut self.appended, appended) / (1 << 20) != appended / (1 << 20);
        if self.last_sweep.age() >= IDLE_INTERVAL {
            self.last_sweep = leveret_host::now();
            self.journal.remove_orphans();
            self.pager.remove_orphans();
        }
        if !base.alarms().disk() && base.readiness.not_ready_reason().is_none() {
            self.build(is_stopped);
        }
        let is_waiting = base.readiness.not_ready_reason().is_some();
        if is_busy || is_waiting {
            BUSY_INTERVAL
        } else {
            IDLE_INTERVAL
        }
    }

    fn build(&mut self, is_stopped: &dyn Fn() -> bool) {
        let is_due = self.journal.is_behind() && self.appended >= self.recheck_at;
        let has_backlog = is_due && self.storage.backlog_bytes() >= BACKLOG_BYTES_MIN;
        if is_due && !has_backlog {
            self.recheck_at = self.appended + RECHECK_BYTES;
        }
        let started = leveret_host::now();
        while started.age() < IDLE_INTERVAL && !is_stopped() {
            self.pager.build_next();
            if has_backlog {
                self.journal.build_next();
            }
            if !(self.pager.is_behind() || has_backlog && self.journal.is_behind()) {
                break;
            }
        }
        if self.last_cold.age() >= COLD_INTERVAL {
            self.journal.build_cold();
            self.pager.build_cold();
            self.last_cold = leveret_host::now();
        }
    }
}
