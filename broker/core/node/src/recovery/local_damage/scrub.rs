//! The scrubber: reads and verifies everything that the node has stored, at a limited rate.

use std::time::{Duration, Instant};

use leveret_bytes::Location;
use leveret_stats::ScrubReport;
use leveret_storage::checkpoint::{self, CheckpointError};
use leveret_storage::record;

use super::resolve::PAGED;
use crate::recovery::local_damage::{DamageError, Scrubber};

/// How often the thread checks for reported damage.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A node that has never been scrubbed is scrubbed this long after its start, at the latest.
const FIRST_SCRUB_MS: u64 = 60 * 60 * 1000;
/// The pause before a scrub that has failed is tried again.
const RETRY_MS: u64 = 60 * 1000;
/// A scrub checks its rate after this many bytes.
const STEP_BYTES: u64 = 256 << 10;
/// Limit on the damaged places that the result of a scrub lists.
const LISTED_MAX: usize = 100;

/// How long a scrub waits for the checkpoints that take the damage out of a member's replay.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(10);

/// Sleeps, and returns `false` once the caller must stop.
type Sleep<'a> = &'a dyn Fn(Duration) -> bool;

/// When the next periodic scrub starts. `last_ms` is 0 if there has been none.
fn due_ms(interval_ms: u64, started_ms: u64, last_ms: u64, now_ms: u64) -> u64 {
    match last_ms {
        _ if interval_ms == 0 => u64::MAX,
        // A time in the future means that the clock was set back.
        1.. if last_ms <= now_ms => last_ms.saturating_add(interval_ms),
        _ => started_ms + interval_ms.min(FIRST_SCRUB_MS),
    }
}

/// Limits the rate of a scrub.
struct Pace<'a> {
    bytes_per_second: u64,
    sleep: Sleep<'a>,
    bytes: u64,
    /// The bytes since `step_started`.
    step_bytes: u64,
    step_started: Instant,
}

impl Pace<'_> {
    /// Counts bytes that were read, and sleeps for as long as they should have taken.
    fn take(&mut self, bytes: u64) -> Result<(), DamageError> {
        (self.bytes, self.step_bytes) = (self.bytes + bytes, self.step_bytes + bytes);
        if self.step_bytes < STEP_BYTES {
            return Ok(());
        }
        let seconds = self.step_bytes as f64 / self.bytes_per_second as f64;
        let until = self.step_started + Duration::from_secs_f64(seconds);
        loop {
            let left = until.saturating_duration_since(leveret_host::now());
            if !(self.sleep)(left.min(POLL_INTERVAL)) {
                return Err(DamageError::Stopping);
            }
            if left <= POLL_INTERVAL {
                (self.step_bytes, self.step_started) = (0, leveret_host::now());
                return Ok(());
            }
        }
    }
}

impl Scrubber {
    /// Verifies all stored data now, and handles the damage. Blocks. `full_speed` lifts the rate
    /// limit. A scrub that is in progress is waited for.
    ///
    /// # Errors
    /// The node stops, or a file cannot be opened.
    pub fn scrub(&self, full_speed: bool) -> Result<ScrubReport, DamageError> {
        let _scrubbing = self.scrubbing.lock();
        let rate = if full_speed {
            u64::MAX
        } else {
            self.base.config.journal.scrub.bytes_per_second
        };
        self.scrub_all(rate, &|time| {
            leveret_host::thread::sleep(time);
            !self.base.stop.is_requested()
        })
    }

    fn scrub_all(
        &self,
        bytes_per_second: u64,
        sleep: Sleep<'_>,
    ) -> Result<ScrubReport, DamageError> {
        let before = self.damage.totals.lock().clone();
        let mut pace = Pace {
            bytes_per_second,
            sleep,
            bytes: 0,
            step_bytes: 0,
            step_started: leveret_host::now(),
        };
        let mut report = ScrubReport::default();
        // A segment that holds live messages may be missing from the journal.
        let mut segments = self.live_segments();
        for mark in [0, PAGED] {
            let present = self.journal_of(mark).0.segments();
            segments.extend(present.iter().map(|segment| segment.id | mark));
        }
        for segment in segments {
            let bytes = pace.bytes;
            report
                .damage
                .extend(self.scrub_segment(segment, &mut pace)?);
            report.damage.truncate(LISTED_MAX);
            self.damage.totals.lock().scrubbed_bytes += pace.bytes - bytes;
        }
        let bytes = pace.bytes;
        report.damage.extend(self.scrub_checkpoints(&mut pace)?);
        report.damage.truncate(LISTED_MAX);
        let deadline = leveret_host::now() + CHECKPOINT_TIMEOUT;
        while self.damage.replayed.end().is_some() && leveret_host::now() < deadline {
            if !sleep(POLL_INTERVAL) {
                return Err(DamageError::Stopping);
            }
        }
        self.damage.ledger.set_last_scrub(self.base.now_ms());
        let mut totals = self.damage.totals.lock();
        totals.scrubbed_bytes += pace.bytes - bytes;
        report.bytes = pace.bytes;
        report.repaired_messages = totals.repaired_messages - before.repaired_messages;
        report.set_aside_messages = totals.set_aside_messages - before.set_aside_messages;
        report.waiting_messages = totals.waiting_messages;
        let (bytes, damaged) = (report.bytes, report.damage.len());
        tracing::info!(bytes, damaged, "scrub finished");
        Ok(report)
    }

    /// Verifies one segment, and returns the descriptions of its damage.
    fn scrub_segment(&self, segment: u32, pace: &mut Pace<'_>) -> Result<Vec<String>, DamageError> {
        let (journal, id) = self.journal_of(segment);
        // The page cache would hide damage on the disk.
        journal.release(id);
        let mut walk = journal.walk_segment(Location::new(id, 0)).skipping_damage();
        let mut is_patched = false;
        for record in walk.by_ref() {
            let record = record?;
            is_patched |= journal.patched_range(&record).is_some();
            let len = record.payload.len();
            pace.take(record::stored_bytes(len) as u64)?;
        }
        let mut ranges: Vec<_> = journal.check_header(id).into_iter().collect();
        ranges.extend_from_slice(walk.skipped());
        drop(walk);
        if is_patched || !ranges.is_empty() {
            self.resolve(Some(segment));
        }
        if id < journal.written().segment() {
            journal.release(id);
        }
        // The register forgets a segment that was reclaimed meanwhile, or that reads well again.
        if !journal.damage().segments().contains(&id) {
            ranges.clear();
        }
        Ok(ranges.iter().map(|r| r.damage.to_string()).collect())
    }

    /// Verifies the checkpoints. The node has their state in memory, so it writes damaged ones
    /// again.
    fn scrub_checkpoints(&self, pace: &mut Pace<'_>) -> Result<Vec<String>, DamageError> {
        let (disk, data_dir) = (&*self.damage.disk, &self.base.config.node.data_dir);
        let dir = data_dir.join("checkpoints");
        let mut found = Vec::new();
        for name in checkpoint::list(disk, &dir)? {
            let read = if name == super::offline::VERSION_CHECKPOINT {
                leveret_cluster::version::read(disk, data_dir).map(|_| None)
            } else {
                checkpoint::read(disk, &dir, &name)
            };
            match read {
                Ok(read) => pace.take(read.map_or(0, |file| file.data.len() as u64))?,
                Err(error @ CheckpointError::Io { action: "open", .. })
                    if name != super::offline::VERSION_CHECKPOINT =>
                {
                    return Err(error.into());
                }
                Err(error) => {
                    self.damage.note_found(&error.to_string());
                    found.push(error.to_string());
                    self.rewrite_checkpoint(&name);
                }
            }
        }
        Ok(found)
    }

    fn rewrite_checkpoint(&self, name: &str) {
        if name == super::offline::VERSION_CHECKPOINT || name == "round" {
            // The next scrub tries again if this fails.
            let _ = self.base.store.rewrite_markers();
        }
        self.base.bodies.index().rewrite(name);
        self.damage.request_checkpoint();
    }

    /// The thread `scrub`: resolves reported damage, and scrubs when that is due. `sleep` paces a
    /// scrub. `await_poll` waits between scrubs, and may take longer while nothing is damaged.
    pub(crate) fn run(&self, sleep: Sleep<'_>, await_poll: Sleep<'_>) {
        let settings = self.base.config.journal.scrub;
        let (started_ms, mut retry_ms) = (self.base.now_ms(), 0);
        let sleep = |time| {
            self.resolve_damage();
            sleep(time)
        };
        loop {
            self.resolve_damage();
            if !await_poll(POLL_INTERVAL) {
                return;
            }
            self.damage.ledger.save_deferred();
            let (now_ms, last_ms) = (self.base.now_ms(), self.damage.ledger.last_scrub_ms());
            let due_ms = due_ms(settings.interval_ms, started_ms, last_ms, now_ms).max(retry_ms);
            if now_ms < due_ms || self.base.readiness.not_ready_reason().is_some() {
                continue;
            }
            if let Some(_scrubbing) = self.scrubbing.try_lock()
                && let Err(error) = self.scrub_all(settings.bytes_per_second, &sleep)
                && sleep(Duration::ZERO)
            {
                tracing::warn!(
                    error = error.to_string(),
                    "the daily check of the stored data (the scrub) did not finish; it starts \
                     again in a minute. Check the open-file limit and the permissions of the data \
                     directory"
                );
                retry_ms = self.base.now_ms() + RETRY_MS;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn schedule_survives_restarts_and_a_clock_that_was_set_back() {
        const DAY: u64 = 24 * FIRST_SCRUB_MS;
        assert_eq!(due_ms(DAY, 5 * DAY, 0, 5 * DAY), 5 * DAY + FIRST_SCRUB_MS);
        assert_eq!(due_ms(DAY, 5 * DAY, 2 * DAY, 5 * DAY), 3 * DAY);
        assert_eq!(due_ms(DAY, DAY, 9 * DAY, DAY), DAY + FIRST_SCRUB_MS);
        assert_eq!(due_ms(0, DAY, 1, DAY), u64::MAX);
    }

    #[test]
    fn scrub_that_is_ahead_of_its_rate_sleeps_until_it_is_stopped() {
        let sleeps = Cell::new(0);
        let sleep = |time| {
            assert_eq!(time, POLL_INTERVAL);
            sleeps.set(sleeps.get() + 1);
            sleeps.get() < 3
        };
        let mut pace = Pace {
            bytes_per_second: 1,
            sleep: &sleep,
            bytes: 0,
            step_bytes: 0,
            step_started: Instant::now(),
        };
        assert_eq!((pace.take(STEP_BYTES - 1).is_ok(), sleeps.get()), (true, 0));
        assert!(pace.take(1).is_err());
        assert_eq!(sleeps.get(), 3);
    }
}
