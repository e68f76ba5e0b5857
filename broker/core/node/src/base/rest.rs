//! Lets the periodic checks of an idle node run less often.
//!
//! A node *rests* once it has written nothing for [`REST_AFTER`], and has no alarm and no damage.
//! Elections and metadata commands are writes, so they end a rest too.

use std::time::{Duration, Instant};

use leveret_bytes::Location;
use leveret_storage::Journal;

use crate::Base;

/// The time without activity after which a node rests.
const REST_AFTER: Duration = Duration::from_secs(3);
/// The interval between the checks that a resting node slows down.
pub(crate) const REST_INTERVAL: Duration = Duration::from_secs(1);

/// The written ends of the journal and the pager, and the number of failed reads.
type Progress = ([Location; 2], u64);

/// Tells one periodic task whether the node rests.
#[derive(Default)]
pub(crate) struct RestWatch {
    unchanged_since: Option<(Instant, Progress)>,
}

impl RestWatch {
    /// Takes a sample. Does not wait for the disk.
    pub(crate) fn is_resting(&mut self, base: &Base) -> bool {
        let journals = [base.store().journal(), base.store().pager()];
        let is_damaged = |journal: &Journal| !journal.damage().segments().is_empty();
        if base.alarms().is_raised() || journals.iter().any(|journal| is_damaged(journal)) {
            self.unchanged_since = None;
            return false;
        }
        let written = journals.map(|journal| journal.written());
        let progress = (written, base.bodies().read_failures().count());
        let now = leveret_host::now();
        self.unchanged_since.take_if(|(_, seen)| *seen != progress);
        let (since, _) = self.unchanged_since.get_or_insert((now, progress));
        now.duration_since(*since) >= REST_AFTER
    }
}
